//! The life of a store: it is created for a volume's first snapshot, grows, and is deleted with the last one.

use std::time::Duration;

use block::BlockDevice;
use uuid::Uuid;

use super::SnapshotError;
use crate::allocator::DATA_UNIT_BYTES;
use crate::config::{Plex, StoreKind};
use crate::pool::places::take;
use crate::pool::{Pool, PoolError};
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

impl<D: BlockDevice> Pool<D> {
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
        status.store_bytes = self
            .store_of(volume, StoreKind::Snapshots)
            .map_or(0, |store| store.size_bytes());
        if let Some(store) = loaded {
            let (free, owed) = store.free_and_owed();
            status.free_bytes = Some(free * store.chunk_bytes);
            status.reserved_bytes = owed.min(free) * store.chunk_bytes;
        }
        status
    }

    /// Creates the store for a volume's first snapshot.
    pub(super) async fn create_snapshot_store(&self, owner: &Volume<D>) -> Result<(), PoolError> {
        let sizes = *self.store_sizes.lock();
        let whole_bytes = (owner.size_bytes() + 1).next_multiple_of(DATA_UNIT_BYTES);
        let sizes_bytes = [sizes.step_bytes.min(whole_bytes), DATA_UNIT_BYTES];
        self.create_store(owner, StoreKind::Snapshots, sizes.chunk_bytes, &sizes_bytes)
            .await
            .map(drop)
    }

    /// Keeps the free space that a store needs to grow to `size_bytes` from everybody else, in place of what was kept before. The
    /// space is not zeroed and not recorded, so this is quick, and a store that never needs it does not grow. If not all of it is
    /// there, most of what is there is kept, and the error says what is missing.
    pub(in crate::pool) async fn earmark(
        &self,
        owner: Uuid,
        store: &Volume<D>,
        size_bytes: u64,
    ) -> Result<(), PoolError> {
        let inner = self.settled().await?;
        self.keeper.set_earmark(owner, None);
        let (record, mut refusal) = (store.record(), None);
        let mut more_bytes = size_bytes
            .saturating_sub(record.size_bytes)
            .next_multiple_of(DATA_UNIT_BYTES);
        while more_bytes > 0 {
            let size_bytes = record.size_bytes + more_bytes;
            match crate::pool::grow::grow(&inner, &record, size_bytes) {
                Ok(grown) => {
                    self.keeper
                        .set_earmark(owner, Some((grown.reserved, more_bytes)));
                    break;
                }
                Err(error) => refusal = refusal.or(Some(error)),
            }
            more_bytes = more_bytes / 4 * 3 / DATA_UNIT_BYTES * DATA_UNIT_BYTES;
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Deletes the store of a volume that has no good snapshot. The caller has the right to change the volume's snapshots.
    pub(in crate::pool) async fn delete_unused_store(
        &self,
        owner: &Volume<D>,
    ) -> Result<(), PoolError> {
        let unused = {
            let inner = self.settled().await?;
            let record = inner.config()?.volumes.get(&owner.uuid());
            self.store_of(owner, StoreKind::Snapshots)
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
            Err(PoolError::NoSpace { .. } | PoolError::OverQuota { .. }) if least_bytes == 0 => {
                Ok(())
            }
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
            if let Some((owner, kept_bytes)) = record
                .store
                .as_ref()
                .and_then(|it| Some((it.owner, self.keeper.earmarked_bytes(it.owner)?)))
            {
                // It grows into a part of what was kept for it. The saver reports it if the rest cannot be kept.
                let _ = self
                    .earmark(
                        owner,
                        &store.volume,
                        record.size_bytes
                            + kept_bytes
                                .saturating_sub(wanted_bytes.next_multiple_of(DATA_UNIT_BYTES)),
                    )
                    .await;
            }
            let size_bytes = record.size_bytes + wanted_bytes.next_multiple_of(DATA_UNIT_BYTES);
            match self.grow(&record.name, size_bytes).await {
                Err(PoolError::Growing { .. }) => self.clock.sleep(GROWING).await,
                Err(PoolError::NoSpace { .. } | PoolError::OverQuota { .. })
                    if wanted_bytes > least_bytes =>
                {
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
