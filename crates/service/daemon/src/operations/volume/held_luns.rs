//! Prevents the reuse of a deleted volume's LUN while initiators that could use it are still logged in. A guest assumes that a
//! LUN is the same disk for as long as its session lasts. It would write its cached data to a new volume at that LUN.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use disks::disk::Disk;
use volume_manager::Volume;

use super::VolumeOps;
use crate::lookup;
use crate::operations::lock;

/// For each LUN of a deleted volume, the IDs of the sessions that may still have cached data for it.
#[derive(Debug, Default)]
pub(in crate::operations) struct HeldLuns(Mutex<BTreeMap<Lun, BTreeSet<u64>>>);

/// The tenant whose target has the LUN (`None` for the pool's own target), and the number of the LUN.
type Lun = (Option<String>, u16);

impl HeldLuns {
    /// Keeps new volumes from getting `lun` until all `sessions` have ended. These are the sessions that could use the deleted
    /// volume.
    pub(in crate::operations) fn hold(&self, lun: Lun, sessions: BTreeSet<u64>) {
        lock(&self.0).entry(lun).or_default().extend(sessions);
    }

    /// Returns the LUNs of `tenant` that are still held. `sessions` must be all current sessions. A LUN none of whose sessions
    /// remains is released.
    pub(super) fn held(&self, tenant: Option<&str>, sessions: &BTreeSet<u64>) -> BTreeSet<u16> {
        let mut held = lock(&self.0);
        held.retain(|_, holders| !holders.is_disjoint(sessions));
        held.keys()
            .filter(|(owner, _)| owner.as_deref() == tenant)
            .map(|(_, lun)| *lun)
            .collect()
    }
}

impl VolumeOps {
    /// Sessions of initiators that may use a volume.
    pub(super) fn sessions_of(&self, volume: &Volume<Disk>) -> BTreeSet<u64> {
        let sessions = self.service.sessions().into_iter();
        sessions
            .filter(|s| lookup::may_use(&self.target, volume, s))
            .map(|session| session.id)
            .collect()
    }

    /// Returns the LUNs that a new volume called `name` must not get. The name determines the tenant.
    pub(in crate::operations) fn luns_held(&self, name: &str) -> BTreeSet<u16> {
        let sessions = self.service.sessions().into_iter();
        self.held_luns.held(
            api::names::tenant::of(name),
            &sessions.map(|s| s.id).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_is_held_as_long_as_one_of_its_sessions_lasts() {
        let luns = HeldLuns::default();
        luns.hold((None, 3), [1, 2].into());
        luns.hold((None, 4), [2].into());
        luns.hold((None, 5), [].into());
        assert_eq!(luns.held(None, &[1, 2, 7].into()), [3, 4].into());
        assert_eq!(luns.held(None, &[1, 7].into()), [3].into());
        assert_eq!(luns.held(None, &[7].into()), [].into());
        luns.hold((None, 3), [7].into());
        assert_eq!(luns.held(None, &[7].into()), [3].into());
    }
}
