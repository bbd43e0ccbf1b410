//! Detaching failing plexes from a volume.
//!
//! First the dirty regions are marked stale for the leaving plexes, durably in the logs of those that stay. Then the
//! configuration records `detached`, a layout without them is published, and the waiting writes are acknowledged. A crash after
//! the first step leaves an attached plex with stale regions, which is resynchronized.
//!
//! Each volume has its own task. The tasks write their logs side by side, so they share the devices' flushes. Then they
//! [share one commit](super::shared_commit).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::or;
use pool_config::{Change, Plex, PlexState, VolumeRecord};
use pool_device::device::FailureCause;
use pool_device::lease::{MAJORITY_AGAIN, MAJORITY_PATIENCE};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::regions::{DetachError, Regions};
use volume::reports::{Report, Trouble as Reported};

use super::decide::{Decision, View, decide};
use super::state::Trouble;
use super::{DeviceView, position, region_count, stale_in};
use crate::pool::change::PlexesChange;
use crate::pool::jobs::JobError;
use crate::pool::lock::PoolGuard;
use crate::pool::{Pool, PoolError, config_copies};

/// The delay between two attempts of the commit of a detach.
const COMMIT_AGAIN: Duration = Duration::from_secs(1);
/// How long a detach waits for a plex that has just been attached.
const DECIDE_AGAIN: Duration = Duration::from_millis(500);
/// A plex whose log fails during a detach is added to it, so no more rounds than plexes are needed.
const ROUNDS: usize = pool_config::MAX_PLEXES + 1;

/// Takes all pending reports of the data path.
pub fn note_reports<D: BlockDevice>(pool: &Pool<D>, now: Duration) {
    for report in pool.keeper.reports.take() {
        note(pool, report, now);
    }
}

fn note<D: BlockDevice>(pool: &Pool<D>, report: Report, now: Duration) {
    // A report about a detached plex is obsolete, and must not count against it when it is reattached.
    let volume = pool.volume_with(report.volume);
    let volume = volume.as_ref();
    let is_attached = volume.is_some_and(|volume| {
        let record = volume.record();
        let plex = record.plexes.iter().find(|p| p.uuid == report.plex);
        plex.is_some_and(Plex::is_attached)
    });
    if !is_attached {
        return;
    }
    let change_marks = &pool.keeper.reports.change_marks;
    change_marks.add(volume.map(|volume| volume.key()));
    if let (Reported::Awaited(error), Some(volume)) = (&report.what, volume) {
        let reason = format!(
            "it does not answer, and the other copy failed ({error}): writes wait for its device or the path to it"
        );
        report_last_copy(pool, volume, report.plex, reason, now);
        return;
    }
    let (reason, hung) = match &report.what {
        Reported::Awaited(_) => return,
        Reported::WriteFailed(error) | Reported::LogFailed(error) => (error.clone(), false),
        Reported::FlushFailed(error) => (error.clone(), false),

        Reported::Hung { seconds } => (format!("no answer for {seconds} seconds"), true),
    };
    if let Some(device) = report.device {
        let cause = pool.handle_of(device).and_then(|it| it.failure_cause());
        let trouble = &mut pool.keeper.device(device).trouble;
        match hung {
            true => trouble.begins_to_hang(now),
            false => trouble.note_error(cause.unwrap_or_default(), &reason),
        }
        if hung {
            pool.keeper.sick.note_hang(device, now);
        }
    }
    let whole = matches!(
        report.what,
        Reported::FlushFailed(_) | Reported::LogFailed(_)
    );
    let regions = (!whole).then_some(report.regions);
    pool.keeper
        .volume(report.volume)
        .plexes
        .report(report.plex, regions, reason);
}

/// The plexes that need a decision: those that were reported, those on unusable devices, and those with an unfinished
/// detach.
pub fn troubled<D: BlockDevice>(
    pool: &Pool<D>,
    snapshot: &DeviceView<D>,
    volume: &Volume<D>,
    record: &VolumeRecord,
    now: Duration,
    take: bool,
) -> BTreeMap<Uuid, Trouble> {
    let mut known = pool.keeper.volume(record.uuid);
    let mut all = if take {
        known.plexes.take_reports()
    } else {
        known.plexes.reports().clone()
    };
    all.retain(|uuid, _| {
        record
            .plexes
            .iter()
            .any(|plex| plex.uuid == *uuid && plex.is_attached())
    });
    for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
        if !known.plexes.is_decision_due(plex.uuid, now) {
            continue;
        }
        if let Some(reason) = snapshot.plex_unusable(plex) {
            // All its regions are affected.
            all.insert(plex.uuid, Trouble::of_all(reason));
        } else if volume.mirror().is_leaving(plex.uuid) {
            let reason = "it gave trouble while the other copies did not answer";
            all.entry(plex.uuid)
                .or_insert_with(|| Trouble::of_all(reason));
        }
    }
    all
}

