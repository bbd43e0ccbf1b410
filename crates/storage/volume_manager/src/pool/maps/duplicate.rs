//! Giving a table or a map its duplicate, while guests use it.
//!
//! 1. The store grows, if it must. Without room nothing changes, and health reports it.
//! 2. A commit records an incomplete duplicate. Older versions refuse the record from then on, and writers update the duplicate.
//! 3. The sectors are copied and flushed.
//! 4. A commit records the duplicate as complete, so readers use it.
//!
//! After a crash the keeper repeats the steps that the record does not show as done.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::yield_now;
use job_engine::in_background;
use pool_config::DuplicateRecord;
use uuid::Uuid;
use volume::Volume;
use volume::bit_sectors::{bytes_for, duplicate_offset_for};
use volume::snapshots::store::Store;

use crate::pool::jobs::JobError;
use crate::pool::{Feature, Pool, PoolError, snapshots};

/// The time between two attempts for one store.
const RETRY: Duration = Duration::from_secs(10);

/// The stores whose last attempt has failed, each with the time of the next one and the reason.
#[derive(Default)]
pub(in crate::pool) struct Setbacks(parking_lot::Mutex<BTreeMap<Uuid, (Duration, String)>>);

/// What a store needs next.
enum Step<D> {
    /// A map with this many bits needs its duplicate.
    Bits(u32),
    /// A piece of this table needs its duplicate.
    Piece(Arc<Store<D>>),
    /// The record does not have this offset of the first piece's duplicate.
    Record(u64),
}

fn next_step<D: BlockDevice>(pool: &Pool<D>, store: &Arc<Volume<D>>) -> Option<Step<D>> {
    let (owner, recorded) = (pool.owner_of(store)?, store.mirror().duplicate());
    let may_write = recorded.is_some() || pool.may_write(Feature::DuplicateMetadata);
    if !may_write || store.fault().is_some() || owner.is_closed() || !pool.is_current(store) {
        return None;
    }
    let complete_at = recorded
        .filter(|it| it.is_complete)
        .map(|it| it.offset_bytes);
    let Some(table) = super::table_in(pool, store) else {
        // A map that cannot be loaded stays as it is. A write or a growth could outdate a detached copy that has it intact.
        return (complete_at.is_none() && owner.origin().filled().is_some())
            .then(|| super::bits_in(pool, store))?
            .map(Step::Bits);
    };
    if let Some(at) = table
        .first_duplicate()
        .filter(|at| Some(*at) != complete_at)
    {
        return Some(Step::Record(at));
    }
    // The free slots may be promised to a rollback, or to a reserved snapshot that the saver has not counted yet.
    let points = owner.snapshots().look(|it| it.points());
    let is_promised = owner.needs_its_store() || table.needed_slots(&points).is_none();
    (table.single_pieces() > 0 && !is_promised).then_some(Step::Piece(table))
}

/// When [`duplicate`] should run for a store. `None` if it has nothing to do.
pub fn duplicate_due<D: BlockDevice>(pool: &Pool<D>, store: &Arc<Volume<D>>) -> Option<Duration> {
    next_step(pool, store)?;
    let setbacks = pool.keeper.map_setbacks.0.lock();
    Some(
        setbacks
            .get(&store.uuid())
            .map_or(Duration::ZERO, |it| it.0),
    )
}

/// The names of the stores whose table or map cannot get its duplicate, each with the reason.
pub fn without_duplicate<D: BlockDevice>(pool: &Pool<D>) -> Vec<(String, String)> {
    let mut found = Vec::new();
    pool.keeper
        .map_setbacks
        .0
        .lock()
        .retain(|uuid, (_, reason)| {
            let store = pool.volume_with(*uuid);
            found.extend(
                store
                    .iter()
                    .map(|it| (it.record().name.clone(), reason.clone())),
            );
            store.is_some()
        });
    found
}

