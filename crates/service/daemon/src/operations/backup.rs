//! `pool backup`: saves the pool's configuration in the form of the requests that would create it again.

mod restore;

use std::sync::{Arc, Mutex};

use api::failure::Failure;
use api::model::DIRTY_LIMIT_BYTES;
use api::names::Grantee;
use api::protocol::{
    BACKUP_FORMAT, BACKUP_VERSION, Backup, BackupDevice, DomainCreate, LayoutName, NewMember,
    OPTIONS_LEFT_OUT, QuorumLocation, Shape, VolumeCreate, VolumeIdentity,
};
use api::time::seconds_text;
use cluster::active::ActiveServer;
use credentials::Credentials;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use fencing::mailbox::MAILBOX_BYTES;
use fencing::{Domain, Method, QuorumPlace};
use links::Links;
use logical_unit::Target;
use portals::Service;
use tenants::Tenants;
use volume_manager::config::{DEFAULT_THIN_CHUNK_BYTES, DeviceRole};
use volume_manager::pool::plan::{self, NewDevices, Plan, Wanted};
use volume_manager::{CreateVolume, DeviceInfo, LayoutRequest, Persist, Pool, VolumeRecord};

use self::restore::quorum_devices;
use super::Operations;
use super::access::{AccessOps, right};
use super::checksums::ChecksumOps;
use super::device::DeviceOps;
use super::domain::DomainOps;
use super::encryption::EncryptionOps;
use super::jobs::JobOps;
use super::keys::KeyOps;
use super::pool::PoolOps;
use super::replica::ReplicaOps;
use super::schedule::ScheduleOps;
use super::space::SpaceOps;
use super::tenant::TenantOps;
use super::volume::VolumeOps;
use super::volume::describe::DeviceNames;
use crate::certificates::Certificates;
use crate::domains::Domains;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::operations::subjects::Subjects;
use crate::threads::Threads;

api::handles! { Operations (self, operator, sink):
    PoolBackup { secrets } => self.backups.pool_backup(secrets),
}

/// Backs up the configuration, and restores it.
pub(crate) struct BackupOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    timer: Timer,
    target_name: String,
    /// Whether the operator has chosen the target name.
    is_named: bool,
    target: Arc<Target<Disk>>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    links: Arc<Links>,
    credentials: Arc<Credentials>,
    certificates: Arc<Certificates>,
    servers: Arc<ActiveServer>,
    checksums: Arc<ChecksumOps>,
    jobs: Arc<JobOps>,
    access: Arc<AccessOps>,
    reservations: Arc<KeyOps>,
    volumes: Arc<VolumeOps>,
    fence_domains: Arc<DomainOps>,
    replicas: Arc<ReplicaOps>,
    schedules: Arc<ScheduleOps>,
    tenancy: Arc<TenantOps>,
    encryption: Arc<EncryptionOps>,
    devices: Arc<DeviceOps>,
    space: Arc<SpaceOps>,
    whole_pool: Arc<PoolOps>,

    /// Allows only one restore at a time, because the pool can reserve space for only one placement plan.
    turn: Mutex<()>,
}

