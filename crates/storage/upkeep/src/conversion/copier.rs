//! Copies a volume's data to its new side while guests write to the old one.
//!
//! The first round copies everything, and each further round what guests have changed meanwhile. If a round does not halve that,
//! guests are throttled: the copier takes their new changes at once, and they wait when it falls behind. So the job ends under
//! any load.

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

/// How much is taken at a time. The new side is flushed after it.
const BATCH_BYTES: u64 = 256 << 20;
/// The size of a piece that is not paced, and how many of them are in flight.
const PIECE_BYTES: u64 = 1 << 20;
const PIECES_TOGETHER: usize = 8;
/// The most bytes that are in flight.
pub(super) const IN_FLIGHT_BYTES: u64 = PIECES_TOGETHER as u64 * PIECE_BYTES;
/// The least time that the paced work gets between two backlogs.
const LEAST_TURN: Duration = Duration::from_millis(5);

/// The side of a volume that is being filled.
pub(super) struct Target<'a, T> {
    pub(super) layer: &'a T,
    /// The unit in which it takes space. Units of zeroes are deallocated.
    pub(super) chunk_bytes: u64,
    /// Whether it makes a range read as zeroes without writing it.
    pub(super) deallocates: bool,
    /// Whether it can take so many more bytes, without the space that is left to guests.
    pub(super) has_room: &'a dyn Fn(u64) -> bool,
}

/// The position of a conversion. It is kept only in memory: the old side does not record what guests change.
pub(super) struct Copier<'a, D> {
    volume: &'a Volume<D>,
    job: &'a Job,
    clock: Clock,
    unit_bytes: u64,
    /// Where the round continues.
    position: u64,
    /// What was left when the round began.
    round_bytes: u64,
    is_first_round: bool,
    throttles: bool,
    /// The progress that is listed. It never falls.
    done_bytes: Cell<u64>,
    /// The ranges of the last step.
    last_taken: Vec<Range<u64>>,
    /// The incarnation of each device at the last look.
    incarnations: Incarnations,
    /// The free slots with which the last step could not continue, and when that was.
    pub(super) lacked_room: Option<(u64, Duration)>,
}

/// How often each device of the pool has been opened.
pub(super) type Incarnations = BTreeMap<Uuid, u64>;

impl<'a, D: BlockDevice> Copier<'a, D> {
    /// Begins to note the writes of guests. No switch may be in doubt.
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

    /// Call this after each step. A device that has returned since the last call may have lost its cache, although the step's
    /// flush succeeded. So the step is repeated. If the device `is_only_source` of some data, the old side may have lost writes
    /// of guests that the new side has, and everything is copied again.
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

    /// Copies the backlog of the guests, and then the next batch at the job's pace.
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

    /// Copies the rest while writes are held. If more has been changed than guests should wait for, that is left.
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

    /// What guests have changed behind the first round, which has taken everything up to `taken_end`.
    fn changed_bytes(&self, taken_end: u64) -> u64 {
        self.volume
            .changes()
            .left_bytes()
            .saturating_sub(self.volume.size_bytes() - taken_end)
    }

    fn show_done(&self, bytes: u64) {
        // The last byte is the switch.
        let size_bytes = self.volume.size_bytes();
        self.done_bytes
            .set(self.done_bytes.get().max(bytes.min(size_bytes - 1)));
        self.job.set_progress(self.done_bytes.get(), size_bytes);
    }

    /// Copies ranges that were taken, durably and without permits. After an error they are put back.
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

    /// Copies ranges that were taken, durably. Returns the offset up to which it has done so.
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
        // A piece that finds no room ends the batch, but what was copied before it stays.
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

    /// Makes the holes among some ranges holes on the new side, if that is quick. Returns what is left to copy.
    async fn copy_holes(
        &self,
        target: &Target<'_, impl Layer + MarksDamage>,
        ranges: &[Range<u64>],
    ) -> Result<Vec<Range<u64>>, VolumeError> {
        // A stuck atomic write may still fill a hole. Its range cannot be read, so it is copied later.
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

    /// Reads from the old side. A damaged block fails it only while a copy is detached, because that copy may have the block.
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

/// The job as a writer. It does not wait for a slot, so the pool gives up no snapshot for it.
const JOB: Writer<'static> = Writer::Guest(&|| false);

/// Cuts a range into pieces of at most `piece_bytes`.
fn cut(bytes: Range<u64>, piece_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = bytes.clone().step_by(piece_bytes as usize);
    starts.map(move |start| start..bytes.end.min(start + piece_bytes))
}
