//! A store whose table has been read: its free slots, and how a batch of chunks is saved.
//!
//! Whoever changes the table holds [`Volume::lock_map_sectors`], so one change is under way at a time. After an error, what is
//! on the devices is not known. The store is then dropped, and its table is read again.

mod compact;
mod damage;
mod duplicates;
mod pieces;
pub(super) mod placement;
mod space;

use std::ops::Range;
use std::sync::Arc;

use block::join::{boxed, join_all};
use block::{BlockDevice, SECTOR_BYTES};
use bytes::Bytes;
use futures_lite::future::yield_now;
use parking_lot::Mutex;
use thiserror::Error;

use super::Snapshots;
use super::index::{Index, Point, Versions, readers};
use super::sector::{Entry, NO_SLOT, SECTOR_ENTRIES, Sector, Site, content_checksum};
use super::slots::Slots;
use super::state::Saved;
use crate::Volume;
use crate::chunks::ChunkSet;
use crate::damage::Salvaged;
use crate::layer::Layer;
use pool_config::Plex;
use pool_device::error::VolumeError;

use damage::ByChunk;
pub use damage::SavedDamage;

/// How many entries are looked at before other tasks get the processor. Fence domains run on the same thread.
const ENTRIES_PER_STEP: usize = 4096;

/// Why a store cannot be used.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The store's devices have failed.
    #[error(transparent)]
    Store(#[from] VolumeError),
    /// The old data of a chunk cannot be read from the volume.
    #[error("{error}")]
    Volume {
        /// The chunk.
        chunk: u32,
        /// Why it could not be read.
        error: VolumeError,
    },
    /// The store's content may be older than the volume's.
    #[error("the snapshot store may have gone back to an older state")]
    WentBack,
    /// A sector of the table is damaged in all copies that are in use, and the store has another copy.
    #[error(
        "the table of the snapshots is damaged, and a copy that may be intact is detached or out of date; bring that copy \
         back, or delete the snapshots"
    )]
    CopyAway,
    /// What was read cannot be right.
    #[error("the table of the snapshots is damaged: {0}")]
    Damaged(String),
}

/// A part of the table.
pub(super) struct Piece {
    pub(super) site: Site,
    /// How many of its entries some snapshot reads.
    pub(super) used: u32,
}

/// The piece that gets new entries, as it is on the devices.
pub struct OpenPiece {
    number: u32,
    sectors: Vec<Sector>,
    /// The sectors before this one are full.
    cursor: usize,
}

/// The newest reserved snapshot. Whatever it lacks, the older ones lack at most.
#[derive(Clone, Copy)]
struct Reserve {
    generation: u32,
    chunks: u32,
    /// How many of its chunks are not saved yet.
    missing: u64,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) index: Index,
    pub(super) pieces: Vec<Piece>,
    /// A link has changed, so the open piece must be read again.
    is_relinked: bool,
    /// The slot that the first piece's duplicate has left. It names the new one, and is kept while the record names it.
    pub(super) old_duplicate: Option<u32>,
    pub(super) free: Slots,
    /// Free slots that chunks get last, so that the next pieces are consecutive.
    kept_for_pieces: Range<u32>,
    /// Free slots that may still take space on their devices.
    to_erase: Slots,
    /// Slots that the saver has taken in its present step, and may not have written yet.
    unwritten: Slots,
    /// The plexes whose space was taken in their sparse files, unless slots were erased since.
    allocated: Vec<Plex>,
    /// How often slots were erased.
    erasures: u64,
    /// How many slots there are.
    pub(super) slots: u32,
    /// While the store is shrinking, the slots from this one on do not count.
    end: Option<u32>,
    /// The highest generation and batch on the devices.
    pub(super) generation: u32,
    pub(super) batch: u64,
    /// The snapshots that the index was last compared with.
    pub(super) followed: Vec<Point>,
    reserve: Option<Reserve>,
}

