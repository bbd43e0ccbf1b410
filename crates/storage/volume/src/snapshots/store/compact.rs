//! Moving saved chunks and pieces of the table to lower slots, so that a store can shrink.
//!
//! The copy is durable before the one sector that names the slot is rewritten. The old slot is free only when that sector is
//! durable. So after a crash the table names the old slot or the new one, and both have the content.

use block::BlockDevice;
use block::join::{boxed, join_all};
use bytes::{Bytes, BytesMut};

use super::{Store, StoreError};
use crate::damage::{Salvaged, fill_with_marks, find_marks};
use crate::snapshots::index::Place;
use crate::snapshots::sector::{Entry, NO_SLOT, Site, verify_content};
use pool_device::error::VolumeError;

/// How many bytes are moved at a time. A write that needs the saver waits for at most that.
const MOVED_AT_ONCE: u64 = 4 << 20;

impl<D: BlockDevice> Store<D> {
    /// How many pieces the table has.
    pub fn piece_count(&self) -> usize {
        self.table.lock().pieces.len()
    }

    /// Moves some of what the piece `number` has at or beyond the slot `end`: first its chunks, then the piece itself. Returns
    /// whether it has moved anything. The caller must forget its open piece.
    pub async fn move_down(&self, number: usize, end: u32) -> Result<bool, StoreError> {
        let Some(site) = self.table.lock().pieces.get(number).map(|it| it.site) else {
            return Ok(false);
        };
        let mut sectors = self.read_piece(site).await?;
        let high: Vec<Entry> = {
            let table = self.table.lock();
            let entries = sectors.iter().flat_map(|sector| &sector.entries);
            let high = entries.filter(|it| it.slot >= end && table.index.contains(it));
            high.take((MOVED_AT_ONCE / self.chunk_bytes) as usize)
                .copied()
                .collect()
        };
        let reads = high
            .iter()
            .map(|entry| boxed(self.good_content(entry.slot, entry.crc)));
        let contents = join_all(reads).await;
        let moves: Vec<(Entry, u32, Bytes)> = {
            let mut table = self.table.lock();
            // A chunk that cannot be read stays where it is.
            let readable = high.into_iter().zip(contents);
            let readable = readable.filter_map(|(entry, content)| {
                let intact = content.ok()?.filter(|it| it.damaged.is_empty())?;
                Some((entry, intact.data.freeze()))
            });
            readable
                .map_while(|(entry, content)| Some((entry, table.take_chunk_slot(end)?, content)))
                .collect()
        };
        if moves.is_empty() {
            return self.move_piece(number, site, end).await;
        }
        let writes = moves.iter().map(|(_, new, content)| {
            boxed(
                self.volume
                    .write_part(self.offset_of(*new), content.clone()),
            )
        });
        join_all(writes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        self.volume.flush().await?;
        let (mut first, mut last) = (usize::MAX, 0);
        for (at, sector) in sectors.iter_mut().enumerate() {
            for entry in &mut sector.entries {
                if let Some((_, new, _)) = moves.iter().find(|(old, ..)| *old == *entry) {
                    entry.slot = *new;
                    (first, last) = (first.min(at), at);
                }
            }
        }
        self.write_sectors(site, &sectors, first..last + 1).await?;
        let mut table = self.table.lock();
        for (old, slot, _) in moves {
            table.index.remove(old.chunk, old.generation);
            table.index.insert(Entry { slot, ..old }, number as u32);
            table.release(old.slot);
        }
        Ok(true)
    }

    /// The saved chunk that the snapshot of `generation` has found at `place`, even if it is moved meanwhile. `None` if it fails
    /// its checksum on every copy, and no checksum of a block shows where.
    pub(in crate::snapshots) async fn read_saved(
        &self,
        chunk: u32,
        generation: u32,
        mut place: Place,
    ) -> Result<Option<Salvaged>, VolumeError> {
        loop {
            let content = self.good_content(place.slot, place.crc).await;
            let found = self.table.lock().index.find(chunk, generation);
            match found {
                Some(now) if now.slot != place.slot && now.crc == place.crc => place = now,
                _ => return content,
            }
        }
    }

    /// The content of a slot, from a copy that passes its checksum.
    async fn good_content(&self, slot: u32, crc: u32) -> Result<Option<Salvaged>, VolumeError> {
        // A second time, because a fault in transit must not cost the snapshot.
        for _ in 0..2 {
            let mut content = self.salvage_slots(slot..slot + 1).await?;
            if !content.damaged.is_empty() && !self.volume.mirror().has_active_checksums() {
                // Nothing can verify the other blocks of the chunk.
                fill_with_marks(&mut content.data);
            }
            let lost = match content.damaged.is_empty() {
                true => verify_content(&content.data, crc),
                // The checksum cannot tell whether the chunk had lost other blocks before it was saved.
                false => Some(find_marks(0, &content.data)),
            };
            if let Some(damaged) = lost {
                return Ok(Some(Salvaged { damaged, ..content }));
            }
        }
        let offset_bytes = self.offset_of(slot);
        let copies = self
            .volume
            .mirror()
            .read_copies(offset_bytes, self.chunk_bytes)
            .await;
        let content = copies.into_iter().find_map(|copy| {
            Some(Salvaged {
                damaged: verify_content(&copy, crc)?,
                ..BytesMut::from(copy).into()
            })
        });
        if content.is_some() {
            tracing::warn!(
                store = self.volume.record().name,
                slot,
                "one copy of a saved chunk fails its checksum"
            );
        }
        Ok(content)
    }

    async fn move_piece(&self, number: usize, old: Site, end: u32) -> Result<bool, StoreError> {
        let new = {
            let mut table = self.table.lock();
            let before = table.pieces[number.saturating_sub(1)].site;
            if old.slot >= end {
                // Each sector names the slot of its piece, so the duplicate is written again too.
                table.take_site(before, old.duplicate != NO_SLOT, end)
            } else if old.duplicate >= end {
                table
                    .take_piece_slot(before.duplicate, end)
                    .map(|duplicate| Site { duplicate, ..old })
            } else {
                None
            }
        };
        let Some(new) = new else {
            return Ok(false);
        };
        self.copy_piece(old, new).await?;
        self.relink(number, old, new).await.map(|()| true)
    }
}
