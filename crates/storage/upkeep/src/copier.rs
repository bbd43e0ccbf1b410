//! The copier: it resynchronizes the copies of a volume, and fills the new copies that a job adds.
//!
//! The job engine lists these as two jobs. One task does both, one after the other, because a region must not be copied twice at
//! the same time.
//!
//! To *settle* a region is to make its copies and checksums agree again after a crash. A *pass* is one run of the task.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::{or, yield_now};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use job_engine::{Job, Outcome, Pace, Permit, Stall};
use pool_config::{DeviceRecord, VolumeRecord};
use pool_model::{ByteRange, JobName};
use uuid::Uuid;
use volume::Volume;
use volume::chunks::merged;
use volume::regions::Regions;
use volume::regions::copy::{SyncError, Synced};
use volume_manager::Pool;
use volume_manager::pool::jobs::{self, move_stall, resync_bytes};
use volume_manager::pool::keeper::{Pass, region_count, stale_in};
use volume_manager::pool::{integrity, moves, thin};

/// The most regions of one volume that are copied at the same time.
const TOGETHER: usize = 8;
/// More than two regions are copied at the same time only if together they have at most this many bytes to copy. Each region has
/// several chunks in flight, and a hard disk is faster with few streams.
const TOGETHER_BYTES: u64 = 16 << 20;
/// A copied region stays stale until the next flush. That flush starts when this many regions wait for it, or after
/// `FINISH_AFTER`.
const FINISH_REGIONS: usize = 512;
const FINISH_AFTER: Duration = Duration::from_secs(1);

/// After a crash, how many volumes may verify their in-doubt checksums at the same time, ahead of the queue of jobs. See
/// [`Copier::settle_ahead_of_queue`].
const SETTLING_AT_ONCE: usize = 4;

/// The semaphore that enforces [`SETTLING_AT_ONCE`].
pub(crate) struct SettlingTurns(async_lock::Semaphore);

impl Default for SettlingTurns {
    fn default() -> Self {
        Self(async_lock::Semaphore::new(SETTLING_AT_ONCE))
    }
}

/// The regions of a volume that have to be settled or copied.
pub(super) struct Work {
    /// The plexes may differ here, in writes that were not acknowledged.
    unsettled: Regions,
    /// The regions that are stale in an existing plex, because it has missed writes.
    resync: Regions,
    /// The regions that are stale in a new plex, which a job is filling.
    fresh: Regions,
}

impl Work {
    pub(super) fn of<D: BlockDevice>(volume: &Volume<D>, record: &VolumeRecord) -> Work {
        let none = || Regions::new(region_count(record), false);
        let (mut resync, mut fresh) = (none(), none());
        let filling: &[Uuid] = record.job.as_ref().map_or(&[], |job| &job.fresh);
        for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
            if volume.mirror().stale_count(plex.uuid) > 0 {
                let target = if filling.contains(&plex.uuid) {
                    &mut fresh
                } else {
                    &mut resync
                };
                target.union(&stale_in(volume, record, plex.uuid));
            }
        }
        Work {
            unsettled: volume.mirror().unsettled(),
            resync,
            fresh,
        }
    }

    /// Whether there is work that may run now: regions to settle, or regions to copy for a job that is not paused.
    pub(super) fn is_open(&self, job_paused: bool, resync_paused: bool) -> bool {
        !self.unsettled.is_empty()
            || !self.resync.is_empty() && !resync_paused
            || !self.fresh.is_empty() && !job_paused
    }

    /// Whether a copy has missed writes.
    pub(super) fn has_resync(&self) -> bool {
        !self.resync.is_empty()
    }

    /// Whether the copies may differ in writes that were not acknowledged.
    pub(super) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// The regions that the resync may work on now. Unsettled regions are included even while the resync is paused.
    fn urgent(&self, resync_paused: bool) -> Regions {
        let mut regions = self.unsettled.clone();
        if !resync_paused {
            regions.union(&self.resync);
        }
        regions
    }
}

#[derive(Clone, Copy)]
enum Step {
    Settle(u32),
    Copy(u32),
}

/// The result of a [`Step`] or of a flush. The `u32` values are region numbers.
enum Ended {
    /// The result of the flush that makes these copied regions valid.
    Finished(Vec<u32>, Result<(), SyncError>),
    Copied(u32),
    /// The region is settled, except for these bytes, which no copy can read.
    Settled(u32, Vec<Range<u64>>),
    /// The pass was stopped, or the volume has grown and has other regions now.
    Stopped(u32),
    /// These bytes have no valid copy.
    Lost(u32, Vec<Range<u64>>),
    /// The region is copied, except for these bytes, which no valid copy can read.
    Unreadable(u32, Vec<Range<u64>>),
    Failed(u32, SyncError),
}

