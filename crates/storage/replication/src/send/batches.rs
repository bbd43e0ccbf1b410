//! Divides what a replica lacks into requests, in the order of the addresses.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use uuid::Uuid;
use volume_manager::config::Basis;
use volume_manager::volume::SnapshotReadError;
use volume_manager::volume::chunks::merged;
use volume_manager::volume::damage::Salvaged;
use volume_manager::{Sampler, Volume};

use crate::error::{ReplicaError, Result};
use crate::manifest::BLOCK_BYTES;
use crate::protocol::{
    BATCH_BYTES, BATCH_FRAMES, BATCH_ZEROES_BYTES, Cursor, FRAME_BYTES, HASHED_BYTES, Plan, Sampled,
};
use crate::replicator::snapshot_of;

/// How many ranges are asked for at a time.
const RANGES: usize = 1024;
/// The most pieces of a batch. Zeroes within their data may divide them into more frames.
const PIECES: usize = BATCH_FRAMES / 2;

/// One volume of a round.
pub(super) struct Source<D> {
    pub(super) volume: Arc<Volume<D>>,
    snapshot: Uuid,
    pub(super) size_bytes: u64,
    /// The snapshot of the basis.
    base: Option<Uuid>,
    /// From here on, the replica has zeroes wherever the point has them.
    pub(super) zeroes_from: u64,
    pub(super) plan: Plan,
}

/// What is done with a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Read,
    Zero,
    Compare,
}

/// A range of the volume with this number.
pub(super) struct Piece {
    pub(super) volume: usize,
    pub(super) range: Range<u64>,
    pub(super) work: Work,
}

/// The pieces of one request, or one piece to compare.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) pieces: Vec<Piece>,
    /// The bytes that are read.
    pub(super) read_bytes: u64,
    /// Everything before it is in this batch or an earlier one.
    pub(super) end: Cursor,
}

impl<D: BlockDevice> Source<D> {
    pub(super) fn new(volume: &Arc<Volume<D>>, point: Uuid, plan: Plan) -> Result<Self> {
        let record = volume.record();
        let find = |point| {
            snapshot_of(&record, point)
                .ok_or_else(|| ReplicaError::unreadable(&record.name, SnapshotReadError::Deleted))
        };
        let snapshot = find(point)?;
        let (base, zeroes_from) = match plan.basis {
            Basis::Point(base) => find(base).map(|base| (Some(base.uuid), base.size_bytes))?,
            Basis::Zeroes => (None, 0),
            Basis::Unknown => (None, u64::MAX),
        };
        if !plan.done_bytes.is_multiple_of(BLOCK_BYTES) {
            return Err(ReplicaError::invalid("a position within a block"));
        }
        Ok(Source {
            volume: volume.clone(),
            snapshot: snapshot.uuid,
            size_bytes: snapshot.size_bytes,
            base,
            zeroes_from,
            plan,
        })
    }

    /// Trusts nothing that the replica has, so that all its data is compared.
    pub(super) fn distrust(&mut self) {
        (self.plan.basis, self.plan.done_bytes) = (Basis::Unknown, 0);
    }

    /// Whether the replica should have this range already, because no guest has written to it since their common point.
    pub(super) async fn is_unchanged(&self, range: &Range<u64>) -> Result<bool> {
        let Some(base) = self.base else {
            return Ok(false);
        };
        let changes = self
            .volume
            .snapshot_changes(base, Some(self.snapshot), range.start, 1)
            .await;
        let changes = changes.map_err(|error| self.unreadable(error))?;
        Ok(changes.first().is_none_or(|it| it.start >= range.end))
    }

    fn unreadable(&self, error: SnapshotReadError) -> ReplicaError {
        ReplicaError::unreadable(&self.volume.record().name, error)
    }

    /// Reads a range around its damaged blocks.
    pub(super) async fn salvage(&self, range: &Range<u64>) -> Result<Salvaged> {
        let read = self.volume.salvage_snapshot(self.snapshot, range.clone());
        read.await.map_err(|error| self.unreadable(error))
    }

