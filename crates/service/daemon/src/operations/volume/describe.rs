//! Volumes as the command line shows them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::failure::Failure;
use api::model::{
    Job, JobKind, JobStatus, LayoutName, Origin, Plex, PlexStatus, Quorum, Registrants, Rollback,
    VerifySchedule, Volume, VolumeChecksums, VolumeHealth, VolumeSnapshots, VolumeState,
};
use api::size::HumanSize;
use disks::disk::Disk;
use portals::SessionInfo;
use uuid::Uuid;
use volume_manager::config::{PlexLayout, PlexState, VolumeRecord};
use volume_manager::page_store::{ReplicaHealth, ReplicaInfo};
use volume_manager::pool::jobs::{self, PlexInfo};
use volume_manager::pool::{block_checksums, devices, integrity, snapshots, thin};
use volume_manager::{Awaited, Volume as PoolVolume};

use super::VolumeOps;
use crate::lookup;
use crate::threads::Threads;

/// The names of the devices, by UUID. A device that is not in the map is shown by its UUID.
#[derive(Clone, Debug, Default)]
pub(in crate::operations) struct DeviceNames(pub(in crate::operations) HashMap<Uuid, String>);

impl DeviceNames {
    /// Reads the device names from the pool. This runs on the control reactor, because the commands of fence domains need the
    /// names too, and must not wait for background work.
    pub(in crate::operations) fn read(
        pool: &Arc<volume_manager::Pool<Disk>>,
        threads: &Threads,
    ) -> Result<Self, Failure> {
        let pool = Arc::clone(pool);
        let states = threads.on_control(move || async move { devices::states(&pool).await })?;
        let named = states.into_iter().map(|state| (state.uuid, state.name));
        Ok(Self(named.collect()))
    }

    /// The name of one device.
    pub(in crate::operations) fn name(&self, device: Uuid) -> String {
        self.0
            .get(&device)
            .cloned()
            .unwrap_or_else(|| device.to_string())
    }

    /// Returns the names of `devices` in the given order, without duplicates.
    pub(in crate::operations) fn names(
        &self,
        devices: impl IntoIterator<Item = Uuid>,
    ) -> Vec<String> {
        let mut seen: Vec<String> = Vec::new();
        for device in devices {
            let name = self.name(device);
            if !seen.contains(&name) {
                seen.push(name);
            }
        }
        seen
    }
}

/// The health of the copies of a volume's keys.
#[derive(Clone, Debug)]
struct KeyCopies {
    /// How many copies are current and on a device in use, out of how many.
    quorum: Quorum,
    /// What is wrong with the other copies, if there are any.
    behind: Option<String>,
}

/// The state of the pool's devices, sessions and jobs at one moment. It is collected once, and then used to describe several
/// volumes. It has nothing to do with the view of a snapshot.
pub(in crate::operations) struct View {
    pub(in crate::operations) devices: DeviceNames,
    sessions: Vec<SessionInfo>,
    /// The job of each volume, by volume name.
    jobs: BTreeMap<String, Job>,
    /// The copies of each volume, by volume name.
    plexes: BTreeMap<String, Vec<PlexInfo>>,
    /// The health of each volume's keys, by volume name. Volumes whose keys cannot be read are missing.
    keys: BTreeMap<String, KeyCopies>,
    /// Why devices are out of use or cannot be read, by name.
    away: BTreeMap<String, String>,
    /// Why a part of a slab cannot be read, by the slab's number.
    lost_slabs: BTreeMap<u16, String>,
    /// The period of the pool's schedule of verifications.
    verify_every_s: Option<u64>,
}

