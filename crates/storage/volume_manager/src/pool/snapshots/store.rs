//! The life of a store: it is created for a volume's first snapshot, grows, and is deleted with the last one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use uuid::Uuid;

use super::SnapshotError;
use crate::allocator::DATA_UNIT_BYTES;
use crate::config::{Plex, STORE_LUNS, StoreRecord, VolumeRecord, store_name};
use crate::pool::places::take;
use crate::pool::{CreateVolume, Pool, PoolError};
use crate::volume::Volume;
use crate::volume::snapshots::store::Store;

/// The most that a store grows by at a time, unless room is reserved.
const LARGEST_STEP_BYTES: u64 = 1 << 30;
/// How long to wait while somebody else grows a store.
const GROWING: Duration = Duration::from_millis(20);

/// The sizes of new stores.
#[derive(Clone, Copy)]
pub(in crate::pool) struct StoreSizes {
    pub(in crate::pool) chunk_bytes: u32,
    /// The size of a new store, and the least that it grows by if the pool has the room.
    pub(in crate::pool) step_bytes: u64,
}

impl Default for StoreSizes {
    fn default() -> Self {
        StoreSizes {
            chunk_bytes: 64 << 10,
            step_bytes: 64 << 20,
        }
    }
}

/// How the snapshots of a volume are doing, beyond what its record says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The size of one copy of the store.
    pub store_bytes: u64,
    /// The part of it that is free, once its table has been read.
    pub free_bytes: Option<u64>,
    /// The part of that which is kept for reserved snapshots.
    pub reserved_bytes: u64,
    /// Why the store cannot be used. The next write that needs it loses the snapshots.
    pub trouble: Option<String>,
    /// Why the store cannot grow. When it is full, the oldest snapshot is lost.
    pub shortage: Option<String>,
    /// How far a rollback has come, in bytes of the volume.
    pub restored_bytes: u64,
    /// Why a rollback does not continue.
    pub stall: Option<String>,
}

/// The copies that a volume has when its job is done.
fn lasting_plexes(record: &VolumeRecord) -> impl Iterator<Item = &Plex> {
    let stays = |plex: &&Plex| {
        record
            .job
            .as_ref()
            .is_none_or(|job| !job.retire.contains(&plex.uuid))
    };
    record.plexes.iter().filter(stays)
}

impl<D: BlockDevice> Pool<D> {
    /// The store of a volume's snapshots.
    pub fn store_of(&self, volume: &Volume<D>) -> Option<Arc<Volume<D>>> {
        let store = self.volume_at(volume.lun().checked_add(STORE_LUNS)?)?;
        store
            .record()
            .store
            .as_ref()
            .is_some_and(|it| it.owner == volume.uuid())
            .then_some(store)
    }

    /// The volume whose snapshots a store holds.
    pub fn owner_of(&self, store: &Volume<D>) -> Option<Arc<Volume<D>>> {
        let owner = self.volume_at(store.lun().checked_sub(STORE_LUNS)?)?;
        store
            .record()
            .store
            .as_ref()
            .is_some_and(|it| it.owner == owner.uuid())
            .then_some(owner)
    }

    /// How the snapshots of a volume are doing. It waits for nothing.
    pub fn snapshot_status(&self, volume: &Volume<D>) -> SnapshotStatus {
        let (loaded, mut status) = volume.guard().look(|state| {
            let status = SnapshotStatus {
                trouble: state.trouble.clone(),
                shortage: state.shortage.clone(),
                restored_bytes: state.restored_bytes,
                stall: state.stall.clone(),
                ..SnapshotStatus::default()
            };
            (state.store.clone(), status)
        });
        status.store_bytes = self.store_of(volume).map_or(0, |store| store.size_bytes());
        if let Some(store) = loaded {
            let (free, owed) = store.free_and_owed();
            status.free_bytes = Some(free * store.chunk_bytes);
            status.reserved_bytes = owed.min(free) * store.chunk_bytes;
        }
        status
    }

