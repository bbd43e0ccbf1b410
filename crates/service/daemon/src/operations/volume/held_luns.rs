//! LUNs of volumes that were deleted under their initiators. A guest takes the disk that it knows by a LUN for the same one for
//! as long as its session lasts: what it has in its caches would be written to the next volume there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use disks::disk::Disk;
use volume_manager::Volume;

use super::VolumeOps;
use crate::lookup;
use crate::operations::lock;

/// The sessions that may still have something of each LUN.
#[derive(Debug, Default)]
pub(in crate::operations) struct HeldLuns(Mutex<BTreeMap<Lun, BTreeSet<u64>>>);

/// A LUN in the target of a tenant, or of the provider.
type Lun = (Option<String>, u16);

impl HeldLuns {
    /// Notes that the volume of `lun` is gone, which `sessions` could use.
    pub(in crate::operations) fn hold(&self, lun: Lun, sessions: BTreeSet<u64>) {
        lock(&self.0).entry(lun).or_default().extend(sessions);
    }

    /// The LUNs that one of `sessions`, all that there are, may still have something of.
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

    /// LUNs that a new volume of this name is not to have.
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
