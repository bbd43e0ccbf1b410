//! Which volumes have changed since the keeper last asked. The keeper leaves the others alone.
//!
//! Code that changes something the keeper depends on marks the volume *afterwards*, or while it holds a lock that the keeper
//! needs. The keeper takes the marks *before* it looks. So it either sees the change, or finds the volume marked again.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use pool_model::VolumeKey;

/// The volumes and stores of a pool that were marked as changed.
#[derive(Default)]
pub struct ChangeMarks {
    for_keeper: Mutex<BTreeSet<VolumeKey>>,
    /// Each other reader has a set of its own.
    watchers: Mutex<Vec<Weak<Mutex<BTreeSet<u16>>>>>,
}

impl ChangeMarks {
    /// Marks these volumes as changed.
    pub fn add(&self, keys: impl IntoIterator<Item = VolumeKey>) {
        for key in keys {
            self.for_keeper.lock().insert(key);
            self.tell_watchers(&[key]);
        }
    }

    /// The volumes that were marked since the keeper last asked.
    pub fn take(&self) -> BTreeSet<VolumeKey> {
        std::mem::take(&mut *self.for_keeper.lock())
    }

    /// A set that receives every LUN that is marked as changed from now on. A store is reported by the LUN of its owner.
    pub fn watch(&self) -> Arc<Mutex<BTreeSet<u16>>> {
        let luns = Arc::default();
        self.watchers.lock().push(Arc::downgrade(&luns));
        luns
    }

    /// Reports LUNs to all readers but the keeper.
    pub fn tell_watchers<'a>(&self, keys: impl IntoIterator<Item = &'a VolumeKey> + Copy) {
        // The number of a slab is not a LUN.
        let luns = || {
            keys.into_iter()
                .filter(|key| !key.is_slab())
                .map(|key| key.lun)
        };
        self.watchers.lock().retain(|watcher| {
            let watcher = watcher.upgrade();
            watcher.map(|set| set.lock().extend(luns())).is_some()
        });
    }
}

/// How one volume is marked as changed. The default is that of a volume that no keeper looks after.
#[derive(Clone, Default)]
pub struct ChangeMark(Option<(Arc<ChangeMarks>, VolumeKey)>);

impl ChangeMark {
    /// The mark of one volume of a pool.
    pub fn of(key: VolumeKey, all: &Arc<ChangeMarks>) -> Self {
        ChangeMark(Some((all.clone(), key)))
    }

    /// Marks the volume as changed.
    pub fn note(&self) {
        if let Some((all, key)) = &self.0 {
            all.add([*key]);
        }
    }
}
