//! Starting anew in the same process: all sockets and devices close at once, and nothing that hangs is waited for.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// The variable that tells the program why it was started anew.
const WHY: &str = "RINGFENCE_STARTED_AGAIN";

/// Why this process was started anew; `None` when it was not.
pub fn why() -> Option<String> {
    std::env::var(WHY).ok()
}

/// A signal has told the daemon to stop.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// From now on the program ends where it would restart. The new start would not know of the signal.
pub(crate) fn never_again() {
    IS_STOPPING.store(true, Ordering::SeqCst);
}

/// Replaces this program by a new start of it, with the same arguments.
pub fn start_again(reason: &str) -> ! {
    // First of all nobody hears anything more: the kernel may have to wait for a disk before it replaces a program.
    reactor::hang_up();
    if IS_STOPPING.load(Ordering::SeqCst) {
        tracing::warn!(reason, "stopping at once");
        std::process::exit(0);
    }
    tracing::warn!(reason, "restarting");
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program());
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    let error = command.args(arguments).env(WHY, reason).exec();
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