/// Gives the table or map in a store its duplicate. It ends early when `must_end` says so.
pub async fn duplicate<D: BlockDevice>(
    pool: &Pool<D>,
    owner: Arc<Volume<D>>,
    store: Arc<Volume<D>>,
    must_end: impl Fn() -> bool,
) {
    let mut done = Ok(());
    while done.is_ok() && !must_end() {
        yield_now().await;
        let _turn = pool.keeper.lock_snapshots(owner.uuid()).await;
        done = match next_step(pool, &store) {
            Some(Step::Bits(bits)) => {
                in_background(boxed(duplicate_bits(pool, &store, bits..bits))).await
            }
            Some(Step::Piece(table)) => {
                in_background(boxed(duplicate_piece(pool, &owner, &table))).await
            }
            Some(Step::Record(at)) => {
                let recorded = record(pool, &store, at, true).await;
                // The saver waits for this commit before it compacts the store any further.
                owner.wake_layers();
                recorded
            }
            None => break,
        };
    }
    let mut setbacks = pool.keeper.map_setbacks.0.lock();
    match done {
        Ok(()) => setbacks.remove(&store.uuid()),
        Err(error) => setbacks.insert(store.uuid(), (pool.clock.now() + RETRY, error.to_string())),
    };
}

async fn record<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Arc<Volume<D>>,
    offset_bytes: u64,
    is_complete: bool,
) -> Result<(), PoolError> {
    boxed(pool.change_settings(store, |record| {
        if let Some(store) = &mut record.store {
            store.duplicate = Some(DuplicateRecord {
                offset_bytes,
                is_complete,
            });
        }
        Ok(())
    }))
    .await
}

async fn duplicate_piece<D: BlockDevice>(
    pool: &Pool<D>,
    owner: &Volume<D>,
    table: &Store<D>,
) -> Result<(), PoolError> {
    let (store, lack_bytes) = (&table.volume, table.lack_for_duplicates());
    if lack_bytes > 0 {
        return snapshots::grow_store(pool, table, lack_bytes, lack_bytes).await;
    }
    if store.mirror().duplicate().is_none() {
        return record(pool, store, 0, false).await;
    }
    let _sectors = store.lock_map_sectors().await;
    // The table may have been read again meanwhile.
    let Some(Step::Piece(table)) = next_step(pool, store) else {
        return Ok(());
    };
    table
        .add_duplicate(owner.snapshots())
        .await
        .map_err(|error| {
            let (volume, problem) = (store.record().name.clone(), error.to_string());
            JobError::Copies { volume, problem }.into()
        })
}

/// Gives a map of `bits.start` bits a new duplicate, at a place that leaves room for `bits.end`.
async fn duplicate_bits<D: BlockDevice>(
    pool: &Pool<D>,
    map: &Arc<Volume<D>>,
    bits: Range<u32>,
) -> Result<(), PoolError> {
    let offset_bytes = duplicate_offset_for(bits.end);
    grow_to(pool, map, offset_bytes + bytes_for(bits.end)).await?;
    record(pool, map, offset_bytes, false).await?;
    map.duplicate_bits(bits.start, offset_bytes).await?;
    record(pool, map, offset_bytes, true).await
}

async fn grow_to<D: BlockDevice>(
    pool: &Pool<D>,
    map: &Volume<D>,
    size_bytes: u64,
) -> Result<(), PoolError> {
    match map.size_bytes() < size_bytes {
        true => Box::pin(pool.grow(&map.record().name, size_bytes)).await,
        false => Ok(()),
    }
}

/// Adds clear bits to a map. Its duplicate moves if it is in their way. The caller has the turn of the owner's stores.
pub(in crate::pool) async fn extend<D: BlockDevice>(
    pool: &Pool<D>,
    map: &Arc<Volume<D>>,
    bits: Range<u32>,
) -> Result<(), PoolError> {
    if map
        .mirror()
        .duplicate()
        .is_some_and(|it| it.offset_bytes < bytes_for(bits.end))
    {
        duplicate_bits(pool, map, bits.clone()).await?;
    }
    grow_to(pool, map, map.end_of_bits(bits.end)).await?;
    Ok(map.format_bits(bits).await?)
}