impl BackupOps {
    pub(super) fn new(context: &Context, subjects: &Subjects) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            timer: context.timer.clone(),
            target_name: context.target_name.clone(),
            is_named: context.is_named,
            target: Arc::clone(&context.target),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            links: Arc::clone(&context.links),
            credentials: Arc::clone(&context.credentials),
            certificates: Arc::clone(&context.certificates),
            servers: Arc::clone(&context.servers),
            checksums: Arc::clone(&subjects.checksums),
            jobs: Arc::clone(&subjects.jobs),
            access: Arc::clone(&subjects.access),
            reservations: Arc::clone(&subjects.reservations),
            volumes: Arc::clone(&subjects.volumes),
            fence_domains: Arc::clone(&subjects.fence_domains),
            replicas: Arc::clone(&subjects.replicas),
            schedules: Arc::clone(&subjects.schedules),
            tenancy: Arc::clone(&subjects.tenancy),
            encryption: Arc::clone(&subjects.encryption),
            devices: Arc::clone(&subjects.devices),
            space: Arc::clone(&subjects.space),
            whole_pool: Arc::clone(&subjects.whole_pool),
            turn: Default::default(),
        })
    }

    pub(super) fn pool_backup(&self, secrets: bool) -> Result<Backup, Failure> {
        // These locks keep the pool from being imported or exported, and its fence domains from changing, during the backup.
        let shared = self.locks.shared()?;
        let changing_domains = self.fence_domains.hold_changes();
        let volumes = self.pool.volumes();
        let mut records: Vec<_> = volumes.iter().map(|volume| volume.record()).collect();
        // Leave out views, because a view needs its snapshot, and a backup has no snapshots. Leave out volumes whose image is
        // still being imported, because the import may never complete. Leave out replicas, because the other site creates them.
        records
            .retain(|record| !record.is_view() && !record.incomplete && record.replica.is_none());
        // Sort the volumes without a tenant first, so that a restore creates them first. The LUN of such a volume is also its
        // internal number in the pool, and a tenant's volume could otherwise take that number.
        records.sort_by(|a, b| (a.tenant(), a.public_lun()).cmp(&(b.tenant(), b.public_lun())));
        // List the devices after reading the volume records, so that the list has every device that a record names.
        let infos = lookup::device_infos(&self.pool, &self.threads)?;
        let new_devices = NewDevices::like(&infos);
        let names = infos.iter().map(|info| {
            let name = new_devices.name(info.uuid).unwrap_or(&info.name);
            (info.uuid, name.to_owned())
        });
        let names = DeviceNames(names.collect());
        let mut documents = self.domains.documents();
        documents.retain(|domain| !self.domains.is_changing_sites(domain));
        records.retain(|record| {
            !self
                .pool
                .volume_with(record.uuid)
                .is_some_and(|it| self.domains.is_mailbox(&it))
                || documents.iter().any(|it| it.mailbox == record.uuid)
        });
        // Collect the requests in the order in which a restore plans them: first the volumes, then the mailboxes.
        let (mut requests, mut places) = (Vec::new(), Plan::new());
        let mut describe = |record: &VolumeRecord, size_bytes: u64| {
            let request = CreateVolume {
                size_bytes,
                checksums: Some(record.checksums.is_some()),
                ..new_devices.request(record)
            };
            let volume = self.volume_again(record, &request, &documents);
            places.insert(record.name.clone(), new_devices.places(record));
            requests.push(request);
            volume
        };
        let is_mailbox = |record: &VolumeRecord| documents.iter().any(|d| d.mailbox == record.uuid);
        let volumes = records.iter().filter(|record| !is_mailbox(record));
        let volumes =
            volumes.map(|record| describe(record, record.size_bytes - record.padding_bytes));
        let volumes = volumes.collect();
        let domains = documents.iter().map(|domain| {
            let mailbox = records.iter().find(|record| record.uuid == domain.mailbox);
            DomainCreate {
                mailbox: mailbox.map(|record| Box::new(describe(record, MAILBOX_BYTES))),
                ..self.domain_anew(domain, &names, secrets)
            }
        });
        let domains = domains.collect();
        let (overcommit, warn_at) = self.space.to_back_up()?;
        let dirty_limit = self.whole_pool.dirty_limit_to_back_up()?;
        let mut backup = Backup {
            format: BACKUP_FORMAT.to_owned(),
            version: BACKUP_VERSION,
            target_name: self.target_name.clone(),
            credentials: self.credentials.saved(secrets),
            tenants: self.tenants.saved(secrets),
            repair_after: self.whole_pool.repair_after_to_back_up()?,
            job_limit: super::jobs::chosen_limit(super::jobs::limit_of(&self.pool).limit),
            overcommit,
            warn_at,
            give_up_snapshots: self.space.give_up_to_back_up()?,
            require_encryption: self.encryption.is_required()?,
            checksums: None,
            checksum_cache_bytes: None,
            dirty_limit_bytes: Some(dirty_limit.bytes).filter(|it| *it != DIRTY_LIMIT_BYTES),
            dirty_unlimited: dirty_limit.is_unlimited,
            verify_every: None,
            devices: self.backup_devices(infos)?,
            volumes,
            domains,
            schedules: self.schedules.schedules_to_back_up(&records)?,
            sites: self.replicas.sites.to_back_up(),
            replicas: self.replicas.to_back_up(),
            aliases: self.access.alias_list()?,
            refused_certificates: self.certificates.refused().map_err(Failure::failed)?,
            addresses: self.servers.address_list(),
            https: Some(self.servers.https_show())
                .filter(|it| it.on)
                .map(|it| it.options),
            protected: records
                .iter()
                .filter(|it| it.protected)
                .map(|it| it.name.clone())
                .collect(),
            placement: Plan::new(),
        };
        self.checksums.back_up(&mut backup)?;
        drop((changing_domains, shared));
        record_placement(&mut backup, &requests, &new_devices, places);
        backup.version = backup.lowest_version();
        Ok(backup)
    }

    fn backup_devices(&self, infos: Vec<DeviceInfo>) -> Result<Vec<BackupDevice>, Failure> {
        let entries = self.devices.device_entries();
        let devices = infos
            .into_iter()
            .filter(|info| info.role == DeviceRole::Data);
        let devices = devices.map(|info| {
            let entry = entries.iter().find(|entry| *entry.path == *info.path);
            BackupDevice {
                direct: entry.is_some_and(|entry| entry.direct),
                secret_file: entry.and_then(|entry| entry.secret_file.clone()),
                name: info.name,
                path: info.path.into(),
                size_bytes: info.size_bytes,
                needs_bytes: None,
            }
        });
        Ok(devices.collect())
    }

    /// Returns the request that creates the volume of `record` again. Size, layout and devices come from `request`.
    fn volume_again(
        &self,
        record: &VolumeRecord,
        request: &CreateVolume,
        domains: &[Arc<Domain>],
    ) -> VolumeCreate {
        let unit = self.target.logical_unit(record.lun);
        let mirrors = Some(request.mirrors);
        let shape = match request.layout {
            LayoutRequest::Striped {
                columns,
                stripe_unit_bytes,
            } => Shape {
                layout: Some(LayoutName::Striped),
                columns,
                stripe_unit_bytes,
                mirrors,
            },
            LayoutRequest::Linear => Shape {
                layout: Some(LayoutName::Linear),
                mirrors,
                ..Shape::default()
            },
        };
        // A grant to a fence domain that does not exist has no effect, and a restore would refuse it.
        let grants = record.grants.iter().filter(|(grantee, _)| {
            let domain = Grantee::parse(grantee).domain();
            domain.is_none_or(|name| domains.iter().any(|domain| domain.name == name))
        });
        VolumeCreate {
            name: record.name.clone(),
            size_bytes: request.size_bytes,
            on: request.on.clone(),
            keys_on: request.keys_on.clone(),
            block_size_bytes: record.block_size.bytes(),
            persist_always: record.persist == Persist::Always,
            writes: record.writes.into(),
            shape,
            thin: record.thin.is_some().then_some(true),
            allow_degraded: false,
            chunk_bytes: record
                .thin
                .as_ref()
                .map(|thin| thin.chunk_bytes)
                .filter(|bytes| *bytes != DEFAULT_THIN_CHUNK_BYTES),
            lun: Some(record.public_lun()),
            iops: record.limits.iops.map(Into::into),
            provider_limits: record
                .tenancy
                .and_then(|it| it.provider_limits)
                .map(Into::into),
            rate_bytes_per_second: record.limits.bytes_per_second.map(Into::into),
            labels: record.labels.clone(),
            uuid: None,
            checksums: super::checksums::to_back_up(record, request.mirrors),
            verify_every: match &record.verify {
                Some(verify) => Some(seconds_text(verify.every_s)),
                None => record.pool_verify.is_exempt.then(|| "never".to_owned()),
            },
            identity: Some(VolumeIdentity {
                naa: record.designator_text(),
                serial: record.serial.clone(),
            }),
            // This setting is stored with the keys, so it is unknown while the keys cannot be read.
            registrants: unit
                .filter(|unit| unit.failure().is_none())
                .map(|unit| unit.identity().into()),
            grants: grants
                .map(|(initiator, access)| (initiator.clone(), right(*access)))
                .collect(),
            prefix_grants: record
                .prefix_grants
                .iter()
                .map(|(prefix, access)| (format!("{prefix}*"), right(*access)))
                .collect(),
        }
    }

    /// Returns the request that creates `domain` again. The caller adds the mailbox.
    fn domain_anew(&self, domain: &Domain, names: &DeviceNames, secrets: bool) -> DomainCreate {
        let quorum = domain.quorum.as_ref();
        let mut volumes: Vec<String> = domain
            .volumes
            .iter()
            .map(|volume| lookup::volume_name(&self.pool, *volume))
            .collect();
        volumes.sort();
        let members = domain.members.iter().map(|(name, member)| {
            let methods = member.methods.iter();
            let member = NewMember {
                initiators: member.initiators.iter().cloned().collect(),
                votes: member.votes,
                methods: methods.map(|method| in_words(method, secrets)).collect(),
            };
            (name.clone(), member)
        });
        DomainCreate {
            name: domain.name.clone(),
            volumes,
            quorum: quorum.map(|quorum| match &quorum.place {
                QuorumPlace::Device { device, .. } => QuorumLocation::Device(names.name(*device)),
                QuorumPlace::Server { address, name } => QuorumLocation::Server {
                    address: address.clone(),
                    name: name.clone(),
                },
            }),
            quorum_votes: quorum.and_then(|quorum| quorum.votes),
            prefer: domain.prefer,
            window_ms: Some(domain.window_ms.into()),
            fence_on_preempt: domain.fence_on_preempt,
            mailbox_on: Vec::new(),
            members: members.collect(),
            mailbox: None,
        }
    }
}

