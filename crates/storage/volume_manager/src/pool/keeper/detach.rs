//! Taking plexes in trouble out of a volume.
//!
//! The order: the regions that may be in flight become stale in the plexes that go, durably, in the logs of those that
//! stay; the configuration says `detached`; a layout without them is published; then the writes that waited are
//! answered. A crash after the first step leaves an attached plex with stale regions, which is resynchronized.
//!
//! Each volume has its own task. The tasks write their logs side by side, so they share the devices' flushes. Then they
//! [share one commit](super::shared_commit).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use uuid::Uuid;

use super::state::Trouble;
use super::{Decision, DeviceView, PoolEvent, View, decide, position, region_count, stale_in};
use crate::pool::PoolError;
use crate::pool::change::PlexesChange;
use crate::pool::jobs::JobError;
use crate::pool::lock::PoolGuard;
use crate::pool::parts::Upkeep;
use block::BlockDevice;
use pool_config::{Change, Plex, PlexState, VolumeRecord};
use pool_device::lease::{MAJORITY_AGAIN, MAJORITY_PATIENCE};
use volume::Volume;
use volume::regions::DetachError;
use volume::regions::Regions;
use volume::reports::{Report, Trouble as Reported};

/// Between two tries of a commit that a detach waits for.
const COMMIT_AGAIN: Duration = Duration::from_secs(1);
/// How long a detach waits for a plex that has just come.
const DECIDE_AGAIN: Duration = Duration::from_millis(500);
/// Plexes whose logs failed during a detach join it; more rounds than plexes make no sense.
const ROUNDS: usize = pool_config::MAX_PLEXES + 1;

impl<'a, D: BlockDevice> Upkeep<'a, D> {
    /// Takes note of everything that the data path has reported until now.
    pub(in crate::pool) fn note_reports(self, now: Duration) {
        for report in self.pool.keeper.reports.take() {
            self.note(report, now);
        }
    }

    fn note(self, report: Report, now: Duration) {
        // What is said of a plex that takes no part is old: it must not count against it when it comes back.
        let volume = self.pool.volume_with(report.volume);
        let volume = volume.as_ref();
        let is_attached = volume.is_some_and(|volume| {
            let record = volume.record();
            let plex = record.plexes.iter().find(|p| p.uuid == report.plex);
            plex.is_some_and(Plex::is_attached)
        });
        if !is_attached {
            return;
        }
        let change_marks = &self.pool.keeper.reports.change_marks;
        change_marks.add(volume.map(|volume| volume.key()));
        if let (Reported::Awaited(error), Some(volume)) = (&report.what, volume) {
            let reason = format!(
                "it does not answer, and the other copy failed ({error}): writes wait for its device or the path to it"
            );
            self.tell_last_copy(volume, report.plex, reason, now);
            return;
        }
        let (reason, hung) = match &report.what {
            Reported::Awaited(_) => return,
            Reported::WriteFailed(error) | Reported::LogFailed(error) => (error.clone(), false),
            Reported::FlushFailed(error) => (error.clone(), false),
            // What cannot be read is read from another plex; the copier and `verify` say what is damaged.
            Reported::ReadFailed(error) => {
                tracing::warn!(volume = %report.volume, copy = %report.plex, error, "a read failed");
                if let Some(device) = report.device {
                    self.pool.keeper.device(device).check_end = true;
                }
                return;
            }
            Reported::Hung { seconds } => (format!("no answer for {seconds} seconds"), true),
        };
        // The report of a read that was given up names only the plex.
        let device = report.device.or_else(|| {
            let record = volume.filter(|_| hung)?.record();
            let plex = record.plexes.iter().find(|plex| plex.uuid == report.plex)?;
            let mut devices = plex.extents().map(|extent| extent.device);
            devices.find(|it| {
                self.pool
                    .handle_of(*it)
                    .is_some_and(|it| it.abandoned() > 0)
            })
        });
        if let Some(device) = device {
            let mut device = self.pool.keeper.device(device);
            if hung {
                device.begins_to_hang(now);
            } else if device.suspect.is_none() {
                device.suspect = Some(reason.clone());
            }
        }
        let whole = matches!(
            report.what,
            Reported::FlushFailed(_) | Reported::LogFailed(_)
        );
        let mut known = self.pool.keeper.volume(report.volume);
        let trouble = known.trouble.entry(report.plex);
        let trouble = trouble.or_insert_with(|| Trouble {
            whole: false,
            regions: Vec::new(),
            reason,
        });
        trouble.whole |= whole;
        if !whole {
            trouble.regions.push(report.regions);
        }
    }

