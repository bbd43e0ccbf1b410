//! Indexes of the names of volumes, so that a name need not be compared with each volume.

use std::collections::{HashMap, HashSet};

use pool_config::{Change, Config, VolumeKey};

/// The hints are forgotten when there are this many, because those of deleted volumes stay.
const MOST_HINTS: usize = 1 << 16;

/// Where names were last found. It is used without the pool's lock, so the caller checks each hint.
#[derive(Default)]
pub(super) struct NameHints(parking_lot::Mutex<HashMap<String, VolumeKey>>);

impl NameHints {
    pub(super) fn get(&self, name: &str) -> Option<VolumeKey> {
        self.0.lock().get(name).copied()
    }

    pub(super) fn note(&self, name: &str, key: VolumeKey) {
        let mut hints = self.0.lock();
        if hints.len() >= MOST_HINTS {
            hints.clear();
        }
        hints.insert(name.to_owned(), key);
    }
}

/// The names of a pool's volumes.
pub(super) struct VolumeNames(HashSet<String>);

impl VolumeNames {
    pub(super) fn of(config: &Config) -> VolumeNames {
        let names = config.volumes.values().map(|volume| volume.name.clone());
        VolumeNames(names.collect())
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// Updates the names for `changes` to the volumes of `before`.
    pub(super) fn follow(&mut self, before: &Config, changes: &[Change]) {
        for change in changes {
            let (uuid, name) = match change {
                Change::Volume(record) => (record.uuid, Some(&record.name)),
                Change::Remove(uuid) => (*uuid, None),
                Change::Pool(_) | Change::Device(_) | Change::Document(_) | Change::Branch(_) => {
                    continue;
                }
            };
            let old = before.volumes.get(&uuid).map(|volume| &volume.name);
            if old != name {
                if let Some(old) = old {
                    self.0.remove(old);
                }
                self.0.extend(name.cloned());
            }
        }
    }
}
