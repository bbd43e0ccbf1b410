//! The keeper of slabs. It is one task of the pool's keeper, and starts a task of its own for each piece of work, so that a slab
//! on a hung disk delays no other.
//!
//! It acts only on two sources. One is the work that the in-memory map of all thin chunks reports. The other is the result of the
//! last *survey*, a task that compares the pool's records with the slabs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::{discriminant, take};
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::{or, pending};
use job_engine::Tasks;
use pool_config::StoreKind;
use uuid::Uuid;
use volume_manager::pool::lock::PublishedDevices;
use volume_manager::pool::thin::{self, Want, free_bytes, is_open};
use volume_manager::pool::{block_checksums, jobs, opening};
use volume_manager::{Pool, PoolError};

/// The interval between two checks of the free slots and of the families that have changed.
const TICK: Duration = Duration::from_secs(1);
/// The limits of the pause between two scans.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// How often the keeper tries again to find room for writes that wait in a full pool.
const FULL_RETRY: Duration = Duration::from_millis(200);
/// A group counts as full when adding a slab has kept failing for this long, whatever the reason.
const OUTAGE: Duration = Duration::from_secs(30);
/// The most tasks of one kind that run at a time.
const AT_ONCE: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    /// Reads the table of a slab, which says whose chunk is in each slot.
    Load(u16),
    /// Gives each branch of a thin group a slab with free slots. It creates a slab if necessary.
    Supply(Uuid),
    /// Frees the chunks that no volume or snapshot can read any more, by erasing their entries in the slabs' tables. It covers
    /// the family of the given branch.
    Collect(u32),
    /// Deallocates the free slots of a slab. It first erases the slab's orphaned table entries: those whose branch is gone, or no
    /// longer lists this slab.
    Tidy(u16),
    /// Gives a slab a copy that it lacks.
    AddCopy(u16),
    /// Turns the checksums of a slab on or off.
    Checksums(u16),
    Survey,
    Merge,
    /// Counts the space that the volumes and snapshots use, in the families that have changed.
    Measure,
    /// Gives up snapshots of the tenants that have grown beyond their quota.
    Quotas,
}

impl Task {
    /// How long the task must not run again after it has succeeded.
    fn rest(self) -> Duration {
        match self {
            Task::Survey | Task::Measure | Task::Quotas => TICK,
            Task::Collect(_) | Task::Tidy(_) => Duration::from_millis(20),
            Task::Load(_)
            | Task::Supply(_)
            | Task::AddCopy(_)
            | Task::Checksums(_)
            | Task::Merge => Duration::ZERO,
        }
    }

    /// How long the task must not run again after it has failed. A change of the pool's devices ends this delay early.
    fn retry(self) -> Duration {
        match self {
            Task::Supply(_) => Duration::from_millis(500),
            Task::AddCopy(_) | Task::Checksums(_) => Duration::from_secs(30),
            _ => Duration::from_secs(5),
        }
    }
}

/// When each task may run again.
#[derive(Default)]
struct Schedule {
    not_before: BTreeMap<Task, Duration>,
    /// The tasks whose last run failed, and since when. Only the first failure is logged.
    failing: BTreeMap<Task, Duration>,
    /// For each thin group: the requests for free slots that its last `Supply` task handled. Identical requests start no new
    /// task, unless a guest's write is waiting for a slot.
    supplied: BTreeMap<Uuid, Vec<Want>>,
    /// The free bytes of each group at the last tick.
    free_bytes: BTreeMap<Uuid, u64>,
    next_tick: Duration,
}

/// One scan.
struct Scan<'a, 'b, D> {
    pool: &'a Pool<D>,
    schedule: &'a RefCell<Schedule>,
    tasks: &'b mut Tasks<'a, Task>,
}

