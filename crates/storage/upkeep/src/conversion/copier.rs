//! Copies a volume's data to its new side while guests write to the old one.
//!
//! The first round copies everything. Each further round copies the ranges that guests have changed meanwhile. If a round does
//! not halve the amount that is left, guests are throttled: their new changes form a *backlog* that the copier copies first, and
//! their writes wait while the backlog is full. So the job ends under any load.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::pending;
use std::ops::Range;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, Clock, is_zero};
use futures_lite::future::{poll_once, yield_now};
use job_engine::{Job, in_background};
use pool_device::error::VolumeError;
use uuid::Uuid;
use volume::chunks::push_range;
use volume::damage::{MarksDamage, Salvaged};
use volume::switch::BACKLOG_BYTES;
use volume::{Layer, Volume, Writer};

/// The most bytes of changed ranges that the copier copies in one batch. The new side is flushed after each batch.
const BATCH_BYTES: u64 = 256 << 20;
/// [`Copier::copy_at_once`] ignores the job's rate limit. It copies pieces of this size, with `PIECES_TOGETHER` of them in
/// flight.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_TOGETHER: usize = 8;
/// The most bytes that [`Copier::copy_at_once`] has in flight.
pub(super) const IN_FLIGHT_BYTES: u64 = PIECES_TOGETHER as u64 * PIECE_BYTES;
/// While guests are throttled, the copier interrupts its batch as soon as their backlog of new changes is full, to copy that
/// backlog. The batch gets at least this much time first, so that it makes progress too.
const LEAST_TURN: Duration = Duration::from_millis(5);

/// The new side of a conversion: the layer to which the volume's data is copied.
pub(super) struct Target<'a, T> {
    pub(super) layer: &'a T,
    /// The unit in which the new side allocates space. A unit that holds only zeroes is deallocated instead of written.
    pub(super) chunk_bytes: u64,
    /// Whether the new side can make a range read as zeroes without writing it.
    pub(super) deallocates: bool,
    /// Whether the new side can store this many more bytes without using the space that is left to guests.
    pub(super) has_room: &'a dyn Fn(u64) -> bool,
}

/// The progress of a conversion. It is kept only in memory, because the changes of guests are not recorded on disk.
pub(super) struct Copier<'a, D> {
    volume: &'a Volume<D>,
    job: &'a Job,
    clock: Clock,
    unit_bytes: u64,
    /// The offset in bytes at which the current round continues.
    position: u64,
    /// How many bytes were left to copy when the current round began.
    round_bytes: u64,
    is_first_round: bool,
    throttles: bool,
    /// The progress that the job shows. It never decreases.
    done_bytes: Cell<u64>,
    /// The ranges that the last step removed from the set of changed ranges in order to copy them.
    last_taken: Vec<Range<u64>>,
    /// The incarnation of each device at the last call of [`Copier::follow_devices`].
    incarnations: Incarnations,
    /// Set if the last step failed for lack of free slots. It holds the number of slots that were free then, and the time of that
    /// step.
    pub(super) lacked_room: Option<(u64, Duration)>,
}

/// How often each device of the pool has been opened.
pub(super) type Incarnations = BTreeMap<Uuid, u64>;

impl<'a, D: BlockDevice> Copier<'a, D> {
    /// Begins to track the ranges that guests write. The caller must first have resolved any earlier commit of a switch to the
    /// new side whose outcome was unknown.
    pub(super) fn begin(
        volume: &'a Volume<D>,
        job: &'a Job,
        clock: Clock,
        chunk_bytes: u64,
        incarnations: Incarnations,
    ) -> Self {
        job.set_progress(0, volume.size_bytes());
        Copier {
            volume,
            job,
            clock,
            unit_bytes: volume.changes().begin(chunk_bytes),
            position: 0,
            round_bytes: volume.size_bytes(),
            is_first_round: true,
            throttles: false,
            done_bytes: Cell::new(0),
            last_taken: Vec::new(),
            lacked_room: None,
            incarnations,
        }
    }

    /// Call this after each step. A device that has come back online since the last call may have lost its write cache, although
    /// the step's flush succeeded. So the ranges of the step are copied again.
    ///
    /// If `is_only_source` is true for that device, the old side may have lost guests' writes that the new side already has. Then
    /// the whole volume is copied again.
    pub(super) fn follow_devices(
        &mut self,
        now: Incarnations,
        is_only_source: impl Fn(Uuid) -> bool,
    ) {
        let (changes, taken) = (self.volume.changes(), std::mem::take(&mut self.last_taken));
        for (device, incarnation) in &now {
            if self.incarnations.get(device) == Some(incarnation) {
                continue;
            }
            match is_only_source(*device) {
                true => changes.put_back(Some(0..self.volume.size_bytes())),
                false => changes.put_back(taken.iter().cloned()),
            }
        }
        self.incarnations = now;
    }

