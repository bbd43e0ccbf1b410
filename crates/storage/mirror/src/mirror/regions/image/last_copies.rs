//! Whether a volume can do without some plexes. A detach, the opening of a pool and the forecast of a takeover all ask here.

use uuid::Uuid;

use super::{DetachError, Image, Member, State};
use crate::regions::Regions;

impl<D> Image<D> {
    /// The regions in which every attached plex is stale.
    pub(super) fn valid_nowhere(&self) -> Regions {
        self.stale_in_all(|it| it.state == State::Attached)
    }

    /// Whether these plexes together are valid in every region.
    pub(in crate::mirror::regions) fn is_complete_in(&self, plexes: &[Uuid]) -> bool {
        self.stale_in_all(|it| plexes.contains(&it.slot.uuid))
            .is_empty()
    }

    /// Whether the `attached` plexes have data that those which are `there` lack.
    pub(in crate::mirror::regions) fn lacks_data_with(
        &self,
        there: &[Uuid],
        attached: &[Uuid],
    ) -> bool {
        let stays = |it: &Member<D>| it.is_logged() && there.contains(&it.slot.uuid);
        self.check_last_copies(stays, |it| attached.contains(&it.slot.uuid) && !stays(it))
            .is_err()
    }

    fn stale_in_all(&self, counts: impl Fn(&Member<D>) -> bool) -> Regions {
        let mut nowhere = Regions::new(self.dirty.set.count(), true);
        for member in self.members.iter().filter(|it| counts(it)) {
            let mut valid = nowhere.clone();
            valid.subtract(&member.stale.set);
            nowhere.subtract(&valid);
        }
        nowhere
    }

    /// Refuses if a plex that goes is valid in a region in which none that stays is.
    pub(super) fn check_last_copies(
        &self,
        stays: impl Fn(&Member<D>) -> bool,
        goes: impl Fn(&Member<D>) -> bool,
    ) -> Result<(), DetachError> {
        let nowhere = self.stale_in_all(stays);
        for member in self.members.iter().filter(|it| goes(it)) {
            let mut regions = nowhere.clone();
            regions.subtract(&member.stale.set);
            if !regions.is_empty() {
                let plex = member.slot.uuid;
                return Err(DetachError::LastCopy { plex, regions });
            }
        }
        Ok(())
    }
}
