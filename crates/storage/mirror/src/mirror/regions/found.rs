//! Reads a range for a copy or a comparison: block by block, from whichever plex can read it.

use std::ops::Range;

use block::{BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};

use super::copy::BLOCK_BYTES;
use crate::chunks::push_range;
use crate::mirror::checksums::Sum;
use crate::mirror::write::Change;
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;

/// The unit in which zeroes are deallocated, in bytes.
const HOLE_BYTES: usize = 64 * 1024;

/// What could be read of a range.
pub(crate) struct Found {
    pub(in crate::mirror) range: Range<u64>,
    pub(in crate::mirror) data: Bytes,
    /// The plex that the data is from, or the first of several; `None` when no byte could be read.
    pub(crate) source: Option<usize>,
    /// The ranges that one plex could not read and another could.
    pub(crate) bad: Vec<(usize, Range<u64>)>,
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

    /// Takes the unreadable blocks from a stale plex, where they pass their checksums.
    pub(super) fn complete_from(&mut self, stale: &Found, sums: &[Sum]) {
        let (mut data, mut unreadable) = (aligned_buffer(self.data.len()), Vec::new());
        data.copy_from_slice(&self.data);
        let blocks = self.range.clone().step_by(BLOCK_BYTES as usize).zip(sums);
        for (at, sum) in blocks.filter(|(at, _)| self.block(*at).is_none()) {
            match stale
                .block(at)
                .filter(|it| sum.is_checksum() && !sum.rejects(it))
            {
                Some(block) => {
                    data[(at - self.range.start) as usize..][..block.len()].copy_from_slice(block)
                }
                None => push_range(&mut unreadable, at..self.range.end.min(at + BLOCK_BYTES)),
            }
        }
        (self.data, self.unreadable) = (data.freeze(), unreadable);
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
        plexes: u8,
        range: &Range<u64>,
    ) -> Found {
        let mut order: Vec<usize> = (0..layout.plexes.len())
            .filter(|index| plexes >> index & 1 == 1)
            .collect();
        let mut found = Found {
            range: range.clone(),
            data: Bytes::new(),
            source: None,
            bad: Vec::new(),
            unreadable: Vec::new(),
            is_unanswered: false,
        };
        let Some(first) = order.first().copied() else {
            found.unreadable.push(range.clone());
            found.data = vec![0; (range.end - range.start) as usize].into();
            return found;
        };
        if let Read::Done(data) = self.read_within(layout, first, range).await {
            found.data = data.freeze();
            found.source = Some(first);
            return found;
        }
        let mut whole = aligned_buffer((range.end - range.start) as usize);
        let mut at = range.start;
        while at < range.end {
            let block = at..(at + BLOCK_BYTES).min(range.end);
            let mut bad = Vec::new();
            let mut done = false;
            let mut hung = None;
            for index in &order {
                match self.read_within(layout, *index, &block).await {
                    Read::Done(data) => {
                        let at = (block.start - range.start) as usize;
                        whole[at..at + data.len()].copy_from_slice(&data);
                        found.source.get_or_insert(*index);
                        done = true;
                        break;
                    }
                    Read::Failed { is_outage } => {
                        found.is_unanswered |= is_outage;
                        bad.push((*index, block.clone()));
                    }
                    Read::Hung => {
                        found.is_unanswered = true;
                        hung = Some(*index);
                        bad.push((*index, block.clone()));
                    }
                }
            }
            // A plex that hangs is not tried again.
            order.retain(|index| Some(*index) != hung);
            if done {
                found.bad.extend(bad);
            } else {
                push_range(&mut found.unreadable, block.clone());
            }
            at = block.end;
        }
        found.data = whole.freeze();
        found
    }

    /// Reads a range from one plex, in one attempt.
    pub(super) async fn read_whole(
        &self,
        layout: &Layout<D>,
        index: usize,
        range: &Range<u64>,
    ) -> Option<Bytes> {
        match self.read_within(layout, index, range).await {
            Read::Done(data) => Some(data.freeze()),
            Read::Failed { .. } | Read::Hung => None,
        }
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