    /// Refuses data with a damaged block, unless the block is lost and the replica can mark it. No later point would send a block
    /// again that a returning copy has healed.
    pub(super) fn check_loss(&self, range: &Range<u64>, content: Salvaged) -> Result<Salvaged> {
        match content.damaged.first() {
            Some(first) if content.may_return || !self.plan.takes_lost => {
                let (name, bytes) = (
                    self.volume.record().name.clone(),
                    range.start + first.start..range.start + first.end,
                );
                Err(self.unreadable(SnapshotReadError::of_damage(
                    name,
                    bytes,
                    content.may_return,
                )))
            }
            _ => Ok(content),
        }
    }

    /// Divides the beginning of a range into data and holes.
    pub(super) async fn allocation(&self, range: Range<u64>) -> Result<Vec<(Range<u64>, Work)>> {
        let found = self
            .volume
            .snapshot_allocation_within(self.snapshot, range.clone(), RANGES)
            .await;
        let (allocated, next) = found.map_err(|error| self.unreadable(error))?;
        let (mut parts, mut at) = (Vec::new(), range.start);
        for data in allocated {
            // A disk may report holes in units that are smaller than a block.
            let data = (data.start / BLOCK_BYTES * BLOCK_BYTES).max(at)
                ..data.end.next_multiple_of(BLOCK_BYTES);
            parts.extend([(at..data.start, Work::Zero), (data.clone(), Work::Read)]);
            at = data.end;
        }
        parts.push((
            at..next.map_or(range.end, |next| next / BLOCK_BYTES * BLOCK_BYTES),
            Work::Zero,
        ));
        parts.retain(|(part, _)| !part.is_empty());
        Ok(parts)
    }

    /// The next ranges from `from` on in which the replica may differ.
    pub(super) async fn differing(&self, from: u64) -> Result<Vec<Range<u64>>> {
        match self.base.filter(|_| self.plan.basis != Basis::Unknown) {
            _ if from >= self.size_bytes => Ok(Vec::new()),
            Some(base) => {
                let changes = self
                    .volume
                    .snapshot_changes(base, Some(self.snapshot), from, RANGES)
                    .await;
                let changes = changes.map_err(|error| self.unreadable(error))?;
                Ok(with_damage(
                    changes,
                    &self.plan.damaged,
                    from..self.size_bytes,
                ))
            }
            None => Ok(Vec::from_iter(Some(from..self.size_bytes))),
        }
    }
}

/// Adds a replica's damaged blocks to the first `changes` in the `rest` of a volume. Damage behind the last change is left for
/// the next call, because more changes may come before it. The other site has chosen `damaged`, which may hold any ranges.
fn with_damage(
    mut changes: Vec<Range<u64>>,
    damaged: &[Range<u64>],
    rest: Range<u64>,
) -> Vec<Range<u64>> {
    let end = changes.last().map_or(rest.end, |last| last.end);
    let blocks = damaged.iter().map(|it| {
        (it.start / BLOCK_BYTES * BLOCK_BYTES).max(rest.start)
            ..it.end.min(end).next_multiple_of(BLOCK_BYTES)
    });
    changes.extend(blocks.filter(|it| !it.is_empty()));
    merged(changes)
}

/// Walks through the volumes of a round.
pub(super) struct Batches<'a, D> {
    sources: &'a [Source<D>],
    /// Everything before it is in `differing`, in `ready`, or in a batch.
    at: Cursor,
    differing: VecDeque<Range<u64>>,
    ready: VecDeque<(Range<u64>, Work)>,
}

impl<'a, D: BlockDevice> Batches<'a, D> {
    pub(super) fn new(sources: &'a [Source<D>]) -> Self {
        Batches {
            sources,
            at: Cursor::default(),
            differing: VecDeque::new(),
            ready: VecDeque::new(),
        }
    }

    /// Makes sure that `ready` has a range of the present volume. Returns false after the last one.
    async fn fill(&mut self) -> Result<bool> {
        while self.ready.is_empty() {
            let Some(source) = self.sources.get(self.at.volume) else {
                return Ok(false);
            };
            let Some(range) = self.differing.pop_front() else {
                self.differing = source
                    .differing(self.at.offset_bytes.max(source.plan.done_bytes))
                    .await?
                    .into();
                self.at = match self.differing.back() {
                    Some(last) => Cursor {
                        offset_bytes: last.end,
                        ..self.at
                    },
                    None => Cursor {
                        volume: self.at.volume + 1,
                        offset_bytes: 0,
                    },
                };
                continue;
            };
            if source.plan.basis == Basis::Unknown {
                self.ready.push_back((range, Work::Compare));
            } else if range.end - range.start <= FRAME_BYTES {
                self.ready.push_back((range, Work::Read));
            } else {
                let parts = source.allocation(range.clone()).await?;
                let end = parts.last().map_or(range.start, |(last, _)| last.end);
                if end < range.end {
                    self.differing.push_front(end..range.end);
                }
                let needed = parts.into_iter().map(|(part, work)| match work {
                    Work::Zero => (part.start..part.end.min(source.zeroes_from), work),
                    _ => (part, work),
                });
                self.ready
                    .extend(needed.filter(|(part, _)| !part.is_empty()));
            }
        }
        Ok(true)
    }

