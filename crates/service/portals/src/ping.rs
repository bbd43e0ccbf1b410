//! Lets another thread make a connection ping its initiator.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use event_listener::{Event, EventListener};

/// Whether a ping is wanted.
#[derive(Default)]
pub(crate) struct PingRequest {
    is_wanted: AtomicBool,
    made: Event,
}

impl PingRequest {
    pub(crate) fn make(&self) {
        self.is_wanted.store(true, SeqCst);
        self.made.notify(usize::MAX);
    }

    /// Returns a listener for new requests. Call it before [`PingRequest::take`], so that no request is missed.
    pub(crate) fn listen(&self) -> EventListener {
        self.made.listen()
    }

    pub(crate) fn take(&self) -> bool {
        self.is_wanted.swap(false, SeqCst)
    }
}