/// Records in the backup where the volumes are placed now (`now`), unless the search of a restore would find an equally good
/// placement on the empty devices `new`. Also records the size that a new device needs to hold the same data, if that is more
/// than the size of the device that it replaces.
fn record_placement(backup: &mut Backup, volumes: &[CreateVolume], new: &NewDevices, now: Plan) {
    let quorum = &quorum_devices(backup);
    backup.placement = plan::to_record(Wanted { volumes, quorum }, &new.rooms, now);
    let used = plan::used_bytes(Wanted { volumes, quorum }, &backup.placement);
    for device in &mut backup.devices {
        let used_bytes = used.get(device.name.as_str()).copied().unwrap_or(0);
        let needs_bytes = plan::size_for(used_bytes, device.size_bytes);
        device.needs_bytes = (needs_bytes > device.size_bytes).then_some(needs_bytes);
    }
}

/// Returns a fence method as text for the backup. The options of a fence agent are left out unless `secrets` is set.
fn in_words(method: &Method, secrets: bool) -> String {
    match method {
        Method::Stonith { options, .. } if !secrets && !options.is_empty() => {
            method.public_name() + OPTIONS_LEFT_OUT
        }
        _ => method.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_agents_are_left_out_unless_they_are_asked_for() {
        let told = |text: &str, secrets| in_words(&text.parse().unwrap(), secrets);
        let agent = "stonith:fence_ipmilan?password=a%26b";
        assert_eq!(told(agent, false), "stonith:fence_ipmilan?...");
        assert!(told(agent, false).parse::<Method>().is_err());
        assert_eq!(told(agent, true), agent);
        assert_eq!(told("stonith:x", false), "stonith:x");
        assert_eq!(told("fabric", false), "fabric");
    }
}
