//! Finding volumes without visiting all of them: those that have changed, and the one with an identity.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use parking_lot::Mutex;
use pool_config::VolumeKey;
use uuid::Uuid;
use volume::Volume;

use super::Pool;

/// The LUNs whose volumes or stores may have changed, for one reader. See [`Pool::watch_volumes`].
#[derive(Debug)]
pub struct ChangedVolumes(Arc<Mutex<BTreeSet<u16>>>);

impl ChangedVolumes {
    /// The LUNs since the last call. Read their volumes afterwards: a change is then either seen, or reported again.
    pub fn take(&self) -> BTreeSet<u16> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Where each volume and store is in the pool's table. The table changes only under this lock.
pub(super) type KeysByUuid = Mutex<HashMap<Uuid, VolumeKey>>;

impl<D: BlockDevice> Pool<D> {
    /// Reports every volume once, and then each one that is created, changed, reopened or deleted. The keeper adds all volumes
    /// when a device changes, and each volume once in five minutes.
    pub fn watch_volumes(&self) -> ChangedVolumes {
        let luns = self.keeper.change_marks().watch();
        let volumes = self.volumes.load();
        luns.lock().extend(volumes.values().map(|v| v.lun()));
        ChangedVolumes(luns)
    }

    /// The volume with this identity.
    pub fn volume_with(&self, uuid: Uuid) -> Option<Arc<Volume<D>>> {
        let keys = self.keys_by_uuid.lock();
        self.volume_by_key(*keys.get(&uuid)?)
    }
}
