//! The map of a volume's filled chunks. It is a store with one bit for each chunk.
//!
//! A chunk is written, flushed, marked in the map, and flushed again. Only then may a guest change it. So after a crash a chunk
//! that is not marked has no guest's data, and is filled again.

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::{OriginRecord, StoreKind, VolumeRecord};
use pool_device::error::VolumeError;
use volume::Volume;
use volume::bit_sectors::{BitsError, Damage, bytes_for, duplicate_offset_for, page_of};
use volume::chunks::{ChunkSet, push_range};
use volume::requests::Refusal;

use super::zeroes;
use crate::pool::{Feature, Pool, PoolError, snapshots};

/// The largest chunk. The filler reads and writes at most this much as one.
pub const MAX_CHUNK_BYTES: u64 = 1 << 20;
/// How many pages of a map are written as one, and how many such writes are in flight.
const PAGES_TOGETHER: u64 = 64;
const WRITES_TOGETHER: usize = 32;

/// The number of chunks in `size_bytes`. `None` if a map cannot have that many.
pub(super) fn chunks_in(size_bytes: u64, chunk_bytes: u64) -> Option<u32> {
    let chunks = u32::try_from(size_bytes.div_ceil(chunk_bytes.max(1))).ok();
    chunks.filter(|chunks| *chunks < u32::MAX)
}

/// An empty set for the chunks of a map.
pub(in crate::pool) fn no_chunks<D: BlockDevice>(
    map: &Volume<D>,
    origin: &OriginRecord,
) -> Option<ChunkSet> {
    let chunk_bytes = u64::from(map.record().store.as_ref()?.chunk_bytes);
    let is_possible =
        chunk_bytes.is_power_of_two() && (4096..=MAX_CHUNK_BYTES).contains(&chunk_bytes);
    let chunks = chunks_in(origin.size_bytes, chunk_bytes).filter(|_| is_possible)?;
    Some(ChunkSet::new(chunk_bytes, chunks))
}

/// Writes the pages of a map that have the bits of some sorted chunks, durably.
pub(super) async fn write_pages<D: BlockDevice>(
    map: &Volume<D>,
    chunks: impl IntoIterator<Item = Range<u32>>,
    word: impl Fn(usize) -> u64,
) -> Result<(), VolumeError> {
    let mut pages = Vec::new();
    for chunks in chunks.into_iter().filter(|chunks| !chunks.is_empty()) {
        push_range(
            &mut pages,
            page_of(chunks.start).into()..u64::from(page_of(chunks.end - 1)) + 1,
        );
    }
    let writes = pages.into_iter().flat_map(|run| {
        let starts = run.clone().step_by(PAGES_TOGETHER as usize);
        starts.map(move |start| start as u32..run.end.min(start + PAGES_TOGETHER) as u32)
    });
    let _sectors = map.lock_map_sectors().await;
    for group in Vec::from_iter(writes).chunks(WRITES_TOGETHER) {
        let written = join_all(
            group
                .iter()
                .map(|pages| boxed(map.write_bits(pages.clone(), &word))),
        )
        .await;
        written.into_iter().collect::<Result<(), _>>()?;
    }
    map.flush().await
}

/// Creates and formats the map of a new volume, unless it has one. A crash may have come at any step.
pub(in crate::pool) async fn create_map<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let _turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    let record = pool
        .settled()
        .await?
        .config()?
        .volumes
        .get(&volume.uuid())
        .cloned();
    let Some(record) = record else { return Ok(()) };
    let Some(origin) = record.filling().filter(|origin| !origin.has_map) else {
        return Ok(());
    };
    let chunk_bytes = match origin.map_kind() {
        StoreKind::Zeroing => zeroes::sizes(pool).chunk_bytes,
        _ => snapshots::sizes(pool).chunk_bytes,
    };
    new_map(pool, volume, &record, origin, chunk_bytes).await?;
    pool.change_settings(volume, |record| {
        record
            .origin
            .iter_mut()
            .for_each(|origin| origin.has_map = true);
        Ok(())
    })
    .await
}

/// Replaces any map of the volume by an empty one on the devices of `record`. The caller has the turn of the volume's stores.
pub(super) async fn new_map<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    record: &VolumeRecord,
    origin: &OriginRecord,
    chunk_bytes: u32,
) -> Result<Arc<Volume<D>>, PoolError> {
    let kind = origin.map_kind();
    if let Some(old) = pool.store_of(volume, kind) {
        pool.delete(old.uuid(), &old.record().name).await?;
    }
    let chunks = chunks_in(origin.size_bytes, chunk_bytes.into()).unwrap_or(u32::MAX);
    let duplicate_at = duplicate_offset_for(chunks);
    let twice = pool
        .may_write(Feature::DuplicateMetadata)
        .then_some(duplicate_at + bytes_for(chunks));
    let sizes_bytes = Vec::from_iter(twice.into_iter().chain([bytes_for(chunks)]));
    let map =
        boxed(pool.create_store(record, kind, chunk_bytes, &sizes_bytes, duplicate_at)).await?;
    map.format_bits(0..chunks).await?;
    Ok(map)
}

