//! The facts that repair is decided by, gathered from the pool and from the volumes that do not rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::JobState;
use pool_config::{ChecksumArea, DeviceRole, Job, Plex, RepairRecord, VolumeRecord};
use pool_model::HumanSize;
use pool_model::repair::{RepairState, VolumeRepair};
use uuid::Uuid;
use volume::Volume;

use super::decide::{Case, Down, Fit, Lost, Policy, RepairVerdict, Repairing, decide};
use super::job::repair_targets;
use crate::pool::keeper::DeviceView;
use crate::pool::{Feature, Pool, jobs, servers};

/// The time until the copies on a locked device are rebuilt.
const UNTIL_UNLOCKED: Duration = Duration::MAX;

/// The same for a device whose server is in maintenance.
const UNTIL_BACK: Duration = Duration::from_secs(u64::MAX);

/// The pool at one moment.
pub(super) struct Survey<D> {
    pub(super) pool: Uuid,
    pub(super) record: RepairRecord,
    pub(super) policy: Policy,
    /// The data devices that are failed or missing.
    pub(super) down: BTreeMap<Uuid, Down>,
    /// The devices that are only waiting to be unlocked.
    locked: BTreeSet<Uuid>,
    /// The devices of a server that is in maintenance.
    maintained: BTreeSet<Uuid>,
    /// How much longer each device may take to follow the other disks of its server.
    awaited: BTreeMap<Uuid, Duration>,
    /// Bytes that are free for data on devices that can be used.
    pub(super) free_bytes: u64,
    snapshot: DeviceView<D>,
    /// The devices that new data can go to, and their free bytes.
    usable: Vec<Uuid>,
    room: BTreeMap<Uuid, u64>,
}

/// A volume that has lost a copy or is being repaired.
pub(super) struct Subject<D> {
    pub(super) volume: Arc<Volume<D>>,
    /// The plex that is to be replaced; nil once there is a job.
    pub(super) plex: Uuid,
    case: Case,
    needed_bytes: u64,
    /// Why its last start failed, or why its job has stalled.
    problem: String,
}

impl<D: BlockDevice> Survey<D> {
    /// Until the first of a plex's devices that are down is due; `None` when none is down.
    fn left(&self, plex: &Plex) -> Option<Duration> {
        let after = self.record.after.delay().unwrap_or(Duration::MAX);
        let left = |device: Uuid| {
            let down = self.down.get(&device)?;
            Some(match self.locked.contains(&device) {
                true => UNTIL_UNLOCKED,
                false if self.maintained.contains(&device) => UNTIL_BACK,
                false => down
                    .left(after)
                    .max(self.awaited.get(&device).copied().unwrap_or_default()),
            })
        };
        plex.extents().filter_map(|e| left(e.device)).min()
    }

    /// Whether a volume has a copy on a device that is down.
    pub(super) fn has_lost_copy(&self, record: &VolumeRecord) -> bool {
        record.plexes.iter().any(|plex| self.left(plex).is_some())
    }

    fn works(&self, plex: &Plex) -> bool {
        plex.is_attached() && self.snapshot.plex_unusable(plex).is_none()
    }

    /// Whether the replacement of a plex may fit, and the bytes that it needs. Only placing it gives a definite answer.
    fn fit(&self, record: &VolumeRecord, plex: &Plex) -> (Fit, u64) {
        let moved = plex.columns.iter().map(|column| {
            let lost = column
                .extents
                .iter()
                .filter(|e| self.down.contains_key(&e.device));
            lost.map(|extent| extent.length_bytes).sum::<u64>()
        });
        let moved: Vec<u64> = moved.filter(|bytes| *bytes > 0).collect();
        let area = plex.checksums.as_ref().filter(|_| !moved.is_empty());
        let needed_bytes = moved.iter().sum::<u64>() + area.map_or(0, ChecksumArea::length_bytes);
        let from: Vec<Uuid> = self.down.keys().copied().collect();
        let targets = repair_targets(record, plex, &from, &self.usable, &self.snapshot.computers);
        let room: u64 = targets
            .iter()
            .filter_map(|device| self.room.get(device))
            .sum();
        let fit = if targets.len() < moved.len() {
            Fit::NoDevice
        } else if room < needed_bytes {
            Fit::NoRoom
        } else {
            Fit::Fits
        };
        (fit, needed_bytes)
    }