    /// Waits until the job may work. Guests are not throttled meanwhile. Returns false if the job was stopped.
    pub(super) async fn ready(&self) -> bool {
        if poll_once(self.job.ready()).await.is_none() {
            self.volume.changes().throttle(false);
        }
        self.job.ready().await.is_ok()
    }

    /// Whether so little is left that guests can wait while it is copied.
    pub(super) fn is_nearly_done(&self) -> bool {
        !self.is_first_round && self.volume.changes().left_bytes() <= self.last_bytes()
    }

    fn last_bytes(&self) -> u64 {
        2 * BACKLOG_BYTES.max(self.unit_bytes)
    }

    /// Copies the backlog (the ranges that throttled guests have just changed) at full speed. Then copies the next batch of the
    /// current round at the job's pace.
    pub(super) async fn step(
        &mut self,
        target: &Target<'_, impl Layer + MarksDamage>,
    ) -> Result<(), VolumeError> {
        let changes = self.volume.changes();
        changes.throttle(self.throttles);
        self.last_taken = changes.take_backlog();
        self.copy_at_once(target, &self.last_taken).await?;
        let batch = changes.take(self.position, BATCH_BYTES);
        self.last_taken.extend_from_slice(&batch);
        if batch.is_empty() {
            let left_bytes = changes.left_bytes();
            self.throttles |= left_bytes > self.round_bytes / 2;
            (self.position, self.round_bytes, self.is_first_round) = (0, left_bytes, false);
            return Ok(());
        }
        let reached = self.copy_paced(target, &batch).await;
        let copied = *reached.as_ref().unwrap_or(&self.position);
        changes.put_back(batch.iter().map(|range| range.start.max(copied)..range.end));
        self.position = reached?;
        self.show_done(self.volume.size_bytes() - changes.left_bytes());
        Ok(())
    }

    /// Makes new writes of guests wait, and copies the remaining changes. The amount is limited, so that guests do not wait long.
    /// Any changes beyond the limit are left for a later step.
    pub(super) async fn finish(
        &mut self,
        target: &Target<'_, impl Layer + MarksDamage>,
    ) -> Result<(), VolumeError> {
        let changes = self.volume.changes();
        changes.hold();
        self.volume.earlier_writes_ended().await;
        self.last_taken = changes.take(0, 2 * self.last_bytes());
        self.copy_at_once(target, &self.last_taken).await
    }

    /// How many bytes below the offset `taken_end` guests have changed since the first round began to copy them. The first round
    /// must have reached that offset, so that everything above it still counts as left to copy.
    fn changed_bytes(&self, taken_end: u64) -> u64 {
        self.volume
            .changes()
            .left_bytes()
            .saturating_sub(self.volume.size_bytes() - taken_end)
    }

    fn show_done(&self, bytes: u64) {
        // Show at least one byte as left until the volume has switched to the new side.
        let size_bytes = self.volume.size_bytes();
        self.done_bytes
            .set(self.done_bytes.get().max(bytes.min(size_bytes - 1)));
        self.job.set_progress(self.done_bytes.get(), size_bytes);
    }