/// The state of one pass.
struct Copier<'a, D> {
    pool: &'a Pool<D>,
    turns: &'a SettlingTurns,
    volume: &'a Arc<Volume<D>>,
    pass: &'a Pass,
    /// The regions that this pass has copied, or has failed to copy or settle. A region that becomes stale again waits for the
    /// next pass.
    tried: BTreeSet<u32>,
    settled: BTreeSet<u32>,
    lost: Vec<Range<u64>>,
    unreadable: Vec<Range<u64>>,
    failure: Option<String>,
}

impl<D: BlockDevice> Copier<'_, D> {
    /// Returns up to `count` next steps for `job`: first regions to settle, then regions to copy. It skips the regions in `busy`,
    /// which already have a step in flight.
    fn next_steps(&self, job: &Job, busy: &BTreeSet<u32>, count: usize) -> Vec<Step> {
        let work = Work::of(self.volume, &self.volume.record());
        let is_open = |region: &u32| !busy.contains(region) && !self.tried.contains(region);
        let is_resync = job.kind() == JobName::Resync;
        let must_settle = |region: &u32| {
            is_resync && work.unsettled.get(*region) && !self.settled.contains(region)
        };
        let settling = work.unsettled.iter().filter(is_open).filter(must_settle);
        let stale = if is_resync { &work.resync } else { &work.fresh };
        let copying = stale.iter().filter(is_open).filter(|it| !must_settle(it));
        let (is_paused, mut in_flight) =
            (job.settings().paused, Regions::new(stale.count(), false));
        busy.iter().for_each(|region| _ = in_flight.set(*region));
        let copying = copying.take_while(|region| {
            in_flight.set(*region);
            !is_paused
                && (in_flight.count_ones() <= 2
                    || self.volume.mirror().missed_bytes(&in_flight) <= TOGETHER_BYTES)
        });
        let steps = settling.map(Step::Settle).chain(copying.map(Step::Copy));
        steps.take(count).collect()
    }

    /// Settles the regions whose checksums a crash has left in doubt, if the resync has to wait in the queue of jobs. Damage in
    /// those regions is not noticed until they are settled, and the jobs ahead in the queue may take hours.
    async fn settle_ahead_of_queue(&mut self, job: &Job) {
        let (turns, volume, pass) = (self.turns, self.volume, self.pass);
        let regions = volume.mirror().in_doubt();
        if regions.is_empty() || job.settings().paused {
            return;
        }
        let has_place = async {
            let _ = job.ready().await;
            None
        };
        let has_turn = async { Some(turns.0.acquire().await) };
        let Some(_turn) = pass.unless_stopped(or(has_place, has_turn)).await else {
            return;
        };
        let pace = PassPace {
            pass,
            job,
            is_unqueued: true,
        };
        for region in regions.iter() {
            yield_now().await;
            if pass.is_stopped() {
                return;
            }
            let ended = step_of(volume, Step::Settle(region), pace).await;
            self.note(ended, &mut Vec::new());
        }
    }

    /// Settles and copies the regions of `job`, until none is left or the pass is stopped.
    async fn run(&mut self, job: &Job) {
        let (volume, pass, clock) = (self.volume, self.pass, self.pool.clock());
        let is_unqueued = job.kind() == JobName::Resync && job.settings().paused;
        if self.next_steps(job, &BTreeSet::new(), 1).is_empty() {
            return;
        }
        // Wait until the job engine lets the job run, before starting on any region. Once the copying of a region has started,
        // guests' writes to it go to the stale plexes too, and that should not last while the job is queued.
        if !is_unqueued && (pass.unless_stopped(async { job.ready().await.ok() }).await).is_none() {
            return pass.stop();
        }
        let pace = PassPace {
            pass,
            job,
            is_unqueued,
        };
        let (mut steps, mut flush) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (mut busy, mut copied) = (BTreeSet::new(), Vec::new());
        let mut flush_at = clock.now() + FINISH_AFTER;
        loop {
            // Yield explicitly: if all I/O completes at once, this loop would otherwise starve the other tasks on the thread.
            yield_now().await;
            if job.check().is_err() {
                pass.stop();
            }
            if !pass.is_stopped() && busy.len() < TOGETHER {
                for step in self.next_steps(job, &busy, TOGETHER - busy.len()) {
                    let (Step::Settle(region) | Step::Copy(region)) = step;
                    busy.insert(region);
                    if matches!(step, Step::Copy(_)) {
                        integrity::note_copying(self.pool, volume, region);
                    }
                    steps.push(step_of(volume, step, pace));
                }
            }
            let is_due =
                busy.is_empty() || clock.now() >= flush_at || copied.len() >= FINISH_REGIONS;
            if flush.is_empty() && !copied.is_empty() && is_due {
                flush_at = clock.now() + FINISH_AFTER;
                // Copying continues during the flush.
                flush.push(make_valid(volume, job, std::mem::take(&mut copied)));
            }
            if busy.is_empty() && flush.is_empty() {
                return;
            }
            let waits_for_flush = flush.is_empty() && !copied.is_empty();
            let timer = async {
                match waits_for_flush {
                    true => clock.sleep(flush_at.saturating_sub(clock.now())).await,
                    false => std::future::pending().await,
                }
                None
            };
            let ended = or(or(next_of(&mut flush), next_of(&mut steps)), timer).await;
            if let Some(region) = ended.and_then(|ended| self.note(ended, &mut copied)) {
                busy.remove(&region);
            }
        }
    }

    /// Call this after a region was settled or made valid. It clears the "stalled" state that an earlier pass has reported,
    /// unless this pass has also found data without a valid, readable copy.
    fn note_progress(&self) {
        let (keeper, volume) = (self.pool.keeper(), self.volume.uuid());
        let is_stalled = keeper.volume(volume).copying.stall().is_some();
        if is_stalled && self.lost.is_empty() && self.unreadable.is_empty() {
            keeper.volume(volume).copying.clear_stall();
            keeper.wake();
        }
    }

    /// Records the result of a step, and returns its region. Returns `None` for a flush.
    fn note(&mut self, ended: Ended, copied: &mut Vec<u32>) -> Option<u32> {
        let given_up = match ended {
            Ended::Finished(regions, result) => {
                regions.iter().for_each(|region| self.pass.forget(*region));
                match result {
                    Ok(()) => self.note_progress(),
                    Err(error) => _ = self.failure.get_or_insert(error.to_string()),
                }
                return None;
            }
            Ended::Copied(region) => {
                self.tried.insert(region);
                copied.push(region);
                return Some(region);
            }
            Ended::Settled(region, unreadable) => {
                self.unreadable.extend(unreadable);
                self.settled.insert(region);
                self.note_progress();
                return Some(region);
            }
            Ended::Stopped(region) => region,
            Ended::Lost(region, ranges) => {
                self.lost.extend(ranges);
                region
            }
            Ended::Unreadable(region, ranges) => {
                self.unreadable.extend(ranges);
                region
            }
            Ended::Failed(region, error) => {
                self.failure.get_or_insert(error.to_string());
                region
            }
        };
        self.pass.forget(given_up);
        self.tried.insert(given_up);
        Some(given_up)
    }

    async fn resync(&mut self) {
        let (pool, volume) = (self.pool, self.volume);
        let mut record = VolumeRecord::clone(&volume.record());
        // A plex that is being detached has stale regions too, but nothing is copied to it.
        record
            .plexes
            .retain(|plex| !volume.mirror().is_leaving(plex.uuid));
        let work = Work::of(volume, &record);
        if !work.urgent(false).is_empty() {
            let job = jobs::resync_job(pool, volume);
            if job.status().is_some_and(|status| status.total_bytes == 0) {
                job.set_progress(0, resync_bytes(volume, &work.resync));
            }
            job.announce();
            let moving = jobs::move_job(pool, volume);
            let wait_for = |what: Option<&str>| {
                moving
                    .iter()
                    .for_each(|job| job.wait_for(what.map(String::from)));
            };
            wait_for(Some("the resync of this volume"));
            self.settle_ahead_of_queue(&job).await;
            self.run(&job).await;
            wait_for(None);
        }
        let record = volume.record();
        let work = Work::of(volume, &record);
        self.pass.end_resync(work.urgent(paused(pool, &record).1));
        end_resync_if_done(pool, volume, &work);
    }

    /// Ends the pass, and records whether the job is stalled, and why. `was_listed` is the damage that was known when this pass
    /// began.
    fn end(self, was_listed: &block::Ranges) {
        let (keeper, now) = (self.pool.keeper(), self.pool.clock().now());
        let record = self.volume.record();
        let (job_paused, resync_paused) = paused(self.pool, &record);
        let is_open = Work::of(self.volume, &record).is_open(job_paused, resync_paused);
        let unreadable = merged(self.unreadable);
        // Do not report a stall if all unreadable blocks are in the volume's list of damaged blocks, and this pass has added some
        // of them. The keeper stores that list next, and the following pass skips those blocks.
        let listed = block::Ranges::from_iter(integrity::damaged_in(self.pool, self.volume));
        let awaits_record = unreadable.iter().all(|it| listed.covers(it))
            && !unreadable.iter().all(|it| was_listed.covers(it));
        let reason = match self.failure {
            None if !self.lost.is_empty() => Some("there is no valid copy of a part".into()),
            None if !unreadable.is_empty() && !awaits_record => Some(
                integrity::explain_unreadable(self.pool, self.volume, &unreadable),
            ),
            failure => failure,
        };
        let lost = merged([self.lost, unreadable].concat());
        let stall = reason.map(|reason| Stall {
            reason,
            ranges: lost.into_iter().map(ByteRange::from).collect(),
        });
        keeper
            .volume(record.uuid)
            .copying
            .end_pass(stall, is_open, now);
        keeper.wake();
    }
}

