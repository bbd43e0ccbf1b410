//! The thread that uses the state directory for those who must not hang with its disk.
//!
//! It runs one job at a time, in order, and [probes](super::probe) the directory in between. A caller waits for its job only for
//! a limited time, and not at all once the thread has been stuck for that long. The job still runs when the disk returns.
//!
//! A directory without such a thread is used directly. That is so in all programs but the daemon.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::probe::{self, Condition};
use super::room::{self, Shortage};

/// A directory hangs when one job has taken this long. Those who need their result wait as long.
pub const HANG_LIMIT: Duration = Duration::from_secs(5);
/// How long those wait who can continue without their result.
pub const BRIEFLY: Duration = Duration::from_secs(1);
const PROBE_EVERY: Duration = Duration::from_secs(2);

static WORKERS: Mutex<Vec<Arc<Worker>>> = Mutex::new(Vec::new());

thread_local! {
    /// A job uses the directory directly.
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

struct Job {
    /// What it is about.
    path: PathBuf,
    work: Box<dyn FnOnce() -> io::Result<()> + Send>,
    waiters: Vec<mpsc::Sender<io::Result<()>>>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    busy_since: Option<Instant>,
    shortage: Option<Shortage>,
    /// The error of the latest probe.
    error: Option<io::Error>,
}

struct Worker {
    directory: PathBuf,
    state: Mutex<State>,
    has_job: Condvar,
}

/// Starts the thread of the directory `state`, and keeps a [reserve](room) there. The caller holds the lock of that directory.
///
/// # Errors
/// The thread cannot be started.
pub fn start(state: &Path) -> io::Result<()> {
    let worker = Arc::new(Worker {
        directory: state.to_owned(),
        state: Mutex::new(State {
            shortage: room::keep(state),
            ..State::default()
        }),
        has_job: Condvar::new(),
    });
    let running = Arc::clone(&worker);
    let thread = std::thread::Builder::new().name("state-files".to_owned());
    thread.spawn(move || running.serve())?;
    WORKERS.lock().push(worker);
    Ok(())
}

fn worker_of(path: &Path) -> Option<Arc<Worker>> {
    let workers = WORKERS.lock();
    let found = workers.iter().find(|it| path.starts_with(&it.directory));
    found.filter(|_| !IS_WORKER.get()).cloned()
}

/// How the state directory is that has `path`. It does no I/O.
pub fn condition(path: &Path) -> Condition {
    let Some(worker) = worker_of(path) else {
        return Condition::Well;
    };
    let state = worker.state.lock();
    match state.busy_since.map(|since| since.elapsed()) {
        Some(lasted) if lasted >= HANG_LIMIT => Condition::Hung(lasted),
        _ => Condition::of(state.shortage.as_ref(), state.error.as_ref()),
    }
}

/// As [`condition`], after a new look at the free space. It waits [briefly](BRIEFLY).
pub fn condition_now(state: &Path) -> Condition {
    if let Some(worker) = worker_of(state) {
        let look = move || {
            let shortage = room::shortage(&worker.directory);
            worker.state.lock().shortage = shortage;
            Ok(())
        };
        // The job cannot fail. If it is late, the last look counts.
        let _ = run(&state.join(room::NAME), BRIEFLY, look);
    }
    condition(state)
}

/// Refuses to begin something in a state directory that hangs.
///
/// # Errors
/// `TimedOut`.
pub fn check(path: &Path) -> io::Result<()> {
    match condition(path) {
        Condition::Hung(_) => Err(no_answer()),
        _ => Ok(()),
    }
}

fn no_answer() -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        "the disk of the state directory does not answer",
    )
}

/// Runs `work` on the thread. It takes the place of a job for the same `path` that has not begun.
///
/// # Errors
/// Those of `work`. `TimedOut` if it has not ended within `patience`; it still runs later.
pub fn run(
    path: &Path,
    patience: Duration,
    work: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    submit(path, patience, Box::new(work)).unwrap_or_else(|| Err(no_answer()))
}

/// As [`run`], for work that the caller can do without. It waits [briefly](BRIEFLY).
///
/// # Errors
/// Those of `work`, if it has ended by then. A later error is logged.
pub fn run_soon(
    path: &Path,
    work: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    submit(path, BRIEFLY, Box::new(work)).unwrap_or(Ok(()))
}

/// Waits until the jobs that were given so far have ended, unless the directory hangs.
pub fn drain(state: &Path) {
    let Some(worker) = worker_of(state) else {
        return;
    };
    // Only a job that is behind all others shows that.
    worker.state.lock().jobs.retain(|job| job.path != state);
    if run(state, HANG_LIMIT, || Ok(())).is_err() {
        tracing::warn!("the latest changes of the state directory may not be stored yet");
    }
}