impl VolumeOps {
    /// Collects the state that is needed to describe `volumes`.
    pub(in crate::operations) fn view(
        &self,
        volumes: &[Arc<PoolVolume<Disk>>],
    ) -> Result<View, Failure> {
        let pool = &self.pool;
        // This runs for each volume that is created or changed, so it must not iterate over all volumes of the pool. It does no
        // I/O and runs on the caller's thread, so that listing thousands of volumes blocks no reactor.
        let (states, unreadable, jobs, plexes, keys) = futures_lite::future::block_on(async {
            let states = devices::states(pool).await;
            let away = states.iter().filter(|state| state.unusable.is_some());
            // Do not say why the device is out of use, because the description of the device shows that.
            let away: BTreeMap<Uuid, String> = away
                .map(|state| (state.uuid, format!("device {} is out of use", state.name)))
                .collect();
            let mut keys = BTreeMap::new();
            for volume in volumes {
                let record = volume.record();
                let Ok(region) = volume.private_region() else {
                    continue;
                };
                let copies = region.health().await;
                let bad: Vec<String> = copies
                    .iter()
                    .filter_map(|copy| what_ails(copy, &record, &away))
                    .collect();
                let (of, current) = (copies.len(), copies.len() - bad.len());
                let behind = (!bad.is_empty()).then(|| {
                    let why = bad.join("; ");
                    format!("{current} of {of} copies of the keys are good: {why}")
                });
                let quorum = Quorum::new(current, of);
                keys.insert(record.name.clone(), KeyCopies { quorum, behind });
            }
            let plexes = jobs::plexes_of(pool, volumes).await;
            let names = volumes.iter().map(|volume| volume.record().name.clone());
            let plexes: BTreeMap<String, Vec<PlexInfo>> = names.zip(plexes).collect();
            let unreadable = devices::unreadable(pool).await;
            (
                states,
                unreadable,
                jobs::of_volumes(pool, volumes).await,
                plexes,
                keys,
            )
        });
        let names = states.iter().map(|state| (state.uuid, state.name.clone()));
        let devices = DeviceNames(names.collect());
        // If a volume has two jobs, show the first. The order is reversed, because the last entry wins in the map.
        let jobs = self.jobs.describe_jobs(jobs).into_iter().rev();
        let unreadable = unreadable
            .into_iter()
            .map(|name| (name.clone(), format!("device {name} cannot be read")));
        let unusable = states
            .into_iter()
            .filter_map(|state| Some((state.name, state.unusable?)));
        let away = unreadable.chain(unusable).collect();
        Ok(View {
            verify_every_s: futures_lite::future::block_on(block_checksums::settings(pool))
                .verify_every_s,
            lost_slabs: self.lost_slabs(volumes, &away),
            devices,
            sessions: self.service.sessions(),
            jobs: jobs.map(|job| (job.volume.clone(), job)).collect(),
            plexes,
            keys,
            away,
        })
    }

    /// The slabs of these volumes that have no working copy of some data, and why.
    fn lost_slabs(
        &self,
        volumes: &[Arc<PoolVolume<Disk>>],
        away: &BTreeMap<String, String>,
    ) -> BTreeMap<u16, String> {
        let slabs = volumes
            .iter()
            .flat_map(|volume| thin::slabs_read_by(&self.pool, &volume.record()));
        let slabs = BTreeMap::from_iter(slabs.map(|slab| (slab.lun(), slab)));
        let slabs = Vec::from_iter(slabs.into_values());
        let plexes = futures_lite::future::block_on(jobs::plexes_of(&self.pool, &slabs));
        let lost = slabs.iter().zip(plexes).filter_map(|(slab, plexes)| {
            let plexes = Vec::from_iter(plexes.into_iter().map(|plex| describe_plex(plex, away)));
            let why = what_is_lost(slab, &plexes)?;
            Some((slab.lun(), format!("{}: {why}", slab.record().name)))
        });
        lost.collect()
    }

    /// Returns why a part of the volume's data cannot be read, or `None` if all of it can. For a thin volume each slab is
    /// checked, because each slab has its own copies.
    fn loss(&self, volume: &PoolVolume<Disk>, plexes: &[Plex], view: &View) -> Option<String> {
        let record = volume.record();
        let slabs = thin::data_slabs(&self.pool, &record);
        match slabs.is_empty() {
            false => slabs
                .iter()
                .find_map(|slab| view.lost_slabs.get(&slab.lun()).cloned()),
            true => what_is_lost(volume, plexes),
        }
    }

