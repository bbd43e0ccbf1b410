//! Reads a range for a copy or a comparison: block by block, from whichever plex can read it.

use std::ops::Range;

use block::{BlockDevice, Ranges, aligned_buffer};
use bytes::{Bytes, BytesMut};

use super::copy::BLOCK_BYTES;
use crate::chunks::push_range;
use crate::mirror::write::Change;
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;

/// The unit in which zeroes are deallocated, in bytes.
const HOLE_BYTES: usize = 64 * 1024;

/// What could be read of a range.
pub(crate) struct Found {
    pub(in crate::mirror) range: Range<u64>,
    pub(in crate::mirror) data: Bytes,
    /// The plex that has returned all the data in one read.
    pub(crate) source: Option<usize>,
    /// The ranges that no plex could read.
    pub(crate) unreadable: Vec<Range<u64>>,
    /// A plex was away or hung, so it may have data that was not read.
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

enum Read {
    Done(BytesMut),
    Failed { is_outage: bool },
    Hung,
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads a range from the first of `plexes`. If that fails, it reads block by block and tries each plex.
    pub(crate) async fn read_any(
        &self,
        layout: &Layout<D>,
        plexes: Plexes,
        range: &Range<u64>,
    ) -> Found {
        let mut order = Vec::from_iter(plexes.iter());
        let mut found = Found {
            range: range.clone(),
            data: Bytes::new(),
            source: None,
            unreadable: Vec::new(),
            is_unanswered: false,
        };
        let Some(first) = order.first().copied() else {
            found.unreadable.push(range.clone());
            found.data = vec![0; (range.end - range.start) as usize].into();
            return found;
        };
        match self.read_within(layout, first, range).await {
            Read::Done(data) => {
                found.data = data.freeze();
                found.source = Some(first);
                return found;
            }
            // It is reported, and the other plexes need not wait for it a second time.
            Read::Hung if layout.plexes.len() > 1 => {
                found.is_unanswered = true;
                order.remove(0);
            }
            Read::Hung | Read::Failed { .. } => {}
        }
        let mut whole = aligned_buffer((range.end - range.start) as usize);
        let mut at = range.start;
        while at < range.end {
            let block = at..(at + BLOCK_BYTES).min(range.end);
            let mut done = false;
            let mut hung = None;
            for index in &order {
                match self.read_within(layout, *index, &block).await {
                    Read::Done(data) => {
                        let at = (block.start - range.start) as usize;
                        whole[at..at + data.len()].copy_from_slice(&data);
                        done = true;
                        break;
                    }
                    Read::Failed { is_outage } => {
                        found.is_unanswered |= is_outage;
                    }
                    Read::Hung => {
                        found.is_unanswered = true;
                        hung = Some(*index);
                    }
                }
            }
            // A plex that hangs is not tried again.
            order.retain(|index| Some(*index) != hung);
            if !done {
                push_range(&mut found.unreadable, block.clone());
            }
            at = block.end;
        }
        found.data = whole.freeze();
        found
    }

    async fn read_within(&self, layout: &Layout<D>, index: usize, range: &Range<u64>) -> Read {
        let plex = &layout.plexes[index];
        let area = Area::Public {
            plex: plex.position,
        };
        // Huge pages that are used again: a fresh buffer costs a page fault and a disk segment for each 4 KiB.
        let buf = buffers::to_fill((range.end - range.start) as usize);
        let read = layout.read(area, range.start, buf);
        match self.ask_plex(layout, plex.position, read).await {
            Some((Ok(()), buf)) => Read::Done(buf),
            Some((Err(error), _)) => Read::Failed {
                is_outage: error.is_outage(),
            },
            None => {
                self.report_hang(plex.uuid);
                Read::Hung
            }
        }
    }
}
