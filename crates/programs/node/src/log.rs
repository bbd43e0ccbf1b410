//! Messages for the journal and for systemd.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Logs with the priority `LOG_ERR`.
pub fn error(text: &str) {
    line(3, text);
}

/// Logs with the priority `LOG_WARNING`.
pub fn warning(text: &str) {
    line(4, text);
}

/// Logs with the priority `LOG_NOTICE`.
pub fn notice(text: &str) {
    line(5, text);
}

/// Logs with the priority `LOG_INFO`.
pub fn info(text: &str) {
    line(6, text);
}

/// Writes to standard error. The journal reads the priority from a prefix (sd-daemon(3)).
fn line(priority: u8, text: &str) {
    if std::env::var_os("JOURNAL_STREAM").is_some() {
        eprintln!("<{priority}>{text}");
    } else {
        eprintln!("{text}");
    }
}

/// Sends a state to systemd (sd_notify(3)), if it is listening. A failure is ignored.
pub fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(hidden) => SocketAddr::from_abstract_name(hidden),
        None => SocketAddr::from_pathname(&name),
    };
    let sent = address
        .and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        warning(&format!(
            "cannot send {state:?} to the service manager: {error}"
        ));
    }
}