    /// A volume as an operator sees it.
    pub(super) fn describe(&self, subject: &Subject<D>, verdict: RepairVerdict) -> VolumeRepair {
        let record = subject.volume.record();
        let state = match (verdict, subject.case) {
            (RepairVerdict::Stay(state), _) => state,
            (_, Case::Repairing(job)) => job.state,
            (_, Case::Lost(_)) => RepairState::Queued,
        };
        let named = record
            .placement
            .iter()
            .filter_map(|device| self.snapshot.records.get(device));
        let named: Vec<&str> = named.map(|device| device.name.as_str()).collect();
        let confined = match record.placement.is_empty() {
            true => String::new(),
            false => format!(
                " (it is confined to {}; see --on in `ringfence volume set --help`)",
                named.join(", ")
            ),
        };
        let is_locked = matches!(subject.case, Case::Lost(lost) if lost.left == UNTIL_UNLOCKED);
        let is_maintained = matches!(subject.case, Case::Lost(lost) if lost.left == UNTIL_BACK);
        let reason = match state {
            RepairState::Waiting if is_maintained => "its server is in maintenance".to_owned(),
            RepairState::Waiting if is_locked => {
                "its device is locked, and is used again once it is unlocked".to_owned()
            }
            RepairState::Waiting => "its device may still come back".to_owned(),
            RepairState::Queued => "it is waiting for its turn".to_owned(),
            RepairState::Running => "the copy is being rebuilt".to_owned(),
            RepairState::Paused => "an operator paused the job".to_owned(),
            RepairState::Off => "automatic repair is off".to_owned(),
            RepairState::Suspended => "automatic repair is suspended".to_owned(),
            RepairState::Cancelled => "an operator cancelled the job".to_owned(),
            RepairState::OldServer => "a server is too old for automatic repair".to_owned(),
            RepairState::NoQuorum => "the pool's configuration has no quorum".to_owned(),
            RepairState::Busy => "the volume has another job".to_owned(),
            RepairState::BlockedByJob => {
                "the volume has another job, which is paused or stalled".to_owned()
            }
            RepairState::NoSource => "no complete copy is left to rebuild from".to_owned(),
            RepairState::NoDevice => {
                format!("no other device is allowed to hold the copy{confined}")
            }
            RepairState::NoRoom => format!(
                "the allowed devices have no room for {} and a log{confined}",
                HumanSize(subject.needed_bytes)
            ),
            RepairState::Stalled | RepairState::Failed => subject.problem.clone(),
        };
        VolumeRepair {
            volume: record.name.clone(),
            state,
            reason,
            starts_in: match subject.case {
                Case::Lost(lost)
                    if state == RepairState::Waiting && !is_locked && !is_maintained =>
                {
                    Some(lost.left)
                }
                _ => None,
            },
            needed_bytes: subject.needed_bytes,
        }
    }
}

/// Whether the copies on a device are rebuilt elsewhere if it stays as it is.
pub(super) fn is_down<D: BlockDevice>(
    pool: &Pool<D>,
    snapshot: &DeviceView<D>,
    device: Uuid,
) -> bool {
    snapshot.unusable(device).is_some() || pool.keeper.is_idle_and_left_out(device)
}

/// The pool now; `None` when there is none. It costs the same however many volumes there are.
pub(super) async fn survey<D: BlockDevice>(pool: &Pool<D>) -> Option<Survey<D>> {
    let snapshot = pool.device_view().await;
    let inner = pool.inner.lock().await;
    let store = inner.config.as_ref()?;
    let config = store.config();
    let record = RepairRecord::of(config);
    let works = |device: &Uuid| inner.is_usable(*device) && !pool.keeper.is_left_out(*device);
    let current: BTreeSet<Uuid> = store.current_on();
    let has_quorum =
        2 * current.iter().filter(|device| works(device)).count() > store.health().len();
    let now = pool.clock.now();
    let data = snapshot
        .records
        .values()
        .filter(|device| device.role == DeviceRole::Data);
    let down = data.filter(|device| is_down(pool, &snapshot, device.uuid));
    let down: BTreeMap<Uuid, Down> = down
        .map(|device| {
            let known = pool.keeper.device(device.uuid);
            let seen = now.saturating_sub(known.downtime.since.unwrap_or(now));
            let before = known.downtime.before;
            (device.uuid, Down { before, seen })
        })
        .collect();
    let (mut usable, mut room) = (Vec::new(), BTreeMap::new());
    if !down.is_empty() {
        usable = inner.data_devices(&[]).ok()?;
        usable.retain(works);
        let free = inner.space.free_bytes(config).ok()?;
        let free = free
            .into_iter()
            .filter(|(device, _)| usable.contains(device));
        room = free.map(|(device, free)| (device, free.for_data)).collect();
    }
    let locked = pool.keeper.repair_memory().locked.clone();
    let maintained = pool.keeper.repair_memory().maintained.clone();
    let awaited = config
        .devices
        .values()
        .map(|it| (it.uuid, servers::awaited_for(pool, it)));
    Some(Survey {
        awaited: awaited.collect(),
        maintained,
        locked,
        pool: config.pool.uuid,
        policy: Policy {
            job_limit: jobs::limit(pool),
            is_on: record.after.delay().is_some(),
            is_suspended: record.suspended_at_s.is_some(),
            is_understood: pool.may_write(Feature::AutomaticRepair),
            has_quorum: has_quorum && !pool.keeper.config_is_lost(),
        },
        record,
        down,
        free_bytes: room.values().sum(),
        snapshot,
        usable,
        room,
    })
}

