//! The filler of a volume that has an origin: a snapshot, or zeroes.
//!
//! The filler answers guests' reads of unfilled chunks from the snapshot. It *fills* a chunk by writing the origin's data into
//! the volume, and first fills the chunks that guests' writes wait for. In between it fills all other chunks, as a job. A filled
//! chunk is then *marked* in the volume's map of filled chunks, and guests may change it.
//!
//! Only the job is paced, paused and queued. One task fills for the guests and for the job, so the job cannot overwrite a chunk
//! that a guest has changed.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_lock::OnceCell;
use block::BlockDevice;
use block::join::{boxed, join_all};
use bytes::BytesMut;
use futures_lite::future::{or, yield_now, zip};
use job_engine::{Job, Outcome, in_background};
use pool_config::{OriginRecord, Plex, VolumeRecord};
use pool_device::error::VolumeError;
use pool_model::HumanSize;
use uuid::Uuid;
use volume::chunks::{ChunkSet, push_range};
use volume::damage::{MarksDamage, Salvaged};
use volume::requests::Refusal;
use volume::{Layer, SnapshotReadError, Volume, Writer};
use volume_manager::pool::filling::{self, MAX_CHUNK_BYTES};
use volume_manager::pool::moves::{self, estimate_snapshot};
use volume_manager::pool::thin;
use volume_manager::{Pool, PoolError};

/// How many reads of guests are served at the same time, and how many pieces are filled at the same time for waiting writes.
const TOGETHER: usize = 8;
/// The most chunks, and the most bytes, that one batch fills for waiting writes.
const ASKED_CHUNKS: u64 = 128;
const ASKED_BYTES: u64 = 32 << 20;
/// How many chunks are zeroed ahead of a guest that writes sequentially. One round of flushes then covers all of them.
const AHEAD_CHUNKS: u64 = 8;
/// The job records its progress this often.
const CHECKPOINT: Duration = Duration::from_secs(2);
/// The least and the most bytes of a snapshot that are searched for allocated data at a time. The window doubles after each
/// search that finds no data.
const WINDOW_BYTES: Range<u64> = 1 << 30..256 << 30;
const WINDOW_RANGES: usize = 256;
/// The limits of how many bytes are deallocated at a time. The size adapts to the device's speed, so that one deallocation delays
/// a guest by about [`HOLE_TIME`].
const HOLE_BYTES: Range<u64> = 32 << 20..16 << 30;
const HOLE_TIME: Duration = Duration::from_millis(50);
/// The pause before the next try after a failure. `RETRY` applies at first, and while a write waits. `IDLE_RETRY` applies when
/// the failure lasts. `FINAL_RETRY` applies to a failure that only an operator can repair.
const RETRY: Duration = Duration::from_millis(100);
const IDLE_RETRY: Duration = Duration::from_secs(2);
const FINAL_RETRY: Duration = Duration::from_secs(30);
/// How long a failure may last before the job stalls, or waiting writes fail.
const PATIENCE: Duration = Duration::from_secs(2);
/// After a check has found that the rest of a thin clone fits in the pool, the next check waits this long.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A thin clone stores at least this many bytes before the size of its remaining data is estimated again.
const LEAST_STEP_BYTES: u64 = 4 << 20;

/// The volume that has the snapshot, the snapshot, and its size.
type Source<D> = (Arc<Volume<D>>, Uuid, u64);

/// The plexes that must be completely zeroed before the job ends. There are none if the origin is a snapshot. A new plex that
/// another job is still adding is left out.
fn copies_to_zero<'a>(
    record: &'a VolumeRecord,
    origin: &'a OriginRecord,
) -> impl Iterator<Item = &'a Plex> + Clone {
    record.plexes.iter().filter(move |plex| {
        let is_fresh = record
            .job
            .as_ref()
            .is_some_and(|job| job.fresh.contains(&plex.uuid));
        origin.zeroes_from.is_some() && !is_fresh
    })
}

