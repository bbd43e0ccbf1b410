//! Saving chunks that have damaged blocks, and finding the snapshots that read a damaged block of the store.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use block::BlockDevice;
use bytes::Bytes;
use pool_device::error::VolumeError;

use super::{Store, StoreError};
use crate::chunks::push_range;
use crate::damage::{MarksDamage, Salvaged};
use crate::layer::Layer;
use crate::requests::Refusal;
use crate::snapshots::Snapshots;
use crate::snapshots::sector::{Entry, NO_SLOT};

/// The damaged blocks of some chunks, as offsets in each chunk.
pub(super) type ByChunk = BTreeMap<u32, Vec<Range<u64>>>;

/// Bytes of a snapshot store, as its readers see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SavedDamage {
    /// These bytes of the store are a part of its table.
    Table(Range<u64>),
    /// The snapshots of these generations read them at these bytes.
    Data(RangeInclusive<u32>, Range<u64>),
}

impl<D: BlockDevice> Store<D> {
    /// The `chunks` that can be saved now, with their contents. If an absent copy may have a damaged block, only the writes to
    /// that chunk are refused.
    pub(super) fn savable(
        &self,
        owner: &Snapshots<impl Layer, D>,
        chunks: Vec<u32>,
        contents: Vec<Salvaged>,
    ) -> (Vec<u32>, Vec<Salvaged>) {
        let record = owner.context.record();
        let savable = chunks
            .into_iter()
            .zip(contents)
            .filter_map(|(chunk, content)| {
                let start = self.offset_of(chunk);
                match content.for_copy(&record.name, start) {
                    Ok(content) => Some((chunk, content)),
                    Err(error) => {
                        let reason = format!("old data cannot be saved for its snapshots: {error}");
                        owner.requests().refuse_within(
                            start..start + self.chunk_bytes,
                            Refusal::for_now(reason),
                        );
                        None
                    }
                }
            });
        savable.unzip()
    }

    /// Writes and marks the slots of the chunks that have damage. That must be durable before their entries are written.
    pub(super) async fn save_damaged(
        &self,
        placed: &[(Entry, Bytes)],
        damaged: &ByChunk,
    ) -> Result<(), StoreError> {
        for (entry, content) in placed {
            if let Some(ranges) = damaged.get(&entry.chunk) {
                let at = self.offset_of(entry.slot);
                self.volume.write_part(at, content.clone()).await?;
                match self.volume.mirror().mark_all_damaged(at, ranges).await {
                    // The store has no checksums. The checksum in the entry keeps the blocks from being read.
                    Err(VolumeError::Damaged { .. }) => self.volume.flush().await?,
                    marked => marked?,
                }
            }
        }
        Ok(())
    }

    /// What the store has in some sorted ranges. Free slots are left out. It visits every entry.
    pub async fn locate(&self, ranges: &[Range<u64>]) -> Vec<SavedDamage> {
        let parts_in = |slot: u32| {
            let (start, end) = (self.offset_of(slot), self.offset_of(slot + 1));
            let after = ranges[ranges.partition_point(|it| it.end <= start)..].iter();
            after
                .take_while(move |it| it.start < end)
                .map(move |it| it.start.max(start)..it.end.min(end))
        };
        let pieces = Vec::from_iter(
            self.table
                .lock()
                .pieces
                .iter()
                .flat_map(|piece| piece.site.slots()),
        );
        let mut found = Vec::from_iter(
            pieces
                .into_iter()
                .flat_map(parts_in)
                .map(SavedDamage::Table),
        );
        self.walk(0, |_, chunk, versions| {
            let mut oldest = 0;
            for (generation, place) in versions {
                let to_guest = |at: u64| at - self.offset_of(place.slot) + self.offset_of(chunk);
                for part in parts_in(place.slot).filter(|_| place.slot != NO_SLOT) {
                    found.push(SavedDamage::Data(
                        oldest..=*generation,
                        to_guest(part.start)..to_guest(part.end),
                    ));
                }
                oldest = generation + 1;
            }
            true
        })
        .await;
        found
    }

    /// The bytes that nobody reads before they are written: the free slots, and what is behind the last slot.
    pub fn unused_ranges(&self) -> Vec<Range<u64>> {
        let (mut table, mut unused) = (self.table.lock(), Vec::new());
        self.take_in_growth(&mut table);
        for run in table.free.runs() {
            push_range(
                &mut unused,
                self.offset_of(run.start)..self.offset_of(run.end),
            );
        }
        push_range(
            &mut unused,
            self.offset_of(table.slots)..self.volume.size_bytes(),
        );
        unused
    }
}
