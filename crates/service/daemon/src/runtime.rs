//! Lets the SCSI target spawn tasks and use timers on the reactors.

use std::time::{Duration, Instant};

use logical_unit::{LocalFuture, Runtime};
use reactor::{sleep, spawn_detached};

/// Spawns tasks and runs timers on the reactor of the calling thread.
pub struct Reactors;

impl Runtime for Reactors {
    fn spawn(&self, future: LocalFuture) {
        // The task keeps running without a handle.
        spawn_detached(future);
    }

    fn sleep(&self, duration: Duration) -> LocalFuture {
        Box::pin(sleep(duration))
    }

    fn now(&self) -> Instant {
        Instant::now()
    }
}