struct Filler<'a, D> {
    pool: &'a Pool<D>,
    volume: Arc<Volume<D>>,
    /// The identity of the origin. A later origin of the volume gets another filler.
    id: Uuid,
    /// The ranges that are written, but not yet marked as filled.
    written: RefCell<Vec<Range<u64>>>,
    /// The end offsets of the ranges that were last filled for waiting writes. A write that starts at one of them is sequential.
    asked_ends: RefCell<Vec<u64>>,
    hole_bytes: Cell<u64>,
    /// A failed device that returns makes the stalled job try again. The job then waits until this time for the device's detached
    /// copy to be attached, before it counts as stalled again.
    retry_until: Cell<Duration>,
    /// When a check last found that the remaining data of a thin clone fits in the pool. `None` if it does not fit, or before the
    /// first check.
    fitted_at: Cell<Option<Duration>>,
    /// The size of a thin clone's remaining data is estimated again once the clone stores more bytes than this.
    estimated_until_bytes: Cell<u64>,
}

/// Runs until the volume is filled or closed.
pub(super) async fn run<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>) {
    let Some(origin) = volume.record().origin.clone() else {
        return;
    };
    let filler = Filler {
        pool,
        volume: volume.clone(),
        id: origin.uuid,
        written: RefCell::default(),
        asked_ends: RefCell::default(),
        hole_bytes: Cell::new(HOLE_BYTES.start),
        retry_until: Cell::default(),
        fitted_at: Cell::default(),
        estimated_until_bytes: Cell::new(origin.data_bytes.unwrap_or(0) / 4),
    };
    // Start no readers if the origin is zeroes. The `Origin` layer of the volume answers those reads without the filler.
    let readers = if origin.zeroes_from.is_some() {
        0
    } else {
        TOGETHER
    };
    zip(
        filler.fill(),
        join_all((0..readers).map(|_| boxed(filler.serve_reads()))),
    )
    .await;
    if let Some(job) = pool.engine().job(origin.uuid) {
        match volume
            .record()
            .filling()
            .is_some_and(|now| now.uuid == origin.uuid)
        {
            true => job.leave(),
            false => job.end(Outcome::Done),
        }
    }
    volume.origin().set_stall(None);
    volume.mark_changed();
    pool.keeper().wake();
}

