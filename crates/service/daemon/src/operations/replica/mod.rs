//! Replication to other sites. The crate `replication` has its rules, and runs on the background reactor.

mod conflicts;
mod describe;
mod directory;
mod drill;
mod forecast;
mod groups;
mod guards;
mod pairing;
mod receiving;
mod roles;
mod sending;
mod services;

use std::sync::Arc;

use api::events::Event;
use api::events::replica::ReplicaEvent;
use api::failure::{Code, Failure};
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use logical_unit::Target;
use replication::{Group, ReplicaError};
use volume_manager::Pool;

pub(super) use self::describe::left_out;
use self::directory::SiteOps;
pub(super) use self::guards::check_not_replica;
use self::services::DaemonServices;
use super::domain::DomainOps;
use super::snapshot::SnapshotOps;
use super::volume::VolumeOps;
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::threads::Threads;

type Replicator = replication::Replicator<Disk, DaemonServices>;

/// Replica groups, and the sites that they go to.
pub(crate) struct ReplicaOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    target: Arc<Target<Disk>>,
    domains: Arc<Domains>,
    volumes: Arc<VolumeOps>,
    snapshots: Arc<SnapshotOps>,
    fence_domains: Arc<DomainOps>,

    pub(super) sites: SiteOps,
    replicator: Arc<Replicator>,
    attempts: sending::Attempts,
}

fn failure(error: ReplicaError) -> Failure {
    match error {
        ReplicaError::NoGroup(_) => Failure::not_found(error.to_string())
            .advise("'ringfence replica list' shows the groups"),
        ReplicaError::Refused { what, advice } => Failure::refused(what).advise(advice),
        ReplicaError::Busy(_) | ReplicaError::Interrupted => {
            Failure::refused(error.to_string()).with_code(Code::TryAgain)
        }
        ReplicaError::Remote(..) | ReplicaError::RefusedFor(..) => {
            Failure::refused(error.to_string())
        }
        ReplicaError::Pool(error) => explain(&error),
        ReplicaError::Invalid(_) | ReplicaError::Unreachable(_) | ReplicaError::Service(_) => {
            Failure::failed(error.to_string())
        }
    }
}

impl ReplicaOps {
    pub(super) fn new(
        context: &Context,
        volumes: &Arc<VolumeOps>,
        snapshots: &Arc<SnapshotOps>,
        fence_domains: &Arc<DomainOps>,
    ) -> Arc<Self> {
        let services = DaemonServices::new(context, volumes, fence_domains);
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            target: Arc::clone(&context.target),
            domains: Arc::clone(&context.domains),
            volumes: Arc::clone(volumes),
            snapshots: Arc::clone(snapshots),
            fence_domains: Arc::clone(fence_domains),
            sites: SiteOps::new(context),
            replicator: Arc::new(Replicator::new(
                Arc::clone(&context.pool),
                reactor::clock(),
                services,
            )),
            attempts: Default::default(),
        })
    }

    fn record_of_replica(&self, event: ReplicaEvent) {
        self.audit.log().record(Event::Replica(event));
        self.timer.wake(Task::Health);
    }

    /// Runs an operation of the replicator.
    fn replicate<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Replicator) -> Result<T, ReplicaError> + Send + 'static,
    ) -> Result<T, Failure> {
        let replicator = Arc::clone(&self.replicator);
        self.threads
            .run(move || async move { Box::pin(work(&replicator)).await })?
            .map_err(failure)
    }

    fn group(&self, name: &str) -> Result<Arc<Group>, Failure> {
        self.replicator.group(name).map_err(failure)
    }

    /// Reloads the paired sites and the replica groups from the pool. A failure is not returned, but stored for the health check.
    pub(super) fn refresh(&self) {
        let read = self
            .sites
            .load()
            .and_then(|()| self.replicate(async |it| it.refresh().await));
        self.sites.note_unreadable(read.err());
    }

    /// Ends the transfers, which would keep the pool from being exported.
    pub(super) fn end_transfers(&self) -> Result<(), Failure> {
        self.replicate(async |it| {
            it.end_transfers().await;
            Ok(())
        })
    }
}
