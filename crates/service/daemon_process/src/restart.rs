//! Restarting in the same process: all sockets and devices close at once, and nothing that hangs is waited for.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use host::restart_mark::RestartMark;

/// The variable that tells the program why it was restarted.
const WHY: &str = "RINGFENCE_STARTED_AGAIN";

/// Why this process was restarted; `None` when it was not.
pub fn why() -> Option<String> {
    std::env::var(WHY).ok()
}

/// The variable that is set after the restart that ends the import of a pool.
const AFTER_IMPORT: &str = "RINGFENCE_STARTED_AFTER_IMPORT";
static ENDS_IMPORT: AtomicBool = AtomicBool::new(false);

/// The next restart ends the import of a pool.
pub fn note_import() {
    ENDS_IMPORT.store(true, Ordering::SeqCst);
}

/// Whether this process was restarted after [`note_import`].
pub fn follows_import() -> bool {
    std::env::var_os(AFTER_IMPORT).is_some()
}

/// What makes commands wait for a restart of this daemon.
static MARK: OnceLock<RestartMark> = OnceLock::new();

/// This process is the daemon of `state`. Unless it has restarted itself, a mark that is set there was left behind.
pub fn keep_mark_in(state: &Path) {
    MARK.get_or_init(|| RestartMark::of(state));
    if why().is_none() {
        end_wait();
    }
}

/// A restart has been decided, so commands wait from now on. With `resumes`, they wait until this daemon serves its pool again.
pub fn announce(resumes: bool) {
    if let Some(Err(error)) = MARK.get().map(|mark| mark.set(resumes)) {
        tracing::warn!(%error, "commands cannot be made to wait for the restart");
    }
}

/// The daemon answers commands as a standby. They keep waiting if it is about to take its own pool back.
pub fn stands_by() {
    if !MARK.get().is_some_and(RestartMark::resumes) {
        end_wait();
    }
}

/// Commands no longer wait: the daemon answers them, or it ends.
pub fn end_wait() {
    if let Some(Err(error)) = MARK.get().map(RestartMark::remove) {
        tracing::warn!(%error, "the mark of the restart cannot be removed");
    }
}

/// A signal has told the daemon to stop.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// From now on the program ends where it would restart. The new start would not know of the signal.
pub(crate) fn never_again() {
    IS_STOPPING.store(true, Ordering::SeqCst);
}

/// The sockets are being shut down.
static IS_RESTARTING: AtomicBool = AtomicBool::new(false);

/// During a restart only this module logs. All listeners and links would report the errors that the restart causes.
pub(crate) fn allows_log_of(target: &str) -> bool {
    target == module_path!() || !IS_RESTARTING.load(Ordering::SeqCst)
}

/// Replaces this program by a new start of it, with the same arguments.
pub fn start_again(reason: &str) -> ! {
    IS_RESTARTING.store(true, Ordering::SeqCst);
    // First of all nobody hears anything more: the kernel may have to wait for a disk before it replaces a program.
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
    // Whoever supervises the daemon starts it.
    tracing::error!(%error, "the program cannot be restarted");
    std::process::abort()
}

/// Where this program is; after an upgrade its successor.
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
            // An error here shows as an empty log.
            return drop(std::io::stderr().write_all(reason.as_bytes()));
        }
        std::thread::spawn(|| {
            let (mut link, _peer) = UnixStream::pair().unwrap();
            link.set_nonblocking(true).unwrap();
            WRITING.wait();
            loop {
                // As TLS writes. Unlike `write`, this raises SIGPIPE on a socket that was shut down.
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
