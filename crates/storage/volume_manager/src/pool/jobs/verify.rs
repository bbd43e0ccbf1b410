//! Verification: a job that compares the copies of a volume and of its keys. It stores its position now and then, so that it ends
//! although the daemon restarts.

mod comparison;
mod slabs;
mod stores;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use event_listener::Event;
use futures_lite::future::zip;
use job_engine::{Job, Outcome, Stopped, in_background};
use page_store::Finding;
use pool_config::{StoredJob, VerificationRecord};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{HumanSize, JobName};
use volume::Volume;

use super::error::JobError;
use super::kinds::{settings_of, stored_job};
use crate::pool::moves::check_not_converting;
use crate::pool::{Pool, PoolError, SnapshotError, config_copies, devices, integrity, thin};
use comparison::{Comparison, copies_needed, merge};

pub use pool_config::VerifyOptions;
pub use pool_model::Mismatch;

/// A verification that ends sooner than this stores nothing.
const FIRST_CHECKPOINT: Duration = Duration::from_secs(5);
/// The time between two further checkpoints.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(30);
/// How soon a pause or a new rate leads to a checkpoint.
const SETTINGS_EVERY: Duration = Duration::from_millis(250);
/// How many mismatches a checkpoint lists. The others are only counted.
const STORED_MISMATCHES: usize = 16;
/// How many verifications of one volume store their position.
const STORED_VERIFICATIONS: usize = 4;

/// The result of a verification.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// The bytes of the volume that were compared.
    pub checked_bytes: u64,
    /// The bytes that were left out, because they are not complete in two copies yet. With checksums, one copy is enough if
    /// no other was attached at the start.
    pub skipped_bytes: u64,
    /// Whether they were left out because a copy was lost after the verification had begun.
    pub has_lost_copy: bool,
    /// The first thousand mismatches. Of those that were found before a restart, only the first few are listed.
    pub mismatches: Vec<Mismatch>,
    /// The bytes that differed.
    pub mismatched_bytes: u64,
    /// The part of those that is equal now.
    pub repaired_bytes: u64,
    /// The part of those for which no majority or checksum says which copy is right.
    pub undecided_bytes: u64,
    /// What no copy has intact, in the addresses of the volume and its snapshots. It is also among the mismatches.
    pub damaged: Vec<pool_model::DamagedRange>,
    /// What was wrong with the copies of the keys.
    pub keys: Vec<Finding>,
    /// Why it did not reach the end, if it did not.
    pub stopped: Option<Stopped>,
}

impl Verified {
    /// Why a part of the volume was not compared, if that is so.
    pub fn gap(&self) -> Option<String> {
        let skipped = HumanSize(self.skipped_bytes);
        (self.skipped_bytes > 0).then(|| {
            format!(
                "{skipped} were not compared, because a copy is detached, out of date or removed"
            )
        })
    }
}

/// A verification that is registered as a job. The caller must [run](Verification::run) it.
pub struct Verification<D> {
    /// The volume or store.
    pub volume: Arc<Volume<D>>,
    /// Its job.
    pub job: Job,
    /// Where it begins.
    start: VerificationRecord,
    /// Its slabs and its stores are left out.
    skips_slabs: bool,
}

/// Verifies a volume while guests use it. A block that fails its checksum is rewritten from a copy that passes. With
/// `repair`, other copies that differ are made like the majority.
///
/// # Errors
/// As for [`Verification::run`].
pub async fn verify<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    repair: bool,
) -> Result<Verified, PoolError> {
    let options = VerifyOptions {
        repair,
        ..VerifyOptions::default()
    };
    Verification::begin(pool, pool.volume(name)?, options)
        .run(pool)
        .await
}

/// A verification of this volume that is running, if there is one.
pub fn verification_of<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<Job> {
    let mut jobs = pool.engine.jobs_of(volume.uuid()).into_iter();
    jobs.find(|job| job.kind() == JobName::Verify)
}

/// The identity of a device that has an attached copy of a volume, for [`VerifyOptions::believe`].
///
/// # Errors
/// [`JobError::NoSuchPlex`] if it has none.
pub async fn device_to_believe<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    device: &str,
) -> Result<uuid::Uuid, PoolError> {
    let record = pool.volume(name)?.record();
    let uuid = devices::record(pool, device).await?.uuid;
    let slabs = thin::slabs_read_by(pool, &record).into_iter();
    let mut records = slabs.map(|slab| slab.record()).chain([record]);
    match records.any(|it| {
        it.plexes
            .iter()
            .any(|plex| plex.is_attached() && plex.is_on(uuid))
    }) {
        true => Ok(uuid),
        false => Err(JobError::NoSuchPlex {
            volume: name.into(),
            which: format!("that is attached on device {device}"),
        }
        .into()),
    }
}