    /// The bytes that all further batches read, and those that they cover.
    pub(super) async fn count(mut self) -> Result<(u64, u64)> {
        let (mut read_bytes, mut covered_bytes) = (0, 0);
        while self.fill().await? {
            for (range, work) in self.ready.drain(..) {
                covered_bytes += range.end - range.start;
                if work != Work::Zero {
                    read_bytes += range.end - range.start;
                }
            }
            futures_lite::future::yield_now().await;
        }
        Ok((read_bytes, covered_bytes))
    }

    /// A sample of all further batches, which cover `covered_bytes`.
    pub(super) async fn sample(mut self, covered_bytes: u64) -> Result<Vec<Sampled>> {
        let (mut sampler, mut sample) = (Sampler::new(covered_bytes), Vec::new());
        while !sampler.is_complete() && self.fill().await? {
            let source = &self.sources[self.at.volume];
            while let Some((range, work)) = self.ready.pop_front() {
                for offset_bytes in sampler.take(&range) {
                    let chunk = offset_bytes..range.end.min(offset_bytes + Sampler::CHUNK_BYTES);
                    // The batch that has this chunk reports an error.
                    let has_data = work != Work::Zero
                        && source
                            .salvage(&chunk)
                            .await
                            .is_ok_and(|it| !block::is_zero(&it.data));
                    sample.push(Sampled {
                        at: Cursor {
                            offset_bytes,
                            ..self.at
                        },
                        has_data,
                        is_compared: work == Work::Compare,
                    });
                }
            }
            futures_lite::future::yield_now().await;
        }
        Ok(sample)
    }

    pub(super) async fn next(&mut self) -> Result<Option<Batch>> {
        let (mut batch, mut zeroes_bytes) = (Batch::default(), 0);
        while batch.pieces.len() < PIECES && self.fill().await? {
            let (range, work) = &mut self.ready[0];
            let room_bytes = match *work {
                Work::Read => FRAME_BYTES.min(BATCH_BYTES.saturating_sub(batch.read_bytes)),
                Work::Zero => BATCH_ZEROES_BYTES - zeroes_bytes,
                Work::Compare if batch.pieces.is_empty() => HASHED_BYTES,
                Work::Compare => 0,
            };
            let (piece, work) = (range.start..range.end.min(range.start + room_bytes), *work);
            if piece.is_empty() {
                break;
            }
            range.start = piece.end;
            if range.is_empty() {
                self.ready.pop_front();
            }
            *if work == Work::Zero {
                &mut zeroes_bytes
            } else {
                &mut batch.read_bytes
            } += piece.end - piece.start;
            batch.end = Cursor {
                volume: self.at.volume,
                offset_bytes: piece.end,
            };
            batch.pieces.push(Piece {
                volume: self.at.volume,
                range: piece,
                work,
            });
            if work == Work::Compare {
                break;
            }
        }
        Ok((!batch.pieces.is_empty()).then_some(batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_sent_in_order_and_within_the_volume() {
        let blocks = |start: u64, end: u64| start * BLOCK_BYTES..end * BLOCK_BYTES;
        let damaged = [
            20 * BLOCK_BYTES..u64::MAX,
            blocks(9, 12),
            blocks(3, 4),
            5..7,
        ];
        let first = with_damage(vec![blocks(2, 6), blocks(8, 10)], &damaged, blocks(0, 30));
        assert_eq!(first, [blocks(0, 1), blocks(2, 6), blocks(8, 10)]);
        assert_eq!(
            with_damage(Vec::new(), &damaged, blocks(10, 30)),
            [blocks(10, 12), blocks(20, 30)]
        );
    }
}
