//! The job that computes missing checksums. It works by verifying the ranges that lack them.
//!
//! It stores no position, because the stored checksums show which ranges are left. The job of a thin volume only waits for the
//! jobs of the volume's slabs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, Clock};
use futures_lite::future::{or, yield_now};
use job_engine::{Job, Outcome, Pace, in_background};
use pool_config::{StoreKind, VolumeRecord};
use pool_model::ByteRange;
use volume::Volume;
use volume::chunks::push_range;
use volume::regions::compare::Repair;
use volume::regions::copy::CHUNK_BYTES;
use volume_manager::pool::integrity::{self, RETRY, copies_error, length_of};
use volume_manager::pool::thin;
use volume_manager::{Pool, PoolError};

/// How often a waiting job checks whether it can continue, and whether it is still wanted.
const POLL: Duration = Duration::from_secs(1);
/// How many bytes the job marks as unused (needing no checksums) before it yields to other tasks.
const UNUSED_STEP_BYTES: u64 = 256 << 20;

/// A description of what the job waits for, for its status. `None` if the job has nothing to wait for.
type Waits = Option<&'static str>;

/// The job of one volume, store or slab.
struct Computation<'a, D> {
    pool: &'a Pool<D>,
    volume: &'a Arc<Volume<D>>,
    job: Job,
    clock: &'a Clock,
}

/// The state that the job keeps from one attempt to the next.
#[derive(Default)]
struct Progress {
    attachments: BTreeSet<u64>,
    /// The start offsets of the ranges whose copies were compared while the volume still had an origin. The job scans such a
    /// volume repeatedly until it is filled, and does not compare these ranges again.
    compared: BTreeSet<u64>,
    /// The ranges in which every copy fails its "checksums at rest": the checksums, one for each MiB, that an earlier version of
    /// ringfence has stored.
    failing: Vec<Range<u64>>,
}

/// Runs the job, until it ends or the volume is closed.
pub(super) async fn compute<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>) {
    let (job, clock) = (integrity::list_job(pool, &volume), pool.clock());
    let _listed = job.leave_on_drop();
    let computation = Computation {
        pool,
        volume: &volume,
        job: job.clone(),
        clock,
    };
    let mut progress = Progress::default();
    while computation.is_wanted() {
        job.begin_retry();
        match boxed(computation.attempt(&mut progress)).await {
            Ok(None) => job.end(outcome(&progress.failing)),
            Ok(Some(what)) => {
                job.unstall();
                job.wait_for(Some(what.to_owned()));
                clock.sleep(POLL).await;
            }
            Err(_) if !computation.is_wanted() => {}
            Err(error) => {
                job.stall(error.to_string());
                job.retry_failed();
                job.wait_to_retry(RETRY).await;
            }
        }
    }
    if volume.record().checksums.is_none() {
        job.end(Outcome::Cancelled);
    }
    volume.mark_changed();
}

fn outcome(failing: &[Range<u64>]) -> Outcome {
    if failing.is_empty() {
        return Outcome::Done;
    }
    let ranges = Vec::from_iter(failing.iter().cloned().map(ByteRange::from));
    Outcome::Failed(format!(
        "all data has checksums now, but no copy passed the checksums of the earlier version in {}; check that data, or restore it",
        ByteRange::list(&ranges)
    ))
}

impl<D: BlockDevice> Pace for Computation<'_, D> {
    type Permit = <Job as Pace>::Permit;

    async fn permit(&self, bytes: u64) -> Option<Self::Permit> {
        self.unless_unwanted(Pace::permit(&self.job, bytes)).await
    }
}

