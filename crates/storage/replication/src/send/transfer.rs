//! Sends the data of one point, with several requests in flight.

mod healing;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::identity;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use async_lock::Mutex;
use block::BlockDevice;
use block::join::boxed;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use uuid::Uuid;
use volume_manager::config::Basis;
use volume_manager::job_engine::{InFlight, Job, Permit, in_background, run_pieces};
use volume_manager::pool::transfers;
use volume_manager::volume::damage::Salvaged;

use super::batches::{Batch, Batches, Piece, Source, Work};
use super::{Link, unexpected};
use crate::error::{ReplicaError, Result};
use crate::group::Group;
use crate::hashes::hash;
use crate::manifest::BLOCK_BYTES;
use crate::protocol::{Ask, BATCH_BYTES, Cursor, FRAME_BYTES, Frame, Lost, Plan, Reply};
use crate::replicator::Volumes;
use crate::services::{Happening, Peer, Services};

/// The batches in flight. Together they have 32 MiB.
const BATCHES: usize = 8;
/// The reads of one batch that are in flight at a time.
const READS: usize = 4;
/// The receiver stores the position after so much data, or after so much time.
const CHECKPOINT_BYTES: u64 = 256 << 20;
const CHECKPOINT_TIME: Duration = Duration::from_secs(10);
/// The unit in which data that is all zeroes is not sent.
const ZEROES_UNIT: usize = 64 << 10;

pub(super) struct Transfer<'a, D, S, P> {
    link: &'a Link<'a, D, S, P>,
    group: &'a Group,
    round: Uuid,
    sources: &'a [Source<D>],
    job: Job,
    /// The batches, and the number of the next one.
    batches: Mutex<(Batches<'a, D>, u64)>,
    progress: RefCell<Progress>,
    /// How many lost blocks were asked for.
    fetched: Cell<usize>,
    /// The volumes whose last point the receiver holds.
    held: RefCell<Vec<usize>>,
}

/// Which batches the receiver has confirmed. They end in any order.
#[derive(Default)]
struct Progress {
    /// All before this number are done.
    next: u64,
    /// The ends of later ones that are done.
    ahead: BTreeMap<u64, Cursor>,
    unsaved_bytes: u64,
    saved_at: Duration,
}

impl Progress {
    /// Notes the end of a batch. Returns the position that the receiver should store now, if any.
    fn note(&mut self, number: u64, batch: &Batch, now: Duration) -> Option<Cursor> {
        self.ahead.insert(number, batch.end);
        self.unsaved_bytes += batch.read_bytes;
        let mut done = None;
        while let Some(end) = self.ahead.remove(&self.next) {
            (done, self.next) = (Some(end), self.next + 1);
        }
        let is_due =
            self.unsaved_bytes >= CHECKPOINT_BYTES || now >= self.saved_at + CHECKPOINT_TIME;
        done.filter(|_| is_due)
            .inspect(|_| (self.unsaved_bytes, self.saved_at) = (0, now))
    }
}

/// The lost blocks of some data that begins at `at`.
fn lost_in(content: &Salvaged, at: Cursor) -> impl Iterator<Item = Lost> {
    content.damaged.iter().map(move |range| Lost {
        at: Cursor {
            offset_bytes: at.offset_bytes + range.start,
            ..at
        },
        length_bytes: range.end - range.start,
    })
}

/// Adds the frames of some data. Zeroes from `zeroes_from` on need none.
fn push_frames(frames: &mut Vec<Frame>, mut at: Cursor, mut data: Bytes, zeroes_from: u64) {
    let zeroes = Vec::from_iter(data.chunks(ZEROES_UNIT).map(block::is_zero));
    for run in zeroes.chunk_by(|one, next| one == next) {
        let part = data.split_to(data.len().min(run.len() * ZEROES_UNIT));
        let length_bytes = part.len() as u64;
        if !run[0] || at.offset_bytes < zeroes_from {
            frames.push(Frame {
                at,
                length_bytes,
                data: (!run[0]).then_some(part),
            });
        }
        at.offset_bytes += length_bytes;
    }
}

