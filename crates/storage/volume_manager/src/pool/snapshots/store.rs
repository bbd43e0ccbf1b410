//! The life of a store: it is created for a volume's first snapshot, grows and shrinks, and is deleted with the last one.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{PlexLayout, StoreKind, VolumeRecord};
use uuid::Uuid;
use volume::snapshots::store::Store;
use volume::{HANG_LIMIT, Volume};

use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::jobs::JobError;
use crate::pool::{Pool, PoolError};

/// The most that a store grows by at a time, unless room is reserved.
const LARGEST_STEP_BYTES: u64 = 1 << 30;
/// The least that the store of a small replica grows by.
const REPLICA_STEP_BYTES: u64 = 8 << 20;
/// How long to wait while another task grows a store.
const GROWING: Duration = Duration::from_millis(20);
/// How long a store tries to grow while its own writes are in the way, and the pause in which others get the pool's lock.
const BUSY_PATIENCE: Duration = Duration::from_secs(5);
const BUSY_PAUSE: Duration = Duration::from_millis(150);

/// The sizes of new stores.
#[derive(Clone, Copy)]
pub struct StoreSizes {
    /// The unit in which old data is saved.
    pub chunk_bytes: u32,
    /// The size of a new store, and the least that it grows by if the pool has the room.
    pub step_bytes: u64,
}

/// The [`StoreSizes`] of a pool. Only tests change them.
#[derive(Default)]
pub(in crate::pool) struct StoreSizing(parking_lot::Mutex<StoreSizes>);

#[cfg(feature = "simulation")]
impl StoreSizing {
    pub(in crate::pool) fn lock(&self) -> parking_lot::MutexGuard<'_, StoreSizes> {
        self.0.lock()
    }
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
    /// Why the store cannot be used. Writes that need it wait, or lose the snapshots if its disk is dead.
    pub trouble: Option<String>,
    /// Why the store cannot grow. When it is full, the oldest snapshot is lost.
    pub shortage: Option<String>,
    /// The progress of a rollback, in bytes of the volume.
    pub restored_bytes: u64,
    /// Why a rollback does not continue.
    pub stall: Option<String>,
}

/// The sizes of new stores.
pub(in crate::pool) fn sizes<D: BlockDevice>(pool: &Pool<D>) -> StoreSizes {
    *pool.store_sizes.0.lock()
}

/// How the snapshots of a volume are doing. It waits for nothing.
pub fn status<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> SnapshotStatus {
    let stored = volume.record().rollback();
    let rollback = stored.and_then(|it| pool.engine.job(it.job.uuid)?.status());
    let restored_bytes = rollback
        .as_ref()
        .map(|it| it.done_bytes)
        .or(stored.map(|it| it.done_bytes));
    let stall = rollback.and_then(|it| match it.state {
        job_engine::JobState::Stalled { reason, .. } => Some(reason),
        _ => None,
    });
    let (loaded, mut status) = volume.snapshots().look(|state| {
        let status = SnapshotStatus {
            trouble: state.trouble.clone(),
            shortage: state.shortage.clone(),
            restored_bytes: restored_bytes.unwrap_or(0),
            stall,
            ..SnapshotStatus::default()
        };
        (state.store.clone(), status)
    });
    status.store_bytes = pool
        .store_of(volume, StoreKind::Snapshots)
        .map_or(0, |store| store.size_bytes());
    if let Some(store) = loaded {
        let (free, owed) = store.free_and_owed();
        status.free_bytes = Some(free * store.chunk_bytes);
        status.reserved_bytes = owed.min(free) * store.chunk_bytes;
    }
    status
}

/// Whether any volume has a store of snapshots. It does not visit the volumes.
pub fn exist<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.volumes.load().has_kind(StoreKind::Snapshots)
}

/// Creates the store for a volume's first snapshot.
pub(super) async fn create_snapshot_store<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
) -> Result<(), PoolError> {
    let sizes = sizes(pool);
    let whole_bytes = (owner.size_bytes() + 1).next_multiple_of(DATA_UNIT_BYTES);
    let sizes_bytes = [step_bytes(pool, owner, 0).min(whole_bytes), DATA_UNIT_BYTES];
    pool.create_store(
        &owner.record(),
        StoreKind::Snapshots,
        sizes.chunk_bytes,
        &sizes_bytes,
        sizes.chunk_bytes.into(),
    )
    .await
    .map(drop)
}

