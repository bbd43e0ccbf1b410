//! The care for snapshot tables, and for the maps of clones and of zeroing. Each is stored twice in its store.
//!
//! This file verifies them and reports their repairs. [`mod@duplicate`] converts those that are stored once.

mod duplicate;

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use futures_lite::future::yield_now;
use job_engine::Pace;
use pool_config::StoreKind;
use pool_model::PoolEvent;
use volume::Volume;
use volume::bit_sectors::parts_of;
use volume::map_sectors::BadBlock;
use volume::snapshots::store::Store;

use super::filling::no_chunks;
use super::{Pool, PoolError, thin};

pub(super) use duplicate::{Setbacks, extend};
pub use duplicate::{duplicate, duplicate_due, without_duplicate};

/// The table that was read from a snapshot store, while it is in use.
fn table_in<D: BlockDevice>(pool: &Pool<D>, store: &Arc<Volume<D>>) -> Option<Arc<Store<D>>> {
    let table = pool
        .owner_of(store)?
        .snapshots()
        .look(|it| it.store.clone());
    table.filter(|it| Arc::ptr_eq(&it.volume, store))
}

/// The number of bits in a map, while it is in use.
fn bits_in<D: BlockDevice>(pool: &Pool<D>, store: &Volume<D>) -> Option<u32> {
    let record = pool.owner_of(store)?.record();
    let origin = record
        .filling()
        .filter(|it| it.has_map && !it.went_back && store.key().kind == Some(it.map_kind()))?;
    Some(no_chunks(store, origin)?.chunks)
}

/// Reads all copies of what a store has of its table in some ranges, or of all of its map, and repairs them. Returns the
/// blocks that were damaged. A table that cannot be loaded is left to the saver, which keeps reading it and reports why it
/// fails.
pub(super) async fn verify<D: BlockDevice>(
    pool: &Pool<D>,
    store: &Arc<Volume<D>>,
    ranges: &[Range<u64>],
    pace: &impl Pace,
) -> Result<Vec<BadBlock>, PoolError> {
    // Any other slab is compared as a whole, with its tables.
    let record = store.record();
    if record.is_slab() && record.plexes.len() == 1 && !record.has_checksum_areas() {
        return Ok(Box::pin(thin::map(pool).verify_tables(store.lun(), pace)).await?);
    }
    let mut bad = Vec::new();
    let Some(owner) = pool
        .owner_of(store)
        .filter(|_| !ranges.is_empty() && store.fault().is_none())
    else {
        return Ok(bad);
    };
    for part in bits_in(pool, store).into_iter().flat_map(parts_of) {
        yield_now().await;
        let Some(_permit) = pace.permit(part.end - part.start).await else {
            break;
        };
        bad.extend(store.verify_bits(&part).await?);
    }
    if store.key().kind == Some(StoreKind::Snapshots)
        && let Ok(table) = owner.loaded_store().await
    {
        for number in table.pieces_in(ranges) {
            yield_now().await;
            let Some(_permit) = pace.permit(table.chunk_bytes).await else {
                break;
            };
            let _sectors = store.lock_map_sectors().await;
            // The table may have been read again meanwhile. Only the present one knows where the piece is.
            if let Some(table) = table_in(pool, store).filter(|it| number < it.piece_count()) {
                bad.extend(table.verify_piece(number).await?);
            }
        }
    }
    Ok(bad)
}

/// Records an event for each table or map that was repaired.
pub fn report_repairs<D: BlockDevice>(pool: &Pool<D>) {
    for (store, device) in pool.keeper.reports().take_map_repairs() {
        if let Some((store, device)) = pool.volume_with(store).zip(pool.handle_of(device)) {
            pool.keeper.record_event(PoolEvent::MapRepaired {
                volume: store.record().name.clone(),
                device: device.name(),
            });
        }
    }
}
