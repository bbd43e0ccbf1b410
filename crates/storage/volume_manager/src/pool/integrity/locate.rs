//! Translates ranges of a volume, a store or a slab to the volumes and snapshots that read them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{SnapshotRecord, StoreKind, VolumeRecord};
use pool_model::DamagedRange;
use uuid::Uuid;
use volume::Volume;
use volume::checksums::BLOCK_BYTES;
use volume::chunks::push_range;
use volume::snapshots::store::SavedDamage;
use volume::thin::SlabContent;

use super::findings::difference;
use super::length_of;
use crate::pool::{Pool, thin};

/// The most ranges that are listed for a volume.
const LISTED: usize = 1000;
/// How often a snapshot store is searched while a chunk is being saved, and the pause in between.
const SAVE_LOOKS: u32 = 10;
const SAVE_PAUSE: Duration = Duration::from_millis(100);

fn named(
    volume: &VolumeRecord,
    snapshot: Option<&SnapshotRecord>,
    bytes: &Range<u64>,
) -> DamagedRange {
    let size_bytes = snapshot.map_or(volume.size_bytes, |it| it.size_bytes);
    DamagedRange {
        volume: volume.name.clone(),
        snapshot: snapshot.map(|it| it.name.clone()),
        offset_bytes: bytes.start,
        length_bytes: bytes.end.min(size_bytes).saturating_sub(bytes.start),
    }
}

/// Sorts ranges, joins those that touch, and keeps the first ones.
pub(super) fn tidy(mut ranges: Vec<DamagedRange>) -> Vec<DamagedRange> {
    ranges.retain(|range| range.length_bytes > 0);
    ranges.sort();
    ranges.dedup_by(|next, last| {
        let is_joined = (&next.volume, &next.snapshot) == (&last.volume, &last.snapshot)
            && next.offset_bytes <= last.offset_bytes + last.length_bytes;
        if is_joined {
            last.length_bytes = last
                .length_bytes
                .max(next.offset_bytes + next.length_bytes - last.offset_bytes);
        }
        is_joined
    });
    ranges.truncate(LISTED);
    ranges
}

/// The snapshots of a thick volume that have not saved these ranges, and so read them from the volume.
fn in_unsaved<D: BlockDevice>(volume: &Volume<D>, ranges: &[Range<u64>]) -> Vec<DamagedRange> {
    let (record, mut found) = (volume.record(), Vec::new());
    let Some(store) = volume.snapshots().look(|state| state.store.clone()) else {
        return found;
    };
    for range in ranges {
        for chunk in range.start / store.chunk_bytes..range.end.div_ceil(store.chunk_bytes) {
            let part = range.start.max(chunk * store.chunk_bytes)
                ..range.end.min((chunk + 1) * store.chunk_bytes);
            let newest = store.newest_entry(chunk as u32);
            let readers = record.good_snapshots().filter(|it| it.generation > newest);
            found.extend(readers.map(|snapshot| named(&record, Some(snapshot), &part)));
        }
        if found.len() >= LISTED {
            break;
        }
    }
    found
}

/// Who reads some ranges of `part`. For a snapshot store, `saved` is what [`saved_in`] has said of them. In a slab
/// only the data of `reader` counts, if there is one. What cannot be translated now keeps the name of `part`.
pub(in crate::pool) fn locate<D: BlockDevice>(
    pool: &Pool<D>,
    part: &Volume<D>,
    ranges: &[Range<u64>],
    saved: Option<&[SavedDamage]>,
    reader: Option<&VolumeRecord>,
) -> Vec<DamagedRange> {
    let record = part.record();
    let own = || Vec::from_iter(ranges.iter().map(|range| named(&record, None, range)));
    tidy(
        match (record.store_kind(), saved.zip(pool.owner_of(part))) {
            (None, _) => [own(), in_unsaved(part, ranges)].concat(),
            (Some(StoreKind::Slab), _) => {
                in_slab(pool, &record, ranges, reader).unwrap_or_else(own)
            }
            (Some(StoreKind::Snapshots), Some((saved, owner))) => {
                let (owner, mut found) = (owner.record(), Vec::new());
                for damage in saved {
                    match damage {
                        SavedDamage::Table(bytes) => found.push(named(&record, None, bytes)),
                        SavedDamage::Data(generations, bytes) if found.len() < LISTED => {
                            let readers = owner
                                .good_snapshots()
                                .filter(|it| generations.contains(&it.generation));
                            found.extend(
                                readers.map(|snapshot| named(&owner, Some(snapshot), bytes)),
                            );
                        }
                        SavedDamage::Data(..) => {}
                    }
                }
                found
            }
            _ => own(),
        },
    )
}