impl<D: BlockDevice> Filler<'_, D> {
    fn origin(&self) -> Option<OriginRecord> {
        let origin = self.volume.record().origin.clone();
        origin.filter(|origin| origin.uuid == self.id && !self.volume.is_closed())
    }

    async fn serve_reads(&self) {
        let layer = self.volume.origin();
        loop {
            let work = layer.requests().next_work();
            let Some(origin) = self.origin() else { return };
            match layer.take_read() {
                Some(read) => {
                    let result = self.read(&origin, read.bytes.clone()).await.map(|old| {
                        read.damaged.get_or_init(|| (old.damaged, old.may_return));
                        old.data.freeze()
                    });
                    read.result.get_or_init(|| async { result }).await;
                    yield_now().await;
                }
                None => work.await,
            }
        }
    }

    /// Looks up the snapshot of an origin. Returns `None` if the origin is zeroes, or the snapshot was deleted by force.
    fn source(&self, origin: &OriginRecord) -> Result<Option<Source<D>>, Refusal> {
        let Some(source) = origin.source else {
            return Ok(None);
        };
        let owner = self
            .pool
            .volume_with(source.volume)
            .ok_or(SnapshotReadError::Deleted)?;
        let size_bytes = owner
            .record()
            .snapshot_with(source.snapshot)
            .ok_or(SnapshotReadError::Deleted)?
            .size_bytes;
        Ok(Some((owner, source.snapshot, size_bytes)))
    }

    /// A range of the snapshot, with zeroes beyond its end.
    async fn read(&self, origin: &OriginRecord, bytes: Range<u64>) -> Result<Salvaged, Refusal> {
        let source = self
            .source(origin)?
            .filter(|(.., size_bytes)| bytes.start < *size_bytes);
        let mut old: Salvaged = match source {
            Some((owner, snapshot, size_bytes)) => {
                owner
                    .salvage_snapshot(snapshot, bytes.start..bytes.end.min(size_bytes))
                    .await?
            }
            None => BytesMut::new().into(),
        };
        old.pad_to((bytes.end - bytes.start) as usize);
        Ok(old)
    }

    async fn fill(&self) {
        let (layer, clock) = (self.volume.origin(), self.pool.clock());
        // Track the failures of the job separately from those of fills for guests. A chunk that the job cannot fill must not fail
        // guests' writes to other chunks.
        let (mut of_guests, mut of_job, mut source) =
            (Trouble::default(), Trouble::default(), None);
        loop {
            yield_now().await;
            let work = layer.requests().next_work();
            let Some(origin) = self.origin().filter(|origin| !origin.is_view) else {
                return;
            };
            if layer.is_creating() {
                work.await;
                continue;
            }
            let job = filling::job(self.pool, &self.volume, &origin);
            if job.check().is_err() {
                // The job was stopped because the pool is being closed. Keep waiting instead of returning, because the closing
                // may be called off.
                or(work, clock.sleep(IDLE_RETRY)).await;
                continue;
            }
            if job.begin_retry() {
                self.retry_until.set(clock.now() + PATIENCE);
            }
            if std::mem::replace(&mut source, origin.source) != origin.source {
                (of_guests, of_job) = Default::default();
            }
            self.show(&job, [&of_guests, &of_job]);
            match boxed(self.serve(&origin, &job)).await {
                Ok(false) => {}
                Ok(true) => {
                    of_guests = Trouble::default();
                    continue;
                }
                Err(refusal) => {
                    let (delay, lacks_slot) =
                        (of_guests.add(&refusal, clock.now()), refusal.lacks_slot);
                    job.retry_failed();
                    self.show(&job, [&of_guests, &of_job]);
                    // Refuse the waiting writes if the failure has lasted, or at once if a thin clone has no free slot. A write
                    // that is refused for lack of a slot waits for one without blocking a fence, and then asks again.
                    if of_guests.reason.is_some() || refusal.lacks_slot {
                        layer.requests().refuse_waiters(refusal);
                    }
                    boxed(self.provide_slots(&of_guests, lacks_slot, true)).await;
                    clock.sleep(RETRY).await;
                    if !layer.requests().has_waiters() {
                        or(work, job.wait_to_retry(delay)).await;
                    }
                    continue;
                }
            }
            job.wait_for(None);
            match boxed(self.run_batch(&origin, &job)).await {
                Ok(false) => {}
                Ok(true) => (of_guests, of_job) = Default::default(),
                Err(refusal) => {
                    let delay = of_job.add(&refusal, clock.now());
                    job.retry_failed();
                    self.show(&job, [&of_guests, &of_job]);
                    let fits = origin.data_bytes.is_none() || self.fitted_at.get().is_some();
                    boxed(self.provide_slots(&of_job, refusal.lacks_slot, fits)).await;
                    or(self.interrupted(&origin), job.wait_to_retry(delay)).await;
                }
            }
        }
    }

    /// Updates the progress and the stall reason of the job, and the stall reason of the volume's origin layer.
    fn show(&self, job: &Job, troubles: [&Trouble; 2]) {
        let reason_of = |lacks_slot: bool| {
            let mut alike = troubles
                .into_iter()
                .filter(|it| it.lacks_slot == lacks_slot);
            alike.find_map(|trouble| trouble.reason.clone())
        };
        // A full pool stalls only the job and not the volume, because all data of a clone can still be read.
        let (stall, of_room) = (reason_of(false), reason_of(true));
        // A detached copy also stalls only the job, because the new space stays usable meanwhile.
        let of_copy = self
            .lacks_copy()
            .then_some("a copy is detached, and still has earlier data");
        match stall.as_deref().or(of_room.as_deref()).or(of_copy) {
            Some(reason) => job.stall(reason),
            None => job.unstall(),
        }
        if self.volume.origin().stall() != stall {
            self.volume.origin().set_stall(stall);
            self.volume.mark_changed();
        }
        if let Some(status) = self.pool.origin_status(&self.volume) {
            job.set_progress(status.filled_bytes, status.total_bytes);
        }
    }

    /// Whether all chunks are zeroed, and only a detached copy keeps the job from ending.
    fn lacks_copy(&self) -> bool {
        let record = self.volume.record();
        let is_detached = record
            .zeroing()
            .is_some_and(|origin| copies_to_zero(&record, origin).any(|plex| !plex.is_attached()));
        is_detached
            && self
                .volume
                .origin()
                .filled()
                .is_some_and(|it| it.missing_count() == 0)
    }

    /// Does one piece of the work that must not wait in the queue of jobs. That is loading the map of filled chunks, filling
    /// chunks for waiting writes, or removing the origin once all chunks are filled. Returns whether there was such work.
    async fn serve(&self, origin: &OriginRecord, job: &Job) -> Result<bool, Refusal> {
        match self.volume.origin().filled() {
            None => boxed(filling::load(self.pool, &self.volume)).await?,
            Some(filled) if filled.missing_count() == 0 => {
                if self.wait_for_copies(origin, job).await {
                    return Ok(true);
                }
                filling::finish(self.pool, &self.volume, origin)
                    .await
                    .map_err(Refusal::for_now)?;
            }
            Some(filled) => {
                let asked = self.write_asked(origin, &filled).await;
                let has_marked = self.mark(origin).await?;
                return asked.map(|()| has_marked);
            }
        }
        Ok(true)
    }

    /// Waits for a while if a copy may have missed some of the zeroing. Returns whether it has waited.
    ///
    /// Such a copy still holds data from earlier users of the space. If the other copies are lost, the pool may be recovered from
    /// that copy. So the volume's record must keep its origin of zeroes until every copy is zeroed.
    async fn wait_for_copies(&self, origin: &OriginRecord, job: &Job) -> bool {
        let (work, record) = (
            self.volume.origin().requests().next_work(),
            self.volume.record(),
        );
        let mut plexes = copies_to_zero(&record, origin);
        let is_detached = plexes.clone().any(|plex| !plex.is_attached());
        let must_wait =
            is_detached || plexes.any(|plex| self.volume.mirror().missing_bytes(plex.uuid) > 0);
        job.wait_for(must_wait.then(|| "a copy that is detached or out of date".to_owned()));
        if is_detached {
            let left = self
                .retry_until
                .get()
                .saturating_sub(self.pool.clock().now());
            if left.is_zero() {
                job.retry_failed();
                or(work, job.retry_asked()).await;
            } else {
                or(work, job.wait_to_retry(left)).await;
            }
        } else if must_wait {
            or(work, self.pool.clock().sleep(IDLE_RETRY)).await;
        }
        must_wait
    }

    /// Makes the written ranges durable, and marks their chunks as filled. Returns whether there were any.
    async fn mark(&self, origin: &OriginRecord) -> Result<bool, Refusal> {
        let written = self.written.take();
        if written.is_empty() {
            return Ok(false);
        }
        filling::mark(self.pool, &self.volume, origin, written)
            .await
            .map(|()| true)
    }

    /// Fills the chunks that guests' writes are waiting for. It does not mark them as filled yet.
    async fn write_asked(&self, origin: &OriginRecord, filled: &ChunkSet) -> Result<(), Refusal> {
        let most = ASKED_CHUNKS.min(ASKED_BYTES / filled.chunk_bytes);
        let mut asked = self.volume.origin().requests().take_asked(most as usize);
        asked.retain(|chunk| !filled.has(*chunk));
        if asked.is_empty() {
            return Ok(());
        }
        asked.sort_unstable();
        let (mut runs, ends) = (Vec::new(), self.asked_ends.take());
        for start in asked
            .into_iter()
            .map(|chunk| u64::from(chunk) * filled.chunk_bytes)
        {
            let is_sequential = origin.zeroes_from.is_some() && ends.contains(&start);
            let chunks = if is_sequential { 1 + AHEAD_CHUNKS } else { 1 };
            push_range(
                &mut runs,
                start..origin.size_bytes.min(start + chunks * filled.chunk_bytes),
            );
        }
        self.asked_ends
            .replace(runs.iter().map(|run| run.end).collect());
        let pieces = runs
            .into_iter()
            .flat_map(|run| filled.missing_ranges(run))
            .flat_map(|run| {
                let starts = run.clone().step_by(MAX_CHUNK_BYTES as usize);
                starts.map(move |start| start..run.end.min(start + MAX_CHUNK_BYTES))
            });
        let pieces = RefCell::new(pieces);
        let next_piece = || pieces.borrow_mut().next();
        let work = async || {
            while let Some(bytes) = next_piece() {
                let (has_data, requests) =
                    (origin.source.is_some(), self.volume.origin().requests());
                match self.write(origin, bytes.clone(), has_data).await {
                    Err(refusal) if refusal.awaits_copy => requests.refuse_within(bytes, refusal),
                    written => written?,
                }
                yield_now().await;
            }
            Ok::<_, Refusal>(())
        };
        join_all((0..TOGETHER).map(|_| boxed(work())))
            .await
            .into_iter()
            .collect()
    }

    /// Fills whole chunks, by writing to the layer below the origin layer. If `has_data` is true, it copies them from the
    /// snapshot. Otherwise it deallocates them, so that they read as zeroes.
    async fn write(
        &self,
        origin: &OriginRecord,
        bytes: Range<u64>,
        has_data: bool,
    ) -> Result<(), Refusal> {
        // Write as a guest that never waits for a free slot. A full pool gives up snapshots only for writes that wait, so it
        // stalls this job instead.
        let (below, writer) = (self.volume.thin(), Writer::Guest(&|| false));
        let written = match has_data {
            true => {
                let old = self.read(origin, bytes.clone()).await?;
                let old = old.for_copy(&self.volume.record().name, bytes.start);
                let Salvaged { data, damaged, .. } = old.map_err(Refusal::of_write)?;
                let written = below.write_sparse(bytes.start, data.freeze(), writer).await;
                written.map_err(Refusal::of_write)?;
                below.mark_all_damaged(bytes.start, &damaged).await
            }
            false => {
                below
                    .deallocate(bytes.start, bytes.end - bytes.start, writer)
                    .await
            }
        };
        written.map_err(|error| match error {
            VolumeError::Damaged { .. } => Refusal::for_good(format!(
                "the snapshot has a damaged block, which only a clone with checksums can take; run '{}'",
                advice::command!("volume set {} --checksums on", self.volume.record().name)
            )),
            other => Refusal::of_write(other),
        })?;
        self.written.borrow_mut().push(bytes);
        Ok(())
    }

    /// Ends when a write asks for a chunk, or the origin changes.
    async fn interrupted(&self, origin: &OriginRecord) {
        let requests = self.volume.origin().requests();
        loop {
            let work = requests.next_work();
            if requests.has_asked() || self.origin().as_ref() != Some(origin) {
                return;
            }
            work.await;
        }
    }

    /// Waits for the job's turn, and fills chunks until the next checkpoint. Returns whether it has filled any.
    async fn run_batch(&self, origin: &OriginRecord, job: &Job) -> Result<bool, Refusal> {
        let is_ready = unless(self.interrupted(origin), job.ready())
            .await
            .is_some();
        let Some(filled) = self.volume.origin().filled().filter(|_| is_ready) else {
            return Ok(false);
        };
        if !boxed(self.check_room(origin, &filled)).await? {
            return Ok(false);
        }
        let ran = in_background(self.write_missing(origin, job, &filled)).await;
        let _busy = job.hold();
        if !self.written.borrow().is_empty() {
            // Also fill the chunks that guests' writes wait for, so that the flushes of `mark` below cover them too. An error is
            // ignored here: those writes ask again, and get the error then.
            let _ = self.write_asked(origin, &filled).await;
        }
        let has_marked = in_background(self.mark(origin)).await?;
        ran.map(|()| has_marked)
    }

    async fn write_missing(
        &self,
        origin: &OriginRecord,
        job: &Job,
        filled: &ChunkSet,
    ) -> Result<(), Refusal> {
        let clock = self.pool.clock();
        let checkpoint = Cell::new(clock.now() + CHECKPOINT);
        let until = || {
            or(
                self.interrupted(origin),
                clock.sleep(checkpoint.get().saturating_sub(clock.now())),
            )
        };
        let (mut at, mut window_bytes) = (0, WINDOW_BYTES.start);
        while let Some(chunk) = filled
            .missing(at..origin.size_bytes)
            .next()
            .filter(|_| clock.now() < checkpoint.get())
        {
            let start = u64::from(chunk) * filled.chunk_bytes;
            let window = start..origin.size_bytes.min(start + window_bytes);
            let data;
            (data, at) = self.data_within(origin, window, filled.chunk_bytes).await?;
            if clock.now() >= checkpoint.get() && self.written.borrow().is_empty() {
                // The search for data has used up the time of this batch. Extend the batch, or the next one would only repeat the
                // search.
                checkpoint.set(clock.now() + CHECKPOINT);
            }
            window_bytes = match data.is_empty() {
                true => WINDOW_BYTES.end.min(2 * window_bytes),
                false => WINDOW_BYTES.start,
            };
            let (deallocates, mut paced) = (self.volume.deallocates() == Some(true), Vec::new());
            for (mut run, has_data) in filled
                .missing_ranges(start..at)
                .flat_map(|run| split(run, &data))
                .collect::<Vec<_>>()
            {
                if has_data || !deallocates {
                    paced.push(run);
                    continue;
                }
                while !run.is_empty() {
                    let Some(_permit) = unless(until(), job.permit(0)).await else {
                        return Ok(());
                    };
                    run.start = self.deallocate_some(origin, job, run.clone()).await?;
                }
            }
            let data = &data;
            let write = |piece: Range<u64>| async move {
                for (part, has_data) in split(piece.clone(), data) {
                    self.write(origin, part, has_data).await?;
                }
                job.advance(piece.end - piece.start);
                Ok::<_, Refusal>(())
            };
            if !job
                .run(paced, filled.chunk_bytes, until(), write)
                .await?
                .is_complete
            {
                break;
            }
        }
        Ok(())
    }

    /// Deallocates the beginning of `hole`, a range in which the origin has no data. Returns the offset of the part that is left.
    async fn deallocate_some(
        &self,
        origin: &OriginRecord,
        job: &Job,
        hole: Range<u64>,
    ) -> Result<u64, Refusal> {
        let (clock, most) = (self.pool.clock(), self.hole_bytes.get());
        let (began, end) = (clock.now(), hole.end.min(hole.start + most));
        self.write(origin, hole.start..end, false).await?;
        job.advance(end - hole.start);
        let took = clock.now().saturating_sub(began);
        if took > HOLE_TIME {
            self.hole_bytes.set(HOLE_BYTES.start.max(most / 2));
        } else if took < HOLE_TIME / 2 && end < hole.end {
            self.hole_bytes.set(HOLE_BYTES.end.min(most * 2));
        }
        yield_now().await;
        Ok(end)
    }

    /// Returns the ranges of `window` in which the snapshot may have data, rounded to whole chunks. Also returns the offset up to
    /// which that list is complete.
    async fn data_within(
        &self,
        origin: &OriginRecord,
        window: Range<u64>,
        chunk_bytes: u64,
    ) -> Result<(Vec<Range<u64>>, u64), Refusal> {
        let Some((owner, snapshot, _)) = self.source(origin)? else {
            return Ok((Vec::new(), window.end));
        };
        let found = owner.snapshot_allocation_within(snapshot, window.clone(), WINDOW_RANGES);
        let (ranges, known_until) = found.await?;
        let end_of = |end: u64| end.next_multiple_of(chunk_bytes).min(window.end);
        let mut data = Vec::new();
        // If the search stopped at `known_until` before the end of the window, treat the chunk at that offset as data.
        for range in ranges.into_iter().chain(known_until.map(|at| at..at + 1)) {
            push_range(
                &mut data,
                range.start / chunk_bytes * chunk_bytes..end_of(range.end),
            );
        }
        Ok((data, known_until.map_or(window.end, |at| end_of(at + 1))))
    }

    /// Fails if the remaining data of a thin clone does not fit in the pool. The job then stalls, and leaves the free space to
    /// guests. Returns true if the job may continue. Returns false if the check is not finished, because a guest's write
    /// interrupted it or the remaining data had to be estimated again. The caller then tries again.
    async fn check_room(&self, origin: &OriginRecord, filled: &ChunkSet) -> Result<bool, Refusal> {
        let pool = self.pool;
        let is_recent = |at: Duration| pool.clock().now() < at + CHECK_EVERY;
        if origin.data_bytes.is_none() || self.fitted_at.get().is_some_and(is_recent) {
            return Ok(true);
        }
        let locking = async { Ok::<_, ()>(pool.lock().await) };
        let Some(inner) = unless(self.interrupted(origin), locking).await else {
            return Ok(false);
        };
        let record = self.volume.record();
        // The estimate of the data that is left to fill becomes too low over time: chunks that guests write are subtracted from
        // it too, and its initial error stays while the remainder shrinks. So estimate again if the pool could not hold the worst
        // case, in which every unfilled chunk has data.
        if let Some(thin) = record.thin
            && moves::stored_bytes(pool, &thin) > self.estimated_until_bytes.get()
            && moves::check_rest_fits(
                pool,
                &inner,
                &record,
                filled.missing_count() * filled.chunk_bytes,
            )
            .is_err()
            && let Some((owner, snapshot, _)) = self.source(origin)?
            && let Some(snapshot) = owner.record().snapshot_with(snapshot).cloned()
        {
            drop(inner);
            let estimate =
                estimate_snapshot(&owner, &snapshot, thin.chunk_bytes.into(), Some(filled));
            let rest_bytes =
                boxed(self.beside_guests(origin, filled, in_background(boxed(estimate)))).await;
            moves::set_rest(pool, &record, rest_bytes);
            self.estimated_until_bytes
                .set(moves::stored_bytes(pool, &thin) + LEAST_STEP_BYTES.max(rest_bytes / 4));
            return Ok(false);
        }
        let checked =
            moves::check_rest_fits(pool, &inner, &record, moves::bytes_to_fill(pool, &record));
        self.fitted_at
            .set(checked.is_ok().then(|| pool.clock().now()));
        checked.map(|()| true).map_err(|error| match error {
            PoolError::NoSpace { needed_bytes, .. } => Refusal {
                lacks_slot: true,
                ..Refusal::for_now(format!(
                    "there is no free space for the rest of the clone, which needs {} for each copy; add a device or delete \
                     something",
                    HumanSize(needed_bytes)
                ))
            },
            error => Refusal::for_now(error),
        })
    }

    /// Fills the chunks that guests ask for while `work` runs.
    async fn beside_guests(
        &self,
        origin: &OriginRecord,
        filled: &ChunkSet,
        work: impl Future<Output = u64>,
    ) -> u64 {
        let result = OnceCell::<u64>::new();
        let serving = async {
            loop {
                let done = async {
                    result.wait().await;
                };
                or(done, self.interrupted(origin)).await;
                // An error is ignored here: the writes ask again, and get the error then.
                if result.is_initialized()
                    || self.origin().as_ref() != Some(origin)
                    || self.write_asked(origin, filled).await.is_err()
                    || self.mark(origin).await.is_err()
                {
                    return;
                }
            }
        };
        *zip(result.get_or_init(|| work), serving).await.0
    }

    /// Adds a slab for a thin volume whose filling has lacked free slots for a second, if `may_add` is true. The task in
    /// `slabs.rs` adds no slab while a few slots are still free. But the filler writes several chunks at once, and needs a slot
    /// for each.
    async fn provide_slots(&self, trouble: &Trouble, lacks_slot: bool, may_add: bool) {
        let pool = self.pool;
        let has_lasted = |since: Duration| pool.clock().now() >= since + Duration::from_secs(1);
        let is_due = lacks_slot && trouble.since.is_some_and(has_lasted);
        let Some(thin) = self.volume.record().thin.filter(|_| is_due) else {
            return;
        };
        if may_add {
            let piece_slots = MAX_CHUNK_BYTES.div_ceil(thin.chunk_bytes.into());
            let has_few = self
                .volume
                .thin()
                .branch(&thin)
                .is_ok_and(|it| it.free_slots() < piece_slots);
            if !has_few
                || thin::provide_now(pool, thin.branch, thin.group)
                    .await
                    .is_ok()
            {
                return;
            }
        }
        // No slab was added, so the job stays stalled. Delete empty slabs, so that its next attempt may find room.
        let deleted = thin::delete_empty_slabs(pool, Some(thin.group)).await;
        tracing::debug!(?deleted, "a clone gets no slab");
    }
}