pub(super) fn map_of<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    origin: &OriginRecord,
) -> Result<Arc<Volume<D>>, Refusal> {
    let map = pool.store_of(volume, origin.map_kind());
    map.ok_or_else(|| Refusal::for_good(format!("{} is gone", origin.map_kind().content())))
}

/// Reads the map of a volume that is being filled, unless that is done. Requests to the unfilled part wait until then.
///
/// After an operator has deleted a clone's snapshot by force, the map counts as far as it can be read. Where it cannot, the
/// clone stays as it is, because guests may have written there.
///
/// # Errors
/// Why the map cannot be read or trusted.
pub async fn load<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Result<(), Refusal> {
    let layer = volume.origin();
    let _map = layer.lock_map().await;
    let record = volume.record();
    let Some(origin) = record.filling().filter(|_| layer.filled().is_none()) else {
        return Ok(());
    };
    let what = origin.map_kind().content();
    let went_back = || {
        Refusal::for_good(format!(
            "the volume or {what} may have gone back to an older state"
        ))
    };
    match (origin.has_map, origin.went_back) {
        // The configuration may be from before the volume was used.
        (false, true) if origin.is_orphan() => {
            return boxed(finish(pool, volume, origin))
                .await
                .map_err(Refusal::for_now);
        }
        (false, true) => return Err(went_back()),
        (false, false) => boxed(create_map(pool, volume))
            .await
            .map_err(Refusal::for_now)?,
        (true, _) => {}
    }
    let map = map_of(pool, volume, origin)?;
    let is_older = origin.went_back
        || map
            .record()
            .store
            .as_ref()
            .is_some_and(|store| store.went_back);
    if is_older && !origin.is_orphan() {
        return Err(went_back());
    }
    let filled = no_chunks(&map, origin)
        .ok_or_else(|| Refusal::for_good("its map has an impossible chunk size"))?;
    let damage = if origin.is_orphan() {
        Damage::Set
    } else {
        Damage::Fail
    };
    let read = map
        .read_bits(filled.chunks, damage, |chunk| filled.insert(chunk))
        .await;
    read.map_err(|error| match error {
        BitsError::Damaged(_) => Refusal::for_good(format!("{what} is damaged: {error}")),
        BitsError::Store(error) => Refusal::for_now(error),
    })?;
    layer.set_filled(Arc::new(filled));
    if !map.mirror().duplicate().is_some_and(|it| it.is_complete) {
        // The keeper can write the duplicate now.
        volume.mark_changed();
    }
    Ok(())
}

/// Makes written ranges durable, marks their chunks, and lets guests change them. Only the filler calls it.
pub async fn mark<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    origin: &OriginRecord,
    mut written: Vec<Range<u64>>,
) -> Result<(), Refusal> {
    let layer = volume.origin();
    volume.flush().await.map_err(Refusal::for_now)?;
    let _map = layer.lock_map().await;
    let Some(filled) = layer.filled() else {
        return Ok(());
    };
    written.sort_by_key(|range| range.start);
    let chunks = Vec::from_iter(written.iter().map(|range| filled.chunks_of(range)));
    let new = ChunkSet::new(filled.chunk_bytes, filled.chunks);
    chunks
        .iter()
        .for_each(|chunks| new.insert_range(chunks.clone()));
    let word = |number| filled.word(number) | new.word(number);
    write_pages(&*map_of(pool, volume, origin)?, chunks.clone(), word)
        .await
        .map_err(Refusal::for_now)?;
    layer.add_filled(&chunks);
    Ok(())
}

/// One commit makes the volume an ordinary one, and frees its snapshot. The keeper deletes the map afterwards. Nothing
/// happens if the origin has grown meanwhile.
pub async fn finish<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    origin: &OriginRecord,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let record = volume.record();
    if !record.filling().is_some_and(|now| now.has_range_of(origin)) {
        return Ok(());
    }
    let own = pool.edit(&inner, volume, |record| {
        record.origin = None;
        Ok(())
    })?;
    let edits = [own]
        .into_iter()
        .chain(pool.release_source(&inner, &record)?)
        .collect();
    pool.commit(&mut inner, edits, Vec::new()).await
}
