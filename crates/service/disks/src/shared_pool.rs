//! Whose the devices are.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use daemon_process::restart;

/// Whether this daemon is a head, which falls silent when another one has taken its devices.
#[derive(Debug, Default)]
pub struct SharedPool {
    is_head: AtomicBool,
}

impl SharedPool {
    /// It is a head from now on, or no more.
    pub fn set(&self, is_head: bool) {
        self.is_head.store(is_head, Ordering::SeqCst);
    }

    /// A device is not taken any more by this daemon. A head is over then: it says nothing to anybody, closes
    /// all it has, and stands by.
    pub fn lost(&self, device: &dyn Display) {
        if self.is_head.load(Ordering::SeqCst) {
            restart::start_again(&format!(
                "this server no longer holds {device}: another server has taken it, or the device has lost its reservation"
            ));
        }
    }
}
