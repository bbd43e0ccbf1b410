//! The commands that create, list, grow and delete volumes. The submodules have the other commands for volumes.

mod allocation;
pub(super) mod damage;
pub(super) mod describe;
mod held_luns;
mod layout;
mod map;
mod protect;
mod sanitize;
mod set;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::commands::VolumeList;
use api::events::{Event, Operator};
use api::failure::{Code, Failure};
use api::model::{AccessRight, Volume, verify_period};
use api::names::{Grantee, grantee, owned_name};
use api::protocol::{Growth, VolumeCreate, VolumeIdentity};
use api::size::HumanSize;
use cluster::active::ActiveServer;
use disks::disk::Disk;
use logical_unit::Target;
use monitoring::health::keys_shortage;
use monitoring::job_endings::Endings;
use portals::Service;
use tenants::Tenants;
use uuid::Uuid;
use volume_manager::pool::{
    NewClone, ZeroedFirst, filling, placement, servers, snapshots, transfers,
};
use volume_manager::{CreateVolume, Persist, Pool, PoolError, Volume as PoolVolume};

use self::layout::layout_of;
use super::Operations;
use super::access::{AccessOps, access};
use super::checksums::ChecksumOps;
use super::jobs::JobOps;
use super::keys::KeyOps;
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

/// The end of the advice for a volume that lacks a device.
pub(super) const OR_ALLOW_DEGRADED: &str =
    ", or use --allow-degraded: the volume then gets its missing copies later";

/// Where the data of a new volume comes from.
pub(super) enum Content {
    Zeroes,
    Clone(NewClone),
    Transfer,
}

/// Moves the grants whose names are patterns, such as `iqn.x:*`, from `grants` to `prefix_grants`. The command `grant` interprets
/// such names in the same way. Use this only for the requests of clients. In a backup, a name in `grants` matches only an
/// initiator with exactly that name.
pub(super) fn with_prefixes(mut wanted: VolumeCreate) -> VolumeCreate {
    let is_pattern = |(name, _): &(String, AccessRight)| Grantee::parse(name).is_pattern();
    let (patterns, names): (BTreeMap<_, _>, _) = std::mem::take(&mut wanted.grants)
        .into_iter()
        .partition(is_pattern);
    wanted.grants = names;
    wanted.prefix_grants.extend(patterns);
    wanted
}

/// Adds a warning that explains why the command had to wait until the new space was zeroed, if it had to.
fn with_reason(mut volume: Volume, zeroed_first: Option<ZeroedFirst>) -> Volume {
    volume.zeroed_first = zeroed_first.is_some();
    volume.warnings.extend(
        zeroed_first
            .map(|reason| format!("the new space had to be zeroed first, because {reason}")),
    );
    volume
}

