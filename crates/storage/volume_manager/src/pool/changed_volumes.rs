//! Finding volumes without visiting all of them: those that have changed, and the one with an identity.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use parking_lot::Mutex;
use uuid::Uuid;

use super::Pool;
use volume::Volume;

/// The LUNs whose volumes may have changed, for one reader. See [`Pool::watch_volumes`].
#[derive(Debug)]
pub struct ChangedVolumes(Arc<Mutex<BTreeSet<u16>>>);

impl ChangedVolumes {
    /// The LUNs since the last call. Read their volumes afterwards: a change is then either seen, or reported again.
    pub fn take(&self) -> BTreeSet<u16> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Where volumes were last seen. An entry is checked when it is used.
#[derive(Debug, Default)]
pub(super) struct LunsByUuid(Mutex<HashMap<Uuid, u16>>);

impl<D: BlockDevice> Pool<D> {
    /// Reports every volume once, and then each one that is created, changed, opened again or deleted. The keeper adds all
    /// volumes when a device changes, and each volume once in five minutes.
    pub fn watch_volumes(&self) -> ChangedVolumes {
        let luns = self.keeper.reports.change_marks.watch();
        let volumes = self.volumes.load();
        luns.lock().extend(volumes.values().map(|v| v.lun()));
        ChangedVolumes(luns)
    }

    /// The volume with this identity.
    pub fn volume_with(&self, uuid: Uuid) -> Option<Arc<Volume<D>>> {
        let volumes = self.volumes.load();
        let find = |luns: &HashMap<Uuid, u16>| {
            let volume = volumes.get(*luns.get(&uuid)?)?;
            (volume.uuid() == uuid).then(|| volume.clone())
        };
        let mut luns = self.luns_by_uuid.0.lock();
        find(&luns).or_else(|| {
            *luns = volumes.values().map(|v| (v.uuid(), v.lun())).collect();
            find(&luns)
        })
    }
}
