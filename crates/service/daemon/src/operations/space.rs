//! The pool's space: `pool space`, its settings, and the low-space threshold that is reported to guests.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::events::space::SpaceEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::space::{overcommit, overcommit_text, warn_at};
use api::model::{Device, DeviceStatus, GiveUpSnapshots, PoolSpace, SpaceLevel};
use daemon_process::timer::{Next, Task, Timer};
use disks::disk::Disk;
use logical_unit::Target;
use monitoring::space::SpaceWatch;
use volume_manager::config::{DEFAULT_WARN_AT_PERCENT, Overcommit};
use volume_manager::pool::{Overcommitted, capacity, thin};
use volume_manager::{CreateVolume, Pool, PoolError};

use super::{Operations, lock};
use crate::audit::Audit;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::threads::Threads;

/// How often the space is checked while the pool has thin volumes.
const PERIOD: Duration = Duration::from_secs(1);
/// How often the space is checked while the pool has no thin volumes.
const PERIOD_WITHOUT: Duration = Duration::from_secs(5);

api::handles! { Operations (self, operator, sink):
    PoolSpace {} => self.space.of_pool(),
}

/// Changes to the pool's space settings. A field that is `None` leaves its setting unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpaceSettings {
    overcommit: Option<Overcommit>,
    warn_at_percent: Option<u8>,
    give_up_snapshots: Option<GiveUpSnapshots>,
}

impl SpaceSettings {
    /// Parses the space settings of a request or a backup. `limit` is the overcommit limit, and `threshold` is the value of
    /// `--warn-at`.
    pub(super) fn read(
        limit: Option<&str>,
        threshold: Option<&str>,
        give_up_snapshots: Option<GiveUpSnapshots>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            overcommit: limit.map(overcommit).transpose().map_err(Failure::usage)?,
            warn_at_percent: threshold.map(warn_at).transpose().map_err(Failure::usage)?,
            give_up_snapshots,
        })
    }

    /// Returns the pool's current settings, as they are shown in `space`.
    pub(super) fn of(space: &PoolSpace) -> Self {
        let overcommit = space.overcommit_percent;
        Self {
            overcommit: Some(overcommit.map_or(Overcommit::Unlimited, Overcommit::Percent)),
            warn_at_percent: Some(space.warn_at_percent),
            give_up_snapshots: space.give_up_snapshots,
        }
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// Reports the pool's space, and watches for it to run low.
pub(crate) struct SpaceOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    target: Arc<Target<Disk>>,

    /// This lock is held while a report is made, so that reports are processed in the order in which they were made.
    watch: Mutex<SpaceWatch>,
    /// The slabs that could not be used in the last report.
    unusable_slabs: Mutex<Vec<String>>,
    started: Instant,
}