/// Validates a request for a new volume, and converts it to the pool's form. A grant may name a fence domain that does not exist
/// yet. It takes effect when that domain is created.
pub(super) fn new_volume(
    wanted: VolumeCreate,
    luns_held: BTreeSet<u16>,
) -> Result<CreateVolume, Failure> {
    owned_name(&wanted.name).map_err(Failure::usage)?;
    api::labels::check(&wanted.labels).map_err(Failure::usage)?;
    for domain in wanted
        .grants
        .keys()
        .filter_map(|grantee| Grantee::parse(grantee).domain())
    {
        super::tenant::check_same_owner(&wanted.name, domain)?;
    }
    let checked = |grants: &BTreeMap<String, AccessRight>| {
        let grants = grants.iter();
        let grants = grants.map(|(initiator, right)| Ok((grantee(initiator)?, access(*right))));
        grants
            .collect::<Result<BTreeMap<_, _>, String>>()
            .map_err(Failure::usage)
    };
    let identity = wanted.identity.map(|VolumeIdentity { naa, serial }| {
        let naa = naa.strip_prefix("0x").unwrap_or(&naa).to_lowercase();
        volume_manager::VolumeIdentity { naa, serial }
    });
    let limits = api::limits::of_new_volume(wanted.iops, wanted.rate_bytes_per_second)?;
    let provider_limits = wanted
        .provider_limits
        .map(|most| api::limits::of_new_volume(most.iops, most.rate_bytes_per_second))
        .transpose()?;
    Ok(CreateVolume {
        grants: checked(&wanted.grants)?,
        prefix_grants: checked(&wanted.prefix_grants)?,
        name: wanted.name,
        labels: wanted.labels,
        uuid: wanted.uuid,
        limits: limits.within(provider_limits.unwrap_or_default()),
        provider_limits,
        is_mailbox: false,
        is_urgent: false,
        refused_keys: Vec::new(),
        replica: None,
        thin: wanted.thin == Some(true),
        chunk_bytes: wanted.chunk_bytes,
        size_bytes: wanted.size_bytes,
        on: wanted.on,
        inherits_devices: false,
        allow_degraded: wanted.allow_degraded,
        keys_on: wanted.keys_on,
        block_size: wanted.block_size_bytes.try_into().map_err(Failure::usage)?,
        persist: match wanted.persist_always {
            true => Persist::Always,
            false => Persist::Aptpl,
        },
        writes: wanted.writes.into(),
        layout: layout_of(&wanted.shape)?.unwrap_or_default(),
        mirrors: wanted.shape.mirrors.unwrap_or(1),
        lun: wanted.lun,
        luns_held,
        checksums: wanted.checksums,
        verify_every_s: wanted
            .verify_every
            .as_deref()
            .map(verify_period)
            .transpose()
            .map_err(Failure::usage)?
            .flatten(),
        identity,
    })
}

api::handles! { Operations (self, operator, sink):
    VolumeCreate(wanted) => {
        super::access::names::check_new(wanted.grants.keys().chain(wanted.prefix_grants.keys()))?;
        let wanted = with_prefixes(wanted);
        self.volumes.volume_create(wanted, operator)
    },
    VolumeList(wanted) => {
        self.volumes.measure_allocation(None);
        self.volumes.describe_all(&self.volumes.volumes_chosen(wanted)?)
    },
    VolumeShow { name } => self.volumes.volume_show(&name),
    VolumeDelete { name, force, snapshots, newest_snapshot } => self.replicas.prepare_deletion(&name, force).and_then(|()| self.volumes.volume_delete(&name, force, snapshots, newest_snapshot, operator)),
    VolumeGrow { name, growth } => self.volumes.volume_grow(&name, growth, operator),
}

/// Creates, describes, changes and deletes volumes.
pub(crate) struct VolumeOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    target: Arc<Target<Disk>>,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    endings: Arc<Endings>,
    servers: Arc<ActiveServer>,
    checksums: Arc<ChecksumOps>,
    jobs: Arc<JobOps>,
    access: Arc<AccessOps>,
    reservations: Arc<KeyOps>,

    /// LUNs that a new volume must not get.
    pub(super) held_luns: held_luns::HeldLuns,
    allocation: Arc<allocation::Allocation>,
}

