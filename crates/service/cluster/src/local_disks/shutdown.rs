//! Delays the shutdown of a server while another server is resyncing data that only this one has. Rebooting the servers one after
//! the other then leaves no volume without a current copy.

use std::time::{Duration, Instant};

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use api::model::Computer;
use daemon_process::notify::notify;
use daemon_process::signals::{Inbox, Order};
use event_log::writer::EventLog;

/// The longest wait. A resync that is paused or has stalled must not keep a server from ever shutting down.
const PATIENCE: Duration = Duration::from_secs(3600);
/// How long a shutdown waits for an expected resync to begin. The pool must first take back the disks of the server that has
/// returned.
const RETURN_PATIENCE: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How much more time each round of the wait requests from systemd. It equals the unit's `TimeoutStopSec`.
const EXTENSION: Duration = Duration::from_secs(90);

/// Returns when the server `name` may shut down, or at a second request to stop. `list` gets the computers from the active
/// server, which marks those that are the source of a resync. `expects_resync` says that such a resync will begin once the pool
/// has taken back the disks of a server that has just started.
pub fn wait_for_resync(
    name: &str,
    list: impl Fn() -> Result<Vec<Computer>, Failure>,
    expects_resync: impl Fn() -> bool,
    signals: &mut Inbox,
    log: &EventLog,
) {
    let began = Instant::now();
    let is_source = || {
        began.elapsed() < RETURN_PATIENCE && expects_resync()
            || list().is_ok_and(|all| all.iter().any(|it| it.name == name && it.resync_source))
    };
    if !is_source() {
        return;
    }
    let event = ServerEvent::ShutdownWaits {
        computer: name.to_owned(),
    };
    tracing::warn!(
        "{event}; 'ringfence job list' shows the progress, and a second SIGTERM stops it now"
    );
    let status = format!(
        "STATUS={event}\nEXTEND_TIMEOUT_USEC={}",
        EXTENSION.as_micros()
    );
    log.record(Event::Server(event));
    let deadline = began + PATIENCE;
    while Instant::now() < deadline {
        notify(&status);
        if matches!(signals.next_within(LOOK_EVERY), Some(Order::Stop(_))) || !is_source() {
            return;
        }
    }
}