    /// What is to be decided on: reports, plexes on devices that are not used any more, and those whose way out has not come to
    /// its end.
    pub(super) fn troubled(
        self,
        snapshot: &DeviceView<D>,
        volume: &Volume<D>,
        record: &VolumeRecord,
        now: Duration,
        take: bool,
    ) -> BTreeMap<Uuid, Trouble> {
        let mut known = self.pool.keeper.volume(record.uuid);
        let mut all = if take {
            std::mem::take(&mut known.trouble)
        } else {
            known.trouble.clone()
        };
        all.retain(|uuid, _| {
            record
                .plexes
                .iter()
                .any(|plex| plex.uuid == *uuid && plex.is_attached())
        });
        for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
            let hopeless = known
                .hopeless
                .get(&plex.uuid)
                .is_some_and(|backoff| !backoff.is_over(now));
            if hopeless {
                continue;
            }
            if let Some(reason) = snapshot.plex_unusable(plex) {
                // No region of it answers.
                all.insert(plex.uuid, Trouble::of_all(reason));
            } else if volume.is_leaving(plex.uuid) {
                let reason = "it gave trouble while the other copies did not answer";
                all.entry(plex.uuid)
                    .or_insert_with(|| Trouble::of_all(reason));
            }
        }
        all
    }

    /// Takes the troubled plexes of a volume out, or says that there is no other copy.
    pub(in crate::pool) async fn detach_troubled(self, volume: &Arc<Volume<D>>) {
        let mut announced = Some(self.pool.keeper.commits.announce(self.pool.clock.now()));
        let plexes = self.pool.change_plexes(volume).await;
        let snapshot = self.pool.device_view().await;
        if !snapshot.has_pool() {
            return;
        }
        let mut all: BTreeMap<Uuid, Trouble> = BTreeMap::new();
        for _ in 0..ROUNDS {
            let record = volume.record();
            all.extend(self.troubled(&snapshot, volume, &record, self.pool.clock.now(), true));
            all.retain(|uuid, _| {
                record
                    .plexes
                    .iter()
                    .any(|plex| plex.uuid == *uuid && plex.is_attached())
            });
            if all.is_empty() {
                break;
            }
            let decisions = self.decisions(volume, &record, &all);
            let going: Vec<Uuid> = decisions
                .iter()
                .filter(|(_, decision)| **decision == Decision::Detach)
                .map(|(uuid, _)| *uuid)
                .collect();
            if !going.is_empty() {
                match volume.begin_detach(&going).await {
                    Ok(()) => {}
                    Err(DetachError::Logs(failed)) => {
                        for (plex, reason) in failed {
                            all.insert(plex, Trouble::of_all(reason));
                        }
                        continue;
                    }
                    // A region became stale elsewhere since the decision; or another plex has just come, and counts as
                    // soon as nobody uses an older layout. Decide again.
                    Err(DetachError::LastCopy { .. }) => {
                        or(volume.drained(), self.pool.clock.sleep(DECIDE_AGAIN)).await;
                        continue;
                    }
                }
                drop(announced.take());
                self.commit_detach(&plexes, &going, &all, &snapshot).await;
            }
            for (plex, decision) in decisions {
                let Some(trouble) = all.remove(&plex) else {
                    continue;
                };
                match decision {
                    Decision::Nothing | Decision::Detach => {}
                    Decision::MarkRegionsStale => {
                        let mut regions = Regions::new(region_count(&record), false);
                        for range in &trouble.regions {
                            for region in range.clone() {
                                regions.set(region);
                            }
                        }
                        if volume.mark_stale(plex, &regions).await.is_err() {
                            self.no_other_copy(volume, plex, &trouble, self.pool.clock.now());
                        }
                    }
                    Decision::LastCopy => {
                        self.no_other_copy(volume, plex, &trouble, self.pool.clock.now());
                    }
                }
            }
        }
        // Logs that cannot be written, again and again: whoever waits gets an error rather than silence.
        for (plex, trouble) in &all {
            self.no_other_copy(volume, *plex, trouble, self.pool.clock.now());
        }
        self.pool.keeper.wake();
    }

    /// Decides for each troubled plex; those that give no trouble are left out.
    pub(in crate::pool) fn decisions(
        self,
        volume: &Volume<D>,
        record: &VolumeRecord,
        trouble: &BTreeMap<Uuid, Trouble>,
    ) -> BTreeMap<Uuid, Decision> {
        let views: Vec<View> = record
            .plexes
            .iter()
            .map(|plex| View {
                attached: plex.is_attached(),
                leaving: volume.is_leaving(plex.uuid),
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

    /// Commits that plexes are detached, as often as it takes: writes are refused meanwhile when it fails.
    pub(super) async fn commit_detach(
        self,
        volume: &PlexesChange<'_, D>,
        going: &[Uuid],
        trouble: &BTreeMap<Uuid, Trouble>,
        snapshot: &DeviceView<D>,
    ) {
        let reason_of = |plex: &Uuid| {
            trouble
                .get(plex)
                .map_or_else(String::new, |trouble| trouble.reason.clone())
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
            if patient_until.is_none_or(|until| self.pool.clock.now() < until) {
                if patient_until.is_some() {
                    self.pool.clock.sleep(MAJORITY_AGAIN).await;
                } else {
                    // A machine that is silent may answer again, and renew the lease before the error is delivered.
                    let has_machines = self.pool.inner.lock().await.has_machines();
                    let patience = MAJORITY_PATIENCE * u32::from(has_machines);
                    patient_until = Some(self.pool.clock.now() + patience);
                }
                // A copy of the configuration that is behind and well may be the one that is missing.
                self.pool.config_copies().repair().await;
                continue;
            }
            volume.refuse_writes(format!(
                "a copy failed and this cannot be recorded durably in the configuration: {error}"
            ));
            // Those who wait get an error, not silence.
            for plex in going {
                volume.last_copy(*plex);
            }
            self.config_trouble(&error);
            self.pool.clock.sleep(COMMIT_AGAIN).await;
        }
        volume.allow_writes();
        self.config_well();
        let mut known = self.pool.keeper.volume(volume.uuid());
        for plex in going {
            known.attach.entry(*plex).or_default();
        }
        drop(known);
        for plex in before.plexes.iter().filter(|p| going.contains(&p.uuid)) {
            self.pool.keeper.tell(PoolEvent::PlexDetached {
                volume: before.name.clone(),
                plex: position(&before, plex.uuid),
                devices: snapshot.names(plex),
                reason: reason_of(&plex.uuid),
            });
        }
    }

    /// Whoever waits for the plex gets its error.
    fn no_other_copy(self, volume: &Volume<D>, plex: Uuid, trouble: &Trouble, now: Duration) {
        volume.last_copy(plex);
        self.tell_last_copy(volume, plex, trouble.reason.clone(), now);
    }

    /// Tells of a plex that fails or hangs and has no other beside it, now and then.
    fn tell_last_copy(self, volume: &Volume<D>, plex: Uuid, reason: String, now: Duration) {
        let record = volume.record();
        let mut known = self.pool.keeper.volume(volume.uuid());
        let backoff = known.hopeless.entry(plex).or_default();
        let tell = backoff.is_over(now);
        backoff.failed(now);
        drop(known);
        if tell {
            self.pool.keeper.tell(PoolEvent::LastCopyFails {
                volume: record.name.clone(),
                plex: position(&record, plex),
                reason,
            });
        }
    }

    /// A commit failed.
    pub(super) fn config_trouble(self, error: &PoolError) {
        let first = !std::mem::replace(&mut self.pool.keeper.state.lock().config_lost, true);
        if first {
            self.pool.keeper.tell(PoolEvent::QuorumLost {
                volume: None,
                reason: error.to_string(),
            });
        }
    }

    /// A commit succeeded.
    pub(super) fn config_well(self) {
        if std::mem::take(&mut self.pool.keeper.state.lock().config_lost) {
            self.pool
                .keeper
                .tell(PoolEvent::QuorumBack { volume: None });
        }
    }

    /// Takes a device out for good: every plex on it that is not the last copy will be detached by the next look.
    ///
    /// # Errors
    /// The commit's; the device is not used any more in any case.
    pub(in crate::pool) async fn device_down(
        self,
        device: Uuid,
        reason: &str,
    ) -> Result<(), PoolError> {
        let mut inner = self.out_of_use(device, reason).await;
        self.pool.settle(&mut inner).await?;
        let Some(config) = &inner.config else {
            return Ok(());
        };
        let Some(mut record) = config.config().devices.get(&device).cloned() else {
            return Ok(());
        };
        if record.failed.is_some() {
            return Ok(());
        }
        record.failed = Some(reason.to_owned());
        let name = record.name.clone();
        inner.commit(vec![Change::Device(record)]).await?;
        drop(inner);
        self.pool.keeper.tell(PoolEvent::DeviceFailed {
            device: name,
            reason: reason.to_owned(),
        });
        self.pool.keeper.wake();
        Ok(())
    }

    /// Fails the handle of a device. Returns with the pool's lock.
    pub(in crate::pool) async fn out_of_use(self, device: Uuid, reason: &str) -> PoolGuard<'a, D> {
        // Before the lock: a commit that waits for this very device has it, and waits no longer.
        if let Some(opened) = self.pool.handle_of(device) {
            opened.fail(reason.to_owned());
        }
        let inner = self.pool.inner.lock().await;
        if let Some(opened) = inner.devices.get(&device) {
            opened.fail(reason.to_owned());
        }
        inner
    }

    /// Volumes (names) that would lose the only valid copy of something without `device`.
    pub(in crate::pool) fn needing(self, device: Uuid) -> Vec<String> {
        let mut names = Vec::new();
        for volume in self.pool.volumes_and_stores() {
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
            let lost = self
                .decisions(&volume, &record, &on_it)
                .values()
                .any(|decision| *decision != Decision::Detach);
            if lost {
                names.push(record.name.clone());
            }
        }
        names
    }
}