impl VolumeOps {
    pub(super) fn new(
        context: &Context,
        checksums: &Arc<ChecksumOps>,
        jobs: &Arc<JobOps>,
        access: &Arc<AccessOps>,
        reservations: &Arc<KeyOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            target: Arc::clone(&context.target),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            endings: Arc::clone(&context.endings),
            servers: Arc::clone(&context.servers),
            checksums: Arc::clone(checksums),
            jobs: Arc::clone(jobs),
            access: Arc::clone(access),
            reservations: Arc::clone(reservations),
            held_luns: Default::default(),
            allocation: Default::default(),
        })
    }

    pub(super) fn volume_create(
        &self,
        wanted: VolumeCreate,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        self.create_volume(wanted, Content::Zeroes, operator)
            .map(|(volume, _)| volume)
    }

    /// Creates a volume. Returns its description and, for [`Content::Transfer`], the ID of the transfer that will fill it.
    pub(super) fn create_volume(
        &self,
        wanted: VolumeCreate,
        content: Content,
        operator: &Operator,
    ) -> Result<(Volume, Option<Uuid>), Failure> {
        self.servers.check_writes(Some(wanted.writes))?;
        let from = match &content {
            Content::Clone(new) => Some(format!("{}@{}", new.volume, new.snapshot)),
            Content::Zeroes | Content::Transfer => None,
        };
        if matches!(content, Content::Transfer)
            && !(wanted.grants.is_empty() && wanted.prefix_grants.is_empty())
        {
            return Err(
                Failure::usage("a volume gets no grants until its image has arrived")
                    .advise("grant it after the transfer"),
            );
        }
        let luns_held = self.luns_held(&wanted.name);
        if let Some(lun) = wanted.lun.filter(|lun| luns_held.contains(lun)) {
            return Err(Failure::wrong_state(format!(
                "LUN {lun} belonged to a deleted volume whose initiators are still logged in: they would mistake the new volume for the \
                 old one"
            ))
            .advise("log them out first ('ringfence session list'), or choose another LUN"));
        }
        let (name, registrants) = (wanted.name.clone(), wanted.registrants);
        let is_default = wanted.shape.mirrors.is_none();
        let mut request = new_volume(wanted.clone(), luns_held)?;
        // A view has no copies of its own, so the tenant's rules for copies and devices do not apply to it.
        let has_rules = !matches!(&content, Content::Clone(new) if new.reader == volume_manager::config::Reader::View);
        let least = if has_rules {
            self.tenants.least_copies_for(&name)
        } else {
            1
        };
        if has_rules && request.on.is_empty() {
            request.on = self.tenants.devices_for(&name)?;
            request.inherits_devices = true;
        }
        if is_default {
            let (pool, on) = (Arc::clone(&self.pool), request.on.clone());
            let usual = self
                .threads
                .run(move || async move { servers::default_mirrors(&pool, &on).await })?;
            request.mirrors = least.max(usual);
        } else if request.mirrors < least && least > 1 {
            return Err(Failure::usage(format!(
                "each volume of this tenant has at least {least} copies"
            ))
            .advise("leave the number of copies out"));
        }
        request.checksums = self.checksums.of_request(&wanted, request.mirrors);
        let follows_pool = request.checksums.is_none() && from.is_none();
        let is_exempt = wanted.verify_every.is_some() && request.verify_every_s.is_none();
        let mut grants = request.grants.clone();
        grants.extend(request.prefix_grants.clone());
        let _changing = self.locks.change_volumes([&*name])?;
        let pool = Arc::clone(&self.pool);
        let asked = request.clone();
        let creating = move || async move {
            match content {
                Content::Zeroes => filling::create(&pool, request)
                    .await
                    .map(|(volume, reason)| (volume, None, reason)),
                Content::Clone(new) => snapshots::create_clone(&pool, request, &new)
                    .await
                    .map(|volume| (volume, None, None)),
                Content::Transfer => transfers::create(&pool, request)
                    .await
                    .map(|(volume, id)| (volume, Some(id), None)),
            }
        };
        let (volume, transfer, zeroed_first) = self
            .threads
            .run(creating)?
            .map_err(|error| self.refusal(&error, asked))?;
        if is_default && has_rules {
            let (pool, new) = (Arc::clone(&self.pool), Arc::clone(&volume));
            let remember = move || async move { servers::remember_like_others(&pool, &new).await };
            if let Err(error) = self.threads.run(remember)? {
                tracing::warn!(volume = name, %error, "the new volume will get a second copy only with 'ringfence pool protect'");
            }
        }
        let served = self.serving.bring_in_line(&volume);
        served.map_err(|failure| {
            Failure::failed(format!(
                "volume {name} was made but cannot be served: {failure}"
            ))
            .advise("restart the daemon, or delete the volume")
        })?;
        self.audit.log().record(Event::VolumeCreated {
            volume: name.clone(),
            lun: volume.record().public_lun(),
            size_bytes: volume.capacity_bytes(),
            thin: volume.record().thin.is_some(),
            from,
            by: operator.clone(),
        });
        for (initiator, access) in grants {
            self.audit.log().record(Event::GrantChanged {
                volume: name.clone(),
                initiator,
                access: access.to_string(),
                by: operator.clone(),
            });
        }
        if let Some(registrants) = registrants {
            self.reservations
                .set_registrants(&name, registrants, operator)?;
        }
        if is_exempt {
            self.checksums.exempt(&name, true)?;
        }
        let mut described = with_reason(self.described(&volume)?, zeroed_first);
        if described.missing_copies > 0 {
            described.warnings.push(format!(
                "the volume has only {} of its {} copies, because a device or a server is down; it gets the rest automatically",
                described.mirrors - described.missing_copies,
                described.mirrors
            ));
        }
        if follows_pool {
            let withheld = self.checksums.withheld_from(&volume.record())?;
            described.warnings.extend(withheld);
        }
        Ok((described, transfer))
    }

    /// Explains why a volume was not created. It advises `--allow-degraded` only if the volume could be placed with that.
    fn refusal(&self, error: &PoolError, mut request: CreateVolume) -> Failure {
        let failure = explain(error);
        let lacks_devices = matches!(
            error,
            PoolError::TooFewDevices { .. }
                | PoolError::Computers { .. }
                | PoolError::DeviceUnusable { .. }
                | PoolError::DeviceMissing { .. }
        );
        if !lacks_devices || request.allow_degraded {
            return failure;
        }
        request.allow_degraded = true;
        // The request for a clone may have no size, because the clone gets that of its snapshot. Use a minimal size for this
        // test.
        request.size_bytes = request.size_bytes.max(4096);
        let pool = Arc::clone(&self.pool);
        match self.threads.run(move || async move { pool.volumes_fit(vec![request]).await.is_ok() }) {
            Ok(true) => failure.advise(format!("bring back the device or server that is down ('ringfence device list'){OR_ALLOW_DEGRADED}")),
            _ => failure,
        }
    }

    pub(super) fn described(&self, volume: &Arc<PoolVolume<Disk>>) -> Result<Volume, Failure> {
        self.measure_allocation(Some(volume));
        let view = self.view(std::slice::from_ref(volume))?;
        let (pool, one) = (Arc::clone(&self.pool), Arc::clone(volume));
        let (shortage, of_disks) = self.threads.run(move || async move {
            let of_disks = placement::placement_warnings(&pool, &one.record()).await;
            (pool.keys_shortage_of(&one).await, of_disks)
        })?;
        let shortage = shortage.filter(|shortage| shortage.full.is_some());
        let warnings = shortage.iter().map(keys_shortage).map(|finding| {
            let advice = finding.advice.unwrap_or_default();
            format!("{}: {advice}", finding.what)
        });
        Ok(Volume {
            warnings: warnings.chain(of_disks).collect(),
            ..self.describe_volume(volume, &view)
        })
    }

    fn volumes_chosen(&self, wanted: VolumeList) -> Result<Vec<Arc<PoolVolume<Disk>>>, Failure> {
        let uuid = wanted
            .uuid
            .as_deref()
            .map(|text| Uuid::parse_str(text.trim()))
            .transpose();
        let uuid =
            uuid.map_err(|error| Failure::usage(format!("the UUID is not valid: {error}")))?;
        let mut volumes = self.volumes_listed(wanted.tenant.as_deref());
        volumes.retain(|volume| {
            uuid.is_none_or(|uuid| uuid == volume.uuid() || uuid == volume.record().public_uuid())
                && wanted
                    .label
                    .as_ref()
                    .is_none_or(|label| api::labels::matches(&volume.record().labels, label))
        });
        api::page::page(
            volumes,
            |volume| volume.record().name.clone(),
            wanted.after.as_deref(),
            wanted.limit,
        )
    }

    /// All volumes, or those of one tenant in the order of their LUNs.
    pub(super) fn volumes_listed(&self, tenant: Option<&str>) -> Vec<Arc<PoolVolume<Disk>>> {
        let mut volumes = self.pool.volumes();
        if tenant.is_some() {
            volumes.retain(|volume| volume.record().tenant() == tenant);
            volumes.sort_by_key(|volume| volume.record().public_lun());
        }
        volumes
    }

    pub(super) fn volume_list(&self) -> Result<Vec<Volume>, Failure> {
        self.describe_all(&self.pool.volumes())
    }

    fn describe_all(&self, volumes: &[Arc<PoolVolume<Disk>>]) -> Result<Vec<Volume>, Failure> {
        let view = self.view(volumes)?;
        let described = volumes.iter().map(|v| self.describe_volume(v, &view));
        Ok(described.collect())
    }

    pub(super) fn volume_show(&self, name: &str) -> Result<Volume, Failure> {
        let volume = lookup::volume_or_store(&self.pool, name)?;
        self.described(&volume)
    }

    pub(super) fn volume_delete(
        &self,
        name: &str,
        force: bool,
        with_snapshots: bool,
        newest_seen: Option<String>,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let held = self.serving.hold_named(name)?;
        let volume = held.volume();
        self.of_no_domain(volume)?;
        let record = volume.record();
        let newest = record.snapshots.last().map(|it| it.uuid.to_string());
        if newest_seen.is_some() && newest_seen != newest {
            let changed = format!("the snapshots of volume {name} have changed; list them again");
            return Err(Failure::refused(changed).with_code(Code::TryAgain));
        }
        let deletable = snapshots::check_deletion(&self.pool, &record, with_snapshots);
        deletable.map_err(|error| explain(&error.into()))?;
        let used = self.access.who_uses(volume);
        if !force && let Some(failure) = used.refusal(name) {
            return Err(failure);
        }
        // Block guest I/O and check again, because a guest may have begun to use the volume since the first check. Ignore an
        // error of `close_data`: it means that the volume is not served anyway.
        let closed = (!force).then(|| volume.close_data());
        if !force && let Some(failure) = self.access.who_uses(volume).refusal(name) {
            return Err(failure);
        }
        let _acting = self.audit.acting(name, operator);
        let ids = || -> BTreeSet<u64> {
            let sessions = self.service.sessions().into_iter();
            let sessions = sessions.filter(|it| !it.discovery);
            sessions.map(|it| it.id).collect()
        };
        let (earlier, mut users) = (ids(), self.sessions_of(volume));
        held.withdraw()?;
        drop(closed);
        // Sessions that logged in while the volume was being withdrawn may have seen it too.
        users.extend(ids().difference(&earlier));
        // Hold the LUN before deleting the volume, so that no new volume can take it in between.
        self.held_luns.hold(
            (
                volume.record().tenant().map(str::to_owned),
                volume.record().public_lun(),
            ),
            users,
        );
        let pool = Arc::clone(&self.pool);
        let owned = name.to_owned();
        let deleted = self
            .threads
            .run(move || async move { pool.volume_delete_with(&owned, with_snapshots).await })?;
        let followed = held.bring_in_line();
        if let Err(error) = deleted {
            let failure = explain(&error);
            return Err(match followed {
                Ok(_) => failure,
                Err(again) => failure.advise(format!(
                    "the volume is still there but not served ({again}): restart the daemon"
                )),
            });
        }
        self.endings.renamed(name, "");
        for snapshot in &record.snapshots {
            self.audit.log().record(Event::SnapshotDeleted {
                volume: name.to_owned(),
                snapshot: snapshot.name.clone(),
                by: operator.clone(),
            });
        }
        self.audit.log().record(Event::VolumeDeleted {
            volume: name.to_owned(),
            forced: used.refusal(name).is_some(),
            by: operator.clone(),
        });
        Ok(())
    }

    /// Fails if the volume is in a fence domain, or is the mailbox of one.
    pub(super) fn of_no_domain(&self, volume: &PoolVolume<Disk>) -> Result<(), Failure> {
        let Some(domain) = self.domains.of_volume(volume.uuid()) else {
            return Ok(());
        };
        let (name, domain) = (volume.record().name.clone(), &domain.name);
        Err(if self.domains.is_mailbox(volume) {
            Failure::refused(format!(
                "volume {name} is the mailbox of fence domain {domain}"
            ))
            .with_code(Code::InUse)
            .advise(format!(
                "it is deleted with the domain: {}",
                advice::command!("domain delete {}", domain)
            ))
        } else {
            Failure::wrong_state(format!("volume {name} is in fence domain {domain}")).advise(
                format!(
                    "remove it from the domain first: {}",
                    advice::command!("domain volume remove {} {}", domain, name)
                ),
            )
        })
    }

    /// Reopens the volumes that have a fault, and serves those that work again. Call this after a device has returned.
    pub(super) fn serve_what_can_be(&self) -> Result<(), Failure> {
        // Reopen the stores before the volumes. If a guest's write had to wait for a snapshot store that is still unavailable,
        // the volume would lose its snapshots.
        let mut volumes = self.pool.volumes_and_stores();
        volumes.sort_by_key(|volume| !volume.is_store());
        for mut volume in volumes {
            if volume.fault().is_some() {
                let _held = (!volume.is_store()).then(|| self.serving.hold(Arc::clone(&volume)));
                let (pool, name) = (Arc::clone(&self.pool), volume.record().name.clone());
                let opened = self
                    .threads
                    .run(move || async move { pool.volume_reopen(&name).await })?;
                volume = opened.map_err(|error| explain(&error))?;
            }
            // Check every volume, and not only those that were reopened above. The pool may have reopened others automatically,
            // and their logical units must be updated too.
            if !volume.is_store()
                && volume.record().replica.is_none()
                && !self.serving.serves(&volume)
            {
                let done = self.serving.bring_in_line(&volume)?;
                self.serving.tell(&volume, done);
            }
        }
        Ok(())
    }

    pub(super) fn volume_grow(
        &self,
        name: &str,
        growth: Growth,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let volume = lookup::volume(&self.pool, name)?;
        super::replica::check_not_replica(&volume, "grow it")?;
        let before = volume.capacity_bytes();
        let size_bytes = match growth {
            Growth::To(size_bytes) => size_bytes,
            Growth::By(more_bytes) => before
                .checked_add(more_bytes)
                .ok_or_else(|| Failure::usage("a volume can be at most 16 EiB"))?,
        };
        if size_bytes <= before {
            return Err(Failure::refused(format!(
                "volume {name} already has {}, and {} is not larger",
                HumanSize(before),
                HumanSize(size_bytes)
            ))
            .with_code(Code::NotLarger)
            .advise("a volume can only grow; +SIZE grows it by SIZE"));
        }
        let pool = Arc::clone(&self.pool);
        let (owned, record) = (name.to_owned(), volume.record());
        let grown = self
            .threads
            .run(move || async move { filling::grow(&pool, &owned, size_bytes).await })?;
        if let Err(PoolError::NoSpace { .. }) = grown {
            let is_needed = |device| {
                let mut plexes = record.plexes.iter();
                plexes.any(|plex| plex.is_attached() && plex.is_on(device))
            };
            let devices = lookup::device_infos(&self.pool, &self.threads)?;
            if let Some(out) = devices.iter().find(|it| !it.online && is_needed(it.uuid)) {
                return Err(Failure::wrong_state(format!(
                    "volume {name} cannot grow, because its device {} is out of use",
                    out.name
                ))
                .advise("if the volume has another copy, repeat the command in a few seconds; otherwise bring the device back"));
            }
        }
        let zeroed_first = grown.map_err(|error| explain(&error))?;
        // Look the volume up again, because it may have been reopened meanwhile.
        let volume = lookup::volume(&self.pool, name)?;
        if let Err(failure) = self.serving.bring_in_line(&volume) {
            // The volume has grown despite this error. The chores update its logical unit later.
            tracing::warn!(volume = name, %failure, "a change to the volume could not be applied to the iSCSI target");
        }
        self.audit.log().record(Event::VolumeGrown {
            volume: name.to_owned(),
            size_bytes: volume.capacity_bytes(),
            by: operator.clone(),
        });
        Ok(with_reason(self.described(&volume)?, zeroed_first))
    }
}