    /// Copies `ranges` at full speed, and flushes the new side. The caller has removed them from the set of changed ranges. After
    /// an error, they are put back into that set.
    async fn copy_at_once(
        &self,
        target: &Target<'_, impl Layer + MarksDamage>,
        ranges: &[Range<u64>],
    ) -> Result<(), VolumeError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let _place = self.job.hold();
        let copying = async {
            self.volume.earlier_writes_ended().await;
            let rest = self.copy_holes(target, ranges).await?;
            let pieces = Vec::from_iter(rest.into_iter().flat_map(|range| cut(range, PIECE_BYTES)));
            for pieces in pieces.chunks(PIECES_TOGETHER) {
                let copies = pieces
                    .iter()
                    .map(|piece| boxed(self.copy(target, piece.clone())));
                join_all(copies)
                    .await
                    .into_iter()
                    .collect::<Result<(), _>>()?;
            }
            target.layer.flush().await
        };
        let copied = in_background(boxed(copying)).await;
        copied.inspect_err(|_| self.volume.changes().put_back(ranges.iter().cloned()))
    }

    /// Copies a batch at the job's pace, and flushes the new side. Returns the offset up to which the batch is copied.
    async fn copy_paced(
        &self,
        target: &Target<'_, impl Layer + MarksDamage>,
        batch: &[Range<u64>],
    ) -> Result<u64, VolumeError> {
        self.volume.earlier_writes_ended().await;
        let rest = in_background(boxed(self.copy_holes(target, batch))).await?;
        let guests_wait = async {
            if !self.throttles {
                return pending().await;
            }
            self.clock.sleep(LEAST_TURN).await;
            self.volume.changes().backlog_is_full().await;
        };
        let end = batch.last().map_or(0, |range| range.end);
        // A piece that finds no room ends the batch, but the pieces before it still count as copied.
        let without_room = Cell::new(u64::MAX);
        let copy = |piece: Range<u64>| {
            let without_room = &without_room;
            boxed(async move {
                let copied = self.copy(target, piece.clone()).await;
                match &copied {
                    Err(VolumeError::NoSlot { .. }) => {
                        without_room.set(without_room.get().min(piece.start))
                    }
                    Err(_) => without_room.set(0),
                    Ok(()) if self.is_first_round => {
                        self.show_done(piece.start.saturating_sub(self.changed_bytes(end)))
                    }
                    Ok(()) => {}
                }
                copied
            })
        };
        let first = rest.first().map_or(0, |range| range.start);
        let reached = match self
            .job
            .run(
                rest,
                target.chunk_bytes.max(self.unit_bytes),
                guests_wait,
                copy,
            )
            .await
        {
            Ok(ran) if ran.is_complete => end,
            Ok(ran) => ran.reached,
            Err(_) if without_room.get() > first => without_room.get(),
            Err(error) => return Err(error),
        };
        let _place = self.job.hold();
        in_background(boxed(target.layer.flush())).await?;
        Ok(reached)
    }

    /// Deallocates on the new side the parts of `ranges` that are holes on the old side, if the new side can do that quickly.
    /// Returns the ranges that are left to copy.
    async fn copy_holes(
        &self,
        target: &Target<'_, impl Layer + MarksDamage>,
        ranges: &[Range<u64>],
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        // Do not skip holes while an atomic write is stuck: its replay may still put data into a hole. Reading its range fails
        // until then, so that range is copied later.
        if !target.deallocates || self.volume.has_stuck_intents() {
            return Ok(ranges.to_vec());
        }
        let (mut rest, unit_bytes) = (Vec::new(), self.unit_bytes);
        for range in ranges {
            let mut at = range.start;
            while at < range.end {
                let run = self.volume.thin().allocation(at, range.end - at).await?;
                let end = at + run.length_bytes;
                let hole_end = if end == range.end {
                    end
                } else {
                    end - end % unit_bytes
                };
                if !run.allocated && hole_end > at {
                    target.layer.deallocate(at, hole_end - at, JOB).await?;
                    at = hole_end;
                } else {
                    let data = at..range.end.min(end.max(at + 1).next_multiple_of(unit_bytes));
                    at = data.end;
                    push_range(&mut rest, data);
                }
                yield_now().await;
            }
        }
        Ok(rest)
    }

    /// Reads from the old side. A damaged block makes the read fail only while a copy is detached, because that copy may have the
    /// block intact.
    async fn read(&self, bytes: &Range<u64>) -> Result<Salvaged, VolumeError> {
        let old = boxed(Salvaged::read(self.volume.thin(), bytes.clone())).await?;
        old.for_copy(&self.volume.record().name, bytes.start)
    }

    async fn copy(
        &self,
        target: &Target<'_, impl Layer + MarksDamage>,
        bytes: Range<u64>,
    ) -> Result<(), VolumeError> {
        for piece in cut(bytes, PIECE_BYTES) {
            let Salvaged { data, damaged, .. } = self.read(&piece).await?;
            let data = data.freeze();
            let zeroes = Vec::from_iter(data.chunks(target.chunk_bytes as usize).map(is_zero));
            let mut start = 0;
            for run in zeroes.chunk_by(|one, next| one == next) {
                let part = data.slice(
                    start
                        ..data
                            .len()
                            .min(start + run.len() * target.chunk_bytes as usize),
                );
                let (at, length_bytes) = (piece.start + start as u64, part.len() as u64);
                start += part.len();
                if run[0] {
                    target.layer.deallocate(at, length_bytes, JOB).await?;
                    continue;
                }
                if !(target.has_room)(length_bytes) {
                    let owned = target.layer.allocation(at, length_bytes).await?;
                    if !owned.allocated || owned.length_bytes < length_bytes {
                        return Err(VolumeError::NoSlot {
                            volume: self.volume.record().name.clone(),
                        });
                    }
                }
                target.layer.write(at, part, JOB).await?;
            }
            target.layer.mark_all_damaged(piece.start, &damaged).await?;
        }
        Ok(())
    }
}

/// The job writes as a guest that never waits for a free slot. A full pool gives up snapshots only for writes that wait, so this
/// job never costs a snapshot.
const JOB: Writer<'static> = Writer::Guest(&|| false);

/// Cuts a range into pieces of at most `piece_bytes`.
fn cut(bytes: Range<u64>, piece_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = bytes.clone().step_by(piece_bytes as usize);
    starts.map(move |start| start..bytes.end.min(start + piece_bytes))
}
