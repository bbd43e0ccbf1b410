//! The engine, and the handle through which the owner of a job talks to it.

mod job;
mod permit;
mod run;

use std::sync::Arc;
use std::time::Duration;

use block::Clock;
use parking_lot::Mutex;
use pool_model::PoolEvent;
use uuid::Uuid;

use crate::model::{Listed, Spec};
use crate::registry::{Identity, Registry};

pub use job::{Job, JobGuard};
pub use permit::{Hold, Permit};
pub use run::Ran;

/// How many jobs run at a time, unless an operator sets another limit.
pub const DEFAULT_LIMIT: usize = 4;

/// The jobs of one pool. Clones are the same engine.
#[derive(Clone)]
pub struct Engine(Arc<Shared>);

struct Shared {
    clock: Clock,
    record: Box<dyn Fn(PoolEvent) + Send + Sync>,
    registry: Mutex<Registry>,
}

impl Engine {
    /// An engine without jobs. `record` gets the events of all jobs, and must not block.
    pub fn new(clock: Clock, record: impl Fn(PoolEvent) + Send + Sync + 'static) -> Engine {
        Engine(Arc::new(Shared {
            clock,
            record: Box::new(record),
            registry: Mutex::new(Registry::new(DEFAULT_LIMIT)),
        }))
    }

    /// Registers a job. If a job with this ID is registered, it is returned with its settings unchanged.
    pub fn register(&self, spec: Spec) -> Job {
        self.handle(&self.change(|registry, now| registry.register(spec, now)))
    }

    /// The registered job with this ID.
    pub fn job(&self, id: Uuid) -> Option<Job> {
        self.0.registry.lock().find(id).map(|it| self.handle(it))
    }

    /// All registered jobs, in the order in which they get places.
    pub fn jobs(&self) -> Vec<Job> {
        let registry = self.0.registry.lock();
        registry.all().map(|it| self.handle(it)).collect()
    }

    /// The registered jobs of a volume, oldest first.
    pub fn jobs_of(&self, volume: Uuid) -> Vec<Job> {
        let registry = self.0.registry.lock();
        let jobs = registry.of_volume(volume);
        jobs.map(|it| self.handle(it)).collect()
    }

    /// Decides at one instant which jobs of a list run, and which wait for a place. Other states stay as they are.
    pub fn settle(&self, jobs: Vec<Listed<'_>>) {
        self.change(|registry, now| {
            registry.places.advance(now);
            registry.settle(jobs, now);
        });
    }

    /// How many jobs run at a time.
    pub fn limit(&self) -> usize {
        self.0.registry.lock().places.limit()
    }

    /// Sets how many jobs run at a time, at least one. Jobs beyond the limit are queued after their current pieces.
    pub fn set_limit(&self, limit: usize) {
        self.change(|registry, now| registry.places.set_limit(limit, now));
    }

    /// While the engine is closed, every job gets [`Stopped::Ended`](crate::Stopped::Ended) in place of a permit.
    pub fn set_closed(&self, is_closed: bool) {
        self.change(|registry, _| registry.set_closed(is_closed));
    }

    fn handle(&self, identity: &Arc<Identity>) -> Job {
        Job::new(self.clone(), identity.clone())
    }

    fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Changes the registry, wakes the jobs that this affects, and records the events.
    fn change<T>(&self, change: impl FnOnce(&mut Registry, Duration) -> T) -> T {
        let mut registry = self.0.registry.lock();
        let result = change(&mut registry, self.0.clock.now());
        registry.wake_affected();
        let events = std::mem::take(&mut registry.events);
        drop(registry);
        events.into_iter().for_each(&self.0.record);
        result
    }
}