/// [`locate`] for a caller that can wait for the table of a snapshot store.
pub(super) async fn readers_of<D: BlockDevice>(
    pool: &Pool<D>,
    part: &Volume<D>,
    ranges: &[Range<u64>],
    reader: Option<&VolumeRecord>,
) -> Vec<DamagedRange> {
    let saved = saved_in(pool, part, ranges).await;
    locate(pool, part, ranges, saved.as_deref(), reader)
}

/// What a snapshot store has in some sorted ranges. `None` for anything else, and while its table cannot be read.
pub(super) async fn saved_in<D: BlockDevice>(
    pool: &Pool<D>,
    part: &Volume<D>,
    ranges: &[Range<u64>],
) -> Option<Vec<SavedDamage>> {
    let owner = pool
        .owner_of(part)
        .filter(|_| part.key().kind == Some(StoreKind::Snapshots))?;
    if ranges.is_empty() {
        return Some(Vec::new());
    }
    // The saver marks a block before its entry is in the table. Such a slot is neither free nor read yet.
    for _ in 0..SAVE_LOOKS {
        let store = owner.loaded_store().await.ok()?;
        let saved = store.locate(ranges).await;
        let located = saved.iter().map(
            |(SavedDamage::Table(bytes) | SavedDamage::Data(_, bytes))| bytes.end - bytes.start,
        );
        if located.sum::<u64>() >= length_of(&difference(ranges, &store.unused_ranges())) {
            return Some(saved);
        }
        pool.clock.sleep(SAVE_PAUSE).await;
    }
    None
}

fn in_slab<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &VolumeRecord,
    ranges: &[Range<u64>],
    reader: Option<&VolumeRecord>,
) -> Option<Vec<DamagedRange>> {
    let all = match reader {
        None => pool.volumes(),
        Some(_) => Default::default(),
    };
    let all = Vec::from_iter(all.iter().map(|volume| volume.record()));
    let mut readers: BTreeMap<Uuid, (&VolumeRecord, Option<&SnapshotRecord>)> = BTreeMap::new();
    for record in all.iter().map(|it| &**it).chain(reader) {
        readers.insert(record.uuid, (record, None));
        readers.extend(
            record
                .good_snapshots()
                .map(|it| (it.uuid, (record, Some(it)))),
        );
    }
    let (map, mut found) = (thin::map(pool), Vec::new());
    for range in ranges {
        for content in map.locate(slab.lun, range, &|id| readers.contains_key(&id))? {
            found.extend(match content {
                SlabContent::Table(bytes) => Some(named(slab, None, &bytes)),
                SlabContent::Data(id, bytes) => readers
                    .get(&id)
                    .map(|(record, snapshot)| named(record, *snapshot, &bytes)),
            });
        }
        if found.len() >= LISTED {
            break;
        }
    }
    Some(found)
}

/// A range of a slab without the blocks that other volumes read, and that `reader` and its snapshots do not.
pub(in crate::pool) fn without_foreign<D: BlockDevice>(
    pool: &Pool<D>,
    slab: &Volume<D>,
    bytes: &Range<u64>,
    reader: &VolumeRecord,
) -> Vec<Range<u64>> {
    let is_own = |id: Uuid| id == reader.uuid || reader.snapshot_with(id).is_some();
    let is_foreign = |at: u64| {
        let found = thin::map(pool).locate(slab.lun(), &(at..at + 1), &|_| true);
        let ids = found
            .into_iter()
            .flatten()
            .filter_map(|content| match content {
                SlabContent::Data(id, _) => Some(id),
                SlabContent::Table(_) => None,
            });
        let ids = Vec::from_iter(ids);
        !ids.is_empty() && !ids.into_iter().any(is_own)
    };
    let mut rest = Vec::new();
    for at in bytes.clone().step_by(BLOCK_BYTES as usize) {
        if !is_foreign(at) {
            push_range(&mut rest, at..bytes.end.min(at + BLOCK_BYTES));
        }
    }
    rest
}