/// A series of consecutive failures of the filler. `since` is the time of the first.
#[derive(Default)]
struct Trouble {
    since: Option<Duration>,
    /// The reason to report. It is set when the failures have lasted for [`PATIENCE`], or at once for a failure that only an
    /// operator can repair.
    reason: Option<String>,
    /// Whether `reason` is a full pool.
    lacks_slot: bool,
}

impl Trouble {
    /// Records a failure. Returns how long to wait before the next try, if no guest waits.
    fn add(&mut self, refusal: &Refusal, now: Duration) -> Duration {
        let since = *self.since.get_or_insert(now);
        if !refusal.is_final && now < since + PATIENCE {
            return RETRY;
        }
        self.reason = Some(refusal.reason.clone());
        self.lacks_slot = refusal.lacks_slot;
        if refusal.is_final {
            FINAL_RETRY
        } else {
            IDLE_RETRY
        }
    }
}

/// Awaits `wanted`, and returns its value. Returns `None` if `wanted` fails, or if `stop` ends first.
async fn unless<T, E>(
    stop: impl Future<Output = ()>,
    wanted: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    let stopped = async {
        stop.await;
        None
    };
    or(stopped, async { wanted.await.ok() }).await
}

/// Cuts a range into the parts inside and outside the sorted ranges `data`. A part inside is paired with `true`.
fn split(range: Range<u64>, data: &[Range<u64>]) -> Vec<(Range<u64>, bool)> {
    let (mut parts, mut at) = (Vec::new(), range.start);
    let after = &data[data.partition_point(|run| run.end <= range.start)..];
    for run in after.iter().take_while(|run| run.start < range.end) {
        let inside = run.start.max(at)..run.end.min(range.end);
        parts.extend([(at..inside.start, false), (inside.clone(), true)]);
        at = inside.end;
    }
    parts.push((at..range.end, false));
    parts.retain(|(part, _)| !part.is_empty());
    parts
}
