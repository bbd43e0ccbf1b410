//! One timer for the daemon's periodic work.
//!
//! The tasks may block, for example on a device that hangs. So one thread always stays free to wait for the next task, and a task
//! never waits for another. An idle daemon has two threads here, and more only while several tasks run at once.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::{Code, Failure};
use parking_lot::{Condvar, Mutex, MutexGuard};

/// How many idle threads the timer keeps. One idle thread must always wait for the next due task. With a second one, a task can
/// run without a new thread being started to take over that wait.
const SPARE_THREADS: usize = 2;

/// The periodic tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Hands the pool over to another server when guests cannot reach this server.
    Carrier,
    /// Prepares a server for its maintenance, and detects when the server is back.
    Maintenance,
    /// Brings the disks of a returning server back online.
    Servers,
    /// Checks the devices, and updates the logical units and the pool's documents to match the pool.
    Chores,
    /// Watches the health of the disks, and stores their checksum errors.
    DiskHealth,
    /// Evaluates health for the alerts.
    Health,
    /// Monitors the space of thin volumes.
    Space,
    /// Takes scheduled snapshots.
    Schedules,
    /// Starts replication to other sites, and keeps the port open at which those sites connect.
    Replicas,
    /// Works out in advance whether each replica group could be promoted here, so that health can report obstacles.
    Promotions,
    /// Starts and resumes verifications, and records their results.
    Verification,
    /// Samples the counters for the history.
    History,
    /// Measures the speed of jobs.
    JobRates,
    /// Returns free memory to the system.
    Memory,
}

/// When a task runs next. [`Timer::wake`] makes it run sooner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// After this time.
    After(Duration),
    /// Only when it is woken.
    WhenWoken,
    /// The task has ended.
    Never,
}

/// The function of a periodic task. Its argument is true if [`Timer::wake`] caused this run. It returns when to run next.
type Work = Box<dyn FnMut(bool) -> Next + Send>;

#[derive(Default)]
struct Slot {
    /// `None` before the task is added, while it runs, and after its end.
    work: Option<Work>,
    due: Option<Instant>,
    is_woken: bool,
    is_running: bool,
}

impl Slot {
    /// Stores `work`, and schedules its next run according to `next`.
    fn plan(&mut self, work: Work, next: Next, now: Instant) {
        self.is_running = false;
        (self.work, self.due) = match next {
            Next::After(time) => (Some(work), now.checked_add(time)),
            Next::WhenWoken => (Some(work), None),
            Next::Never => (None, None),
        };
    }
}

#[derive(Default)]
struct Schedule {
    slots: BTreeMap<Task, Slot>,
    /// The threads that run no task.
    free_threads: usize,
    has_stopped: bool,
}

impl Schedule {
    /// Finds a task that is due or was woken, and marks it as running. Returns the task, its function, and whether it was woken.
    fn take_due(&mut self, now: Instant) -> Option<(Task, Work, bool)> {
        self.slots.iter_mut().find_map(|(task, slot)| {
            let is_due = slot.is_woken || slot.due.is_some_and(|due| due <= now);
            let work = slot.work.take_if(|_| is_due)?;
            (slot.due, slot.is_running) = (None, true);
            Some((*task, work, std::mem::take(&mut slot.is_woken)))
        })
    }

    fn next_due(&self) -> Option<Instant> {
        self.slots.values().filter_map(|slot| slot.due).min()
    }
}

#[derive(Default)]
struct Shared {
    schedule: Mutex<Schedule>,
    /// The idle threads wait on this for a change of the schedule.
    changed: Condvar,
    run_ended: Condvar,
}

/// Runs the daemon's periodic tasks; see the [module](self). Clones share the same tasks.
#[derive(Clone, Default)]
pub struct Timer(Arc<Shared>);

impl Timer {
    /// Adds a task whose first run is at `first`. The argument of `work` is true if [`Timer::wake`] caused the run. `work`
    /// returns when to run it again.
    pub fn add(
        &self,
        task: Task,
        first: Next,
        work: impl FnMut(bool) -> Next + Send + 'static,
    ) -> io::Result<()> {
        let mut schedule = self.0.schedule.lock();
        self.keep_a_thread_free(&mut schedule)?;
        let slot = schedule.slots.entry(task).or_default();
        slot.plan(Box::new(work), first, Instant::now());
        self.0.changed.notify_all();
        Ok(())
    }

    /// Runs a task now. If it is running, it runs once more afterwards.
    pub fn wake(&self, task: Task) {
        let mut schedule = self.0.schedule.lock();
        schedule.slots.entry(task).or_default().is_woken = true;
        self.0.changed.notify_one();
    }

    /// Starts no more runs. Those in progress continue.
    pub fn stop(&self) {
        let mut schedule = self.0.schedule.lock();
        schedule.has_stopped = true;
        let slots = schedule.slots.values_mut();
        let works: Vec<Work> = slots.filter_map(|slot| slot.work.take()).collect();
        drop(schedule);
        self.0.changed.notify_all();
        drop(works);
    }

    /// Whether the daemon is stopping.
    pub fn has_stopped(&self) -> bool {
        self.0.schedule.lock().has_stopped
    }