/// Detaches the failing plexes of a volume, or declares them the last copy.
pub async fn detach_troubled<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    super::sick_parts::offer_pool_first(pool).await;
    let mut announced = Some(pool.keeper.commits.announce(pool.clock.now()));
    let plexes = pool.change_plexes(volume).await;
    let snapshot = pool.device_view().await;
    if !snapshot.has_pool() {
        return;
    }
    let mut all: BTreeMap<Uuid, Trouble> = BTreeMap::new();
    for _ in 0..ROUNDS {
        // Again, because the locks may have waited for a commit over a bad link.
        super::sick_parts::offer_pool_first(pool).await;
        let record = volume.record();
        all.extend(troubled(
            pool,
            &snapshot,
            volume,
            &record,
            pool.clock.now(),
            true,
        ));
        all.retain(|uuid, _| {
            record
                .plexes
                .iter()
                .any(|plex| plex.uuid == *uuid && plex.is_attached())
        });
        if all.is_empty() {
            break;
        }
        let decisions = decisions(volume, &record, &all);
        let going: Vec<Uuid> = decisions
            .iter()
            .filter(|(_, decision)| **decision == Decision::Detach)
            .map(|(uuid, _)| *uuid)
            .collect();
        if !going.is_empty() {
            if !going.iter().any(|it| volume.mirror().is_leaving(*it)) {
                volume.mirror().watch_for_missed_writes();
            }
            match volume.mirror().begin_detach(&going).await {
                Ok(()) => {}
                Err(DetachError::Logs(failed)) => {
                    for (plex, reason) in failed {
                        all.insert(plex, Trouble::of_all(reason));
                    }
                    continue;
                }
                // Since the decision, a region became stale in another plex. Or a plex has just been attached, and counts
                // once the older layouts have drained. Decide again.
                Err(DetachError::LastCopy { .. }) => {
                    or(volume.drained(), pool.clock.sleep(DECIDE_AGAIN)).await;
                    continue;
                }
            }
            drop(announced.take());
            commit_detach(pool, &plexes, &going, &all, &snapshot).await;
        }
        for (plex, decision) in decisions {
            let Some(trouble) = all.remove(&plex) else {
                continue;
            };
            match decision {
                Decision::Nothing | Decision::Detach => {}
                Decision::MarkRegionsStale => {
                    let mut regions = Regions::new(region_count(&record), false);
                    for region in trouble.regions() {
                        regions.set(region);
                    }
                    if volume.mirror().mark_stale(plex, &regions).await.is_err() {
                        no_other_copy(pool, volume, plex, &trouble, pool.clock.now());
                    }
                }
                Decision::LastCopy => {
                    no_other_copy(pool, volume, plex, &trouble, pool.clock.now());
                }
            }
        }
    }
    // The logs failed in every round. Give the waiting operations an error, so that they do not hang.
    for (plex, trouble) in &all {
        no_other_copy(pool, volume, *plex, trouble, pool.clock.now());
    }
    pool.keeper.wake();
}

/// Decides for each failing plex. The others are left out.
pub(in crate::pool) fn decisions<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    trouble: &BTreeMap<Uuid, Trouble>,
) -> BTreeMap<Uuid, Decision> {
    let views: Vec<View> = record
        .plexes
        .iter()
        .map(|plex| View {
            attached: plex.is_attached(),
            leaving: volume.mirror().is_leaving(plex.uuid),
            trouble: trouble.contains_key(&plex.uuid),
        })
        .collect();
    let stale: Vec<_> = record
        .plexes
        .iter()
        .map(|plex| stale_in(volume, record, plex.uuid))
        .collect();
    let decisions = decide(
        &views,
        region_count(record),
        |plex, region| stale[plex].get(region),
        |plex, region| {
            trouble
                .get(&record.plexes[plex].uuid)
                .is_some_and(|trouble| trouble.concerns(region))
        },
    );
    record
        .plexes
        .iter()
        .map(|plex| plex.uuid)
        .zip(decisions)
        .filter(|(uuid, _)| trouble.contains_key(uuid))
        .collect()
}

