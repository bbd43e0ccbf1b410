//! Builds the parts, and gives each what it uses. A part can use only those that are built before it.

use std::sync::{Arc, Mutex};

use api::failure::Failure;
use cluster::active::{ActiveServer, Parts, Start};
use cluster::members::Members;
use cluster::pool_lock::PoolLock;
use daemon_process::timer::Timer;
use disks::device_list::DeviceList;
use disks::disk::Disk;
use monitoring::history::History;
use portals::Service;
use tenants::Tenants;
use volume_manager::Pool;

use super::Operations;
use super::access::AccessOps;
use super::backup::BackupOps;
use super::checksums::ChecksumOps;
use super::chores::Chores;
use super::device::DeviceOps;
use super::disk_health::DiskHealthOps;
use super::domain::DomainOps;
use super::encryption::EncryptionOps;
use super::for_cluster::PoolStorage;
use super::health::HealthOps;
use super::idempotency::Receipts;
use super::jobs::JobOps;
use super::keys::KeyOps;
use super::pool::PoolOps;
use super::quorum::QuorumOps;
use super::replica::ReplicaOps;
use super::schedule::ScheduleOps;
use super::snapshot::SnapshotOps;
use super::space::SpaceOps;
use super::status::StatusOps;
use super::tenant::TenantOps;
use super::verify::VerifyOps;
use super::volume::VolumeOps;
use crate::certificates::Certificates;
use crate::locks::ChangeLocks;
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
        let ThisServer {
            threads,
            opener,
            links,
            alerts,
            credentials,
            data,
            ..
        } = this_server;
        let Units {
            audit,
            target,
            endings,
            domains,
            serving,
        } = units;
        let (state, is_named) = (this_server.state, this_server.args.target_name.is_some());
        let (timer, pool_lock) = (Timer::default(), Arc::new(PoolLock::default()));
        let locks = Arc::new(ChangeLocks::new(&pool_lock));
        let certificates = Arc::new(Certificates::new(this_server.log.clone()));
        let history = Arc::new(History::new(target.watch_units()));
        let tenants = Arc::new(Tenants::new(tenants::Parts {
            history: Arc::clone(&history),
            control: threads.control.clone(),
            pool: Arc::clone(&pool),
            target: Arc::clone(&target),
            service: Arc::clone(&service),
            tokens: Arc::clone(&credentials.tokens),
            log: this_server.log.clone(),
        }));
        tenants.follow()?;
        let for_cluster = Parts {
            state: state.to_owned(),
            target_name: target_name.to_owned(),
            background: threads.background.clone(),
            control: threads.control.clone(),
            heartbeat: threads.heartbeat.clone(),
            opener: Arc::clone(opener),
            links: Arc::clone(links),
            probes: Arc::clone(&this_server.probes),
            credentials: Arc::clone(credentials),
            https: Arc::clone(&this_server.https),
            pool: Arc::clone(&pool),
            pool_lock,
            target: Arc::clone(&target),
            service: Arc::clone(&service),
            domains: Arc::clone(&domains) as Arc<_>,
            log: this_server.log.clone(),
            timer: timer.clone(),
        };
        let servers = ActiveServer::new(for_cluster.clone(), start)?;

        let checksums = ChecksumOps::new(&pool, threads, &locks, &audit, &timer, &domains);
        let verification =
            VerifyOps::new(&pool, threads, &locks, &audit, &timer, state, &checksums);
        let jobs = JobOps::new(&pool, threads, &audit, &endings, &verification);
        let access = AccessOps::new(
            &pool,
            threads,
            &locks,
            &audit,
            target_name,
            &target,
            &serving,
            &service,
            &domains,
            &tenants,
            credentials,
            &certificates,
        );
        let reservations = KeyOps::new(&pool, threads, &locks, &audit, &target, &serving);
        let volumes = VolumeOps::new(
            &pool,
            threads,
            &locks,
            &audit,
            &target,
            &serving,
            &service,
            &domains,
            &tenants,
            &endings,
            &servers,
            &checksums,
            &jobs,
            &access,
            &reservations,
        );
        let snapshots = SnapshotOps::new(
            &pool, threads, &locks, &audit, &timer, &target, &serving, &service, &domains, &volumes,
        );
        let fence_domains = DomainOps::new(
            &pool, threads, &locks, &audit, &target, &serving, &service, &domains, &access,
            &volumes,
        );
        let quorum = QuorumOps::new(&pool, threads, &locks);
        let replicas = ReplicaOps::new(
            &pool,
            threads,
            &locks,
            &audit,
            &timer,
            &target,
            &serving,
            &service,
            &domains,
            credentials,
            &servers,
            &volumes,
            &snapshots,
            &fence_domains,
        );
        let schedules = ScheduleOps::new(
            &pool, threads, &locks, &audit, &timer, &domains, &tenants, &snapshots, &replicas,
        );
        let tenancy = TenantOps::new(
            &pool, threads, &locks, &audit, &serving, &service, &tenants, &endings, &access,
            &volumes, &replicas, &schedules,
        );
        let disk_health = DiskHealthOps::new(&pool, threads, &locks, &audit, &timer, links);
        let encryption = EncryptionOps::new(&pool, threads, &audit, &timer, state, links);
        let devices = DeviceOps::new(
            &pool,
            threads,
            &locks,
            &audit,
            state,
            target_name,
            is_named,
            &serving,
            &domains,
            &tenants,
            opener,
            links,
            &servers,
            &checksums,
            &access,
            &volumes,
            &disk_health,
            &encryption,
            list,
        );
        let space = SpaceOps::new(&pool, threads, &locks, &audit, &timer, &target);
        let whole_pool = PoolOps::new(
            &pool,
            threads,
            &locks,
            &audit,
            &timer,
            state,
            target_name,
            is_named,
            &serving,
            &service,
            &domains,
            &tenants,
            opener,
            links,
            &servers,
            &checksums,
            &volumes,
            &encryption,
            &devices,
            &space,
        );
        let health = HealthOps::new(
            &pool,
            threads,
            &audit,
            &timer,
            state,
            &target,
            &service,
            &tenants,
            alerts,
            credentials,
            &certificates,
            &history,
            &servers,
            &jobs,
            &access,
            &volumes,
            &verification,
            &fence_domains,
            &replicas,
            &schedules,
            &disk_health,
            &encryption,
            &devices,
            &space,
            &whole_pool,
        );
        let backups = BackupOps::new(
            &pool,
            threads,
            &locks,
            &timer,
            target_name,
            is_named,
            &target,
            &service,
            &domains,
            &tenants,
            links,
            credentials,
            &certificates,
            &servers,
            &checksums,
            &jobs,
            &access,
            &reservations,
            &volumes,
            &fence_domains,
            &replicas,
            &schedules,
            &tenancy,
            &encryption,
            &devices,
            &space,
            &whole_pool,
        );
        let chores = Chores::new(
            &pool,
            &locks,
            &timer,
            &serving,
            &domains,
            &servers,
            &jobs,
            &fence_domains,
            &devices,
        );
        let status = StatusOps::new(
            state,
            target_name,
            &service,
            &certificates,
            &servers,
            &access,
            &volumes,
            &fence_domains,
            &health,
            data,
        );

        let storage = PoolStorage {
            pool: Arc::clone(&pool),
            encryption: Arc::clone(&encryption),
            devices: Arc::clone(&devices),
            volumes: Arc::clone(&volumes),
            reservations: Arc::clone(&reservations),
        };
        let members = Members::new(for_cluster, &servers, Box::new(storage));
        Ok(Arc::new(Self {
            waits_for_sites: this_server.args.wait_for_sites,
            receipts: Receipts::new(threads.control.clone(), Arc::clone(&pool)),
            pool,
            threads: threads.clone(),
            locks,
            audit,
            timer,
            serving,
            service,
            tenants,
            links: Arc::clone(links),
            credentials: Arc::clone(credentials),
            certificates,
            servers,
            members,
            jobs,
            access,
            reservations,
            volumes,
            snapshots,
            verification,
            fence_domains,
            quorum,
            replicas,
            schedules,
            tenancy,
            disk_health,
            devices,
            space,
            whole_pool,
            health,
            backups,
            chores,
            status,
        }))
    }
}