    /// Describes the volume's verification schedule: its own, or else the pool's if that covers the volume.
    fn schedule_of(
        &self,
        volume: &PoolVolume<Disk>,
        checksums: Option<&VolumeChecksums>,
        view: &View,
    ) -> Option<VerifySchedule> {
        let record = volume.record();
        let (every_s, last_ms) = match &record.verify {
            Some(own) => (own.every_s, own.last_ms),
            None => {
                let has_work = record.plexes.len() > 1 || checksums.is_some();
                let is_covered =
                    has_work && crate::operations::verify::pool_schedule::follows_pool(&record);
                let every_s = view.verify_every_s.filter(|_| is_covered)?;
                // The pool's schedule verifies each slab of a thin volume separately, so show the time of the slab that was
                // verified longest ago.
                let slabs = thin::slabs_read_by(&self.pool, &record);
                let oldest = slabs.iter().map(|it| it.record().pool_verify.last_ms).min();
                (every_s, oldest.unwrap_or(record.pool_verify.last_ms))
            }
        };
        let size_bytes = volume.capacity_bytes();
        Some(VerifySchedule {
            every_s,
            last: last_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()),
            checksummed_bytes: checksums
                .map_or(0, |it| size_bytes.saturating_sub(it.unprotected_bytes)),
            of_pool: record.verify.is_none(),
        })
    }

    pub(in crate::operations) fn describe_volume(
        &self,
        volume: &PoolVolume<Disk>,
        view: &View,
    ) -> Volume {
        let record = volume.record();
        let unit = self
            .target
            .logical_unit(volume.lun())
            .filter(|_| !volume.is_store());
        let fault = volume.fault();
        let fault = fault.or_else(|| unit.as_ref().and_then(|unit| unit.failure()));
        let keys = view.keys.get(&record.name).filter(|_| fault.is_none());
        let keys_behind = keys.and_then(|keys| keys.behind.clone());
        let refusing = volume
            .writes_refused()
            .map(|reason| format!("writes are refused: {reason}"));
        let awaited = volume.awaited();
        let halted = view.jobs.get(&record.name).and_then(halted_resync);
        let plexes = view.plexes.get(&record.name).into_iter().flatten();
        let plexes: Vec<Plex> = plexes
            .cloned()
            .map(|plex| describe_plex(plex, &view.away))
            .collect();
        let waiting = awaited.map(|awaited| waits(&awaited, &plexes));
        let settled = || {
            plexes
                .iter()
                .filter(|plex| plex.state != PlexStatus::Filling)
        };
        // Take the layout from the first copy that is not being filled. All such copies have the same layout.
        let main = settled().next().or(plexes.first());
        let mut status = self.pool.origin_status(volume);
        let zeroing = status
            .take_if(|_| record.zeroing().is_some())
            .map(|status| api::model::Zeroing {
                done_bytes: status.filled_bytes,
                total_bytes: status.total_bytes,
                trouble: status.trouble,
            });
        let origin = status.map(|status| Origin {
            snapshot: status
                .source
                .map(|(volume, snapshot)| format!("{volume}@{snapshot}")),
            view: record.is_view(),
            trouble: status.trouble,
        });
        let is_good = |plex: &&Plex| plex.state != PlexStatus::Detached && plex.reason.is_none();
        let (good, copies) = (settled().filter(is_good).count(), settled().count());
        // `remembered_copies` is how many copies the volume had before a server was removed. Count at most two of them as wanted,
        // because the pool may have been reduced to two servers on purpose. A third copy counts as missing only once a job to add
        // it is queued.
        let wanted_copies = record
            .queued_copies()
            .max(record.resume.remembered_copies.min(2));
        let missing_copies = wanted_copies.saturating_sub(copies);
        let copies = copies + missing_copies;
        let missing = (missing_copies > 0)
            .then(|| format!("it has yet to get {missing_copies} of its {copies} copies"));
        // If copies of both the keys and the data are bad, mention both. The volume's `reason` would otherwise name only the
        // keys, although the data matters more.
        let keys_behind = keys_behind.map(|keys| match good < copies {
            true => format!("{good} of {copies} copies of the data and {keys}"),
            false => keys,
        });
        let lost = self
            .loss(volume, &plexes, view)
            .or_else(|| Some(thin::trouble(&self.pool, volume)?.reason))
            .or_else(|| origin.as_ref()?.trouble.clone())
            .or_else(|| zeroing.as_ref()?.trouble.clone());

        let domain = self.domains.of_volume(volume.uuid());
        let sessions = view.sessions.iter();
        let usage = volume.thin_usage();
        let mut state = integrity::of(&self.pool, volume);
        let damaged = match &mut state {
            Some(state) => std::mem::take(&mut state.damaged),
            None => integrity::damage_of(&self.pool, volume),
        };
        let checksums = state.map(VolumeChecksums::from);
        Volume {
            name: record.name.clone(),
            lun: record.public_lun(),
            iops: record.limits.iops.map(Into::into),
            provider_limits: record
                .provider_limits()
                .filter(|it| !it.is_empty())
                .map(Into::into),
            rate_bytes_per_second: record.limits.bytes_per_second.map(Into::into),
            uuid: record.uuid.to_string(),
            naa: record.designator_text(),
            serial: record.serial.clone(),
            state: if fault.is_none() {
                VolumeState::Online
            } else {
                VolumeState::NotServed
            },
            health: if fault.is_some() {
                VolumeHealth::NotServed
            } else if lost.is_some() {
                VolumeHealth::Failed
            } else if good < copies
                || refusing.is_some()
                || waiting.is_some()
                || keys_behind.is_some()
                || halted.is_some()
            {
                VolumeHealth::Degraded
            } else if settled().any(|plex| plex.stale_bytes > 0) {
                VolumeHealth::Resync
            } else {
                VolumeHealth::Good
            },
            writes_refused: refusing.is_some() && fault.is_none() && lost.is_none(),
            reason: fault
                .or(lost)
                .or(refusing)
                .or(waiting)
                .or(keys_behind)
                .or(halted)
                .or(missing),
            rolled_back: record.rolled_back.is_some(),
            keys_doubtful: record.keys_doubtful,
            chunks_lost: record
                .rolled_back
                .as_ref()
                .is_some_and(|it| it.slabs && it.devices.is_empty()),
            sanitize_percent: unit.as_ref().and_then(|unit| unit.sanitize_percent()),
            sanitize_failed: unit.as_ref().is_some_and(|unit| unit.has_sanitize_failed()),
            keys_lost: unit
                .as_ref()
                .is_some_and(|unit| unit.has_lost_information()),
            size_bytes: volume.capacity_bytes(),
            allocated_bytes: match &usage {
                Some(usage) => usage.mapped_bytes,
                None => self.allocation.of(record.uuid),
            },
            thin: record.thin.is_some(),
            chunk_bytes: record.thin.as_ref().map(|thin| thin.chunk_bytes),
            used_bytes: usage.as_ref().and_then(|it| it.mapped_bytes),
            shared_bytes: usage
                .as_ref()
                .and_then(|it| Some(it.shared_bytes?.min(it.mapped_bytes?))),
            block_size_bytes: record.block_size.bytes(),
            layout: main.map_or(LayoutName::Linear, |plex| plex.layout),
            columns: main.map_or(1, |plex| plex.columns),
            stripe_unit_bytes: main.and_then(|plex| plex.stripe_unit_bytes),
            mirrors: copies,
            missing_copies,
            persist: record.persist.into(),
            writes: record.writes.into(),
            in_use_by: unit.iter().flat_map(|unit| unit.users()).collect(),
            registrants: unit.map_or(Registrants::Session, |unit| unit.identity().into()),
            devices: once(settled().flat_map(|plex| plex.devices.clone())),
            on: view
                .devices
                .names(record.lasting_placement().iter().copied()),
            keys_on: view
                .devices
                .names(record.keys.iter().map(|replica| replica.extent.device)),
            keys: keys.map(|keys| keys.quorum),
            sessions: sessions
                .filter(|s| lookup::may_use(&self.target, volume, s))
                .count(),
            job: view.jobs.get(&record.name).cloned(),
            mailbox: self.domains.is_mailbox(volume),
            fenced: domain
                .as_ref()
                .map(|domain| domain.state.fenced.keys().cloned().collect())
                .unwrap_or_default(),
            domain: domain.map(|domain| domain.name.clone()),
            plexes,
            snapshots: self.describe_snapshots(volume),
            labels: record.labels.clone(),
            protected: record.protected,
            last_verified: crate::operations::verify::last_verified(&self.pool, &record),
            origin,
            zeroing,
            zeroed_first: false,
            log_wait_percent: volume.thin().log_wait_percent(),
            replica_of: record.replica.as_ref().map(|it| it.site.clone()),
            receiving: record.incomplete || volume.is_receiving(),
            verify: self.schedule_of(volume, checksums.as_ref(), view),
            checksums,
            damaged,
            store_of: self
                .pool
                .owner_of(volume)
                .map(|owner| owner.record().name.clone()),
            warnings: Vec::new(),
        }
    }
}