/// Commits the detach of plexes, and retries until it succeeds. Writes are refused while the commit keeps failing.
pub(in crate::pool) async fn commit_detach<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &PlexesChange<'_, D>,
    going: &[Uuid],
    trouble: &BTreeMap<Uuid, Trouble>,
    snapshot: &DeviceView<D>,
) {
    let reason_of = |plex: &Uuid| {
        trouble
            .get(plex)
            .map_or_else(String::new, |trouble| trouble.reason().to_owned())
    };
    let before = volume.record();
    let mut patient_until = None;
    loop {
        let reasons: BTreeMap<Uuid, String> =
            going.iter().map(|plex| (*plex, reason_of(plex))).collect();
        let detach = move |record: &mut VolumeRecord| {
            for plex in &mut record.plexes {
                if let Some(reason) = reasons.get(&plex.uuid).cloned() {
                    plex.state = PlexState::Detached { reason };
                }
            }
        };
        let Err(error) = volume.commit_shared(detach).await else {
            break;
        };
        // The volume was exported, deleted or reopened meanwhile.
        if matches!(
            *error,
            PoolError::NoDevice
                | PoolError::NoSuchVolume { .. }
                | PoolError::Job(JobError::Changed { .. })
        ) {
            return;
        }
        // A stalled disk or a silent server may answer again. A server then renews the lease before the error is delivered.
        if patient_until.is_none_or(|until| pool.clock.now() < until) {
            match patient_until {
                Some(_) => pool.clock.sleep(MAJORITY_AGAIN).await,
                None => patient_until = Some(pool.clock.now() + MAJORITY_PATIENCE),
            }
            // A stale copy of the configuration on a working device may restore the majority.
            config_copies::repair(pool).await;
            continue;
        }
        let reason = format!(
            "a copy failed and this cannot be recorded durably in the configuration: {error}"
        );
        volume.mirror().refuse_writes_until_detached(going, reason);
        // Give the waiting operations an error, so that they do not hang.
        for plex in going {
            volume.mirror().last_copy(*plex);
        }
        note_config_failed(pool, &error);
        pool.clock.sleep(COMMIT_AGAIN).await;
    }
    note_config_committed(pool);

    for plex in before.plexes.iter().filter(|p| going.contains(&p.uuid)) {
        pool.keeper.record_event(PoolEvent::PlexDetached {
            volume: before.name.clone(),
            plex: position(&before, plex.uuid),
            devices: snapshot.names(plex),
            reason: reason_of(&plex.uuid),
        });
    }
}

/// Gives the operations that wait for the plex its error.
fn no_other_copy<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    plex: Uuid,
    trouble: &Trouble,
    now: Duration,
) {
    volume.mirror().last_copy(plex);
    report_last_copy(pool, volume, plex, trouble.reason().to_owned(), now);
}

/// Records an event for a last copy that fails or hangs, at growing intervals.
fn report_last_copy<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    plex: Uuid,
    reason: String,
    now: Duration,
) {
    let record = volume.record();
    let is_due = pool
        .keeper
        .volume(volume.uuid())
        .plexes
        .note_undetachable(plex, now);
    if is_due {
        pool.keeper.record_event(PoolEvent::LastCopyFails {
            volume: record.name.clone(),
            plex: position(&record, plex),
            reason,
        });
    }
}

/// Notes that a commit has failed.
pub fn note_config_failed<D: BlockDevice>(pool: &Pool<D>, error: &PoolError) {
    if pool.keeper.state.set_config_lost(true) {
        pool.keeper.record_event(PoolEvent::QuorumLost {
            volume: None,
            reason: error.to_string(),
        });
    }
}

/// Notes that a commit has succeeded.
pub(in crate::pool) fn note_config_committed<D: BlockDevice>(pool: &Pool<D>) {
    if pool.keeper.state.set_config_lost(false) {
        pool.keeper
            .record_event(PoolEvent::QuorumBack { volume: None });
    }
}

/// Durably fails a device. The next scan detaches every plex on it that is not a last copy.
///
/// # Errors
/// The commit's error. The device is out of use in any case.
pub async fn device_down<D: BlockDevice>(
    pool: &Pool<D>,
    device: Uuid,
    cause: FailureCause,
    reason: &str,
) -> Result<(), PoolError> {
    let mut inner = out_of_use(pool, device, reason).await;
    pool.settle(&mut inner).await?;
    let Some(config) = &inner.config else {
        return Ok(());
    };
    let Some(mut record) = config.config().devices.get(&device).cloned() else {
        return Ok(());
    };
    if record.failed.is_some() {
        return Ok(());
    }
    record.fail(cause, reason);
    let name = record.name.clone();
    inner.commit(vec![Change::Device(record)]).await?;
    drop(inner);
    pool.keeper.record_event(PoolEvent::DeviceFailed {
        device: name,
        reason: reason.to_owned(),
    });
    pool.keeper.wake();
    Ok(())
}

/// Fails the handle of a device. Returns with the pool's lock.
pub(in crate::pool) async fn out_of_use<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    device: Uuid,
    reason: &str,
) -> PoolGuard<'a, D> {
    // Fail it before taking the lock. A commit that hangs on this device holds the lock, and this ends its wait.
    if let Some(opened) = pool.handle_of(device) {
        opened.fail(reason.to_owned());
    }
    let inner = pool.inner.lock().await;
    if let Some(opened) = inner.devices.get(&device) {
        opened.fail(reason.to_owned());
    }
    inner
}

/// The names of the volumes that would lose the only valid copy of some data without `device`.
pub fn needing<D: BlockDevice>(pool: &Pool<D>, device: Uuid) -> Vec<String> {
    let mut names = Vec::new();
    for volume in pool.volumes_and_stores() {
        if volume.fault().is_some() {
            continue;
        }
        let record = volume.record();
        let on_it: BTreeMap<Uuid, Trouble> = record
            .plexes
            .iter()
            .filter(|plex| plex.is_attached() && plex.is_on(device))
            .map(|plex| (plex.uuid, Trouble::of_all("")))
            .collect();
        if on_it.is_empty() {
            continue;
        }
        let lost = decisions(&volume, &record, &on_it)
            .values()
            .any(|decision| *decision != Decision::Detach);
        if lost {
            names.push(record.name.clone());
        }
    }
    names
}