impl<D: BlockDevice> Computation<'_, D> {
    fn is_wanted(&self) -> bool {
        self.job.check().is_ok()
            && !self.volume.is_closed()
            && self.volume.record().checksums.is_some()
    }

    /// Awaits `waiting`, but returns `None` as soon as the job is no longer wanted. A paused job would otherwise wait for ever.
    async fn unless_unwanted<T>(&self, waiting: impl Future<Output = Option<T>>) -> Option<T> {
        let unwanted = async {
            while self.is_wanted() {
                self.clock.sleep(POLL).await;
            }
            None
        };
        or(waiting, unwanted).await
    }

    async fn attempt(&self, progress: &mut Progress) -> Result<Waits, PoolError> {
        let (pool, record) = (self.pool, self.volume.record());
        let before = record.attachments();
        if before.is_disjoint(&progress.attachments) {
            progress.compared.clear();
        }
        progress.attachments.clone_from(&before);
        let waits = match record.thin {
            // A thin volume keeps its data in slabs. Its own plexes have checksum areas only while it is converted between thick
            // and thin, because they hold data then.
            Some(_) if !before.is_empty() => Some("its conversion"),
            Some(_) => self.wait_for_slabs(&record),
            None if before.is_empty() => None,
            None => in_background(boxed(self.compute_missing(progress))).await?,
        };
        if waits.is_some() {
            return Ok(waits);
        }
        let mut is_dropped = false;
        let ending = pool.change_settings(self.volume, |now| {
            is_dropped = now.thin.is_none()
                && now.has_checksum_areas()
                && now.attachments().is_disjoint(&before);
            if let Some(checksums) = now.checksums.as_mut().filter(|_| !is_dropped) {
                (checksums.computing, checksums.job) = (false, None);
            }
            Ok(())
        });
        ending.await?;
        Ok(is_dropped.then_some("a change of its copies"))
    }

    fn wait_for_slabs(&self, record: &VolumeRecord) -> Waits {
        let (mut total_bytes, mut left_bytes, mut is_waiting) = (0, 0, false);
        for slab in thin::slabs_read_by(self.pool, record) {
            total_bytes += slab.size_bytes();
            if slab
                .record()
                .checksums
                .as_ref()
                .is_none_or(|it| it.computing)
            {
                left_bytes += slab
                    .mirror()
                    .checksum_status()
                    .and_then(|it| it.missing_bytes)
                    .unwrap_or(slab.size_bytes());
                is_waiting = true;
            }
        }
        self.job
            .set_progress(total_bytes.saturating_sub(left_bytes), total_bytes);
        is_waiting.then_some("the checksums of its slabs")
    }

    /// The ranges that are never read before they are written, and so need no checksums. Returns `None` if they are not known
    /// yet, because the table of the slab or snapshot store, or the map of filled chunks, is not loaded.
    fn unused(&self) -> Option<Vec<Range<u64>>> {
        let (pool, record) = (self.pool, self.volume.record());
        let from = |start: u64| Vec::from_iter(Some(start..record.plex_bytes()));
        match record.store_kind() {
            Some(StoreKind::Slab) => thin::map(pool).unused_ranges(record.lun),
            Some(StoreKind::Snapshots) => {
                let store = pool
                    .owner_of(self.volume)?
                    .snapshots()
                    .look(|state| state.store.clone())?;
                Some(store.unused_ranges())
            }
            Some(StoreKind::Clone | StoreKind::Zeroing) => Some(from(
                self.volume
                    .end_of_bits(pool.owner_of(self.volume)?.origin().filled()?.chunks),
            )),
            None if record.is_view() => Some(from(0)),
            None | Some(StoreKind::Checksums) => Some(Vec::new()),
        }
    }

    async fn compute_missing(&self, progress: &mut Progress) -> Result<Waits, PoolError> {
        let (volume, failed) = (self.volume, copies_error(self.volume));
        if volume.mirror().stays_dirty() {
            return Ok(Some("the conversion of its earlier checksums"));
        }
        // After this call, each write gives its blocks a checksum. So a range that is found unused afterwards cannot get data
        // without a checksum.
        volume.mirror().store_checksums().await.map_err(&failed)?;
        let Some(unused) = self.unused() else {
            return Ok(Some("its table"));
        };
        for range in unused {
            for start in range.clone().step_by(UNUSED_STEP_BYTES as usize) {
                volume
                    .mirror()
                    .mark_unused(start..range.end.min(start + UNUSED_STEP_BYTES))
                    .await
                    .map_err(&failed)?;
                yield_now().await;
            }
        }
        volume.mirror().store_checksums().await.map_err(&failed)?;
        let (mut at, mut waits, lost_before) = (0, None, integrity::counters(self.pool).lost_bytes);
        while let Some(missing) = volume
            .mirror()
            .next_without_checksums(at)
            .await
            .map_err(&failed)?
        {
            yield_now().await;
            let record = volume.record();
            let region = missing.start / record.region_bytes;
            at = missing
                .end
                .next_multiple_of(CHUNK_BYTES)
                .min((region + 1) * record.region_bytes)
                .min(record.plex_bytes());
            let part = missing.start / CHUNK_BYTES * CHUNK_BYTES..at;
            // Skip a part with chunks that are not filled from the origin yet. They get their checksums when the filler writes
            // them.
            if volume
                .origin()
                .filled_within(part.clone())
                .is_none_or(|filled| filled.first() != Some(&part))
            {
                waits = Some("the job that fills it");
            } else if !progress.compared.contains(&part.start) {
                if !self.compare(region as u32, &part, progress).await? {
                    return Ok(Some("a change of its copies"));
                }
                progress
                    .compared
                    .extend(record.origin.as_ref().map(|_| part.start));
            }
            if waits.is_none() {
                self.job.set_progress(at, record.plex_bytes());
            }
        }
        volume.mirror().store_checksums().await.map_err(&failed)?;
        // A block stays without a checksum if its copies differ and no version has a majority. Record how many bytes are still
        // without checksums, so that the keeper does not start this job again for them. Do not record that if checksums were lost
        // during this run: the run may already have passed those blocks, so another job is needed.
        if integrity::counters(self.pool).lost_bytes == lost_before {
            let left_bytes = volume
                .mirror()
                .checksum_status()
                .and_then(|it| it.missing_bytes);
            integrity::note_uncomputed(self.pool, volume, left_bytes.unwrap_or(0));
        }
        Ok(waits)
    }

    /// Compares the copies of `part`, which gives its blocks their checksums. Returns false if the comparison was stopped.
    async fn compare(
        &self,
        region: u32,
        part: &Range<u64>,
        progress: &mut Progress,
    ) -> Result<bool, PoolError> {
        let volume = self.volume;
        self.job.wait_for(None);
        if self
            .unless_unwanted(async { self.job.ready().await.ok() })
            .await
            .is_none()
        {
            return Ok(false);
        }
        let mut at_rest = integrity::checksums_at_rest(self.pool, volume, region).await;
        loop {
            let comparing = volume.mirror().compare_range(
                region,
                part.clone(),
                Repair::ByMajority,
                &at_rest,
                self,
            );
            let mut compared = boxed(comparing).await.map_err(copies_error(volume))?;
            integrity::note_compared(self.pool, volume, &compared);
            self.job.unstall();
            let damaged = integrity::damaged_in(self.pool, volume);
            compared
                .corrupt
                .retain(|range| !damaged.iter().any(|it| it.contains(&range.start)));
            if compared.stopped || compared.corrupt.is_empty() || at_rest.is_empty() {
                return Ok(!compared.stopped);
            }
            // Some ranges fail the "checksums at rest" of an earlier version. Each of those checksums covers a whole MiB, and
            // that version never failed a read because of a mismatch. Keep the data readable here too: report the ranges, and
            // compare the copies again without the old checksums.
            integrity::note_lost(self.pool, volume, length_of(&compared.corrupt));
            compared
                .corrupt
                .into_iter()
                .for_each(|range| push_range(&mut progress.failing, range));
            at_rest.clear();
        }
    }
}
