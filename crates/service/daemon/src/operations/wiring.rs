//! Builds [`Operations`] in three steps: the shared objects in [`Context`], then the handlers for each subject in [`Subjects`],
//! and then the handlers that concern the whole pool, such as health and backup.

use std::sync::{Arc, Mutex};

use api::failure::Failure;
use cluster::active::Start;
use cluster::members::Members;
use disks::device_list::DeviceList;
use disks::disk::Disk;
use portals::Service;
use volume_manager::Pool;

use super::Operations;
use super::backup::BackupOps;
use super::chores::Chores;
use super::context::Context;
use super::for_cluster::PoolStorage;
use super::health::HealthOps;
use super::idempotency::Receipts;
use super::status::StatusOps;
use super::subjects::Subjects;
use crate::this_server::ThisServer;
use crate::units::Units;

impl Operations {
    /// Builds all parts for an open pool. No periodic work runs yet.
    pub(crate) fn new(
        this_server: &ThisServer,
        pool: Arc<Pool<Disk>>,
        units: Units,
        service: Arc<Service<Disk>>,
        target_name: &str,
        start: Start,
        list: Mutex<DeviceList>,
    ) -> Result<Arc<Self>, Failure> {
        let (context, for_cluster) =
            Context::new(this_server, pool, units, service, target_name, start)?;
        let subjects = Subjects::new(&context, list);
        let health = HealthOps::new(&context, &subjects);
        let storage = PoolStorage {
            pool: Arc::clone(&context.pool),
            encryption: Arc::clone(&subjects.encryption),
            devices: Arc::clone(&subjects.devices),
            volumes: Arc::clone(&subjects.volumes),
            reservations: Arc::clone(&subjects.reservations),
        };
        Ok(Arc::new(Self {
            waits_for_sites: this_server.args.wait_for_sites,
            backups: BackupOps::new(&context, &subjects),
            chores: Chores::new(&context, &subjects),
            status: StatusOps::new(&context, &subjects, &health, &this_server.data),
            health,
            is_open: Default::default(),
            members: Members::new(for_cluster, &context.servers, Box::new(storage)),
            receipts: Receipts::new(context.threads.control.clone(), Arc::clone(&context.pool)),

            pool: context.pool,
            threads: context.threads,
            locks: context.locks,
            audit: context.audit,
            timer: context.timer,
            serving: context.serving,
            service: context.service,
            target: context.target,
            domains: context.domains,
            tenants: context.tenants,
            links: context.links,
            credentials: context.credentials,
            certificates: context.certificates,
            servers: context.servers,

            verification: subjects.verification,
            jobs: subjects.jobs,
            access: subjects.access,
            reservations: subjects.reservations,
            volumes: subjects.volumes,
            snapshots: subjects.snapshots,
            fence_domains: subjects.fence_domains,
            quorum: subjects.quorum,
            replicas: subjects.replicas,
            schedules: subjects.schedules,
            tenancy: subjects.tenancy,
            disk_health: subjects.disk_health,
            devices: subjects.devices,
            space: subjects.space,
            whole_pool: subjects.whole_pool,
        }))
    }
}