/// Sets aside the free space that a store needs to grow to `size_bytes`, replacing any earlier earmark. The space is not
/// zeroed and not recorded, so this is quick, and a store that never needs it does not grow. If there is too little, most
/// of the free space is set aside, and the error says what is missing.
pub async fn earmark<D: BlockDevice>(
    pool: &Pool<D>,
    owner: Uuid,
    store: &Volume<D>,
    size_bytes: u64,
) -> Result<(), PoolError> {
    let inner = pool.settled().await?;
    pool.keeper.set_earmark(owner, None);
    let (record, mut refusal) = (store.record(), None);
    let mut more_bytes = size_bytes
        .saturating_sub(record.size_bytes)
        .next_multiple_of(DATA_UNIT_BYTES);
    while more_bytes > 0 {
        let size_bytes = record.size_bytes + more_bytes;
        match crate::pool::grow::grow(&inner, &record, size_bytes) {
            Ok(grown) => {
                pool.keeper
                    .set_earmark(owner, Some((grown.reserved, more_bytes)));
                break;
            }
            Err(error) => refusal = refusal.or(Some(error)),
        }
        more_bytes = more_bytes / 4 * 3 / DATA_UNIT_BYTES * DATA_UNIT_BYTES;
    }
    refusal.map_or(Ok(()), Err)
}

/// Whether the saver's I/O on the store of a volume without good snapshots does not end within a few seconds.
pub(super) async fn is_busy<D: BlockDevice>(pool: &Pool<D>, owner: &Volume<D>) -> bool {
    let is_unused = owner.record().good_snapshots().next().is_none();
    let Some(store) = pool
        .store_of(owner, StoreKind::Snapshots)
        .filter(|_| is_unused)
    else {
        return false;
    };
    let turn = pool.clock.at_most(HANG_LIMIT, store.lock_map_sectors());
    turn.await.is_none()
}

/// Deletes the store of a volume that has no good snapshot. The caller has the right to change the volume's snapshots.
pub(super) async fn delete_unused_store<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
) -> Result<(), PoolError> {
    let unused = {
        let inner = pool.settled().await?;
        let record = inner.config()?.volumes.get(&owner.uuid());
        pool.store_of(owner, StoreKind::Snapshots)
            .filter(|_| record.is_none_or(|it| it.good_snapshots().next().is_none()))
    };
    match unused {
        Some(store) => pool.delete(store.uuid(), &store.record().name).await,
        None => Ok(()),
    }
}

/// By how much a store of this size grows at a time. No guest waits for a replica, so its store keeps less free space.
fn step_bytes<D: BlockDevice>(pool: &Pool<D>, owner: &Volume<D>, size_bytes: u64) -> u64 {
    let mut least_bytes = sizes(pool).step_bytes;
    if owner.record().replica.is_some() {
        least_bytes =
            least_bytes.min((owner.size_bytes() / 8).next_multiple_of(REPLICA_STEP_BYTES));
    }
    (size_bytes / 4).min(LARGEST_STEP_BYTES).max(least_bytes)
}

/// To how many slots a store should shrink now. It keeps one step of free space. A store that has just grown has less than
/// one and three quarter steps, and is left alone.
pub fn wanted_end<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
    store: &Store<D>,
) -> Option<u32> {
    let (points, is_creating) = owner
        .snapshots()
        .look(|state| (state.points(), state.is_creating));
    let needed_bytes = store.needed_slots(&points)? * store.chunk_bytes;
    let step_bytes = step_bytes(pool, owner, needed_bytes);
    let size_bytes = (needed_bytes + step_bytes).next_multiple_of(DATA_UNIT_BYTES);
    // A new snapshot, a rollback or a clone may have been promised the free slots.
    let is_promised =
        is_creating || owner.needs_its_store() || pool.keeper.promised_bytes(owner.uuid()) > 0;
    let is_due = store.volume.size_bytes() >= size_bytes + step_bytes / 4 * 3
        && !is_promised
        && can_shrink(&store.volume);
    is_due.then(|| store.chunks_in(size_bytes))
}