/// The store of one volume.
pub struct Store<D> {
    /// The volume that holds the slots.
    pub volume: Arc<Volume<D>>,
    /// The size of a chunk.
    pub chunk_bytes: u64,
    pub(super) table: Mutex<Table>,
}

/// What became of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was left out for lack of room.
    Saved,
    /// Some chunks have found no room.
    Full,
}

impl<D: BlockDevice> Store<D> {
    /// The number of chunks in `size_bytes`.
    pub fn chunks_in(&self, size_bytes: u64) -> u32 {
        // No snapshot is taken of a volume with more.
        u32::try_from(size_bytes.div_ceil(self.chunk_bytes)).unwrap_or(u32::MAX)
    }

    pub(super) fn offset_of(&self, slot_or_chunk: u32) -> u64 {
        u64::from(slot_or_chunk) * self.chunk_bytes
    }

    fn piece_sectors(&self) -> usize {
        self.chunk_bytes as usize / SECTOR_BYTES
    }

    /// The first sector of a piece has only the link, so that adding a piece rewrites no entry.
    fn piece_entries(&self) -> u32 {
        ((self.piece_sectors() - 1) * SECTOR_ENTRIES) as u32
    }

    /// How many slots it takes to save this many chunks, with their part of the table.
    pub fn slots_for(&self, chunks: u64) -> u64 {
        chunks + self.pieces_for(chunks) * self.slots_per_piece()
    }

    /// How many slots a piece of the table takes.
    pub fn slots_per_piece(&self) -> u64 {
        1 + u64::from(self.volume.mirror().duplicate().is_some())
    }

    fn pieces_for(&self, chunks: u64) -> u64 {
        chunks.div_ceil(self.piece_entries().into())
    }

    /// How many slots are kept for reserved snapshots.
    fn owed(&self, table: &Table) -> u64 {
        table
            .reserve
            .map_or(0, |reserve| self.slots_for(reserve.missing))
    }

    /// How many slots are free, and how many of them are kept for reserved snapshots.
    pub fn free_and_owed(&self) -> (u64, u64) {
        let mut table = self.table.lock();
        self.take_in_growth(&mut table);
        (table.free.count(), self.owed(&table))
    }

    /// Makes the free slots agree with the store's record.
    pub(super) fn take_in_growth(&self, table: &mut Table) {
        if let Some(slot) = table
            .old_duplicate
            .take_if(|slot| *slot != self.recorded_site().duplicate)
        {
            table.release(slot);
        }
        let slots = u32::try_from(self.volume.size_bytes() / self.chunk_bytes).unwrap_or(u32::MAX);
        let slots = slots.min(table.end.unwrap_or(u32::MAX));
        if slots < table.slots {
            table.free.truncate(slots);
            table.to_erase.truncate(slots);
        }
        table.free.add(table.slots..slots);
        table.slots = slots;
    }

    /// The highest generation that the table has ever had.
    pub fn highest_generation(&self) -> u32 {
        self.table.lock().generation
    }

    /// The generation of the newest entry of a chunk. Newer snapshots read the chunk from the volume.
    pub fn newest_entry(&self, chunk: u32) -> u32 {
        self.table.lock().index.newest(chunk)
    }

    /// Calls `visit` for each chunk from `first` on that has entries, in order, until it returns false.
    pub(super) async fn walk(
        &self,
        mut first: u32,
        mut visit: impl FnMut(&mut Table, u32, &Versions) -> bool,
    ) {
        loop {
            {
                let mut table = self.table.lock();
                let chunks = table.index.chunks_from(first, ENTRIES_PER_STEP);
                if !chunks
                    .iter()
                    .all(|(chunk, versions)| visit(&mut table, *chunk, versions))
                {
                    return;
                }
                match chunks.last().and_then(|(last, _)| last.checked_add(1)) {
                    Some(next) => first = next,
                    None => return,
                }
            }
            yield_now().await;
        }
    }