/// Why a part of a thick volume or of a slab cannot be read.
fn what_is_lost(volume: &PoolVolume<Disk>, plexes: &[Plex]) -> Option<String> {
    let settled = plexes
        .iter()
        .filter(|plex| plex.state != PlexStatus::Filling);
    no_whole_copy(settled).or_else(|| partly_unavailable(volume, plexes))
}

/// Returns a reason if every copy has a problem, so that some data cannot be read. The reason comes from the copy that is still
/// attached: the pool never detaches the last one.
fn no_whole_copy<'a>(mut copies: impl Iterator<Item = &'a Plex> + Clone) -> Option<String> {
    let last = copies
        .clone()
        .find(|plex| plex.state == PlexStatus::Attached)?;
    let why = last.reason.as_ref()?;
    let all = copies.all(|plex| plex.reason.is_some());
    all.then(|| format!("no copy of the data is complete: {why}"))
}

/// Returns a reason if some data cannot be read although a copy works. That happens when the working copy is incomplete, and the
/// copy with the missing data is unusable.
fn partly_unavailable(volume: &PoolVolume<Disk>, plexes: &[Plex]) -> Option<String> {
    let attached = || plexes.iter().filter(|it| it.state != PlexStatus::Detached);
    let why = attached().find_map(|plex| plex.reason.as_ref())?;
    let working = attached().filter(|plex| plex.reason.is_none());
    let bytes = volume
        .mirror()
        .bytes_missing_in_all(working.filter_map(|plex| plex.uuid.parse().ok()));
    (bytes > 0).then(|| {
        format!(
            "no working copy has {} of the data: {why}",
            HumanSize(bytes)
        )
    })
}

