//! Reading a store's table, and repairing what a crash has left of its last batch.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};
use futures_lite::future::yield_now;
use parking_lot::Mutex;
use pool_device::error::VolumeError;

use super::Snapshots;
use super::index::{Point, Unsorted, readers};
use super::sector::{Entry, NO_SLOT, Sector, Site, verify_content};
use super::slots::Slots;
use super::store::placement::run_length;
use super::store::{Piece, Store, StoreError, Table};
use crate::Volume;
use crate::chunks::{ChunkSet, merged};
use crate::damage::{BLOCK_BYTES, MarksDamage, Salvaged};
use crate::layer::Layer;

/// The sizes that a chunk can have. A piece of the table is one chunk.
const CHUNK_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 20;

/// How many entries are sorted before the thread does other work.
const SORTED_TOGETHER: usize = 16_384;

/// Consecutive slots that one request has read.
#[derive(Default)]
struct Run {
    slots: Range<u32>,
    /// `None` if the request has failed.
    data: Option<Bytes>,
}

fn damaged(what: impl Into<String>) -> StoreError {
    StoreError::Damaged(what.into())
}

impl<D: BlockDevice> Store<D> {
    /// Reads the table for the snapshots `points` of `owner`. Without any, it begins an empty table. Also returns the generations
    /// of the snapshots whose saved data was found damaged.
    pub async fn load(
        owner: &Snapshots<impl Layer, D>,
        volume: Arc<Volume<D>>,
        points: &[Point],
    ) -> Result<(Store<D>, BTreeSet<u32>), StoreError> {
        let chunk_bytes = volume
            .record()
            .store
            .as_ref()
            .map_or(0, |it| it.chunk_bytes.into());
        if !CHUNK_BYTES.contains(&chunk_bytes) || !chunk_bytes.is_power_of_two() {
            return Err(damaged(format!("a chunk cannot have {chunk_bytes} bytes")));
        }
        let store = Store {
            volume,
            chunk_bytes,
            table: Mutex::new(Table::default()),
        };
        if points.is_empty() {
            store.format_piece(store.recorded_site()).await?;
        }
        // A failed batch may have left writes in a cache. Flush them before anything that is read is trusted.
        store.volume.flush().await?;
        let last_batch = store.read_table().await?;
        // The devices may still have a newer entry that no snapshot reads. It would take the place of an entry that is erased.
        let is_newest = |entry: &Entry| store.newest_entry(entry.chunk) == entry.generation;
        let erasable = last_batch.iter().filter(|(_, entry)| is_newest(entry));
        let erasable =
            BTreeSet::from_iter(erasable.map(|(_, entry)| (entry.chunk, entry.generation)));
        store.take_used_slots(points).await?;
        let mut lost = BTreeSet::new();
        for (piece, entry, has_damaged_block) in store.without_content(last_batch).await? {
            let may_be_torn = erasable.contains(&(entry.chunk, entry.generation));
            if may_be_torn && store.erase_entry(owner, piece, entry).await? {
                continue;
            }
            if has_damaged_block && may_be_torn {
                store.mark_unproven_blocks(owner, entry).await?;
            } else if !has_damaged_block {
                let table = store.table.lock();
                let reads_it = |generation: &u32| {
                    table
                        .index
                        .find(entry.chunk, *generation)
                        .is_some_and(|place| place.slot == entry.slot)
                };
                lost.extend(points.iter().map(|point| point.generation).filter(reads_it));
            }
        }
        Ok((store, lost))
    }

    /// Fills the index from all pieces. Returns the entries in the sectors of the last batch, with their pieces.
    async fn read_table(&self) -> Result<Vec<(u32, Entry)>, StoreError> {
        self.take_in_growth(&mut self.table.lock());
        let (mut last_batch, mut entries) = (Vec::new(), Unsorted::default());
        let (mut site, mut ahead) = (self.first_site().await?, <[Run; 2]>::default());
        loop {
            yield_now().await;
            if let Some(slot) = site.slots().find(|it| !self.table.lock().free.remove(*it)) {
                return Err(damaged(format!("slot {slot} cannot be its next piece")));
            }
            let sectors = match self.read_ahead(site, &mut ahead).await {
                Some(sectors) => sectors,
                None => self.read_piece(site).await?,
            };
            let mut table = self.table.lock();
            let piece = table.pieces.len() as u32;
            table.pieces.push(Piece { site, used: 0 });
            for sector in &sectors[1..] {
                if sector.batch > table.batch {
                    table.batch = sector.batch;
                    last_batch.clear();
                }
                for entry in &sector.entries {
                    entries.push(*entry, piece);
                    table.generation = table.generation.max(entry.generation);
                    last_batch.extend((sector.batch == table.batch).then_some((piece, *entry)));
                }
            }
            site = sectors[0].next;
            if site.slot == NO_SLOT {
                break;
            }
        }
        loop {
            let is_more = entries.move_to(&mut self.table.lock().index, SORTED_TOGETHER);
            if !is_more.map_err(|chunk| damaged(format!("chunk {chunk} is in it twice")))? {
                return Ok(last_batch);
            }
            yield_now().await;
        }
    }

