//! Restarts the daemon by replacing the program in the same process. All sockets and devices close at once, and the restart does
//! not wait for anything that hangs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use host::restart_mark::RestartMark;

/// The environment variable that tells the program why it was restarted.
const WHY: &str = "RINGFENCE_STARTED_AGAIN";

/// Why this process was restarted; `None` when it was not.
pub fn why() -> Option<String> {
    std::env::var(WHY).ok()
}

/// The environment variable that tells the program that it was restarted to complete the import of a pool.
const AFTER_IMPORT: &str = "RINGFENCE_STARTED_AFTER_IMPORT";
static ENDS_IMPORT: AtomicBool = AtomicBool::new(false);

/// Records that the next restart completes the import of a pool.
pub fn note_import() {
    ENDS_IMPORT.store(true, Ordering::SeqCst);
}

/// Whether this process was restarted after [`note_import`].
pub fn follows_import() -> bool {
    std::env::var_os(AFTER_IMPORT).is_some()
}

/// The restart mark in the state directory. While it is set, commands wait for this daemon to restart.
static MARK: OnceLock<RestartMark> = OnceLock::new();

/// Keeps the restart mark in the state directory `state` from now on. Unless this process comes from a restart, an existing mark
/// is a leftover of an earlier daemon, and is removed.
pub fn keep_mark_in(state: &Path) {
    MARK.get_or_init(|| RestartMark::of(state));
    if why().is_none() {
        end_wait();
    }
}

/// Sets the restart mark, so that commands wait for the coming restart. With `resumes`, they wait until this daemon serves its
/// pool again.
pub fn announce(resumes: bool) {
    if let Some(Err(error)) = MARK.get().map(|mark| mark.set(resumes)) {
        tracing::warn!(%error, "commands cannot be made to wait for the restart");
    }
}

/// Called when the daemon starts to answer commands as a standby. Removes the restart mark, so that commands stop waiting. Keeps
/// the mark if the daemon restarted in order to serve its pool again: commands then wait until it serves.
pub fn stands_by() {
    if !MARK.get().is_some_and(RestartMark::resumes) {
        end_wait();
    }
}

/// Removes the restart mark, so that commands stop waiting. Called when the daemon answers commands again, or exits.
pub fn end_wait() {
    if let Some(Err(error)) = MARK.get().map(RestartMark::remove) {
        tracing::warn!(%error, "the mark of the restart cannot be removed");
    }
}

/// A signal has told the daemon to stop.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Makes any later restart exit the process instead. Called when a stop signal arrives, because a restarted program would not
/// know of that signal and would keep running.
pub(crate) fn never_again() {
    IS_STOPPING.store(true, Ordering::SeqCst);
}

/// Set once a restart has begun to shut down the sockets.
static IS_RESTARTING: AtomicBool = AtomicBool::new(false);

/// Whether the module `target` may log. During a restart only this module may, because all listeners and links would otherwise
/// report the errors that the restart causes.
pub(crate) fn allows_log_of(target: &str) -> bool {
    target == module_path!() || !IS_RESTARTING.load(Ordering::SeqCst)
}

/// Restarts the program in this process, with the same arguments. Exits instead if a stop signal has arrived.
pub fn start_again(reason: &str) -> ! {
    IS_RESTARTING.store(true, Ordering::SeqCst);
    // Shut down the sockets first, so that no peer gets another response. Replacing the program closes them too, but the kernel
    // may first have to wait for a disk.
    reactor::hang_up();
    if IS_STOPPING.load(Ordering::SeqCst) {
        tracing::warn!(reason, "stopping at once");
        end_wait();
        std::process::exit(0);
    }
    if !MARK.get().is_some_and(RestartMark::is_set) {
        announce(false);
    }
    tracing::warn!(reason, "restarting");
    let inherited = std::env::vars_os().filter(|(name, _)| name != WHY && name != AFTER_IMPORT);
    let environment = inherited
        .chain([(WHY.into(), reason.into())])
        .chain(
            ENDS_IMPORT
                .load(Ordering::SeqCst)
                .then(|| (AFTER_IMPORT.into(), "1".into())),
        )
        .map(|(name, value)| [name, value].join(OsStr::new("=")));
    let error = reactor::replace_process(
        program(),
        std::env::args_os().collect(),
        environment.collect(),
    );
    // Abort, so that the daemon's supervisor starts it again.
    tracing::error!(%error, "the program cannot be restarted");
    std::process::abort()
}

/// The path of this program. After an upgrade, the path leads to the new version.
fn program() -> PathBuf {
    const GONE: &str = " (deleted)";
    let own = PathBuf::from("/proc/self/exe");
    let Ok(path) = std::fs::read_link(&own) else {
        return own;
    };
    let path = path.to_string_lossy();
    let path = PathBuf::from(path.strip_suffix(GONE).unwrap_or(&path));
    if path.is_file() { path } else { own }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::Stdio;
    use std::sync::Barrier;

    use super::*;

    /// Runs [`daemon`] in a process of its own. Its standard error is a socket, as under systemd. Returns what arrives there.
    fn log_of_a_restart() -> String {
        let (mut journal, stderr) = UnixStream::pair().unwrap();
        let status = tools::isolated::this_test()
            .stdout(Stdio::null())
            .stderr(OwnedFd::from(stderr))
            .status()
            .unwrap();
        assert!(status.success(), "{status}");
        let mut log = String::new();
        journal.read_to_string(&mut log).unwrap();
        log
    }

    fn daemon() {
        static WRITING: Barrier = Barrier::new(2);
        if let Some(reason) = why() {
            // The write's result can be ignored: if it fails, the test sees an empty log and fails.
            return drop(std::io::stderr().write_all(reason.as_bytes()));
        }
        std::thread::spawn(|| {
            let (mut link, _peer) = UnixStream::pair().unwrap();
            link.set_nonblocking(true).unwrap();
            WRITING.wait();
            loop {
                // Use a vectored write, as TLS does. Unlike `write`, it raises SIGPIPE on a socket that was shut down.
                drop(link.write_vectored(&[IoSlice::new(b"data")]));
            }
        });
        WRITING.wait();
        start_again("it was fenced");
    }

    #[test]
    fn a_restart_survives_threads_that_write_to_sockets_and_keeps_the_log() {
        if tools::isolated::is_inside() {
            return daemon();
        }
        for _ in 0..100 {
            assert_eq!(log_of_a_restart(), "it was fenced");
        }
    }
}