    /// An empty bitmap for a snapshot.
    pub(super) fn bitmap_for(&self, point: Point) -> Saved {
        Saved {
            generation: point.generation,
            chunks: Arc::new(ChunkSet::new(
                self.chunk_bytes,
                self.chunks_in(point.size_bytes),
            )),
        }
    }

    /// Makes `point` the owner's pending snapshot, and lets the held writes continue. Nothing is saved for it yet.
    pub fn begin(&self, owner: &Snapshots<impl Layer, D>, point: Point) {
        let mut table = self.table.lock();
        table.generation = point.generation;
        table.followed.push(point);
        if point.is_reserved() {
            let chunks = self.chunks_in(point.size_bytes);
            table.reserve = Some(Reserve {
                generation: point.generation,
                chunks,
                missing: chunks.into(),
            });
        }
        let saved = self.bitmap_for(point);
        owner.change(|state| {
            state.pending = Some(point);
            (state.saved, state.is_held) = (Some(saved), false);
        });
    }

    /// If the owner's snapshots have changed, frees the entries that none reads, and gives the owner the bitmap of the newest
    /// one. Returns whether they had. A snapshot that begins meanwhile reads no entry that exists.
    pub async fn follow(&self, owner: &Snapshots<impl Layer, D>) -> bool {
        let (points, known) = {
            let mut table = self.table.lock();
            let points = owner.look(|state| state.points());
            if points == table.followed {
                return false;
            }
            table.generation = table
                .generation
                .max(points.last().map_or(0, |newest| newest.generation));
            (points, table.generation)
        };
        let saved = points.last().map(|newest| self.bitmap_for(*newest));
        let mut reserve = points
            .iter()
            .rfind(|point| point.is_reserved())
            .map(|point| {
                let chunks = self.chunks_in(point.size_bytes);
                Reserve {
                    generation: point.generation,
                    chunks,
                    missing: chunks.into(),
                }
            });
        self.walk(0, |table, chunk, versions| {
            for (generation, place, readers) in readers(versions, &points) {
                if readers.is_empty() {
                    table.index.remove(chunk, generation);
                    table.pieces[place.piece as usize].used -= 1;
                    if place.slot != NO_SLOT {
                        table.release(place.slot);
                    }
                }
            }
            let newest = versions.last().map_or(0, |(generation, _)| *generation);
            if let Some(saved) = saved.as_ref().filter(|saved| newest >= saved.generation) {
                saved.chunks.insert(chunk);
            }
            if let Some(reserve) = reserve
                .as_mut()
                .filter(|it| newest >= it.generation && chunk < it.chunks)
            {
                reserve.missing -= 1;
            }
            true
        })
        .await;
        let mut table = self.table.lock();
        let begun = table
            .followed
            .iter()
            .filter(|point| point.generation > known);
        table.followed = points.iter().chain(begun).copied().collect();
        table.reserve = table.reserve.filter(|it| it.generation > known).or(reserve);
        if table.generation == known {
            owner.change(|state| state.saved = saved);
        }
        true
    }