impl SpaceOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            target: Arc::clone(&context.target),
            watch: Mutex::default(),
            unusable_slabs: Mutex::default(),
            started: Instant::now(),
        })
    }

    /// Starts the periodic task that checks the pool's free space. Also gives the target a callback that says whether a thin
    /// group is short of space.
    pub(super) fn start(self: &Arc<Self>) -> std::io::Result<()> {
        let pool = Arc::downgrade(&self.pool);
        self.target.watch_shortages(move |group| {
            pool.upgrade()
                .is_some_and(|pool| thin::is_short(&pool, group))
        });
        let this = Arc::clone(self);
        self.timer
            .add(Task::Space, Next::After(Duration::ZERO), move |_| {
                let space = this.look().inspect_err(
                    |failure| tracing::warn!(%failure, "the pool's space is not known"),
                );
                let has_thin = matches!(space, Ok(Some(space)) if space.thin_volumes > 0);
                Next::After(if has_thin { PERIOD } else { PERIOD_WITHOUT })
            })
    }

    /// Returns the pool's current space, or `None` if there is no pool. If the warning level has changed, it also informs the
    /// event log, the alerts and the guests.
    pub(super) fn look(&self) -> Result<Option<PoolSpace>, Failure> {
        let mut watch = lock(&self.watch);
        let pool = Arc::clone(&self.pool);
        let report = self
            .threads
            .run(move || async move { capacity::report(&pool).await })?;
        let Some(report) = report.map_err(|error| explain(&error))? else {
            return Ok(None);
        };
        let (space, events) = watch.note(&report, self.started.elapsed());
        let groups = report
            .groups
            .iter()
            .zip(&space.groups)
            .map(|(group, described)| {
                let of_group = logical_unit::PoolSpace {
                    free_bytes: group.free_bytes,
                    is_low: described.level != SpaceLevel::Good,
                };
                (group.uuid, of_group)
            });
        self.target.set_pool_space(groups.collect());
        self.follow_slabs(&space);
        for event in events {
            self.audit.log().record(Event::Space(event));
            self.timer.wake(Task::Health);
        }
        Ok(Some(space))
    }

    /// Marks all thin volumes as changed when a slab becomes unusable or usable again, so that health and the web UI describe
    /// them again. Nothing else would, because no volume record changes.
    fn follow_slabs(&self, space: &PoolSpace) {
        let now = Vec::from_iter(space.slab_troubles.iter().map(|it| it.slab.clone()));
        let before = std::mem::replace(&mut *lock(&self.unusable_slabs), now.clone());
        if before != now {
            for volume in self
                .pool
                .volumes()
                .iter()
                .filter(|it| it.record().thin.is_some())
            {
                volume.mark_changed();
            }
            self.timer.wake(Task::Health);
        }
    }

    /// Records which devices are on a full file system. A space report uses this instead of asking the devices, which may hang.
    pub(super) fn note_devices(&self, devices: &[Device]) {
        let full = devices.iter().filter(|it| it.state == DeviceStatus::Full);
        lock(&self.watch).set_full_devices(full.map(|it| it.name.clone()).collect());
    }

    /// As [`SpaceOps::look`], but fails without a pool.
    pub(super) fn of_pool(&self) -> Result<PoolSpace, Failure> {
        self.look()?.ok_or_else(|| explain(&PoolError::NoDevice))
    }

    pub(super) fn set(&self, settings: SpaceSettings, operator: &Operator) -> Result<(), Failure> {
        if settings.is_empty() {
            return Ok(());
        }
        let _shared = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move {
                capacity::set(
                    &pool,
                    settings.overcommit,
                    settings.warn_at_percent,
                    settings.give_up_snapshots.map(Into::into),
                )
                .await
            })?
            .map_err(|error| explain(&error))?;
        let space = self.of_pool()?;
        self.audit.log().record(Event::Space(SpaceEvent::SpaceSet {
            overcommit: overcommit_text(space.overcommit_percent),
            warn_at_percent: space.warn_at_percent,
            give_up_snapshots: settings.give_up_snapshots,
            by: operator.clone(),
        }));
        Ok(())
    }

    /// The overcommit and the threshold for a backup. A default is left out, so that older versions can read the backup.
    pub(super) fn to_back_up(&self) -> Result<(Option<String>, Option<String>), Failure> {
        let Some(space) = self.look()? else {
            return Ok((None, None));
        };
        let is_default = SpaceSettings::of(&space).overcommit == Some(Overcommit::default());
        let percent = space.warn_at_percent;
        Ok((
            (!is_default).then(|| overcommit_text(space.overcommit_percent)),
            (percent != DEFAULT_WARN_AT_PERCENT).then(|| format!("{percent}%")),
        ))
    }

    /// Returns `give_up_snapshots` for a backup, or `None` if it is unset or has the default of a new pool.
    pub(super) fn give_up_to_back_up(&self) -> Result<Option<GiveUpSnapshots>, Failure> {
        let pool = Arc::clone(&self.pool);
        let report = self
            .threads
            .run(move || async move { capacity::report(&pool).await })?;
        let stored = report
            .map_err(|error| explain(&error))?
            .and_then(|it| it.give_up_snapshots);
        Ok(stored
            .filter(|it| *it != volume_manager::config::GiveUpSnapshots::NEW_POOL)
            .map(Into::into))
    }

    /// Refuses a restore into an empty pool if these volumes would exceed the overcommit limit.
    pub(super) fn check_restore(
        &self,
        volumes: &[CreateVolume],
        settings: SpaceSettings,
    ) -> Result<(), Failure> {
        if !volumes.iter().any(|volume| volume.thin) {
            return Ok(());
        }
        let space = self.of_pool()?;
        let promised = volumes
            .iter()
            .map(|it| it.size_bytes.saturating_mul(it.mirrors as u64));
        let overcommit = settings.overcommit.or(SpaceSettings::of(&space).overcommit);
        Overcommitted::check(
            promised.fold(0, u64::saturating_add),
            space.size_bytes,
            overcommit.unwrap_or_default(),
        )
        .map_err(|refusal| {
            let allowing = api::model::space::overcommit_allowing(refusal.needed_percent);
            Failure {
                advice: Some(format!(
                    "add devices, or set \"overcommit\": \"{allowing}\" in the backup"
                )),
                ..explain(&refusal.into())
            }
        })
    }
}