    /// Creates a store with as many copies as the volume has in use. It lies on the volume's devices if it can, so that no other
    /// disk can take the snapshots with it.
    pub(super) async fn create_store(&self, owner: &Volume<D>) -> Result<(), PoolError> {
        let (record, sizes) = (owner.record(), *self.store_sizes.lock());
        let attached: Vec<&Plex> = lasting_plexes(&record)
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
            (
                names(inner.data_devices(&own)?),
                names(inner.data_devices(&record.placement)?),
                keys_on,
            )
        };
        let whole_bytes = (record.size_bytes + 1).next_multiple_of(DATA_UNIT_BYTES);
        let mut refusal = "none of the devices that it may use takes new data".to_owned();
        for size_bytes in [sizes.step_bytes.min(whole_bytes), DATA_UNIT_BYTES] {
            for on in [&own, &allowed].into_iter().filter(|on| !on.is_empty()) {
                let request = CreateVolume {
                    name: store_name(&record.name),
                    lun: Some(owner.lun() + STORE_LUNS),
                    size_bytes,
                    mirrors: attached.len(),
                    on: on.clone(),
                    keys_on: keys_on.clone(),
                    ..CreateVolume::default()
                };
                let store = StoreRecord {
                    owner: owner.uuid(),
                    chunk_bytes: sizes.chunk_bytes,
                    went_back: false,
                };
                match self
                    .with_room(async || self.create(request.clone(), Some(store.clone())).await)
                    .await
                {
                    Ok(_) => return Ok(()),
                    Err(error @ (PoolError::NoSpace { .. } | PoolError::TooFewDevices { .. })) => {
                        refusal = error.to_string()
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Err(SnapshotError::NoRoom {
            volume: record.name.clone(),
            what: "the snapshots",
            reason: refusal,
        }
        .into())
    }

    /// Deletes the store of a volume that has no good snapshot. The caller has the right to change the volume's snapshots.
    pub(in crate::pool) async fn delete_unused_store(
        &self,
        owner: &Volume<D>,
    ) -> Result<(), PoolError> {
        let unused = {
            let inner = self.settled().await?;
            let record = inner.config()?.volumes.get(&owner.uuid());
            self.store_of(owner)
                .filter(|_| record.is_none_or(|it| it.good_snapshots().next().is_none()))
        };
        match unused {
            Some(store) => self.delete(store.uuid(), &store.record().name).await,
            None => Ok(()),
        }
    }

    /// Gives a store `slots` free slots, and takes its space in sparse files too.
    pub(super) async fn secure_room(
        &self,
        owner: &Volume<D>,
        store: &Store<D>,
        slots: u64,
        what: &'static str,
    ) -> Result<(), PoolError> {
        self.make_room(owner, store, slots, what).await?;
        // What it has taken of a full file system must not be missing for the guests.
        let allocated = self
            .allocate_store(&store.volume)
            .await
            .inspect_err(|_| store.erase_free_slots());
        allocated.map_err(|error| {
            SnapshotError::NoRoom {
                volume: owner.record().name.clone(),
                what,
                reason: error.to_string(),
            }
            .into()
        })
    }

    /// Grows a store until it has `slots` free slots, and if possible some more for the writes that go on meanwhile.
    async fn make_room(
        &self,
        owner: &Volume<D>,
        store: &Store<D>,
        slots: u64,
        what: &'static str,
    ) -> Result<(), PoolError> {
        let spare_bytes = self.store_sizes.lock().step_bytes.min(owner.size_bytes());
        let (spare, free) = (
            store.slots_for(store.chunks_in(spare_bytes).into()),
            store.free_and_owed().0,
        );
        let [least_bytes, wanted_bytes] =
            [slots, slots + spare].map(|slots| slots.saturating_sub(free) * store.chunk_bytes);
        if wanted_bytes == 0 {
            return Ok(());
        }
        match self
            .grow_store(store, wanted_bytes, least_bytes.max(store.chunk_bytes))
            .await
        {
            Err(PoolError::NoSpace { .. }) if least_bytes == 0 => Ok(()),
            Err(PoolError::NoSpace { .. }) => Err(SnapshotError::NoRoom {
                volume: owner.record().name.clone(),
                what,
                reason: format!(
                    "its store needs {} more for each copy; delete snapshots, or add a device",
                    crate::HumanSize(least_bytes)
                ),
            }
            .into()),
            grown => grown,
        }
    }

    /// By how many bytes a store should grow now, to stay ahead of the writes. It never needs more than all unsaved chunks.
    pub(in crate::pool) fn wanted_growth(&self, owner: &Volume<D>, store: &Store<D>) -> u64 {
        let least_step = self.store_sizes.lock().step_bytes;
        let step = (store.volume.size_bytes() / 4)
            .min(LARGEST_STEP_BYTES)
            .max(least_step)
            / store.chunk_bytes;
        let (free, owed) = store.free_and_owed();
        let most = store.slots_for(store.unsaved_chunks(owner));
        // A piece of the table may be opened before the last one is full.
        let most = most + u64::from(most > owed);
        match free < most.min(owed + step / 2) {
            true => (most - free).min(step) * store.chunk_bytes,
            false => 0,
        }
    }

    /// Grows a store by `wanted_bytes`. If the pool lacks the room, by less, but at least by `least_bytes`.
    pub(in crate::pool) async fn grow_store(
        &self,
        store: &Store<D>,
        mut wanted_bytes: u64,
        least_bytes: u64,
    ) -> Result<(), PoolError> {
        loop {
            let record = store.volume.record();
            let size_bytes = record.size_bytes + wanted_bytes.next_multiple_of(DATA_UNIT_BYTES);
            match self.grow(&record.name, size_bytes).await {
                Err(PoolError::Growing { .. }) => self.clock.sleep(GROWING).await,
                Err(PoolError::NoSpace { .. }) if wanted_bytes > least_bytes => {
                    wanted_bytes = least_bytes
                        + (wanted_bytes - least_bytes) / 4 / DATA_UNIT_BYTES * DATA_UNIT_BYTES
                }
                grown => return grown,
            }
        }
    }

    /// Takes the space of a store in the sparse files that it lies in.
    pub(in crate::pool) async fn allocate_store(&self, store: &Volume<D>) -> Result<(), PoolError> {
        let record = store.record();
        let extents = record
            .plexes
            .iter()
            .filter(|plex| plex.is_attached())
            .flat_map(Plex::extents);
        let extents = self.inner.lock().await.on_devices(extents.copied());
        for (device, extent) in extents {
            for done in (0..extent.length_bytes).step_by(LARGEST_STEP_BYTES as usize) {
                take(
                    &device,
                    extent.offset_bytes + done,
                    LARGEST_STEP_BYTES.min(extent.length_bytes - done),
                )
                .await?;
            }
        }
        Ok(())
    }
}
