//! Operators' commands and the daemon's periodic work.
//!
//! The code is divided into *parts*, such as [`VolumeOps`], each with its own module and private fields. The fields hold the
//! part's own state and the objects that [`wiring`] passed to it. Dependencies between parts have no cycles, and no part can
//! reach [`Operations`].

mod access;
mod backup;
mod checksums;
mod chores;
mod clients;
mod cluster_disks;
mod context;
mod device;
mod disk_health;
mod dispatch;
mod domain;
mod encryption;
mod events;
mod for_cluster;
mod health;
mod idempotency;
mod jobs;
mod keys;
mod opening;
mod pool;
mod progress;
mod quorum;
mod replica;
mod schedule;
mod servers;
mod snapshot;
mod space;
mod status;
mod subjects;
mod tenant;
mod verify;
mod volume;
mod warnings;
mod wiring;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cluster::active::ActiveServer;
use cluster::members::Members;
use credentials::Credentials;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use links::Links;
use portals::Service;
use tenants::Tenants;
use volume_manager::Pool;

use self::access::AccessOps;
use self::backup::BackupOps;
use self::chores::Chores;
use self::device::DeviceOps;
use self::disk_health::DiskHealthOps;
use self::domain::DomainOps;
pub(crate) use self::events::stream_events;
use self::health::HealthOps;
pub(crate) use self::health::since_boot;
use self::idempotency::Receipts;
use self::jobs::JobOps;
use self::keys::KeyOps;
use self::pool::PoolOps;
use self::quorum::QuorumOps;
use self::replica::ReplicaOps;
use self::schedule::ScheduleOps;
use self::snapshot::SnapshotOps;
use self::space::SpaceOps;
use self::status::StatusOps;
use self::tenant::TenantOps;
use self::verify::VerifyOps;
use self::volume::VolumeOps;
use crate::audit::Audit;
use crate::certificates::Certificates;
use crate::locks::ChangeLocks;
use crate::serving::Serving;
use crate::threads::Threads;

/// Handles the requests of operators. It passes each request to the part for its subject, such as `volumes` or `devices`.
pub struct Operations {
    /// The option `serve --wait-for-sites`: guests get no access to replicated volumes until the other site has answered.
    waits_for_sites: bool,
    pub(super) pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    serving: Arc<Serving>,
    pub(super) service: Arc<Service<Disk>>,
    target: Arc<logical_unit::Target<Disk>>,
    domains: Arc<crate::domains::Domains>,
    tenants: Arc<Tenants>,
    links: Arc<Links>,
    credentials: Arc<Credentials>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) servers: Arc<ActiveServer>,
    pub(super) members: Arc<Members>,
    jobs: Arc<JobOps>,
    pub(super) access: Arc<AccessOps>,
    reservations: Arc<KeyOps>,
    volumes: Arc<VolumeOps>,
    snapshots: Arc<SnapshotOps>,
    verification: Arc<VerifyOps>,
    fence_domains: Arc<DomainOps>,
    quorum: Arc<QuorumOps>,
    pub(super) replicas: Arc<ReplicaOps>,
    schedules: Arc<ScheduleOps>,
    tenancy: Arc<TenantOps>,
    disk_health: Arc<DiskHealthOps>,
    pub(super) devices: Arc<DeviceOps>,
    space: Arc<SpaceOps>,
    whole_pool: Arc<PoolOps>,
    pub(super) health: Arc<HealthOps>,
    backups: Arc<BackupOps>,
    chores: Arc<Chores>,
    pub(super) status: Arc<StatusOps>,
    receipts: Receipts,
    /// Set when all volumes are open, and the replica groups are loaded.
    is_open: std::sync::OnceLock<()>,
}

/// Locks `mutex`, and ignores poisoning. That is safe, because each value behind these locks is written in one step, so a panic
/// cannot leave it half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
