//! The role of this server in its pool, for the whole process.
//!
//! [`ServerRole`] is the state machine that decides, and does no I/O. This module keeps the one instance that all threads share.
//! It also carries out the one action that cannot wait: the restart of a fenced server. [`standby`](crate::standby) carries out
//! the steps of a takeover, and the daemon closes the pool for a handover.

mod machine;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use daemon_process::restart;
use parking_lot::Mutex;

pub use machine::{Action, Due, Input, ServerRole};

static ROLE: Mutex<ServerRole> = Mutex::new(ServerRole::new());

/// Passes an input to this server's role, and returns what the caller must do next.
pub fn handle(input: Input) -> Option<Action> {
    ROLE.lock().handle(input, reactor::now())
}

/// Handles a device that has refused this server. In a shared pool, this restarts the daemon and does not return.
pub fn device_lost(device: &dyn Display) {
    if handle(Input::DeviceLost) == Some(Action::RestartAtOnce) {
        restart::start_again(&format!(
            "this server no longer holds {device}: another server has taken it, or the device has lost its reservation"
        ));
    }
}

/// Restarts this server as a standby, because it may no longer serve the pool. It sends no more answers and writes nothing more.
pub fn fenced(reason: &str) -> ! {
    handle(Input::Fenced);
    restart::start_again(reason)
}