/// By how many bytes a store should grow now, to stay ahead of the writes. It never needs more than all unsaved chunks.
pub fn wanted_growth<D: BlockDevice>(pool: &Pool<D>, owner: &Volume<D>, store: &Store<D>) -> u64 {
    let step = step_bytes(pool, owner, store.volume.size_bytes()) / store.chunk_bytes;
    let (free, owed) = store.free_and_owed();
    let most = store.slots_for(owner.snapshots().look(|state| state.unsaved_chunks()));
    // A piece of the table may be opened before the last one is full.
    let most = most + u64::from(most > owed) * store.slots_per_piece();
    match free < most.min(owed + step / 2) {
        true => (most - free).min(step) * store.chunk_bytes,
        false => 0,
    }
}

/// Grows a store by `wanted_bytes`. If the pool lacks the room, by less, but at least by `least_bytes`.
pub async fn grow_store<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Store<D>,
    mut wanted_bytes: u64,
    least_bytes: u64,
) -> Result<(), PoolError> {
    let deadline = pool.clock.now() + BUSY_PATIENCE;
    loop {
        let record = store.volume.record();
        if let Some((owner, kept_bytes)) = record
            .store
            .as_ref()
            .and_then(|it| Some((it.owner, pool.keeper.earmarked_bytes(it.owner)?)))
        {
            // It grows into a part of what was kept for it. The saver reports it if the rest cannot be kept.
            let _ = earmark(
                pool,
                owner,
                &store.volume,
                record.size_bytes
                    + kept_bytes.saturating_sub(wanted_bytes.next_multiple_of(DATA_UNIT_BYTES)),
            )
            .await;
        }
        let size_bytes = record.size_bytes + wanted_bytes.next_multiple_of(DATA_UNIT_BYTES);
        match pool.grow(&record.name, size_bytes).await {
            Err(PoolError::Growing { .. }) => pool.clock.sleep(GROWING).await,
            // A mirrored store grows only between its writes, and one batch on a slow disk outlasts the wait for that.
            Err(PoolError::NotResized { .. }) if pool.clock.now() < deadline => {
                pool.clock.sleep(BUSY_PAUSE).await
            }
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

/// Deletes a store of any kind that its volume no longer needs.
pub async fn delete_unneeded<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
    store: &Volume<D>,
) -> Result<(), PoolError> {
    let record = store.record();
    let _turn = pool.keeper.lock_snapshots(owner.uuid()).await;
    match record.store_kind() {
        Some(StoreKind::Snapshots) => delete_unused_store(pool, owner).await,
        // The volume has grown meanwhile, or was opened again.
        Some(StoreKind::Zeroing)
            if pool
                .volume_with(owner.uuid())
                .is_none_or(|now| now.record().zeroing().is_some()) =>
        {
            Ok(())
        }
        _ => pool.delete(store.uuid(), &record.name).await,
    }
}

/// A store shrinks only while all of its copies are complete and stay where they are.
pub(in crate::pool) fn can_shrink<D: BlockDevice>(store: &Volume<D>) -> bool {
    let record = store.record();
    record.job.is_none()
        && store.fault().is_none()
        && record.plexes.iter().all(|plex| {
            plex.layout == PlexLayout::Linear
                && plex.is_attached()
                && store.mirror().missing_bytes(plex.uuid) == 0
        })
}

/// Makes a store smaller, with one commit. It returns only when the outcome of that commit is known.
pub async fn shrink_store<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Arc<Volume<D>>,
    size_bytes: u64,
) -> Result<(), PoolError> {
    let shrink = |record: &mut VolumeRecord| {
        if !can_shrink(store) || size_bytes >= record.size_bytes {
            let volume = record.name.clone();
            return Err(JobError::Changed { volume }.into());
        }
        record.size_bytes = size_bytes;
        Ok(())
    };
    pool.shrink(store, shrink).await
}
