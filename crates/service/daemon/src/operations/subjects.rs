//! Builds the parts of the operations. Each part, such as `VolumeOps` or `DeviceOps`, handles the commands of one subject. A part
//! can use only the parts that are built before it.

use std::sync::{Arc, Mutex};

use disks::device_list::DeviceList;

use super::access::AccessOps;
use super::checksums::ChecksumOps;
use super::context::Context;
use super::device::DeviceOps;
use super::disk_health::DiskHealthOps;
use super::domain::DomainOps;
use super::encryption::EncryptionOps;
use super::jobs::JobOps;
use super::keys::KeyOps;
use super::pool::PoolOps;
use super::quorum::QuorumOps;
use super::replica::ReplicaOps;
use super::schedule::ScheduleOps;
use super::snapshot::SnapshotOps;
use super::space::SpaceOps;
use super::tenant::TenantOps;
use super::verify::VerifyOps;
use super::volume::VolumeOps;

/// The parts of the operations that each handle the commands of one subject, such as volumes or devices. The parts for health,
/// backup, status and periodic work need many subjects, and are built afterwards from these.
pub(super) struct Subjects {
    pub(super) checksums: Arc<ChecksumOps>,
    pub(super) verification: Arc<VerifyOps>,
    pub(super) jobs: Arc<JobOps>,
    pub(super) access: Arc<AccessOps>,
    pub(super) reservations: Arc<KeyOps>,
    pub(super) volumes: Arc<VolumeOps>,
    pub(super) snapshots: Arc<SnapshotOps>,
    pub(super) fence_domains: Arc<DomainOps>,
    pub(super) quorum: Arc<QuorumOps>,
    pub(super) replicas: Arc<ReplicaOps>,
    pub(super) schedules: Arc<ScheduleOps>,
    pub(super) tenancy: Arc<TenantOps>,
    pub(super) disk_health: Arc<DiskHealthOps>,
    pub(super) encryption: Arc<EncryptionOps>,
    pub(super) devices: Arc<DeviceOps>,
    pub(super) space: Arc<SpaceOps>,
    pub(super) whole_pool: Arc<PoolOps>,
}

impl Subjects {
    /// `list` has the devices that the next start opens.
    pub(super) fn new(context: &Context, list: Mutex<DeviceList>) -> Self {
        let checksums = ChecksumOps::new(context);
        let verification = VerifyOps::new(context, &checksums);
        let jobs = JobOps::new(context, &verification);
        let access = AccessOps::new(context);
        let reservations = KeyOps::new(context);
        let volumes = VolumeOps::new(context, &checksums, &jobs, &access, &reservations);
        let snapshots = SnapshotOps::new(context, &volumes);
        let fence_domains = DomainOps::new(context, &access, &volumes);
        let quorum = QuorumOps::new(context);
        let replicas = ReplicaOps::new(context, &volumes, &snapshots, &fence_domains);
        let schedules = ScheduleOps::new(context, &snapshots, &replicas);
        let tenancy = TenantOps::new(context, &access, &volumes, &replicas, &schedules);
        let disk_health = DiskHealthOps::new(context);
        let encryption = EncryptionOps::new(context);
        let devices = DeviceOps::new(
            context,
            &checksums,
            &access,
            &volumes,
            &disk_health,
            &encryption,
            list,
        );
        let space = SpaceOps::new(context);
        let whole_pool = PoolOps::new(context, &checksums, &volumes, &encryption, &devices, &space);
        Self {
            checksums,
            verification,
            jobs,
            access,
            reservations,
            volumes,
            snapshots,
            fence_domains,
            quorum,
            replicas,
            schedules,
            tenancy,
            disk_health,
            encryption,
            devices,
            space,
            whole_pool,
        }
    }
}
