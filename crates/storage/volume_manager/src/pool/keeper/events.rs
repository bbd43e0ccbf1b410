//! Where the events of a pool go.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

pub use pool_model::PoolEvent;

/// How many events are kept for a sink that comes later.
const EARLY: usize = 1000;

/// Passes the events of the keeper and the job engine to the pool's sink.
#[derive(Default)]
pub(in crate::pool) struct Recorder {
    sink: ArcSwapOption<Box<dyn PoolEvents>>,
    /// What happened before there was a sink.
    early: parking_lot::Mutex<Vec<PoolEvent>>,
}

impl Recorder {
    pub(in crate::pool) fn record(&self, event: PoolEvent) {
        tracing::info!(?event, "pool");
        match &*self.sink.load() {
            Some(sink) => sink.record(event),
            None => {
                let mut early = self.early.lock();
                if early.len() < EARLY {
                    early.push(event);
                }
            }
        }
    }

    /// The sink first gets the events that were kept.
    pub(super) fn set_sink(&self, sink: impl PoolEvents + 'static) {
        let sink: Arc<Box<dyn PoolEvents>> = Arc::new(Box::new(sink));
        self.sink.store(Some(sink.clone()));
        let early = std::mem::take(&mut *self.early.lock());
        early.into_iter().for_each(|event| sink.record(event));
    }
}

/// A sink for events. It must not block and must not call the pool.
pub trait PoolEvents: Send + Sync {
    /// Takes an event.
    fn record(&self, event: PoolEvent);
}

/// A sink that keeps all events, for tests and small tools.
#[derive(Debug, Default)]
pub struct EventList(parking_lot::Mutex<Vec<PoolEvent>>);

impl EventList {
    /// The events so far.
    pub fn all(&self) -> Vec<PoolEvent> {
        self.0.lock().clone()
    }

    /// Whether any event so far matches `is`.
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
