//! A server does not shut down while another one is copying data that only it has. So a rolling reboot stops no volume.

use std::time::{Duration, Instant};

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use api::model::Computer;
use daemon_process::notify::notify;
use daemon_process::signals::{Inbox, Order};
use event_log::writer::EventLog;

/// The longest wait. A resync that is paused or has stalled must not keep a server from ever shutting down.
const PATIENCE: Duration = Duration::from_secs(3600);
/// How long the disks of a server that answers may take to return.
const RETURN_PATIENCE: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How much more time each round of the wait requests from systemd. It equals the unit's `TimeoutStopSec`.
const EXTENSION: Duration = Duration::from_secs(90);

/// Returns when the server `name` may shut down, or when the operator asks a second time. `list` gets the computers from the
/// active server. `expects_resync` covers the time before the pool has taken back the disks of a server that has just started.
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