impl<D: BlockDevice> Verification<D> {
    /// A new verification.
    pub fn begin(pool: &Pool<D>, volume: Arc<Volume<D>>, options: VerifyOptions) -> Self {
        let job = StoredJob::new(fresh_uuid());
        Self::resume(
            pool,
            volume,
            VerificationRecord {
                job,
                options,
                ..VerificationRecord::default()
            },
        )
    }

    /// The stored verifications of a volume that are not running.
    pub fn interrupted(pool: &Pool<D>, volume: &Volume<D>) -> Vec<VerificationRecord> {
        let mut stored = volume.record().resume.verifications.clone();
        stored.retain(|it| pool.engine.job(it.job.uuid).is_none());
        stored
    }

    /// Continues an [interrupted](Verification::interrupted) verification.
    pub fn resume(pool: &Pool<D>, volume: Arc<Volume<D>>, start: VerificationRecord) -> Self {
        let job = pool.register_job(
            &volume,
            start.job.uuid,
            JobName::Verify,
            settings_of(&start.job),
            &[],
        );
        job.set_progress(start.done_bytes, volume.record().plex_bytes());
        Self {
            volume,
            job,
            start,
            skips_slabs: false,
        }
    }

    /// Leaves out the slabs and the stores of the volume, for a caller that verifies each by itself.
    pub fn without_slabs(self) -> Self {
        Self {
            skips_slabs: true,
            ..self
        }
    }

    /// What it does.
    pub fn options(&self) -> &VerifyOptions {
        &self.start.options
    }

    /// Runs the job to its end. If the pool closes first, the stored position stays. The job fails if it has skipped a part.
    ///
    /// # Errors
    /// [`PoolError`]. The findings so far are lost then.
    pub async fn run(self, pool: &Pool<D>) -> Result<Verified, PoolError> {
        let _listed = self.job.leave_on_drop();
        let name = self.volume.record().name.clone();
        let slabs = thin::slabs_read_by(pool, &self.volume.record());
        let has_checksums = slabs
            .iter()
            .chain([&self.volume])
            .any(|it| it.record().has_checksum_areas());
        let has_copies = (self.volume.record().plexes.len() > 1 || has_checksums)
            && !self.volume.record().is_view()
            && !(self.skips_slabs && self.volume.record().thin.is_some());
        if has_copies && self.start.size_bytes == 0 {
            self.job.announce();
        }
        let result = Box::pin(self.compare(pool, has_copies)).await;
        // A deletion closes the volume and its keys, so any step may have failed.
        let result = result.map_err(|error| match pool.volume_with(self.volume.uuid()) {
            Some(_) => error,
            None => PoolError::NoSuchVolume { name: name.clone() },
        });
        let outcome = match (self.job.check(), &result) {
            (Err(Stopped::Ended), _) => return result,
            (
                _,
                Ok(Verified {
                    stopped: Some(_), ..
                }),
            ) => Outcome::Cancelled,
            (_, Ok(verified)) => verified.gap().map_or(Outcome::Done, Outcome::Failed),
            (_, Err(error)) => Outcome::Failed(error.to_string()),
        };
        let is_own = |it: &VerificationRecord| it.job.uuid == self.job.id();
        if self.volume.record().resume.verifications.iter().any(is_own) {
            let removed = pool.change_settings(&self.volume, |record| {
                record.resume.verifications.retain(|it| !is_own(it));
                Ok(())
            });
            if let Err(error) = Box::pin(removed).await {
                tracing::warn!(volume = name, %error, "the end of its verification is not stored, so a part of it will be repeated");
            }
        }
        if has_copies {
            self.job.end(outcome);
        }
        result
    }

