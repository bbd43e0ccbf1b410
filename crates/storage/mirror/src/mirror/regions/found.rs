//! Reads a range for a copy or a comparison: block by block, from whichever plex can read it.

use std::ops::Range;

use block::{BlockDevice, Ranges, aligned_buffer};
use bytes::{Bytes, BytesMut};
use pool_device::error::VolumeError;

use super::copy::BLOCK_BYTES;
use crate::chunks::push_range;
use crate::mirror::examine::offsets;
use crate::mirror::write::Change;
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;

/// The unit in which zeroes are deallocated, in bytes.
const HOLE_BYTES: usize = 64 * 1024;

/// How often a block is tried, to make up for a burst of errors. The device does not repeat an error that took long.
const TRIES: usize = 4;

/// What could be read of a range.
pub(crate) struct Found {
    pub(in crate::mirror) range: Range<u64>,
    pub(in crate::mirror) data: Bytes,
    /// The plex that has returned all the data in one read.
    pub(crate) source: Option<usize>,
    /// The ranges that no plex could read.
    pub(crate) unreadable: Vec<Range<u64>>,
    /// A plex was away or late, or its whole disk has failed reads. So it may have data that was not read.
    pub(in crate::mirror) is_unanswered: bool,
}

impl Found {
    /// The block at this offset of the volume, if it could be read.
    pub(in crate::mirror) fn block(&self, offset_bytes: u64) -> Option<&[u8]> {
        let is_unreadable = self
            .unreadable
            .iter()
            .any(|range| range.contains(&offset_bytes));
        let at = (offset_bytes - self.range.start) as usize;
        (!is_unreadable).then(|| &self.data[at..self.data.len().min(at + BLOCK_BYTES as usize)])
    }

    /// Replaces some blocks, each at its offset in the volume. They count as readable afterwards.
    pub(in crate::mirror) fn replace<'a>(
        &mut self,
        blocks: impl IntoIterator<Item = (u64, &'a [u8])>,
    ) {
        let (mut data, mut unreadable) = (
            aligned_buffer(self.data.len()),
            Ranges::from_iter(self.unreadable.drain(..)),
        );
        data.copy_from_slice(&self.data);
        for (at, block) in blocks {
            data[(at - self.range.start) as usize..][..block.len()].copy_from_slice(block);
            unreadable.remove(&(at..at + block.len() as u64));
        }
        (self.data, self.unreadable) = (data.freeze(), unreadable.iter().collect());
    }

    /// The content as writes of data and deallocations of zeroes. Unreadable ranges are left out.
    pub(in crate::mirror) fn changes(&self) -> Vec<(Range<u64>, Change)> {
        let mut changes: Vec<(Range<u64>, Change)> = Vec::new();
        let mut at = self.range.start;
        for hole in self
            .unreadable
            .iter()
            .cloned()
            .chain(std::iter::once(self.range.end..self.range.end))
        {
            self.push_changes(at..hole.start, &mut changes);
            at = hole.end;
        }
        changes
    }

    /// Adds the [changes](Self::changes) of a readable part.
    pub(super) fn push_changes(&self, range: Range<u64>, changes: &mut Vec<(Range<u64>, Change)>) {
        let data = self.data.slice(
            (range.start - self.range.start) as usize..(range.end - self.range.start) as usize,
        );
        let mut runs: Vec<(Range<usize>, bool)> = Vec::new();
        let mut at = 0;
        while at < data.len() {
            let end = (at + HOLE_BYTES).min(data.len());
            let zero = block::is_zero(&data[at..end]);
            match runs.last_mut() {
                Some((run, same)) if *same == zero => run.end = end,
                _ => runs.push((at..end, zero)),
            }
            at = end;
        }
        for (run, zero) in runs {
            let bytes = range.start + run.start as u64..range.start + run.end as u64;
            let change = if zero {
                Change::Zeroes {
                    length_bytes: run.len() as u64,
                    deallocate: true,
                }
            } else {
                Change::Data(data.slice(run))
            };
            changes.push((bytes, change));
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads a range from the first of `plexes`. If that fails, it reads block by block and tries each plex. It waits for a late
    /// error only from the last valid plex.
    pub(crate) async fn read_any(
        &self,
        layout: &Layout<D>,
        plexes: Plexes,
        range: &Range<u64>,
    ) -> Found {
        let valid = layout.readable_in(range);
        let last = if valid.len() == 1 {
            valid
        } else {
            Plexes::NONE
        };
        let found = self.read_awaiting(layout, plexes, last, range).await;
        let late = self.late_plexes(layout) & (valid - last);
        if found.unreadable.is_empty() || !(valid - plexes).is_empty() || late.is_empty() {
            return found;
        }
        // No other plex has some block, so the late ones are its last copies.
        block::join::boxed(self.read_awaiting(layout, plexes, valid, range)).await
    }

    /// [`Mirror::read_any`] that waits for the late errors of the `awaited` plexes.
    pub(in crate::mirror) async fn read_awaiting(
        &self,
        layout: &Layout<D>,
        plexes: Plexes,
        awaited: Plexes,
        range: &Range<u64>,
    ) -> Found {
        let late = self.late_plexes(layout);
        let mut order = Vec::from_iter((plexes - late).iter().chain((plexes & late).iter()));
        let mut found = Found {
            range: range.clone(),
            data: Bytes::new(),
            source: None,
            unreadable: Vec::new(),
            is_unanswered: false,
        };
        let read = async |index: usize, range: &Range<u64>| -> Result<BytesMut, VolumeError> {
            let plex = layout.plexes[index].position;
            let (place, is_last) = ((index, Area::Public { plex }), awaited.has(index));
            self.read_area(layout, place, range.clone(), is_last).await
        };
        if let Some(&first) = order.first() {
            match read(first, range).await {
                Ok(data) => {
                    (found.data, found.source) = (data.freeze(), Some(first));
                    return found;
                }
                Err(error) if error.is_hang() => {
                    found.is_unanswered = true;
                    order.remove(0);
                }
                Err(_) => {}
            }
        }
        let mut whole = aligned_buffer((range.end - range.start) as usize);
        for (at, part) in offsets(range).zip(whole.chunks_mut(BLOCK_BYTES as usize)) {
            let (block, mut is_read) = (at..at + part.len() as u64, false);
            for index in order.clone() {
                let mut result = read(index, &block).await;
                for _ in 1..TRIES {
                    if result.as_ref().is_err_and(VolumeError::is_bad_sector) {
                        result = read(index, &block).await;
                    }
                }
                match result {
                    Ok(data) => {
                        part.copy_from_slice(&data);
                        is_read = true;
                        break;
                    }
                    Err(error) => {
                        found.is_unanswered |= !error.is_bad_sector();
                        // A plex that is late is not tried again.
                        order.retain(|it| *it != index || !error.is_hang());
                    }
                }
            }
            if !is_read {
                push_range(&mut found.unreadable, block);
            }
        }
        found.data = whole.freeze();
        found
    }
}