    /// A piece from one plex, if it is intact and equal to its duplicate. If it follows the piece before it, the slots that may
    /// have the next ones are read too. `ahead` has a second run for duplicates that lie apart from their pieces.
    async fn read_ahead(&self, site: Site, ahead: &mut [Run; 2]) -> Option<Vec<Sector>> {
        let mut copies = Vec::new();
        for (index, slot) in site.slots().enumerate() {
            if !ahead.iter().any(|run| run.slots.contains(&slot)) {
                let end = {
                    let table = self.table.lock();
                    let mut before = table
                        .pieces
                        .last()
                        .into_iter()
                        .flat_map(|it| it.site.slots());
                    let length = match before.any(|it| it + 1 == slot) {
                        true => run_length(table.pieces.len()),
                        false => 1 + u32::from(site.duplicate == slot + 1),
                    };
                    slot.saturating_add(length).min(table.slots)
                };
                // The other slots may be free, and an unreadable one among them must do no harm.
                let data = self.read_slots(slot..end).await.ok().map(BytesMut::freeze);
                ahead[index] = Run {
                    slots: slot..end,
                    data,
                };
            }
            let run = ahead.iter().find(|run| run.slots.contains(&slot))?;
            let start = self.offset_of(slot - run.slots.start) as usize;
            copies.push(
                run.data
                    .as_ref()?
                    .slice(start..start + self.chunk_bytes as usize),
            );
        }
        copies.dedup();
        match &copies[..] {
            [same] => self.decode_piece(site.slot, same).ok(),
            _ => None,
        }
    }

    /// Keeps the entries that a snapshot reads. The slots of the others may have been used again.
    async fn take_used_slots(&self, points: &[Point]) -> Result<(), StoreError> {
        let mut impossible = BTreeSet::new();
        // Taking each slot out of the free runs would split them again and again.
        let used = ChunkSet::new(1, self.table.lock().slots);
        self.walk(0, |table, chunk, versions| {
            for (generation, place, readers) in readers(versions, points) {
                if readers.is_empty() {
                    table.index.remove(chunk, generation);
                    continue;
                }
                table.pieces[place.piece as usize].used += 1;
                if place.slot == NO_SLOT {
                    continue;
                }
                if used.has(place.slot) || !table.free.contains(place.slot) {
                    impossible.insert(place.slot);
                }
                used.insert(place.slot);
            }
            impossible.is_empty()
        })
        .await;
        let (mut table, mut free) = (self.table.lock(), Slots::default());
        for run in table.free.runs() {
            for part in used.missing_ranges(run.start.into()..run.end.into()) {
                free.add(part.start as u32..part.end as u32);
            }
        }
        // The recorded slot is unused if the server has stopped just after the duplicate moved.
        let recorded = self.recorded_site().duplicate;
        table.old_duplicate = (recorded != NO_SLOT && free.remove(recorded)).then_some(recorded);
        table.free = free;
        impossible.first().map_or(Ok(()), |slot| {
            Err(damaged(format!(
                "slot {slot} is used twice, or does not exist"
            )))
        })
    }

    /// The entries of the last batch that are in use, and whose slots fail their checksums. Each comes with its piece, and with
    /// whether it has a damaged block.
    async fn without_content(
        &self,
        mut batch: Vec<(u32, Entry)>,
    ) -> Result<Vec<(u32, Entry, bool)>, VolumeError> {
        batch.retain(|(_, entry)| entry.slot != NO_SLOT && self.table.lock().index.contains(entry));
        batch.sort_by_key(|(_, entry)| entry.slot);
        let runs = || batch.chunk_by(|(_, one), (_, next)| one.slot + 1 == next.slot);
        let reads = runs()
            .map(|run| boxed(self.salvage_slots(run[0].1.slot..run[0].1.slot + run.len() as u32)));
        let mut failing = Vec::new();
        for (run, data) in runs().zip(join_all(reads).await) {
            let Salvaged { data, damaged, .. } = data?;
            for (number, ((piece, entry), content)) in
                (0..).zip(run.iter().zip(data.chunks(self.chunk_bytes as usize)))
            {
                if verify_content(content, entry.crc).is_none() {
                    let is_inside = |it: &Range<u64>| {
                        it.start < self.offset_of(number + 1) && self.offset_of(number) < it.end
                    };
                    failing.push((*piece, *entry, damaged.iter().any(is_inside)));
                }
            }
        }
        Ok(failing)
    }