/// Runs one pass: until nothing more can be copied now, or the pass is stopped.
pub(crate) async fn copy<D: BlockDevice>(
    pool: &Pool<D>,
    turns: &SettlingTurns,
    volume: &Arc<Volume<D>>,
) {
    if pool.volume_with(volume.uuid()).is_none() {
        return;
    }
    let pass = pool.keeper().volume(volume.uuid()).copying.begin_pass();
    let was_listed = block::Ranges::from_iter(integrity::damaged_in(pool, volume));
    let mut copier = Copier {
        pool,
        turns,
        volume,
        pass: &pass,
        tried: BTreeSet::new(),
        settled: BTreeSet::new(),
        lost: Vec::new(),
        unreadable: Vec::new(),
        failure: None,
    };
    // Wait for the writes that began before the volume's plexes last changed. They do not reach a newly added plex, so copying
    // their range to it now could copy outdated data.
    volume.drained().await;
    copier.resync().await;
    if let Some(job) = jobs::move_job(pool, volume).filter(|_| !pass.is_stopped()) {
        copier.run(&job).await;
    }
    copier.end(&was_listed);
}

/// Returns two flags: whether the job in the volume's record is paused, and whether the volume's resync is paused. The job also
/// counts as paused while another operation holds it back.
pub(super) fn paused<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> (bool, bool) {
    let job = record
        .job
        .as_ref()
        .is_some_and(|job| job.paused || integrity::is_job_held(pool, record.uuid));
    (
        job,
        pool.keeper()
            .volume(record.uuid)
            .copying
            .resync_settings()
            .paused,
    )
}