impl<'a, D: BlockDevice, S: Services, P: Peer> Transfer<'a, D, S, P> {
    /// Returns when the receiver has written all that the plans lack.
    pub(super) async fn run(
        link: &Link<'_, D, S, P>,
        group: &Group,
        round: Uuid,
        point: Uuid,
        volumes: &Volumes<D>,
        plans: &[Plan],
    ) -> Result<()> {
        let this = link.replicator;
        let sources = volumes
            .iter()
            .zip(plans)
            .map(|(volume, plan)| Source::new(volume, point, plan.clone()));
        let mut sources = sources.collect::<Result<Vec<_>>>()?;
        if link.slot.compares.load(SeqCst) {
            sources.iter_mut().for_each(Source::distrust);
        }
        let sources = &sources;
        for source in sources
            .iter()
            .filter(|it| it.plan.basis == Basis::Unknown && it.plan.done_bytes == 0)
        {
            this.services.record(
                group,
                Happening::Compared(source.volume.record().name.clone()),
            );
        }
        let (total_bytes, covered_bytes) = Batches::new(sources).count().await?;
        link.slot.activity.lock().left_bytes = Some(total_bytes);
        let mut first_changed = &volumes[0];
        for source in sources {
            if !source.differing(source.plan.done_bytes).await?.is_empty() {
                first_changed = &source.volume;
                break;
            }
        }
        let job = transfers::register_send(&this.pool, first_changed);
        *link.slot.job.lock() = Some(job.clone());
        let _listed = job.leave_on_drop();
        job.set_progress(0, total_bytes);
        let transfer = Transfer {
            link,
            group,
            round,
            sources,
            job: job.clone(),
            fetched: Cell::new(0),
            held: RefCell::default(),
            batches: Mutex::new((Batches::new(sources), 0)),
            progress: RefCell::new(Progress {
                saved_at: this.clock.now(),
                ..Progress::default()
            }),
        };
        boxed(transfer.heal_known_damage()).await?;
        if plans.iter().all(|plan| plan.checks_room) {
            boxed(transfer.ask_for_room(covered_bytes)).await?;
        }
        let batches = stream::repeat_with(|| boxed(transfer.send_next()));
        run_pieces(InFlight::AnyOrder(BATCHES), batches, identity).await?;
        Ok(())
    }

    /// Fails if the receiver has no room for the `total_bytes` that the batches cover.
    async fn ask_for_room(&self, total_bytes: u64) -> Result<()> {
        let sample = in_background(boxed(Batches::new(self.sources).sample(total_bytes))).await?;
        if sample.is_empty() {
            return Ok(());
        }
        self.send(
            Ask::Room {
                round: self.round,
                total_bytes,
                sample,
            },
            Vec::new(),
        )
        .await
    }

    /// Sends the next batch. Returns false if none is left.
    async fn send_next(&self) -> Result<bool> {
        let (batch, number) = {
            let (batches, next) = &mut *self.batches.lock().await;
            *next += 1;
            (batches.next().await?, *next - 1)
        };
        let Some(batch) = batch else { return Ok(false) };
        match &batch.pieces[..] {
            [piece] if piece.work == Work::Compare => boxed(self.compare(piece)).await?,
            _ => boxed(self.copy(&batch)).await?,
        }
        self.job.advance(batch.read_bytes);
        if let Some(left_bytes) = &mut self.link.slot.activity.lock().left_bytes {
            *left_bytes = left_bytes.saturating_sub(batch.read_bytes);
        }
        let done =
            self.progress
                .borrow_mut()
                .note(number, &batch, self.link.replicator.clock.now());
        if let Some(done) = done {
            self.send(
                Ask::Checkpoint {
                    round: self.round,
                    done,
                },
                Vec::new(),
            )
            .await?;
        }
        Ok(true)
    }

    /// The permit is dropped before the other site is called, because that site may be waiting for a place in this pool.
    async fn permit(&self, bytes: u64) -> Result<Permit> {
        let waiting = async {
            self.job
                .permit(bytes)
                .await
                .map_err(|_| ReplicaError::Interrupted)
        };
        self.link.slot.unless_interrupted(waiting).await
    }

    async fn send(&self, ask: Ask, frames: Vec<Frame>) -> Result<()> {
        let data_bytes: u64 = frames.iter().map(Frame::data_bytes).sum();
        match self.link.call(self.group, ask, frames).await? {
            Reply::Done => self.link.slot.activity.lock().sent_bytes += data_bytes,
            other => return Err(unexpected(&other)),
        }
        Ok(())
    }

    async fn write(&self, frames: Vec<Frame>, lost: Vec<Lost>) -> Result<()> {
        match frames.is_empty() {
            true => Ok(()),
            false => {
                self.send(
                    Ask::Write {
                        round: self.round,
                        lost,
                    },
                    frames,
                )
                .await
            }
        }
    }