/// Runs the keeper of slabs, and never returns.
pub(super) async fn keep<D: BlockDevice>(pool: &Pool<D>) {
    let (clock, schedule) = (pool.clock(), RefCell::new(Schedule::default()));
    let mut devices: Weak<PublishedDevices<D>> = Weak::new();
    let mut tasks = Tasks::default();
    loop {
        let (work, woken) = (thin::map(pool).next_work(), thin::next_wake(pool));
        let (published, changed) = (pool.next_publication(), pool.published());
        if devices.as_ptr() != Arc::as_ptr(&changed) {
            devices = Arc::downgrade(&changed);
            let mut schedule = schedule.borrow_mut();
            schedule.not_before.clear();
            schedule.supplied.clear();
        }
        // `changed` holds the handles of the pool's devices. Drop it now, or no device could be closed during the wait below.
        drop(changed);
        let (now, is_in_use) = (clock.now(), thin::is_in_use(pool));
        schedule.borrow_mut().not_before.retain(|_, at| *at > now);
        if is_in_use && !pool.keeper().is_closing() {
            let mut scan = Scan {
                pool,
                schedule: &schedule,
                tasks: &mut tasks,
            };
            scan.run(now);
        }
        // However often it is woken, the scans never use a whole processor.
        let pause = (4 * clock.now().saturating_sub(now)).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        let due = schedule
            .borrow()
            .not_before
            .values()
            .fold(now + TICK, |due, at| due.min(*at));
        let timer = async {
            match is_in_use {
                true => clock.sleep(due - now).await,
                false => pending().await,
            }
        };
        tasks.run(or(or(work, woken), or(published, timer))).await;
        tasks.drive(clock.sleep(pause)).await;
    }
}

fn is_lack_of_room(error: &PoolError) -> bool {
    match error {
        PoolError::Device(error) => error.is_full(),
        _ => matches!(
            error,
            PoolError::ConfigFull { .. } | PoolError::OverQuota { .. }
        ),
    }
}

async fn tidy<D: BlockDevice>(pool: &Pool<D>, slab: u16) -> Result<(), PoolError> {
    let map = thin::map(pool);
    if thin::found(pool).with_orphans.contains(&slab) {
        map.erase_orphans(slab).await?;
        thin::found(pool).with_orphans.remove(&slab);
    }
    thin::in_steps(pool, async || map.tidy_slab(slab).await).await
}

