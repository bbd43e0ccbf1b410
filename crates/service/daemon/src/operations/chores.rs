//! The *chores* are periodic work that runs every few seconds. They check the devices, update the logical units to match the
//! pool, and measure the speed of jobs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use cluster::active::ActiveServer;
use daemon_process::timer::{Next, Task, Timer, report};
use disks::disk::Disk;
use fencing::Domain;
use volume_manager::Pool;
use volume_manager::pool::ChangedVolumes;

use super::Operations;
use super::device::DeviceOps;
use super::domain::DomainOps;
use super::jobs::JobOps;
use crate::domains::Domains;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::operations::subjects::Subjects;
use crate::serving::Serving;

/// How often the speed of jobs is measured.
const MEASURE: Duration = Duration::from_secs(1);
/// How often the chores run when nothing wakes them.
const LOOK: Duration = Duration::from_secs(5);
/// How long the chores skip the checks of the devices after those checks have failed.
const REST: Duration = Duration::from_secs(60);

/// Tracks the logical units that may be out of date with respect to the pool and the fence domains.
struct Unfollowed {
    changed: ChangedVolumes,
    luns: BTreeSet<u16>,
    /// The fence domains as of the previous run.
    domains: Vec<Arc<Domain>>,
}

impl Unfollowed {
    fn new(changed: ChangedVolumes) -> Self {
        Self {
            changed,
            luns: BTreeSet::new(),
            domains: Vec::new(),
        }
    }

    /// Stores `now`, and returns whether it differs from the previous list. Comparing pointers is enough, because each change of
    /// a domain creates a new `Arc`.
    fn domains_changed(&mut self, now: Vec<Arc<Domain>>) -> bool {
        let before = std::mem::replace(&mut self.domains, now);
        !before
            .iter()
            .map(Arc::as_ptr)
            .eq(self.domains.iter().map(Arc::as_ptr))
    }
}

impl Operations {
    /// Starts the periodic work.
    pub(crate) fn start_chores(&self) -> std::io::Result<()> {
        self.health.start_watching_health()?;
        self.space.start()?;
        self.schedules.start_schedules()?;
        self.replicas.start()?;
        self.verification.start_verifying()?;
        self.health.start_history()?;
        let (mut trimmer, period) = (
            buffers::Trimmer::default(),
            Next::After(Duration::from_secs(10)),
        );
        self.timer.add(Task::Memory, period, move |_| {
            trimmer.tick();
            period
        })?;
        self.disk_health.start()?;
        self.chores.start()
    }

    /// Ends the periodic work, and waits for the chores, which may be adding or removing a device.
    pub(crate) fn stop_chores(&self) {
        self.timer.stop();
        self.health.stop_watching_health();
        self.replicas.stop();
        self.timer.wait_for(Task::Chores);
        self.disk_health.stop();
    }
}

/// See the [module](self).
pub(crate) struct Chores {
    pool: Arc<Pool<Disk>>,
    locks: Arc<ChangeLocks>,
    timer: Timer,
    serving: Arc<Serving>,
    domains: Arc<Domains>,
    servers: Arc<ActiveServer>,
    jobs: Arc<JobOps>,
    fence_domains: Arc<DomainOps>,
    devices: Arc<DeviceOps>,
}

impl Chores {
    pub(super) fn new(context: &Context, subjects: &Subjects) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            locks: Arc::clone(&context.locks),
            timer: context.timer.clone(),
            serving: Arc::clone(&context.serving),
            domains: Arc::clone(&context.domains),
            servers: Arc::clone(&context.servers),
            jobs: Arc::clone(&subjects.jobs),
            fence_domains: Arc::clone(&subjects.fence_domains),
            devices: Arc::clone(&subjects.devices),
        })
    }

    fn start(self: &Arc<Self>) -> std::io::Result<()> {
        let (this, begun) = (Arc::clone(self), Instant::now());
        self.timer
            .add(Task::JobRates, Next::After(MEASURE), move |_| {
                this.jobs.measure(begun.elapsed());
                Next::After(MEASURE)
            })?;
        let this = Arc::clone(self);
        let mut unfollowed = Unfollowed::new(self.pool.watch_volumes());
        let (mut rest_until, mut is_first) = (begun, true);
        self.timer
            .add(Task::Chores, Next::After(MEASURE), move |is_woken| {
                let now = Instant::now();
                this.follow_the_pool(&mut unfollowed);
                this.devices.save_counters();
                if is_woken || now >= rest_until {
                    let has_changed = std::mem::take(&mut is_first) || is_woken;
                    if let Err(failure) = this.look_after_devices(has_changed) {
                        report(&failure);
                        rest_until = now + REST;
                    } else {
                        rest_until = now;
                    }
                }
                Next::After(LOOK)
            })
    }

    fn look_after_devices(&self, has_changed: bool) -> Result<(), Failure> {
        if let Err(failure) = self.servers.look_whose_devices() {
            tracing::warn!(%failure, "cannot check whether this server still holds the devices");
        }
        if let Err(failure) = self.devices.watch_devices() {
            tracing::warn!(%failure, "the devices could not be checked");
        }
        if let Err(failure) = self.devices.rebuild_reverted() {
            tracing::warn!(%failure, "reverted disks could not be rebuilt");
        }
        if has_changed {
            self.timer.wake(Task::Health);
        }
        self.devices.keep_tiebreaker_and_list()
    }

    /// Updates the logical units to match the pool. A volume that a command is changing is left for the next run.
    fn follow_the_pool(&self, unfollowed: &mut Unfollowed) {
        // Skip the update during an import or export, which updates the logical units itself. Also skip it while a fence domain
        // is being changed, because the mailbox of a domain that is being created must not be served yet.
        let (shared, domains) = (self.locks.shared(), self.fence_domains.try_hold_changes());
        if shared.is_ok() && domains.is_some() {
            unfollowed.luns.extend(unfollowed.changed.take());
            if unfollowed.domains_changed(self.domains.documents()) {
                let volumes = self.pool.volumes();
                unfollowed.luns.extend(volumes.iter().map(|v| v.lun()));
            }
            let is_free = |name: &String| self.locks.is_idle(name);
            self.serving.look_after(&mut unfollowed.luns, is_free);
        }
    }
}