    async fn copy(&self, batch: &Batch) -> Result<()> {
        let permit = self.permit(batch.read_bytes).await?;
        let read = async |piece: &Piece| match piece.work {
            Work::Zero => Ok(None),
            _ => self.read(piece.volume, &piece.range).await.map(Some),
        };
        let reads = stream::iter(&batch.pieces)
            .map(|piece| boxed(read(piece)))
            .buffered(READS);
        let contents: Vec<Result<Option<Salvaged>>> = in_background(reads.collect()).await;
        drop(permit);
        let (mut frames, mut lost) = (Vec::new(), Vec::new());
        for (Piece { volume, range, .. }, content) in batch.pieces.iter().zip(contents) {
            let at = Cursor {
                volume: *volume,
                offset_bytes: range.start,
            };
            match content? {
                Some(content) => {
                    lost.extend(lost_in(&content, at));
                    push_frames(
                        &mut frames,
                        at,
                        content.data.freeze(),
                        self.sources[*volume].zeroes_from,
                    );
                }
                None => frames.push(Frame {
                    at,
                    length_bytes: range.end - range.start,
                    data: None,
                }),
            }
        }
        self.write(frames, lost).await
    }

    /// Sends the MiBs of a range whose hashes differ.
    async fn compare(&self, Piece { volume, range, .. }: &Piece) -> Result<()> {
        let (source, length_bytes) = (&self.sources[*volume], range.end - range.start);
        let from = Cursor {
            volume: *volume,
            offset_bytes: range.start,
        };
        let theirs = match self
            .link
            .call(
                self.group,
                Ask::Hashes {
                    round: self.round,
                    from,
                    length_bytes,
                },
                Vec::new(),
            )
            .await?
        {
            Reply::Hashes(hashes) if hashes.len() as u64 == length_bytes.div_ceil(FRAME_BYTES) => {
                hashes
            }
            other => return Err(unexpected(&other)),
        };
        let parts = source.allocation(range.clone()).await?;
        let is_hole = |it: &Range<u64>| {
            parts.iter().any(|(part, work)| {
                *work == Work::Zero && part.start <= it.start && it.end <= part.end
            })
        };
        let mut frames = Vec::new();
        for (offset_bytes, theirs) in range.clone().step_by(FRAME_BYTES as usize).zip(theirs) {
            let (at, piece) = (
                Cursor {
                    offset_bytes,
                    ..from
                },
                offset_bytes..range.end.min(offset_bytes + FRAME_BYTES),
            );
            if is_hole(&piece) {
                if theirs.is_some() {
                    self.note_difference(*volume, &piece).await?;
                }
                frames.extend(theirs.map(|_| Frame {
                    at,
                    length_bytes: piece.end - piece.start,
                    data: None,
                }));
                continue;
            }
            let permit = self.permit(FRAME_BYTES).await?;
            let content = in_background(boxed(self.read_to_compare(*volume, &piece))).await?;
            drop(permit);
            if !content.damaged.is_empty() {
                boxed(self.copy_around_loss(source, at, content)).await?;
                continue;
            }
            let data = content.data.freeze();
            if hash(&self.link.replicator.services, data.clone()).await? != theirs {
                self.note_difference(*volume, &piece).await?;
                push_frames(
                    &mut frames,
                    at,
                    data,
                    if theirs.is_none() { 0 } else { u64::MAX },
                );
            }
            if frames.iter().map(|frame| frame.length_bytes).sum::<u64>() + FRAME_BYTES
                > BATCH_BYTES
            {
                self.write(std::mem::take(&mut frames), Vec::new()).await?;
            }
        }
        self.write(frames, Vec::new()).await
    }

    /// Sends compared data that has lost blocks. The replica keeps each of those that no guest has changed since their common
    /// point, because it has the only intact copy.
    async fn copy_around_loss(
        &self,
        source: &Source<D>,
        start: Cursor,
        content: Salvaged,
    ) -> Result<()> {
        let (mut frames, mut lost, data) = (Vec::new(), Vec::new(), content.data.freeze());
        for within in (0..data.len() as u64).step_by(BLOCK_BYTES as usize) {
            let (offset_bytes, length_bytes) = (start.offset_bytes + within, BLOCK_BYTES);
            let at = Cursor {
                offset_bytes,
                ..start
            };
            if content.damaged.iter().any(|it| it.contains(&within)) {
                if source
                    .is_unchanged(&(offset_bytes..offset_bytes + length_bytes))
                    .await?
                {
                    continue;
                }
                lost.push(Lost { at, length_bytes });
            }
            let block = data.slice(within as usize..(within + length_bytes) as usize);
            push_frames(&mut frames, at, block, u64::MAX);
        }
        self.write(frames, lost).await
    }
}