/// Makes the total of a running resync include what a returning copy has missed.
pub(super) fn extend_resync<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) {
    if let Some(job) = pool.engine().job(volume.uuid())
        && let Some(status) = job.status()
    {
        let left_bytes = resync_bytes(volume, &Work::of(volume, &volume.record()).resync);
        job.set_progress(
            status.done_bytes,
            status.total_bytes.max(status.done_bytes + left_bytes),
        );
    }
}

fn end_resync_if_done<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, work: &Work) {
    let job = pool.engine().job(volume.uuid());
    if let Some(job) = job.filter(|_| work.urgent(false).is_empty()) {
        job.end(Outcome::Done);
    }
}

/// Updates a volume's copy jobs in the job engine to match the volume's record and region log.
pub(super) fn follow_copy_jobs<D: BlockDevice>(
    pool: &Pool<D>,
    devices: &BTreeMap<Uuid, DeviceRecord>,
    volume: &Arc<Volume<D>>,
) {
    let record = volume.record();
    let mut jobs = pool.engine().jobs_of(record.uuid);
    jobs.retain(|job| job.kind().moves_data() || job.kind() == JobName::Resync);
    jobs.retain(|job| !moves::owns(pool, &record, job.id()));
    if jobs.is_empty() && record.job.is_none() {
        return;
    }
    let (stall, pass, resync) = {
        let copying = &pool.keeper().volume(record.uuid).copying;
        (copying.stall(), copying.pass(), copying.resync_settings())
    };
    let work = Work::of(volume, &record);
    if pass.as_ref().is_none_or(|pass| !pass.is_resyncing()) {
        end_resync_if_done(pool, volume, &work);
    }
    if let Some(pass) = pass {
        pass.make_way_for(work.urgent(resync.paused));
    }
    let moving = jobs::move_job(pool, volume);
    for job in jobs {
        if job.kind() == JobName::Resync {
            job.set_stall(stall.clone());
        } else if moving.as_ref().is_none_or(|it| it.id() != job.id()) {
            // This job is no longer in the volume's record, so only remove it from the engine's list. The code that ended or
            // cancelled it records the event.
            job.leave();
        }
    }
    if let Some(job) = moving {
        job.set_stall(move_stall(devices, &record, stall));
    }
}