fn submit(
    path: &Path,
    patience: Duration,
    work: Box<dyn FnOnce() -> io::Result<()> + Send>,
) -> Option<io::Result<()>> {
    let Some(worker) = worker_of(path) else {
        return Some(work());
    };
    let mut state = worker.state.lock();
    let left = patience.saturating_sub(state.busy_since.map_or(Duration::ZERO, |it| it.elapsed()));
    let (sender, result) = mpsc::channel();
    let waiters = Vec::from_iter((!left.is_zero()).then_some(sender));
    match state.jobs.iter_mut().find(|job| job.path == path) {
        Some(job) => {
            job.work = work;
            job.waiters.extend(waiters);
        }
        None => state.jobs.push_back(Job {
            path: path.to_owned(),
            work,
            waiters,
        }),
    }
    drop(state);
    worker.has_job.notify_one();
    result.recv_timeout(left).ok()
}

impl Worker {
    fn serve(&self) {
        IS_WORKER.set(true);
        let (mut state, mut due) = (self.state.lock(), Instant::now());
        loop {
            if Instant::now() >= due {
                let probe = || {
                    (
                        room::shortage(&self.directory),
                        probe::write(&self.directory),
                    )
                };
                let (shortage, written) = timed(&mut state, probe);
                (state.shortage, state.error) = (shortage, written.err());
                due = Instant::now() + PROBE_EVERY;
            } else if let Some(job) = state.jobs.pop_front() {
                let result = timed(&mut state, job.work);
                MutexGuard::unlocked(&mut state, || report(&job.path, &result, &job.waiters));
            } else {
                self.has_job.wait_until(&mut state, due);
            }
        }
    }
}

fn timed<T>(state: &mut MutexGuard<'_, State>, work: impl FnOnce() -> T) -> T {
    state.busy_since = Some(Instant::now());
    let result = MutexGuard::unlocked(state, work);
    state.busy_since = None;
    result
}

fn report(path: &Path, result: &io::Result<()>, waiters: &[mpsc::Sender<io::Result<()>>]) {
    let copy = || match result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };
    let told = waiters.iter().filter(|it| it.send(copy()).is_ok()).count();
    if let (0, Err(error)) = (told, result) {
        tracing::warn!(path = %path.display(), %error, "a file of the state directory was not written");
    }
}

/// Something that is read from the state directory again and again. While that is slow or hangs, the last value counts.
#[derive(Debug, Default)]
pub struct Reading<T>(Arc<Mutex<T>>);

impl<T: Clone + Send + 'static> Reading<T> {
    /// Has the thread call `read`, and waits for at most `patience`. `name` tells the readings of a directory apart.
    pub fn get(
        &self,
        (state, name): (&Path, &str),
        patience: Duration,
        read: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> T {
        let (last, directory) = (Arc::clone(&self.0), state.to_owned());
        let work = move || {
            let value = read(&directory);
            *last.lock() = value;
            Ok(())
        };
        // The job cannot fail.
        let _ = run(&state.join(name), patience, work);
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::super::StateFile;
    use super::*;

    const QUEUED: StateFile<u32> = StateFile::new("queued.json").queued();
    const DIRECT: StateFile<u32> = StateFile::new("direct.json");

    fn wait_for(state: &Path, is_wanted: fn(&Condition) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !is_wanted(&condition(state)) {
            assert!(Instant::now() < deadline, "{:?}", condition(state));
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[test]
    fn nobody_hangs_with_the_directory_and_the_latest_content_is_stored_afterwards() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path();
        start(state).unwrap();
        let reading = Reading::default();
        assert_eq!(reading.get((state, "r"), Duration::MAX, |_| 1), 1);
        let (release, hang) = mpsc::channel::<()>();
        let hung = run(&state.join("hung"), Duration::ZERO, move || {
            hang.recv().map_err(io::Error::other)
        });
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        QUEUED.write_soon(state, &1).unwrap();
        wait_for(state, |it| matches!(it, Condition::Hung(_)));
        for file in [QUEUED, DIRECT] {
            let error = file.write(state, &2).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(reading.get((state, "r"), BRIEFLY, |_| 2), 1);
        release.send(()).unwrap();
        wait_for(state, |it| !matches!(it, Condition::Hung(_)));
        run(&state.join("last"), Duration::MAX, || Ok(())).unwrap();
        assert_eq!(QUEUED.read(state).unwrap(), Some(2));
        assert_eq!(DIRECT.read(state).unwrap(), None);
    }

    #[test]
    fn a_directory_fails_for_as_long_as_the_probe_cannot_be_written() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path();
        std::fs::create_dir(state.join(probe::NAME)).unwrap();
        start(state).unwrap();
        wait_for(state, |it| matches!(it, Condition::Failing(_)));
        std::fs::remove_dir(state.join(probe::NAME)).unwrap();
        wait_for(state, |it| !matches!(it, Condition::Failing(_)));
    }
}
