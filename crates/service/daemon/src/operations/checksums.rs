//! The settings of checksums, for the pool and for its volumes.

use std::sync::Arc;

use api::events::checksums::ChecksumEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{ChecksumsDefault, Job, PoolChecksums, verify_period};
use api::protocol::{Backup, VolumeCreate};
use api::size::HumanSize;
use api::time::seconds_text;
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use volume_manager::config::{self, ChecksumSettings};
use volume_manager::pool::{block_checksums, verify_schedule};
use volume_manager::volume::checksums::MIN_CACHE_BYTES;
use volume_manager::{Feature, Pool, Volume, VolumeRecord};

use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

const MAX_CACHE_BYTES: u64 = 64 << 30;

/// The settings of a pool that this version creates.
const NEW_POOL: ChecksumSettings = ChecksumSettings {
    default: config::ChecksumsDefault::Mirrored,
    cache_bytes: None,
    verify_every_s: Some(30 * 24 * 3600),
    is_chosen: false,
};

fn period_text(every_s: Option<u64>) -> String {
    every_s.map_or_else(|| "never".to_owned(), seconds_text)
}

/// Changes to the pool's checksum settings. A field that is `None` leaves its setting unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChecksumChanges {
    default: Option<ChecksumsDefault>,
    cache_bytes: Option<u64>,
    verify_every_s: Option<Option<u64>>,
}

impl ChecksumChanges {
    /// Parses and validates the checksum settings of a request.
    pub(super) fn read(
        default: Option<ChecksumsDefault>,
        cache_bytes: Option<u64>,
        verify_every: Option<&str>,
    ) -> Result<Self, Failure> {
        if cache_bytes.is_some_and(|bytes| {
            bytes != 0 && !(MIN_CACHE_BYTES..=MAX_CACHE_BYTES).contains(&bytes)
        }) {
            return Err(Failure::usage(format!(
                "the cache for checksums must have {} to {}, or 0 to follow the server's memory",
                HumanSize(MIN_CACHE_BYTES),
                HumanSize(MAX_CACHE_BYTES)
            )));
        }
        let verify_every_s = verify_every.map(verify_period).transpose();
        Ok(Self {
            default,
            cache_bytes,
            verify_every_s: verify_every_s.map_err(Failure::usage)?,
        })
    }

    /// Parses and validates the checksum settings of a backup.
    pub(super) fn of(backup: &Backup) -> Result<Self, Failure> {
        let verify_every = backup.verify_every.as_deref();
        Self::read(backup.checksums, backup.checksum_cache_bytes, verify_every)
            .map_err(|failure| failure.advise("correct it in the backup"))
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::default()
    }

    fn apply(self, settings: &mut ChecksumSettings) {
        settings.default = self.default.map_or(settings.default, Into::into);
        settings.cache_bytes = self
            .cache_bytes
            .or(settings.cache_bytes)
            .filter(|bytes| *bytes != 0);
        settings.verify_every_s = self.verify_every_s.unwrap_or(settings.verify_every_s);
        settings.is_chosen = true;
    }
}

/// Whether a request asks for several copies and for regular verification. Such a volume gets checksums automatically.
fn is_verified_mirror(verify_every: Option<&str>, copies: usize) -> bool {
    copies > 1 && verify_every.is_some_and(|text| matches!(verify_period(text), Ok(Some(_))))
}

/// Returns the value of the field `checksums` for a volume in a backup. `None` leaves the field out, so that older versions can
/// read the backup. It stands for "off", except that a restore turns checksums on for a mirrored volume with its own verification
/// schedule. Such a volume therefore always gets an explicit value.
pub(super) fn to_back_up(record: &VolumeRecord, copies: usize) -> Option<bool> {
    let is_on = record.checksums.is_some();
    (is_on || copies > 1 && record.verify.is_some()).then_some(is_on)
}

/// Shows and changes the settings of checksums.
pub(crate) struct ChecksumOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    domains: Arc<Domains>,
}