/// Ends the job of a volume when everything is copied.
pub(super) async fn end_job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    if thin::keeps_old_copy(pool, volume) {
        // The volume is a slab or a thin volume, and must keep its old copy until the other slabs of its thin group are copied
        // too. Check again later.
        pool.clock().sleep(Duration::from_millis(500)).await;
        return pool.keeper().wake();
    }
    let outcome = jobs::finish_job(pool, volume).await;
    let mut known = pool.keeper().volume(volume.uuid());
    match outcome {
        Ok(true) => {
            known.copying.retry_finish();
            known.copying.clear_stall();
        }
        Ok(false) => {}
        Err(error) => {
            tracing::warn!(volume = volume.record().name, %error, "a job cannot end yet");
            known
                .copying
                .finish_failed(error.to_string(), pool.clock().now());
        }
    }
    drop(known);
    pool.keeper().wake();
}

/// The next result of a set. It waits for ever if the set is empty.
async fn next_of<F: Future>(set: &mut FuturesUnordered<F>) -> Option<F::Output> {
    match set.is_empty() {
        true => std::future::pending().await,
        false => set.next().await,
    }
}

async fn make_valid<D: BlockDevice>(volume: &Volume<D>, job: &Job, regions: Vec<u32>) -> Ended {
    let _busy = job.hold();
    let result = volume.mirror().finish(&regions).await.map(drop);
    Ended::Finished(regions, result)
}

async fn step_of<D: BlockDevice>(volume: &Volume<D>, step: Step, pace: PassPace<'_>) -> Ended {
    match step {
        Step::Settle(region) => match volume.mirror().settle_region(region, &pace).await {
            Ok(Synced { stopped: true, .. }) => Ended::Stopped(region),
            Ok(Synced { unreadable, .. }) => Ended::Settled(region, unreadable),
            Err(error) => Ended::Failed(region, error),
        },
        Step::Copy(region) => match volume.mirror().sync_region(region, &pace).await {
            Ok(Synced { stopped: true, .. }) => Ended::Stopped(region),
            Ok(Synced { unreadable, .. }) if !unreadable.is_empty() => {
                Ended::Unreadable(region, unreadable)
            }
            Ok(_) => Ended::Copied(region),
            Err(SyncError::NoCopy(_)) => {
                let record = volume.record();
                let start = u64::from(region) * record.region_bytes;
                let end = (start + record.region_bytes).min(record.plex_bytes());
                Ended::Lost(region, std::iter::once(start..end).collect())
            }
            Err(error) => Ended::Failed(region, error),
        },
    }
}

/// Paces the I/O of one job as the job engine demands, and refuses further I/O once the pass is stopped.
#[derive(Clone, Copy)]
struct PassPace<'a> {
    pass: &'a Pass,
    job: &'a Job,
    /// The work does not wait for a place in the queue of jobs, and continues while the job is paused.
    is_unqueued: bool,
}

impl Pace for PassPace<'_> {
    type Permit = Permit;

    async fn permit(&self, bytes: u64) -> Option<Permit> {
        let permit = async {
            match self.is_unqueued {
                true => self.job.permit_unqueued(bytes).await.ok(),
                false => self.job.permit(bytes).await.ok(),
            }
        };
        self.pass.unless_stopped(permit).await
    }

    fn done(&self, region: u32, bytes: u64) {
        self.pass.note_copied(region, bytes);
        if self.job.kind() == JobName::Resync
            && let Some(status) = self.job.status()
        {
            let done_bytes = status.done_bytes + bytes;
            self.job
                .set_progress(done_bytes, status.total_bytes.max(done_bytes));
        }
    }

    fn chunk_bytes(&self) -> u64 {
        self.job.chunk_bytes()
    }
}