/// The volumes that repair is concerned with, by LUN, and what is to be done for each. None of them rests.
pub(super) fn verdicts<D: BlockDevice>(
    pool: &Pool<D>,
    survey: &Survey<D>,
) -> Vec<(Subject<D>, RepairVerdict)> {
    let volumes = pool.awake_volumes().into_iter();
    let served = volumes.filter(|volume| volume.fault().is_none());
    let subjects: Vec<Subject<D>> = served
        .filter_map(|volume| {
            let record = volume.record();
            match &record.job {
                Some(job) if job.repair => repairing(pool, survey, volume, &record, job),
                _ => lost(pool, survey, volume, &record),
            }
        })
        .collect();
    let cases: Vec<Case> = subjects.iter().map(|subject| subject.case).collect();
    subjects
        .into_iter()
        .zip(decide(survey.policy, &cases))
        .collect()
}

fn repairing<D: BlockDevice>(
    pool: &Pool<D>,
    survey: &Survey<D>,
    volume: Arc<Volume<D>>,
    record: &VolumeRecord,
    job: &Job,
) -> Option<Subject<D>> {
    let plex = |list: &[Uuid]| record.plexes.iter().find(|plex| list.contains(&plex.uuid));
    let (old, new) = (plex(&job.retire)?, plex(&job.fresh)?);
    let is_complete =
        |plex: &Plex| survey.works(plex) && volume.mirror().stale_count(plex.uuid) == 0;
    let info = jobs::job_info(pool, &survey.snapshot.records, &volume, record)?;
    let (state, problem) = match info.state {
        JobState::Running | JobState::Queued { .. } => (RepairState::Running, String::new()),
        JobState::Paused => (RepairState::Paused, String::new()),
        JobState::Stalled { reason, .. } => (RepairState::Stalled, reason),
    };
    let case = Case::Repairing(Repairing {
        state,
        old_is_complete: is_complete(old),
        new_is_complete: is_complete(new),
        // One that is still attached holds the only copy of something.
        new_is_lost: !new.is_attached() && survey.left(new) == Some(Duration::ZERO),
    });
    Some(Subject {
        volume,
        plex: Uuid::nil(),
        case,
        needed_bytes: 0,
        problem,
    })
}

fn lost<D: BlockDevice>(
    pool: &Pool<D>,
    survey: &Survey<D>,
    volume: Arc<Volume<D>>,
    record: &VolumeRecord,
) -> Option<Subject<D>> {
    // An operator's job is responsible for the plexes that it adds and removes.
    let in_job = |plex: &Plex| {
        let job = record.job.as_ref();
        job.is_some_and(|job| job.fresh.contains(&plex.uuid) || job.retire.contains(&plex.uuid))
    };
    let plexes = record.plexes.iter().filter(|plex| !in_job(plex));
    let lost = plexes.filter_map(|plex| Some((survey.left(plex)?, survey.fit(record, plex), plex)));
    let (left, (mut fit, needed_bytes), plex) = lost.min_by_key(|(left, fit, _)| (*left, *fit))?;
    let (good, bad): (Vec<&Plex>, Vec<&Plex>) =
        record.plexes.iter().partition(|plex| survey.works(plex));
    let has_source = good
        .iter()
        .any(|plex| volume.mirror().stale_count(plex.uuid) == 0)
        || {
            let bad: Vec<Uuid> = bad.iter().map(|plex| plex.uuid).collect();
            !good.is_empty() && jobs::only_in(&volume, record, &bad).is_empty()
        };
    let job_runs = record.job.as_ref().map(|_| {
        let info = jobs::job_info(pool, &survey.snapshot.records, &volume, record);
        info.is_some_and(|info| matches!(info.state, JobState::Running | JobState::Queued { .. }))
    });
    let repairs = pool.keeper.repair_memory();
    let failure = repairs.failures.get(&record.uuid);
    let failure = failure.filter(|failure| failure.holds(pool.clock.now(), survey.free_bytes));
    if failure.is_some_and(|failure| failure.was_room) {
        fit = fit.max(Fit::NoRoom);
    }
    let case = Case::Lost(Lost {
        left,
        good_copies: good.len(),
        has_source,
        fit,
        job_runs,
        is_cancelled: survey.record.cancelled.contains(&record.uuid),
        has_failed: failure.is_some(),
        is_starting: repairs.orders.contains_key(&record.uuid),
    });
    Some(Subject {
        plex: plex.uuid,
        case,
        needed_bytes,
        problem: failure
            .map(|failure| failure.problem.clone())
            .unwrap_or_default(),
        volume,
    })
}
