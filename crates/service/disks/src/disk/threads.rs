//! Threads for calls that a disk in error recovery blocks: `open`, `close`, ioctls, reads, and even `stat` and sysfs.
//!
//! Such a call can take minutes and cannot be cancelled. It must not run on a reactor, nor on a shared pool of threads that a few
//! dead disks would use up. Each call gets its own thread, and the number of threads for one path is limited.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_lock::MutexGuardArc;
use parking_lot::Mutex;

/// How many threads work on each path.
static AT_WORK: Mutex<BTreeMap<PathBuf, usize>> = Mutex::new(BTreeMap::new());

/// The most threads for one path.
pub const MOST_THREADS: usize = 8;

/// Counts one thread until it is dropped.
struct AtWork(PathBuf);

impl Drop for AtWork {
    fn drop(&mut self) {
        let mut at_work = AT_WORK.lock();
        match at_work.get_mut(&self.0) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(at_work.remove(&self.0)),
        }
    }
}

/// Starts `work` on a thread of its own.
///
/// # Errors
/// [`MOST_THREADS`] earlier calls for `path` have not returned, or no thread can be started.
pub fn start(path: &Path, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let mut at_work = AT_WORK.lock();
    let count = at_work.entry(path.to_owned()).or_default();
    if *count >= MOST_THREADS {
        let why = format!("{} has not answered earlier calls", path.display());
        return Err(io::Error::new(io::ErrorKind::TimedOut, why));
    }
    *count += 1;
    drop(at_work);
    let counted = AtWork(path.to_owned());
    let thread = std::thread::Builder::new().name("disk-call".to_owned());
    let started = thread.spawn(move || {
        let _counted = counted;
        work();
    });
    started.map(drop)
}

/// The sending end through which a thread passes one result to an async task.
pub(super) struct Reply<T>(MutexGuardArc<Option<io::Result<T>>>);

impl<T: Send> Reply<T> {
    /// Returns the sending end, and the future that waits for the result.
    pub(super) fn new() -> (Self, impl Future<Output = io::Result<T>>) {
        let slot = Arc::new(async_lock::Mutex::new(None));
        // The lock was just created, so this does not block.
        let reply = Self(slot.lock_arc_blocking());
        let result = async move {
            let result = slot.lock().await.take();
            result.unwrap_or_else(|| Err(io::Error::other("the thread for the disk has ended")))
        };
        (reply, result)
    }

    /// Whether the future that waits for this reply still exists.
    pub(super) fn is_wanted(&self) -> bool {
        Arc::strong_count(MutexGuardArc::source(&self.0)) > 1
    }

    pub(super) fn send(mut self, result: io::Result<T>) {
        *self.0 = Some(result);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_path_that_hangs_gets_a_limited_number_of_threads() {
        let path = Path::new("/dev/hangs-for-this-test");
        let hanging: Vec<mpsc::Sender<()>> = (0..MOST_THREADS)
            .map(|_| {
                let (release, released) = mpsc::channel();
                start(path, move || released.recv().unwrap_or_default()).unwrap();
                release
            })
            .collect();
        assert_eq!(
            start(path, || ()).unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        start(Path::new("/dev/answers-for-this-test"), || ()).unwrap();
        drop(hanging);
        let limit = std::time::Duration::from_secs(120);
        tools::process::wait_for("a free thread", limit, || start(path, || ()).ok()).unwrap();
    }
}
