//! Stores: the hidden volumes that hold a volume's snapshots, its map as a clone, or its checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{DuplicateRecord, Plex, StoreKind, StoreRecord, VolumeKey, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use super::create::Purpose;
use super::{CreateVolume, Feature, Pool, PoolError, SnapshotError};

/// The copies that a volume has when its job is done.
pub fn lasting_plexes(record: &VolumeRecord) -> impl Iterator<Item = &Plex> {
    let stays = |plex: &&Plex| {
        record
            .job
            .as_ref()
            .is_none_or(|job| !job.retire.contains(&plex.uuid))
    };
    record.plexes.iter().filter(stays)
}

/// How many copies a volume has when its job and its queued jobs are done.
pub(super) fn wanted_copies(record: &VolumeRecord) -> usize {
    lasting_plexes(record).count().max(record.queued_copies())
}

/// A store that has a copy in another server than its volume, and none in a server of that volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MisplacedStore {
    /// The name of the store.
    pub store: String,
    /// The name of its volume.
    pub volume: String,
    /// A server that has a copy of the store, and none of the volume.
    pub is_on: String,
    /// A server that has a copy of the volume, and none of the store.
    pub belongs_on: String,
    /// The store has a job.
    pub is_moving: bool,
}

/// The stores that lie in other servers than their volumes. The keeper moves them, and keeps them or their volumes awake until
/// then. A volume that has a job is left out, because its stores follow when the job has ended.
pub async fn misplaced<D: BlockDevice>(pool: &Pool<D>) -> Vec<MisplacedStore> {
    let computers = pool.inner.lock().await.computers();
    let awake = pool.awake_volumes().into_iter();
    let owners = awake.map(|volume| pool.owner_of(&volume).unwrap_or(volume));
    let owners = BTreeMap::from_iter(owners.map(|owner| (owner.key(), owner)));
    let mut found = Vec::new();
    for owner in owners.values().filter(|it| it.record().job.is_none()) {
        let volume = owner.record();
        found.extend(pool.stores_of(owner).iter().filter_map(|store| {
            let store = store.record();
            let server = |one: &VolumeRecord, other: &VolumeRecord| {
                Some(
                    computers
                        .of_plex(computers.apart(one, other).first()?)?
                        .to_owned(),
                )
            };
            // A copy that is still being filled does not count.
            let mut settled = VolumeRecord::clone(&store);
            let filling = store.job.iter().flat_map(|job| &job.fresh);
            settled
                .plexes
                .retain(|plex| !filling.clone().any(|it| *it == plex.uuid));
            Some(MisplacedStore {
                is_on: server(&settled, &volume)?,
                belongs_on: server(&volume, &settled)?,
                store: store.name.clone(),
                volume: volume.name.clone(),
                is_moving: store.job.is_some(),
            })
        }));
    }
    found
}

impl<D: BlockDevice> Pool<D> {
    /// A store of a volume.
    pub fn store_of(&self, volume: &Volume<D>, kind: StoreKind) -> Option<Arc<Volume<D>>> {
        let store = self.volume_by_key(VolumeKey::store(volume.lun(), kind))?;
        store
            .record()
            .store
            .as_ref()
            .is_some_and(|it| it.owner == volume.uuid())
            .then_some(store)
    }

    /// All stores of a volume.
    pub fn stores_of(&self, volume: &Volume<D>) -> Vec<Arc<Volume<D>>> {
        StoreKind::ALL
            .into_iter()
            .filter_map(|kind| self.store_of(volume, kind))
            .collect()
    }

    /// The volume that a store belongs to.
    pub fn owner_of(&self, store: &Volume<D>) -> Option<Arc<Volume<D>>> {
        let owner = self.volume_at(store.lun())?;
        store
            .record()
            .store
            .as_ref()
            .is_some_and(|it| it.owner == owner.uuid())
            .then_some(owner)
    }

    /// Creates a store with as many copies as the volume has in use. It lies on the volume's devices if it can, so that no other
    /// disk can take its content with it. It never lies in another server. It gets the first of `sizes_bytes` that fits.
    /// The owner has `record`, or is about to get it. The map or table gets a duplicate at `duplicate_at`, if all servers know
    /// that format and the store reaches beyond that offset.
    pub(super) async fn create_store(
        &self,
        record: &VolumeRecord,
        kind: StoreKind,
        chunk_bytes: u32,
        sizes_bytes: &[u64],
        duplicate_at: u64,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        let attached: Vec<&Plex> = lasting_plexes(record)
            .filter(|plex| plex.is_attached())
            .collect();
        let own: Vec<Uuid> = attached
            .iter()
            .flat_map(|plex| plex.extents())
            .map(|extent| extent.device)
            .collect();
        let (own, allowed, keys_on) = {
            let inner = self.inner.lock().await;
            let config = inner.config()?;
            let names = |devices: Vec<Uuid>| -> Vec<String> {
                let names: BTreeSet<_> = devices
                    .iter()
                    .filter_map(|uuid| config.devices.get(uuid))
                    .map(|it| it.name.clone())
                    .collect();
                names.into_iter().collect()
            };
            let keys_on = names(record.keys_placement.clone());
            let keys_on = if inner.named(&keys_on, None).is_ok() {
                keys_on
            } else {
                Vec::new()
            };
            let allowed = inner.data_devices(&record.placement)?;
            (
                names(inner.data_devices(&own)?),
                names(inner.computers().beside(attached.iter().copied(), allowed)),
                keys_on,
            )
        };

        // An ordinary volume must not depend on a disk that has none of its data.
        let allowed = if kind == StoreKind::Zeroing {
            Vec::new()
        } else {
            allowed
        };
        let mut refusal = "none of the devices that it may use takes new data".to_owned();
        for &size_bytes in sizes_bytes {
            for on in [&own, &allowed].into_iter().filter(|on| !on.is_empty()) {
                let request = CreateVolume {
                    name: kind.name(&record.name),
                    lun: Some(record.lun),
                    size_bytes,
                    mirrors: attached.len(),
                    on: on.clone(),
                    keys_on: keys_on.clone(),
                    checksums: Some(record.checksums.is_some()),
                    ..CreateVolume::default()
                };
                let has_duplicate =
                    duplicate_at < size_bytes && self.may_write(Feature::DuplicateMetadata);
                let store = StoreRecord {
                    owner: record.uuid,
                    kind,
                    chunk_bytes,
                    went_back: false,
                    summed: None,
                    duplicate: has_duplicate.then_some(DuplicateRecord {
                        offset_bytes: duplicate_at,
                        is_complete: true,
                    }),
                };
                match self
                    .with_room(async || {
                        self.create(request.clone(), Purpose::Store(store.clone()))
                            .await
                    })
                    .await
                {
                    Ok(store) => return Ok(store),
                    Err(error @ (PoolError::NoSpace { .. } | PoolError::TooFewDevices { .. })) => {
                        refusal = error.to_string()
                    }
                    Err(PoolError::OverQuota { .. }) if Some(&size_bytes) != sizes_bytes.last() => {
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Err(SnapshotError::NoRoom {
            volume: record.name.clone(),
            what: match kind {
                StoreKind::Snapshots => "the snapshots",
                StoreKind::Clone | StoreKind::Zeroing => "the map",
                StoreKind::Checksums => "the checksums",
                StoreKind::Slab => "the chunks",
            },
            reason: refusal,
        }
        .into())
    }
}