/// Returns a message that names the device for which writes are waiting, and says what to do.
fn waits(awaited: &Awaited, plexes: &[Plex]) -> String {
    let mut copies = plexes.iter();
    let copy = copies.find(|copy| copy.uuid == awaited.plex.to_string());
    let devices = copy.map_or_else(
        || "a device of one of its slabs".to_owned(),
        |copy| copy.devices.join(" or "),
    );
    format!(
        "writes are waiting for {devices}, which does not answer, because the other copy failed ({}): check the path to it, or mark it as \
         failed with 'ringfence device fail'",
        awaited.error
    )
}

/// What is wrong with a copy of the keys.
fn what_ails(
    copy: &ReplicaInfo,
    record: &VolumeRecord,
    away: &BTreeMap<Uuid, String>,
) -> Option<String> {
    let mut places = record.keys.iter();
    let place = places.find(|replica| replica.uuid == copy.uuid);
    let away = place.and_then(|replica| away.get(&replica.extent.device));
    match (&copy.health, away) {
        (_, Some(why)) => Some(why.clone()),
        (ReplicaHealth::Current, None) => None,
        (ReplicaHealth::Stale(_), None) if copy.device.is_none() => {
            Some("the copy on a device that has returned is not repaired yet".to_owned())
        }
        (ReplicaHealth::Stale(why), None) => Some(format!("device {}: {why}", copy.device_name)),
    }
}

