//! Where the events of a pool go.

use std::sync::Arc;

pub use pool_model::PoolEvent;

/// Where events go. The call must not block and must not call the pool.
pub trait PoolEvents: Send + Sync {
    /// Takes an event.
    fn record(&self, event: PoolEvent);
}

/// Keeps them all, for tests and small tools.
#[derive(Debug, Default)]
pub struct EventList(parking_lot::Mutex<Vec<PoolEvent>>);

impl EventList {
    /// What came so far.
    pub fn all(&self) -> Vec<PoolEvent> {
        self.0.lock().clone()
    }

    /// Whether an event that `is` says yes to has come.
    pub fn any(&self, is: impl FnMut(&PoolEvent) -> bool) -> bool {
        self.0.lock().iter().any(is)
    }
}

impl PoolEvents for EventList {
    fn record(&self, event: PoolEvent) {
        self.0.lock().push(event);
    }
}

impl PoolEvents for Arc<EventList> {
    fn record(&self, event: PoolEvent) {
        self.0.lock().push(event);
    }
}
