//! Finding out that all requests have ended which began before some moment.

use std::sync::{Arc, Weak};

/// Requests hold the epoch in which they began.
#[derive(Default)]
pub(super) struct Epoch(Arc<()>);

/// Some epochs that have been replaced.
#[derive(Clone, Default)]
pub(super) struct Grace(Vec<Weak<()>>);

impl Grace {
    pub(super) fn add(&mut self, epoch: &Epoch) {
        self.join(Grace(vec![Arc::downgrade(&epoch.0)]));
    }

    pub(super) fn join(&mut self, other: Grace) {
        self.0.extend(other.0);
        self.0.retain(|epoch| epoch.strong_count() > 0);
    }

    /// Whether no request holds any of them.
    pub(super) fn is_over(&self) -> bool {
        let is_over = self.0.iter().all(|epoch| epoch.strong_count() == 0);
        // The count is read without an order. What the last request has done must be visible to the caller.
        std::sync::atomic::fence(std::sync::atomic::Ordering::Acquire);
        is_over
    }
}