impl ChecksumOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            domains: Arc::clone(&context.domains),
        })
    }

    pub(super) fn settings(&self) -> Result<ChecksumSettings, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { block_checksums::settings(&pool).await })
    }

    /// Whether all servers of the pool support checksums.
    fn are_understood(&self) -> bool {
        self.pool.may_write(Feature::BlockChecksums)
    }

    pub(super) fn describe(&self) -> Result<PoolChecksums, Failure> {
        let settings = self.settings()?;
        Ok(PoolChecksums {
            default: settings.default.into(),
            withheld: !self.are_understood(),
            cache_bytes: settings
                .cache_bytes
                .unwrap_or(block_checksums::default_cache_bytes(&self.pool)),
            verify_every_s: settings.verify_every_s,
        })
    }

    fn configure(
        &self,
        change: impl FnOnce(&mut ChecksumSettings) + Send + 'static,
    ) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { block_checksums::configure(&pool, change).await })?
            .map_err(|error| explain(&error))
    }

    /// Stores this version's default settings in a new pool, after its first device was added.
    pub(super) fn set_up_new_pool(&self) -> Result<(), Failure> {
        self.configure(|settings| *settings = NEW_POOL)
    }

    pub(super) fn set_for_pool(
        &self,
        changes: ChecksumChanges,
        operator: &Operator,
    ) -> Result<(), Failure> {
        if changes.is_empty() {
            return Ok(());
        }
        let _shared = self.locks.shared()?;
        self.configure(move |settings| changes.apply(settings))?;
        let now = self.describe()?;
        let event = ChecksumEvent::PoolChecksumsSet {
            default: now.default.to_string(),
            cache_bytes: now.cache_bytes,
            verify_every: period_text(now.verify_every_s),
            by: operator.clone(),
        };
        self.audit.log().record(Event::Checksums(event));
        Ok(())
    }

    /// Adds the pool's checksum settings to a backup, if an operator has set them and they differ from those of a new pool.
    pub(super) fn back_up(&self, backup: &mut Backup) -> Result<(), Failure> {
        let mut settings = self.settings()?;
        if std::mem::take(&mut settings.is_chosen) && settings != NEW_POOL {
            backup.checksums = Some(settings.default.into());
            backup.checksum_cache_bytes = settings.cache_bytes;
            backup.verify_every = Some(period_text(settings.verify_every_s));
        }
        Ok(())
    }

    /// Sets `checksums` explicitly for each volume of a backup, so that the pool's default does not apply. A volume that had no
    /// checksums gets none, because its devices may have no room for them.
    pub(super) fn complete(&self, backup: &mut Backup) {
        for volume in &mut backup.volumes {
            let copies = volume.shape.mirrors.unwrap_or(1);
            volume.checksums = self.of_request(volume, copies).or(Some(false));
        }
    }

    /// Returns whether the request for a new volume with `copies` copies asks for checksums, explicitly or through a verification
    /// schedule. `None` means that the pool's default applies.
    pub(super) fn of_request(&self, wanted: &VolumeCreate, copies: usize) -> Option<bool> {
        let is_implied =
            is_verified_mirror(wanted.verify_every.as_deref(), copies) && self.are_understood();
        wanted.checksums.or(is_implied.then_some(true))
    }

    /// Returns a warning if a new volume should have checksums by default, but got none because a server does not support them.
    pub(super) fn withheld_from(&self, record: &VolumeRecord) -> Result<Option<String>, Failure> {
        let is_withheld = record.checksums.is_none()
            && !self.are_understood()
            && self.settings()?.default.applies_to(record.plexes.len());
        Ok(is_withheld.then(|| {
            format!(
                "it has no checksums, because a server of the pool runs an older version or has not reported its version; later, \
                 run '{}'",
                advice::command!("volume set {} --checksums on", record.name)
            )
        }))
    }

    fn switch(&self, name: &str, on: bool) -> Result<(), Failure> {
        let (pool, name) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { block_checksums::set(&pool, &name, on).await })?
            .map_err(|error| explain(&error))
    }

    pub(super) fn record_switch(&self, name: &str, on: bool, operator: &Operator) {
        let event = ChecksumEvent::VolumeChecksumsSet {
            volume: name.to_owned(),
            on,
            by: operator.clone(),
        };
        self.audit.log().record(Event::Checksums(event));
        self.timer.wake(Task::Health);
    }

    /// Turns the checksums of a volume on or off. The caller must hold the volume's change lock.
    pub(super) fn set(&self, name: &str, on: bool, operator: &Operator) -> Result<(), Failure> {
        if lookup::volume(&self.pool, name)?
            .record()
            .checksums
            .is_some()
            != on
        {
            let _acting = self.audit.acting(name, operator);
            self.switch(name, on)?;
            self.record_switch(name, on, operator);
        }
        Ok(())
    }

    /// Whether the volume has no checksums, and the pool's default adds them when it becomes mirrored. This is false for a store
    /// or a slab, whose checksums depend on the volumes that use it.
    pub(super) fn are_due_with_mirror(&self, name: &str) -> Result<bool, Failure> {
        let lacks_them = |volume: Arc<Volume<Disk>>| {
            volume.record().checksums.is_none() && !self.domains.is_mailbox(&volume)
        };
        Ok(lookup::volume(&self.pool, name).is_ok_and(lacks_them)
            && self.settings()?.default.applies_to(2))
    }

    /// Turns on the checksums of the thin volume `name`, if the pool's default gives checksums to mirrored volumes. `jobs` are
    /// the jobs that add a second copy to the volume's slabs. If the checksums cannot be turned on, the first job gets a warning.
    pub(super) fn add_to_mirror(
        &self,
        name: &str,
        jobs: &mut [Job],
        operator: &Operator,
    ) -> Result<(), Failure> {
        if self.are_due_with_mirror(name)? {
            let _acting = self.audit.acting(name, operator);
            let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
            let skipped = self
                .threads
                .run(move || async move { block_checksums::add_to_mirror(&pool, &owned).await })?;
            match skipped.map_err(|error| {
                explain(&error).about(&format!("the checksums of volume {name}"))
            })? {
                None => self.record_switch(name, true, operator),
                Some(reason) => warn_of_no_checksums(name, reason, jobs),
            }
        }
        Ok(())
    }

    /// Stores whether a volume is exempt from the pool's verification schedule.
    pub(super) fn exempt(&self, name: &str, is_exempt: bool) -> Result<(), Failure> {
        let (pool, volume) = (Arc::clone(&self.pool), lookup::volume(&self.pool, name)?);
        if volume.record().pool_verify.is_exempt == is_exempt {
            return Ok(());
        }
        let change = move || async move {
            let change = |part: &mut config::PoolVerifyRecord| part.is_exempt = is_exempt;
            verify_schedule::change_schedule(&pool, &volume, change).await
        };
        self.threads.run(change)?.map_err(|error| explain(&error))
    }
}

/// Adds the warning that the volume `name` gets no checksums to the first of `jobs`, which are mirroring that volume.
pub(super) fn warn_of_no_checksums(name: &str, reason: &str, jobs: &mut [Job]) {
    if let Some(job) = jobs.first_mut() {
        job.warnings.push(format!(
            "volume {name} gets no checksums, because {reason}; later, run '{}'",
            advice::command!("volume set {} --checksums on", name)
        ));
    }
}
