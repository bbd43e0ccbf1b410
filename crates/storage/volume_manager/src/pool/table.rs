//! A table of volumes or logical units by LUN. Readers share a snapshot, and a change copies only a small part of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use pool_config::{StoreKind, VolumeKey};

/// LUNs that share a chunk.
const CHUNK: usize = 128;

/// Values by LUN. A clone shares the chunks; a change copies the one it is in.
pub struct LunTable<T> {
    chunks: Vec<Option<Arc<Chunk<T>>>>,
}

type Chunk<T> = [Option<Arc<T>>; CHUNK];

impl<T> Default for LunTable<T> {
    fn default() -> Self {
        LunTable { chunks: Vec::new() }
    }
}

impl<T> Clone for LunTable<T> {
    fn clone(&self) -> Self {
        LunTable {
            chunks: self.chunks.clone(),
        }
    }
}

impl<T> LunTable<T> {
    /// All values, by LUN.
    pub fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.chunks
            .iter()
            .flatten()
            .flat_map(|chunk| chunk.iter().flatten())
    }

    /// The value of a LUN.
    pub fn get(&self, lun: u16) -> Option<&Arc<T>> {
        let chunk = self.chunks.get(usize::from(lun) / CHUNK)?.as_ref()?;
        chunk[usize::from(lun) % CHUNK].as_ref()
    }

    /// Sets the value of a LUN.
    pub fn insert(&mut self, lun: u16, value: Arc<T>) {
        let (at, within) = (usize::from(lun) / CHUNK, usize::from(lun) % CHUNK);
        if self.chunks.len() <= at {
            self.chunks.resize_with(at + 1, || None);
        }
        let mut chunk = match &self.chunks[at] {
            Some(chunk) => Chunk::clone(chunk),
            None => std::array::from_fn(|_| None),
        };
        chunk[within] = Some(value);
        self.chunks[at] = Some(Arc::new(chunk));
    }

    /// The LUNs whose value is new or different since `earlier`.
    pub(crate) fn new_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = u16> + 'a {
        fn differ<T>(now: Option<&Arc<T>>, before: Option<&Arc<T>>) -> bool {
            now.is_some_and(|now| !before.is_some_and(|before| Arc::ptr_eq(now, before)))
        }
        let chunks = self.chunks.iter().enumerate().filter(|(at, chunk)| {
            let before = earlier.chunks.get(*at).and_then(Option::as_ref);
            differ(chunk.as_ref(), before)
        });
        chunks
            .flat_map(|(at, _)| at * CHUNK..(at + 1) * CHUNK)
            .map(|lun| lun as u16) // it was one when its chunk was made
            .filter(|lun| differ(self.get(*lun), earlier.get(*lun)))
    }

    /// Removes the value of a LUN, if there is one.
    pub fn remove(&mut self, lun: u16) {
        let (at, within) = (usize::from(lun) / CHUNK, usize::from(lun) % CHUNK);
        if let Some(Some(chunk)) = self.chunks.get(at) {
            let mut chunk = Chunk::clone(chunk);
            chunk[within] = None;
            self.chunks[at] = chunk.iter().any(Option::is_some).then(|| Arc::new(chunk));
        }
    }
}

/// The volumes of a pool and their stores: one [`LunTable`] for the volumes, and one for each kind of store.
pub(super) struct VolumeTable<T>(BTreeMap<Option<StoreKind>, LunTable<T>>);

impl<T> Default for VolumeTable<T> {
    fn default() -> Self {
        VolumeTable(BTreeMap::new())
    }
}

impl<T> Clone for VolumeTable<T> {
    fn clone(&self) -> Self {
        VolumeTable(self.0.clone())
    }
}

impl<T> VolumeTable<T> {
    /// All volumes by LUN, and then the stores of each kind.
    pub(super) fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.0.values().flat_map(LunTable::values)
    }

    pub(super) fn get(&self, key: VolumeKey) -> Option<&Arc<T>> {
        self.0.get(&key.kind)?.get(key.lun)
    }

    pub(super) fn insert(&mut self, key: VolumeKey, value: Arc<T>) {
        self.0.entry(key.kind).or_default().insert(key.lun, value);
    }

    pub(super) fn remove(&mut self, key: VolumeKey) {
        self.0.entry(key.kind).or_default().remove(key.lun);
    }

    /// Whether any volume has a store of this kind.
    pub(super) fn has_kind(&self, kind: StoreKind) -> bool {
        self.0
            .get(&Some(kind))
            .is_some_and(|stores| stores.values().next().is_some())
    }

    /// The keys that have a value which `earlier` has not.
    pub(super) fn new_since(&self, earlier: &Self) -> Vec<VolumeKey> {
        let (mut keys, empty) = (Vec::new(), LunTable::default());
        for (&kind, table) in &self.0 {
            let luns = table.new_since(earlier.0.get(&kind).unwrap_or(&empty));
            keys.extend(luns.map(|lun| VolumeKey { kind, lun }));
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_volume_and_each_kind_of_store_have_a_place_for_every_lun() {
        let mut keys: Vec<_> = [0, 16_383]
            .into_iter()
            .flat_map(VolumeKey::all_of)
            .collect();
        let mut table = VolumeTable::default();
        keys.iter()
            .for_each(|key| table.insert(*key, Arc::new(*key)));
        keys.sort();
        assert!(table.values().map(|value| &**value).eq(&keys));
        assert_eq!(table.new_since(&VolumeTable::default()), keys);
        let before = table.clone();
        let removed = [0, 16_383].map(|lun| VolumeKey::store(lun, StoreKind::Zeroing));
        removed.into_iter().for_each(|key| table.remove(key));
        assert_eq!(before.new_since(&table), removed);
        assert!(table.has_kind(StoreKind::Clone) && !table.has_kind(StoreKind::Zeroing));
    }

    proptest! {
        #[test]
        fn it_is_a_map_and_snapshots_do_not_change(
            ops in prop::collection::vec((0u16..16_384, any::<Option<u8>>()), 1..200),
            snap in 0usize..200,
        ) {
            let mut table = LunTable::default();
            let mut oracle = BTreeMap::new();
            let mut snapshot = None;
            for (number, (lun, value)) in ops.into_iter().enumerate() {
                // Use few LUNs, so that they repeat, and spread them over many chunks.
                let lun = lun % 7 * 2000 + lun % 2;
                let before = table.clone();
                match value {
                    Some(value) => {
                        table.insert(lun, Arc::new(value));
                        oracle.insert(lun, value);
                    }
                    None => {
                        table.remove(lun);
                        oracle.remove(&lun);
                    }
                }
                let new: Vec<u16> = table.new_since(&before).collect();
                prop_assert_eq!(new, Vec::from_iter(value.map(|_| lun)));
                prop_assert_eq!(table.get(lun).map(|value| **value), oracle.get(&lun).copied());
                let all: Vec<u8> = table.values().map(|value| **value).collect();
                prop_assert_eq!(all, oracle.values().copied().collect::<Vec<_>>());
                if number == snap {
                    snapshot = Some((table.clone(), oracle.clone()));
                }
            }
            if let Some((table, oracle)) = snapshot {
                let all: Vec<u8> = table.values().map(|value| **value).collect();
                prop_assert_eq!(all, oracle.values().copied().collect::<Vec<_>>());
            }
        }
    }
}