impl<'a, D: BlockDevice> Scan<'a, '_, D> {
    fn run(&mut self, now: Duration) {
        let (pool, map) = (self.pool, thin::map(self.pool));
        for slab in thin::slabs_to_load(pool) {
            self.start(Task::Load(slab), thin::load(pool, slab));
        }
        thin::report_repairs(pool);
        self.supply(now);
        // `Collect` and `Tidy` free slots, and guests' writes in a full pool wait for that. So these two tasks run even while the
        // pool is still opening its volumes.
        for branch in map.families_with_work() {
            let collect = async move || thin::map(pool).collect(branch).await;
            self.start(Task::Collect(branch), thin::in_steps(pool, collect));
        }
        for slab in map.slabs_with_work() {
            self.start(Task::Tidy(slab), tidy(pool, slab));
        }
        if opening::is_under_way(pool) {
            return;
        }
        let (with_orphans, lacking_copies, to_merge) = {
            let found = thin::found(pool);
            // A merge hands a branch's table entries to its only child. Merge the newest branch first. Otherwise, in a chain of
            // clones, the entries of the oldest branch would be rewritten once for each branch of the chain.
            let to_merge = found.to_merge.last().copied();
            (
                found.with_orphans.clone(),
                found.lacking_copies.clone(),
                to_merge,
            )
        };
        for slab in with_orphans {
            self.start(Task::Tidy(slab), tidy(pool, slab));
        }
        for slab in lacking_copies {
            self.start(Task::AddCopy(slab), async move {
                let name = StoreKind::slab_name(slab);
                jobs::add_mirror(pool, &name, &[], None).await?;
                thin::found(pool).lacking_copies.remove(&slab);
                Ok(())
            });
        }
        let checksums = thin::found(pool).checksums.clone();
        for (number, is_wanted) in checksums {
            self.start(Task::Checksums(number), async move {
                if let Some(slab) = thin::slab(pool, number) {
                    block_checksums::set_of(pool, &slab, is_wanted).await?;
                }
                thin::found(pool).checksums.remove(&number);
                thin::ask_for_survey(pool);
                Ok(())
            });
        }
        if let Some(branch) = to_merge {
            self.start(Task::Merge, async move {
                thin::found(pool).to_merge.remove(&branch);
                thin::merge(pool, branch)
                    .await
                    .inspect_err(|_| thin::ask_for_survey(pool))
            });
        }
        let schedule = self.schedule;
        if thin::needs_survey(pool) {
            self.start(Task::Survey, async move {
                thin::begin_survey(pool);
                schedule.borrow_mut().supplied.clear();
                thin::survey(pool)
                    .await
                    .inspect_err(|_| thin::ask_for_survey(pool))
            });
        }
        if thin::has_quotas_to_watch(pool) {
            self.start(Task::Quotas, thin::enforce_quotas(pool));
        }
        self.start(Task::Measure, async move {
            for branch in map.families_to_measure() {
                if let Err(error) = map.usage(branch).await {
                    tracing::debug!(branch, %error, "a family cannot be measured yet");
                }
            }
            Ok(())
        });
    }

    /// Starts a `Supply` task for each group whose branches ask for slots, or whose free space has decreased.
    fn supply(&mut self, now: Duration) {
        let (pool, schedule) = (self.pool, self.schedule);
        let mut groups: BTreeMap<Uuid, Vec<Want>> = BTreeMap::new();
        for demand in thin::map(pool).demand() {
            groups
                .entry(demand.group)
                .or_default()
                .push(Want::from(&demand));
        }
        groups.retain(|group, wants| {
            let is_new = schedule.borrow().supplied.get(group) != Some(wants);
            is_new || wants.iter().any(|want| want.is_urgent)
        });
        for group in self.shrinking_groups(now) {
            groups.entry(group).or_default();
        }
        for (group, wants) in groups {
            self.start(Task::Supply(group), async move {
                let is_urgent = wants.iter().any(|want| want.is_urgent);
                let supplied = thin::supply(pool, group, wants.clone()).await;
                let failing_since = schedule.borrow().failing.get(&Task::Supply(group)).copied();
                if let (Err(error), Some(since), true) = (&supplied, failing_since, is_urgent)
                    && (is_lack_of_room(error) || pool.clock().now() >= since + OUTAGE)
                {
                    // Writes are waiting for a slot, and adding a slab keeps failing. For those writes that is the same as a full
                    // pool. Report the thin group as full, so that they do not fill their guests' queues.
                    thin::note_waiting(pool, group);
                }
                if !supplied? {
                    thin::relieve(pool, group).await?;
                    let retry = pool.clock().now() + FULL_RETRY;
                    schedule
                        .borrow_mut()
                        .not_before
                        .insert(Task::Supply(group), retry);
                } else if is_urgent {
                    thin::end_shortage(pool, group);
                }
                schedule.borrow_mut().supplied.insert(group, wants);
                Ok(())
            });
        }
    }

    /// The groups that have less free space than at the last tick. The list is empty if the next tick is not due yet.
    fn shrinking_groups(&self, now: Duration) -> Vec<Uuid> {
        let mut schedule = self.schedule.borrow_mut();
        if now < schedule.next_tick {
            return Vec::new();
        }
        schedule.next_tick = now + TICK;
        let before = take(&mut schedule.free_bytes);
        for slab in thin::slabs(self.pool).iter().filter(|slab| is_open(slab)) {
            *schedule.free_bytes.entry(slab.group).or_default() += free_bytes(slab);
        }
        let groups = schedule.free_bytes.iter();
        let shrinking =
            groups.filter(|(group, free)| before.get(group).is_some_and(|it| it > free));
        shrinking.map(|(group, _)| *group).collect()
    }

    /// Starts a task, unless it is running, the pause after its last run has not ended, or [`AT_ONCE`] tasks of its kind are
    /// running.
    fn start(&mut self, task: Task, work: impl Future<Output = Result<(), PoolError>> + 'a) {
        let (pool, schedule) = (self.pool, self.schedule);
        if schedule.borrow().not_before.contains_key(&task)
            || self
                .tasks
                .count(|other| discriminant(other) == discriminant(&task))
                >= AT_ONCE
        {
            return;
        }
        self.tasks.start(task, async move {
            let done = work.await;
            let mut schedule = schedule.borrow_mut();
            let is_changed = match &done {
                Ok(()) => {
                    schedule.failing.remove(&task);
                    true
                }
                Err(error) => {
                    let is_first = !schedule.failing.contains_key(&task);
                    schedule.failing.entry(task).or_insert(pool.clock().now());
                    if is_first {
                        tracing::warn!(?task, %error, "work for thin volumes has failed, and is tried again");
                    }
                    is_first
                }
            };
            if is_changed && matches!(task, Task::Load(_) | Task::Collect(_) | Task::Tidy(_)) {
                thin::ask_for_survey(pool);
            }
            let pause = done.map_or(task.retry(), |()| task.rest());
            schedule.not_before.entry(task).or_insert(pool.clock().now() + pause);
        });
    }
}
