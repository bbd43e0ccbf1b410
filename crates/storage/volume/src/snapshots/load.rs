//! Reading a store's table, and repairing what a crash has left of its last batch.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use parking_lot::Mutex;

use super::Snapshots;
use super::index::{Point, readers};
use super::sector::{Entry, NO_SLOT};
use super::store::{Piece, Store, StoreError, Table};
use crate::Volume;
use crate::layer::Layer;

/// The sizes that a chunk can have. A piece of the table is one chunk.
const CHUNK_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 20;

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
            store.format_piece(0).await?;
        }
        // A batch that has failed may have left writes in a cache. Nothing is believed before it is durable.
        store.volume.flush().await?;
        let last_batch = store.read_table().await?;
        store.take_used_slots(points).await?;
        let mut lost = BTreeSet::new();
        for (piece, entry) in last_batch {
            if !store.check_entry(owner, piece, entry).await? {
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
        let (mut slot, mut last_batch) = (0, Vec::new());
        loop {
            if !self.table.lock().free.remove(slot) {
                return Err(damaged(format!("slot {slot} cannot be its next piece")));
            }
            let sectors = self.read_piece(slot).await?;
            let mut table = self.table.lock();
            let piece = table.pieces.len() as u32;
            table.pieces.push(Piece { slot, used: 0 });
            for sector in &sectors[1..] {
                if sector.batch > table.batch {
                    table.batch = sector.batch;
                    last_batch.clear();
                }
                for entry in &sector.entries {
                    if !table.index.insert(*entry, piece) {
                        return Err(damaged(format!("chunk {} is in it twice", entry.chunk)));
                    }
                    table.generation = table.generation.max(entry.generation);
                    last_batch.extend((sector.batch == table.batch).then_some((piece, *entry)));
                }
            }
            slot = sectors[0].next;
            if slot == NO_SLOT {
                return Ok(last_batch);
            }
        }
    }

    /// Keeps the entries that a snapshot reads. The slots of the others may have been used again.
    async fn take_used_slots(&self, points: &[Point]) -> Result<(), StoreError> {
        let mut impossible = BTreeSet::new();
        self.walk(0, |table, chunk, versions| {
            for (generation, place, readers) in readers(versions, points) {
                if readers.is_empty() {
                    table.index.remove(chunk, generation);
                    continue;
                }
                table.pieces[place.piece as usize].used += 1;
                if place.slot != NO_SLOT && !table.free.remove(place.slot) {
                    impossible.insert(place.slot);
                }
            }
            impossible.is_empty()
        })
        .await;
        impossible.first().map_or(Ok(()), |slot| {
            Err(damaged(format!(
                "slot {slot} is used twice, or does not exist"
            )))
        })
    }

    /// An entry of the last batch may be on the devices without its content. No write has changed its chunk then, and the entry
    /// is erased, durably: after the next batch it would not be checked again. Returns false if the content is nowhere.
    async fn check_entry(
        &self,
        owner: &Snapshots<impl Layer, D>,
        piece: u32,
        entry: Entry,
    ) -> Result<bool, StoreError> {
        let is_used = self.table.lock().index.contains(&entry);
        if !is_used
            || entry.slot == NO_SLOT
            || crc32c::crc32c(&self.read_slot(entry.slot).await?) == entry.crc
        {
            return Ok(true);
        }
        let is_in_volume = self.newest_entry(entry.chunk) == entry.generation
            && crc32c::crc32c(&self.old_content(owner, entry.chunk).await?) == entry.crc;
        if !is_in_volume {
            return Ok(false);
        }
        let slot = self.table.lock().pieces[piece as usize].slot;
        let mut sectors = self.read_piece(slot).await?;
        let at = sectors
            .iter()
            .position(|sector| sector.entries.contains(&entry));
        let at = at.ok_or_else(|| damaged("it has changed while it was read"))?;
        sectors[at].entries.retain(|other| *other != entry);
        self.write_sectors(slot, &sectors, at..at + 1).await?;
        let mut table = self.table.lock();
        table.index.remove(entry.chunk, entry.generation);
        table.pieces[piece as usize].used -= 1;
        table.free.add(entry.slot..entry.slot + 1);
        Ok(true)
    }
}