    /// Saves the present content of chunks for the newest snapshot, with one flush. Then writes may change them.
    pub async fn save(
        &self,
        owner: &Snapshots<impl Layer, D>,
        mut chunks: Vec<u32>,
        open: &mut Option<OpenPiece>,
    ) -> Result<Outcome, StoreError> {
        // No write changes a chunk that the present bitmap lacks, and a later bitmap lacks it too.
        let Some(saved) = owner.look(|state| state.saved.clone()) else {
            return Ok(Outcome::Saved);
        };
        chunks.retain(|chunk| !saved.chunks.has(*chunk));
        chunks.sort_unstable();
        if chunks.is_empty() {
            return Ok(Outcome::Saved);
        }
        let Some(piece) = self.piece_with_room(open, &chunks).await? else {
            return Ok(Outcome::Full);
        };
        chunks.truncate(
            (self.piece_entries() - self.table.lock().pieces[piece.number as usize].used) as usize,
        );
        let reads = chunks
            .iter()
            .map(|chunk| boxed(self.old_content(owner, *chunk)));
        let contents = join_all(reads)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?;
        let (chunks, contents) = self.savable(owner, chunks, contents);
        let with_damage = chunks.iter().zip(&contents);
        let with_damage = with_damage.filter(|(_, it)| !it.damaged.is_empty());
        let damaged =
            ByChunk::from_iter(with_damage.map(|(chunk, it)| (*chunk, it.damaged.clone())));
        let placed = self.place(saved.generation, chunks.iter().copied().zip(contents));
        let outcome = if placed.len() < chunks.len() {
            Outcome::Full
        } else {
            Outcome::Saved
        };
        if placed.is_empty() {
            return Ok(outcome);
        }
        let entries: Vec<Entry> = placed.iter().map(|(entry, _)| *entry).collect();
        self.save_damaged(&placed, &damaged).await?;
        let (site, changed) = self.add_to_piece(piece, &entries)?;
        let contents = placed
            .into_iter()
            .filter(|(entry, _)| entry.slot != NO_SLOT && !damaged.contains_key(&entry.chunk));
        let writes = contents.map(|(entry, content)| (self.offset_of(entry.slot), content));
        let (places, sectors) = self.encode(site, &piece.sectors, changed);
        let writes = writes.chain(places.into_iter().map(|at| (at, sectors.clone())));
        let writes =
            writes.map(|(offset_bytes, data)| boxed(self.volume.write_part(offset_bytes, data)));
        join_all(writes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        self.volume.flush().await?;
        let mut table = self.table.lock();
        for entry in entries {
            // In this order: a reader that has read the new content from the volume finds the entry.
            table.index.insert(entry, piece.number);
            table.pieces[piece.number as usize].used += 1;
            saved.chunks.insert(entry.chunk);
        }
        Ok(outcome)
    }

    /// A whole chunk of the owner. Where the volume ends within it, the rest is zero.
    pub(super) async fn old_content(
        &self,
        owner: &Snapshots<impl Layer, D>,
        chunk: u32,
    ) -> Result<Salvaged, StoreError> {
        let offset_bytes = self.offset_of(chunk);
        let length = self
            .chunk_bytes
            .min(owner.size_bytes().saturating_sub(offset_bytes));
        let content = Salvaged::read(owner, offset_bytes..offset_bytes + length).await;
        let mut content = content.map_err(|error| StoreError::Volume { chunk, error })?;
        content.pad_to(self.chunk_bytes as usize);
        Ok(content)
    }

    /// Whether a reserved snapshot has room kept for this chunk.
    fn is_owed(table: &Table, chunk: u32) -> bool {
        table
            .reserve
            .is_some_and(|it| chunk < it.chunks && table.index.newest(chunk) < it.generation)
    }

    /// Gives slots to the chunks. Those that find no room are left out.
    fn place(
        &self,
        generation: u32,
        contents: impl Iterator<Item = (u32, Salvaged)>,
    ) -> Vec<(Entry, Bytes)> {
        let summed: Vec<_> = contents
            .map(|(chunk, Salvaged { data, damaged, .. })| {
                let crc = || content_checksum(&data, !damaged.is_empty());
                (chunk, (!block::is_zero(&data)).then(crc), data.freeze())
            })
            .collect();
        let mut table = self.table.lock();
        self.take_in_growth(&mut table);
        let place = |(chunk, crc, content): (u32, Option<u32>, Bytes)| {
            // A reserved snapshot may have begun since this batch did.
            let is_owed = Self::is_owed(&table, chunk)
                && table.reserve.is_some_and(|it| it.generation <= generation);
            if !is_owed && table.free.count() < self.owed(&table) + u64::from(crc.is_some()) {
                return None;
            }
            let slot = match crc {
                Some(_) => table.take_chunk_slot(u32::MAX)?,
                None => NO_SLOT,
            };
            if let Some(reserve) = table.reserve.as_mut().filter(|_| is_owed) {
                reserve.missing -= 1;
            }
            Some((
                Entry {
                    chunk,
                    generation,
                    slot,
                    crc: crc.unwrap_or(0),
                },
                content,
            ))
        };
        summed.into_iter().filter_map(place).collect()
    }

    /// Puts entries in the places of those that no snapshot reads. Returns the piece's site, and the sectors that have changed.
    fn add_to_piece(
        &self,
        piece: &mut OpenPiece,
        mut entries: &[Entry],
    ) -> Result<(Site, Range<usize>), StoreError> {
        let mut table = self.table.lock();
        table.batch += 1;
        table.generation = entries.iter().fold(table.generation, |highest, entry| {
            highest.max(entry.generation)
        });
        let mut changed: Option<Range<usize>> = None;
        loop {
            let at = piece.cursor;
            let sector = piece.sectors.get_mut(at).ok_or_else(|| {
                StoreError::Damaged("a piece has less room than was counted".into())
            })?;
            let mut kept = sector.entries.clone();
            kept.retain(|entry| table.index.contains(entry));
            let (added, rest) = entries.split_at(entries.len().min(SECTOR_ENTRIES - kept.len()));
            if !added.is_empty() {
                kept.extend(added);
                (sector.entries, sector.batch) = (kept, table.batch);
                changed.get_or_insert(at..at).end = at + 1;
            }
            entries = rest;
            if let (Some(changed), []) = (&changed, rest) {
                return Ok((table.pieces[piece.number as usize].site, changed.clone()));
            }
            piece.cursor += 1;
        }
    }

    /// The open piece, or else the emptiest one, or a new one. `None` if there is no room for any entry.
    async fn piece_with_room<'a>(
        &self,
        open: &'a mut Option<OpenPiece>,
        chunks: &[u32],
    ) -> Result<Option<&'a mut OpenPiece>, StoreError> {
        let capacity = self.piece_entries();
        let (number, site, new) = {
            let mut table = self.table.lock();
            if std::mem::take(&mut table.is_relinked) {
                *open = None;
            }
            if open
                .as_ref()
                .is_some_and(|open| table.pieces[open.number as usize].used < capacity)
            {
                return Ok(open.as_mut());
            }
            self.take_in_growth(&mut table);
            let emptiest = (0..)
                .zip(&table.pieces)
                .map(|(number, piece)| (piece.used, number, piece.site))
                .min_by_key(|(used, ..)| *used);
            let (used, number, site) = emptiest.unwrap_or((capacity, 0, Site::default()));
            let has_spare = table.free.count() > self.owed(&table);
            let is_owed = chunks.iter().any(|chunk| Self::is_owed(&table, *chunk));
            // Opening a piece costs a read, which a few entries are not worth.
            let wants_new = has_spare && used > capacity / 8 * 7 || is_owed && used == capacity;
            let last = table.pieces.last().map_or(site, |last| last.site);
            match wants_new
                .then(|| self.take_new_site(&mut table, last))
                .flatten()
            {
                Some(new) => (table.pieces.len() as u32, last, Some(new)),
                None if used == capacity => return Ok(None),
                None => (number, site, None),
            }
        };
        let mut sectors = self.read_piece(site).await?;
        if let Some(new) = new {
            // The new piece is durable before the last one links to it.
            let empty = self.format_piece(new).await?;
            sectors[0].next = new;
            self.write_sectors(site, &sectors, 0..1).await?;
            self.table.lock().pieces.push(Piece { site: new, used: 0 });
            sectors = empty;
        }
        Ok(Some(open.insert(OpenPiece {
            number,
            sectors,
            cursor: 1,
        })))
    }
}
