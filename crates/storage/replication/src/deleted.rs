//! Notices a volume that has replaced a deleted volume of a group, as after the restore of a guest's backup.
//!
//! It does not join by itself, because it may belong to another guest, and a receiver without room for it would stop the group.

use block::BlockDevice;
use volume_manager::Feature;

use crate::error::Result;
use crate::group::{Group, SiteRole};
use crate::replicator::Replicator;
use crate::services::Services;

/// The most names of deleted volumes that a group remembers.
const NAMES: usize = 256;

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Remembers the name of a volume of the group `name`, before that volume is deleted.
    ///
    /// # Errors
    /// The group cannot be stored.
    pub async fn note_deletion(&self, name: &str, volume: &str) -> Result<()> {
        let mut locked = self.lock(&self.slot(name), name).await?;
        let group = &mut locked.group;
        // The volumes of a domain leave it by a command before they can be deleted.
        if group.own_domain.is_some() || !self.pool.may_write(Feature::ReplicaRules) {
            return Ok(());
        }
        group.deleted.retain(|it| it != volume);
        group.deleted.insert(0, volume.to_owned());
        group.deleted.truncate(NAMES);
        self.store(group).await
    }

    /// The volumes that have the name of a deleted volume of the group, and are not replicated. It waits for nothing.
    pub fn left_out(&self, group: &Group) -> Vec<String> {
        let mut names = group.deleted.clone();
        names.retain(|name| {
            group.role == SiteRole::Primary
                && self
                    .pool
                    .own_volume(name)
                    .is_ok_and(|volume| self.check_may_join("", &vec![volume]).is_ok())
        });
        names
    }
}