    async fn compare(&self, pool: &Pool<D>, has_copies: bool) -> Result<Verified, PoolError> {
        let volume = &self.volume;
        check_not_converting(&volume.record())?;
        // The unfilled part of a clone was never zeroed, so its copies differ.
        if volume.record().filling().is_some() && volume.record().zeroing().is_none() {
            let volume = volume.record().name.clone();
            return Err(SnapshotError::IsFilling { volume }.into());
        }
        let was_whole = self.is_whole(pool);
        Box::pin(config_copies::verify_for(pool, volume.uuid())).await;
        let keys = volume
            .private_region()?
            .verify(self.options().repair)
            .await?;
        if !has_copies {
            let in_maps = in_background(Box::pin(self.verify_maps(pool))).await?;
            return Ok(Verified {
                keys,
                mismatches: in_maps.mismatches,
                mismatched_bytes: in_maps.mismatched_bytes,
                repaired_bytes: in_maps.repaired_bytes,
                stopped: self.job.check().err(),
                ..Verified::default()
            });
        }
        let in_stores = RefCell::default();
        let (position, has_ended) = (RefCell::new(self.start.clone()), Event::new());
        let mut ended = has_ended.listen();
        let comparing = async {
            // These futures are boxed, because they would overflow the stack of an unoptimized build.
            let comparing = async {
                let in_maps = Box::pin(self.verify_maps(pool)).await?;
                in_stores.replace(in_maps);
                if volume.record().thin.is_some() {
                    return Box::pin(self.compare_slabs(pool, &position)).await;
                }
                let comparison = Comparison::open(pool, volume, &self.job, self.options())?;
                match Box::pin(comparison.run(&position)).await? {
                    None if !self.skips_slabs => {
                        Box::pin(self.compare_stores(pool, &in_stores)).await
                    }
                    stopped => Ok(stopped),
                }
            };
            let result = in_background(Box::pin(comparing)).await;
            has_ended.notify(1);
            result
        };
        // It runs beside the comparison, which may be paused in the middle of a region.
        let storing = async {
            // An operator may have changed the settings already, while the keys and the configuration were verified.
            let (mut due, mut settings) = (
                pool.clock.now() + FIRST_CHECKPOINT,
                settings_of(&self.start.job),
            );
            while pool
                .clock
                .at_most(SETTINGS_EVERY, &mut ended)
                .await
                .is_none()
            {
                if std::mem::replace(&mut settings, self.job.settings()) == settings
                    && pool.clock.now() < due
                {
                    continue;
                }
                let checkpoint = position.borrow().clone();
                if let Err(error) = Box::pin(self.store(pool, checkpoint)).await {
                    tracing::warn!(volume = volume.record().name, %error, "the position of its verification is not stored");
                }
                due = pool.clock.now() + CHECKPOINT_EVERY;
            }
        };
        let stopped = zip(comparing, storing).await.0?;
        let VerificationRecord {
            size_bytes,
            findings: mut found,
            ..
        } = position.into_inner();
        merge(&mut found, in_stores.into_inner());
        let skipped_bytes = size_bytes.saturating_sub(found.checked_bytes);
        Ok(Verified {
            checked_bytes: found.checked_bytes,
            skipped_bytes,
            has_lost_copy: was_whole && skipped_bytes > 0,
            mismatches: found.mismatches,
            mismatched_bytes: found.mismatched_bytes,
            repaired_bytes: found.repaired_bytes,
            undecided_bytes: found.undecided_bytes,
            damaged: integrity::damage_of(pool, volume),
            keys,
            stopped,
        })
    }

    /// Whether the volume and its slabs have enough complete copies. For a resumed verification, whether it has skipped nothing.
    fn is_whole(&self, pool: &Pool<D>) -> bool {
        if self.start.done_bytes > 0 {
            return self.start.findings.checked_bytes == self.start.done_bytes;
        }
        let slabs = thin::slabs_read_by(pool, &self.volume.record());
        slabs.iter().chain([&self.volume]).all(|part| {
            let record = part.record();
            let plexes = record.plexes.iter().enumerate();
            plexes
                .filter(|(at, plex)| plex.is_attached() && part.mirror().stale_bytes(*at) == 0)
                .count()
                >= copies_needed(&record)
        })
    }

    /// Commits a checkpoint, unless the record has it already.
    async fn store(
        &self,
        pool: &Pool<D>,
        mut checkpoint: VerificationRecord,
    ) -> Result<(), PoolError> {
        checkpoint.findings.mismatches.truncate(STORED_MISMATCHES);
        checkpoint.job = stored_job(&self.job);
        let stored = self.volume.record().resume.verifications.clone();
        let is_own = |it: &VerificationRecord| it.job.uuid == self.job.id();
        let has_room = stored.len() < STORED_VERIFICATIONS || stored.iter().any(is_own);
        if stored.contains(&checkpoint) || !has_room || self.job.check().is_err() {
            return Ok(());
        }
        pool.change_settings(&self.volume, |record| {
            let stored = &mut record.resume.verifications;
            match stored.iter_mut().find(|it| is_own(it)) {
                Some(own) => *own = checkpoint,
                None => stored.push(checkpoint),
            }
            Ok(())
        })
        .await
    }
}