    /// Waits until a task is not running.
    pub fn wait_for(&self, task: Task) {
        let mut schedule = self.0.schedule.lock();
        while schedule.slots.get(&task).is_some_and(|it| it.is_running) {
            self.0.run_ended.wait(&mut schedule);
        }
    }

    fn keep_a_thread_free(&self, schedule: &mut Schedule) -> io::Result<()> {
        if schedule.free_threads == 0 {
            let (timer, thread) = (self.clone(), std::thread::Builder::new());
            thread
                .name("timer".to_owned())
                .spawn(move || timer.serve())?;
            schedule.free_threads = 1;
        }
        Ok(())
    }

    fn serve(&self) {
        let mut schedule = self.0.schedule.lock();
        while !schedule.has_stopped {
            if let Some((task, work, is_woken)) = schedule.take_due(Instant::now()) {
                self.run(&mut schedule, task, work, is_woken);
            } else if schedule.free_threads > SPARE_THREADS {
                // There are too many idle threads, so this one exits. Wake the others first: they computed their timeouts before
                // this thread rescheduled its last task, and could sleep past that task's next run.
                self.0.changed.notify_all();
                break;
            } else if let Some(due) = schedule.next_due() {
                self.0.changed.wait_until(&mut schedule, due);
            } else {
                self.0.changed.wait(&mut schedule);
            }
        }
        schedule.free_threads -= 1;
    }

    fn run(
        &self,
        schedule: &mut MutexGuard<'_, Schedule>,
        task: Task,
        mut work: Work,
        is_woken: bool,
    ) {
        schedule.free_threads -= 1;
        if let Err(error) = self.keep_a_thread_free(schedule) {
            tracing::warn!(%error, ?task, "cannot start a thread: other periodic work waits for this task");
        }
        // Wake an idle thread, so that it waits for the next due task while this thread runs `work`.
        self.0.changed.notify_one();
        let ran = MutexGuard::unlocked(schedule, || {
            catch_unwind(AssertUnwindSafe(|| work(is_woken)))
        });
        // A task that has panicked never runs again, because its state may be broken. The panic is already logged.
        let next = ran
            .ok()
            .filter(|_| !schedule.has_stopped)
            .unwrap_or(Next::Never);
        schedule
            .slots
            .entry(task)
            .or_default()
            .plan(work, next, Instant::now());
        schedule.free_threads += 1;
        self.0.run_ended.notify_all();
    }
}

/// Logs the failure of a periodic task. A task that only has to wait for a command runs again soon, so it gets no warning.
pub fn report(failure: &Failure) {
    match failure.code {
        Code::TryAgain => tracing::debug!(%failure, "a background task has to wait"),
        _ => tracing::warn!(%failure, "a background task failed"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    const NOW: Next = Next::After(Duration::ZERO);

    #[test]
    fn a_task_is_due_at_its_time_or_when_woken_and_never_runs_twice_at_once() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let every = Next::After(Duration::from_secs(5));
        let slot = schedule.slots.entry(Task::Health).or_default();
        slot.plan(Box::new(|_| Next::Never), every, start);
        assert_eq!(schedule.next_due(), Some(at(5)));
        assert!(schedule.take_due(at(4)).is_none());
        let (task, work, is_woken) = schedule.take_due(at(5)).unwrap();
        assert_eq!((task, is_woken), (Task::Health, false));

        schedule.slots.get_mut(&task).unwrap().is_woken = true;
        assert!(schedule.take_due(at(60)).is_none());
        assert_eq!(schedule.next_due(), None);
        let slot = schedule.slots.get_mut(&task).unwrap();
        slot.plan(work, Next::WhenWoken, at(60));
        let (_, work, is_woken) = schedule.take_due(at(60)).unwrap();
        assert!(is_woken);

        let slot = schedule.slots.get_mut(&task).unwrap();
        slot.plan(work, Next::WhenWoken, at(60));
        assert!(schedule.take_due(at(9999)).is_none());
    }

    #[test]
    fn tasks_that_block_hold_up_no_other() {
        let (timer, (tell, told)) = (Timer::default(), channel());
        let blocking = [Task::Chores, Task::Health, Task::Schedules];
        let releases = blocking.map(|task| {
            let ((release, released), tell) = (channel::<()>(), tell.clone());
            let work = move |_| {
                tell.send(task).unwrap();
                released.recv().unwrap_err();
                NOW
            };
            timer.add(task, NOW, work).unwrap();
            assert_eq!(told.recv(), Ok(task));
            release
        });
        let carrier = move |_| {
            tell.send(Task::Carrier).unwrap();
            Next::WhenWoken
        };
        timer.add(Task::Carrier, NOW, carrier).unwrap();
        assert_eq!(told.recv(), Ok(Task::Carrier));
        timer.wake(Task::Carrier);
        assert_eq!(told.recv(), Ok(Task::Carrier));

        timer.stop();
        drop(releases);
        blocking.into_iter().for_each(|task| timer.wait_for(task));
        // The channel is empty and closed. So no task has run again, and the timer has dropped all tasks with their senders.
        assert!(told.recv().is_err());
    }
}
