//! Starts the queued jobs of a volume when they can begin.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::Tasks;
use pool_config::{DeviceRole, QueuedJob, QueuedWork};
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::jobs::{self, JobError, is_busy, is_needless, stranded_copy};
use volume_manager::pool::keeper::{Backoff, DeviceView};
use volume_manager::{Pool, PoolError};

use crate::task::Key;

/// The failed attempts to start the queued jobs of a volume.
#[derive(Default)]
struct Attempts {
    /// The data devices that were usable at those attempts. When this set changes, every job is tried again at once.
    usable: Vec<Uuid>,
    /// For each job that failed to start: when it is tried again.
    failed: BTreeMap<Uuid, Backoff>,
}

/// The [`Attempts`] of each volume.
#[derive(Default)]
pub(super) struct QueueAttempts(RefCell<BTreeMap<Uuid, Attempts>>);

impl QueueAttempts {
    pub(super) fn retain(&self, exists: &dyn Fn(Uuid) -> bool) {
        self.0.borrow_mut().retain(|volume, _| exists(*volume));
    }

    fn of(&self, volume: Uuid) -> RefMut<'_, Attempts> {
        RefMut::map(self.0.borrow_mut(), |all| all.entry(volume).or_default())
    }
}

/// Starts the next queued job of a volume that can begin. Returns true when the volume has no queued job.
///
/// The jobs that operators' commands have queued start strictly in order. A job of another kind, which adds a missing copy or
/// leaves a device, may start before an earlier job that cannot begin.
pub(super) fn scan<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    queues: &'a QueueAttempts,
    view: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let record = volume.record();
    if record.resume.remembered_copies > 0 && !view.computers.lacks_server_for(&record) {
        let volume = volume.clone();
        tasks.start(Key::Queue(record.uuid), async move {
            if let Err(error) = volume_manager::pool::servers::queue_remembered(pool, &volume).await {
                tracing::debug!(%error, "the copies that a volume has lost with a server are not queued yet");
                pool.clock().sleep(Duration::from_secs(5)).await;
            }
        });
        return false;
    }
    if record.waiting_jobs().next().is_none() {
        return true;
    }
    let data = view
        .records
        .values()
        .filter(|it| it.role == DeviceRole::Data);
    let (usable, down): (Vec<Uuid>, Vec<Uuid>) = data
        .map(|it| it.uuid)
        .partition(|it| view.unusable(*it).is_none());
    let adds_copy = |it: &QueuedJob| matches!(it.work, QueuedWork::AddCopy { .. });
    let is_next = |it: &QueuedJob| match it.work {
        QueuedWork::Leave { .. } => true,
        _ if record.thin_job().is_some() => false,
        QueuedWork::AddCopy { .. } => true,
        QueuedWork::Command { .. } => record.waiting_commands().next() == Some(it),
    };
    let has_turn = |it: &QueuedJob| {
        !it.job.paused
            && (record.job.is_none() || stranded_copy(&record, it.work).is_some())
            && is_next(it)
    };
    let next = {
        let mut attempts = queues.of(record.uuid);
        if attempts.usable != usable {
            pool.keeper().volume(record.uuid).queue_troubles.clear();
            *attempts = Attempts {
                usable,
                failed: BTreeMap::new(),
            };
        }
        let ready = record
            .waiting_jobs()
            .filter(|it| has_turn(it) || is_needless(&record, it.work));
        let due = ready.filter(|it| {
            attempts
                .failed
                .get(&it.job.uuid)
                .is_none_or(|delay| delay.is_over(now))
        });
        // Prefer the jobs that restore redundancy or empty a device to those that operators' commands have queued.
        due.min_by_key(|it| matches!(it.work, QueuedWork::Command { .. }))
    };
    if let Some(next) = next {
        let awaits_device = adds_copy(next) && !down.is_empty();
        tasks.start(
            Key::Queue(record.uuid),
            try_queued(pool, queues, volume.clone(), next.job.uuid, awaits_device),
        );
    }
    false
}

async fn try_queued<D: BlockDevice>(
    pool: &Pool<D>,
    queues: &QueueAttempts,
    volume: Arc<Volume<D>>,
    job: Uuid,
    awaits_device: bool,
) {
    let started = jobs::start_queued(pool, &volume, job).await;
    let failed = &mut queues.of(volume.uuid()).failed;
    let troubles = &mut pool.keeper().volume(volume.uuid()).queue_troubles;
    troubles.remove(&job);
    let Err(error) = started else {
        failed.remove(&job);
        return;
    };
    let delay = failed.entry(job).or_default();
    if is_busy(&error) {
        // The job waits for the job of a related thin volume, which may end at any time. Reset the backoff, so that the retry
        // delay stays short.
        delay.worked();
    }
    delay.failed(pool.clock().now());
    let trouble = match error {
        PoolError::Job(JobError::Changed { .. }) => None,
        _ if is_busy(&error) => None,
        PoolError::NoSpace { .. }
        | PoolError::TooFewDevices { .. }
        | PoolError::Computers { .. }
            if awaits_device =>
        {
            None
        }
        error => Some(error.to_string()),
    };
    troubles.extend(trouble.map(|reason| (job, reason)));
}