    /// A crash may leave an entry of the last batch without its content. No write has changed its chunk then. The entry is
    /// erased, durably, because it would not be checked again after the next batch. Returns false if the content is nowhere.
    async fn erase_entry(
        &self,
        owner: &Snapshots<impl Layer, D>,
        piece: u32,
        entry: Entry,
    ) -> Result<bool, StoreError> {
        let is_unchanged = async || {
            let content = self.old_content(owner, entry.chunk).await?;
            Ok::<_, StoreError>(verify_content(&content.data, entry.crc).is_some())
        };
        // A second time, because a fault in transit must not keep an entry whose slot was never written.
        if !is_unchanged().await? && !is_unchanged().await? {
            return Ok(false);
        }
        let site = self.table.lock().pieces[piece as usize].site;
        let mut sectors = self.read_piece(site).await?;
        let at = sectors
            .iter()
            .position(|sector| sector.entries.contains(&entry));
        let at = at.ok_or_else(|| damaged("it has changed while it was read"))?;
        sectors[at].entries.retain(|other| *other != entry);
        self.write_sectors(site, &sectors, at..at + 1).await?;
        let mut table = self.table.lock();
        table.index.remove(entry.chunk, entry.generation);
        table.pieces[piece as usize].used -= 1;
        table.free.add(entry.slot..entry.slot + 1);
        Ok(true)
    }

    /// Keeps a damaged block from hiding a torn save. Such a block keeps the rest of its slot from being verified.
    ///
    /// The volume's chunk differs from the entry. If a write has changed it, the save was complete. But damage may have changed
    /// it instead, and after a crash such damage can pass the volume's checksums.
    ///
    /// If the volume still has the damaged block, the slot can be verified with it. Otherwise a block is certain only if the slot
    /// and the volume agree on it. The others are marked as damaged.
    async fn mark_unproven_blocks(
        &self,
        owner: &Snapshots<impl Layer, D>,
        entry: Entry,
    ) -> Result<(), StoreError> {
        let mirror = self.volume.mirror();
        if !mirror.has_active_checksums() {
            // Such a store refuses the whole slot.
            return Ok(());
        }
        let mut saved = self.salvage_slots(entry.slot..entry.slot + 1).await?;
        if saved.may_return {
            // A mark is permanent, and the absent copy may have the whole slot intact.
            return Ok(());
        }
        let present = self.old_content(owner, entry.chunk).await?;
        let slot = self.offset_of(entry.slot)..self.offset_of(entry.slot + 1);
        if present.damaged.is_empty() && !mirror.was_dirty_at_opening(&slot) {
            return Ok(());
        }
        let present = present.data;
        let within = |bytes: &Range<u64>| bytes.start as usize..bytes.end as usize;
        for bytes in saved.damaged.iter().map(within) {
            saved.data[bytes.clone()].copy_from_slice(&present[bytes]);
        }
        if verify_content(&saved.data, entry.crc).is_none() {
            let starts = (0..self.chunk_bytes).step_by(BLOCK_BYTES as usize);
            let blocks = starts.map(|at| at..at + BLOCK_BYTES);
            let differing = blocks.filter(|it| saved.data[within(it)] != present[within(it)]);
            let unproven = merged(differing);
            mirror.mark_all_damaged(slot.start, &unproven).await?;
        }
        Ok(())
    }

    async fn read_slots(&self, slots: Range<u32>) -> Result<BytesMut, VolumeError> {
        let buf = aligned_buffer(slots.len() * self.chunk_bytes as usize);
        let (read, data) = self.volume.read(self.offset_of(slots.start), buf).await;
        read.map(|()| data)
    }

    pub(super) async fn salvage_slots(&self, slots: Range<u32>) -> Result<Salvaged, VolumeError> {
        Salvaged::read(
            self.volume.mirror(),
            self.offset_of(slots.start)..self.offset_of(slots.end),
        )
        .await
    }
}