/// Returns a message if `job` is a resync that is paused or stalled.
fn halted_resync(job: &Job) -> Option<String> {
    match (job.job, job.state) {
        (JobKind::Resync, JobStatus::Paused) => Some(format!(
            "the resync is paused; '{}' resumes it",
            advice::command!("job resume {}", job.volume)
        )),
        (JobKind::Resync, JobStatus::Stalled) => Some(format!(
            "the resync cannot continue: {}",
            job.reason.as_deref().unwrap_or("the reason is not known")
        )),
        _ => None,
    }
}

fn once(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = Vec::new();
    for name in names {
        if !seen.contains(&name) {
            seen.push(name);
        }
    }
    seen
}

fn describe_plex(plex: PlexInfo, away: &BTreeMap<String, String>) -> Plex {
    // Check the devices of an attached copy too, because the last copy stays attached even if its devices fail.
    let why = || plex.devices.iter().find_map(|device| away.get(device));
    let (state, reason) = match plex.state {
        PlexState::Detached { reason } => (PlexStatus::Detached, Some(reason)),
        PlexState::Attached if plex.fresh => (PlexStatus::Filling, why().cloned()),
        PlexState::Attached => (PlexStatus::Attached, why().cloned()),
    };
    let (layout, stripe_unit_bytes) = match plex.layout {
        PlexLayout::Linear => (LayoutName::Linear, None),
        PlexLayout::Striped { stripe_unit_bytes } => (LayoutName::Striped, Some(stripe_unit_bytes)),
    };
    let stale_bytes = plex.stale_bytes.min(plex.size_bytes);
    Plex {
        plex: plex.position,
        uuid: plex.uuid.to_string(),
        state,
        reason,
        layout,
        columns: plex.columns,
        stripe_unit_bytes,
        devices: plex.devices,
        stale_bytes,
        synced_percent: Job::percent(plex.size_bytes - stale_bytes, plex.size_bytes),
    }
}

impl VolumeOps {
    pub(super) fn describe_snapshots(&self, volume: &PoolVolume<Disk>) -> Option<VolumeSnapshots> {
        let record = volume.record();
        if record.snapshots.is_empty() {
            return None;
        }
        let status = snapshots::status(&self.pool, volume);
        let lost = record.snapshots.iter().filter(|it| !it.is_good());
        // While a volume receives an image, its record also names a snapshot to roll back to in case the transfer is aborted. Do
        // not show that as a rollback in progress.
        let rollback = record
            .rollback_source()
            .filter(|_| !volume.is_receiving())
            .map(|source| {
                let loss = source
                    .state
                    .loss()
                    .map(|why| format!("the snapshot is lost, because {why}"));
                Rollback {
                    snapshot: source.name.clone(),
                    done_bytes: status.restored_bytes,
                    stalled: loss.or(status.stall).or(volume.fault()),
                }
            });
        Some(VolumeSnapshots {
            count: record.snapshots.len(),
            lost: lost.map(|it| it.name.clone()).collect(),
            store_bytes: status.store_bytes,
            free_bytes: status.free_bytes,
            reserved_bytes: status.reserved_bytes,
            trouble: status.trouble,
            shortage: status.shortage,
            rollback,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_writes_wait_for_has_the_name_of_its_device() {
        let plex = |position: u128, device: &str| Plex {
            plex: 0,
            uuid: Uuid::from_u128(position).to_string(),
            state: PlexStatus::Attached,
            reason: None,
            layout: LayoutName::Linear,
            columns: 1,
            stripe_unit_bytes: None,
            devices: vec![device.to_owned()],
            stale_bytes: 0,
            synced_percent: 100,
        };
        let awaited = Awaited {
            plex: Uuid::from_u128(2),
            error: "device d1: write failed".to_owned(),
        };
        let said = waits(&awaited, &[plex(1, "d1"), plex(2, "d2")]);
        assert!(said.starts_with("writes are waiting for d2,"), "{said}");
    }
}
