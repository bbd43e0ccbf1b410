//! The task that takes the snapshots of schedules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::{Event, Operator};
use api::failure::Failure;
use daemon_process::timer::{Next, Task};
use jiff::Timestamp;

use super::ScheduleOps;
use super::rules::{Stored, expired, free_name};
use crate::lookup;
use crate::operations::lock;

/// How often a schedule is checked while it is due but cannot run yet.
const LOOK: Duration = Duration::from_millis(500);
/// The longest sleep between two checks of the schedules. It is short, because the clock may be changed meanwhile.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// The longest pause after a failed attempt. There is a pause because each attempt may briefly block the guests' writes.
const RETRY: Duration = Duration::from_secs(60);

/// The last attempt of a schedule, if it failed.
pub(super) struct Failed {
    pub(super) reason: String,
    /// For a schedule that selects volumes by prefix or label: the volumes whose snapshot failed. The other volumes got their
    /// snapshots.
    pub(super) skipped: Vec<String>,
    retry: Instant,
}

fn operator(schedule: &str) -> Operator {
    Operator::Schedule {
        schedule: schedule.to_owned(),
    }
}

impl ScheduleOps {
    /// Starts the task that runs the schedules. It is separate from the chores, because a snapshot may have to wait for other
    /// commands on its volumes.
    pub(in crate::operations) fn start_schedules(self: &Arc<Self>) -> std::io::Result<()> {
        let this = Arc::clone(self);
        self.timer
            .add(Task::Schedules, Next::After(LOOK), move |_| {
                // If the schedules cannot be read, none runs. Health reports that.
                let mut schedules = this.stored_schedules().unwrap_or_default();
                schedules.retain(|_, stored| !this.is_suspended(&stored.of));
                for (name, stored) in &schedules {
                    this.run_if_due(name, stored);
                }
                let (now, failures) = (Timestamp::now(), lock(&this.scheduler.failures));
                let waits = schedules
                    .iter()
                    .map(|(name, stored)| match failures.get(name) {
                        Some(failed) => failed.retry.saturating_duration_since(Instant::now()),
                        None => Duration::try_from(stored.next(now).duration_since(now))
                            .unwrap_or_default(),
                    });
                Next::After(
                    waits
                        .min()
                        .unwrap_or(LONGEST_WAIT)
                        .clamp(LOOK, LONGEST_WAIT),
                )
            })
    }

    fn run_if_due(&self, name: &str, stored: &Stored) {
        let scheduler = &self.scheduler;
        let now = Timestamp::now();
        let retry = lock(&scheduler.failures)
            .get(name)
            .map(|failed| failed.retry);
        let is_due = retry.map_or(now >= stored.next(now), |retry| Instant::now() >= retry);
        if !is_due || self.timer.has_stopped() {
            return;
        }
        // The schedule may have been changed or removed while the other schedules of this round ran.
        if !self.is_unchanged(name, stored).unwrap_or(false) {
            return;
        }
        let mut skipped = Vec::new();
        let result = if let Some(matching) = stored.of.matching() {
            self.take_matching(name, stored, matching, now, &mut skipped)
        } else {
            let (mut volumes, domain) = self.names_of(&stored.of);
            volumes.retain(|name| !self.is_replica(name));
            let volumes = self.snapshots.chosen(volumes, domain);
            // Skip this round if a command is changing one of the volumes. That can take hours, and the other schedules must not
            // wait. Health reports when this schedule is late.
            if volumes.as_ref().is_ok_and(|it| !self.are_idle(it)) {
                return;
            }
            volumes.and_then(|volumes| self.take_and_expire(name, stored, &volumes, now))
        };
        if self.timer.has_stopped() {
            return;
        }
        let mut failures = lock(&scheduler.failures);
        let missed = match result {
            Ok(()) => {
                failures.remove(name);
                Some(stored.missed(now))
                    .filter(|count| *count > 0)
                    .map(|count| {
                        format!("periods without a snapshot: {count}; they are not made up")
                    })
            }
            Err(failure) => {
                // Choose when to retry. If only some volumes were skipped, retry at the start of the next period at the latest,
                // so that the next snapshots of the other volumes are not delayed.
                let wait = match skipped.is_empty() {
                    true => Duration::from_secs(stored.every_s.get().into()),
                    false => {
                        Duration::try_from(stored.following(now).duration_since(Timestamp::now()))
                            .unwrap_or_default()
                    }
                };
                let retry = Instant::now() + RETRY.min(wait);
                let before = failures.insert(
                    name.to_owned(),
                    Failed {
                        reason: failure.message.clone(),
                        skipped,
                        retry,
                    },
                );
                before.is_none().then_some(failure.message)
            }
        };
        drop(failures);
        if let Some(reason) = missed {
            self.audit.log().record(Event::Schedule(
                api::events::schedule::ScheduleEvent::ScheduleMissed {
                    schedule: name.to_owned(),
                    reason,
                },
            ));
            self.timer.wake(Task::Health);
        }
    }

    pub(super) fn is_unchanged(&self, name: &str, stored: &Stored) -> Result<bool, Failure> {
        Ok(self.stored_schedules()?.get(name) == Some(stored))
    }

    pub(super) fn are_idle(&self, volumes: &[String]) -> bool {
        volumes.iter().all(|volume| self.locks.is_idle(volume))
    }

    /// Takes this period's snapshots and deletes the expired ones. It is safe to call again after a failure, because completed
    /// steps are skipped.
    fn take_and_expire(
        &self,
        name: &str,
        stored: &Stored,
        volumes: &[String],
        now: Timestamp,
    ) -> Result<(), Failure> {
        if volumes.is_empty() {
            return Err(Failure::refused("it has no volumes"));
        }
        // Delete old snapshots first. A volume may be at its limit of snapshots, and `keep` may have been lowered to make room.
        self.expire(name, stored.keep, volumes)?;
        if now < stored.next(now) {
            return Ok(());
        }
        self.take(name, stored, volumes, now)?;
        let keep = self.note_taken(name, stored, now)?;
        keep.map_or(Ok(()), |keep| self.expire(name, keep, volumes))
    }

    /// Whether all the volumes have the snapshot of this period.
    pub(super) fn are_taken(
        &self,
        name: &str,
        stored: &Stored,
        volumes: &[String],
        now: Timestamp,
    ) -> bool {
        let has_one = |volume: &String| {
            lookup::volume(&self.pool, volume).is_ok_and(|volume| {
                let record = volume.record();
                stored.is_taken(
                    name,
                    record.good_snapshots().map(|it| (&*it.name, it.time_ms)),
                    now,
                )
            })
        };
        volumes.iter().all(has_one)
    }

    /// Takes the snapshots of this period at one instant, unless all the volumes have one.
    pub(super) fn take(
        &self,
        name: &str,
        stored: &Stored,
        volumes: &[String],
        now: Timestamp,
    ) -> Result<(), Failure> {
        if !self.are_taken(name, stored, volumes, now) {
            if api::names::tenant::of(name).is_some() {
                self.tenants.check_room()?;
            }
            let exists = |snapshot: &str| {
                let mut volumes = volumes
                    .iter()
                    .filter_map(|volume| lookup::volume(&self.pool, volume).ok());
                volumes.any(|volume| volume.record().snapshot(snapshot).is_some())
            };
            self.snapshots.snapshot_create(
                volumes.to_vec(),
                free_name(name, now, exists),
                false,
                &operator(name),
            )?;
        }
        Ok(())
    }

    /// Records that this period is done. Returns the schedule's current `keep`, or `None` if the schedule was removed.
    pub(super) fn note_taken(
        &self,
        name: &str,
        stored: &Stored,
        now: Timestamp,
    ) -> Result<Option<u16>, Failure> {
        self.edit_schedules(|schedules| {
            Ok(schedules
                .get_mut(name)
                .filter(|it| it.of == stored.of)
                .map(|it| {
                    it.last = Some(now);
                    it.keep
                }))
        })
    }

    pub(super) fn expire(&self, name: &str, keep: u16, volumes: &[String]) -> Result<(), Failure> {
        let mut old = BTreeMap::<String, Vec<String>>::new();
        for volume in volumes {
            let record = lookup::volume(&self.pool, volume)?.record();
            for snapshot in expired(
                name,
                keep,
                record.snapshots.iter().map(|it| (&*it.name, it.is_good())),
            ) {
                // Keep an expired snapshot if a view or a clone reads from it, if an operator has put a hold on it, or if the
                // next incremental backup builds on it. A later run deletes it when it is no longer needed.
                if record.snapshot(snapshot).is_some_and(|it| {
                    !it.readers.is_empty() || it.held || it.last_sent && it.is_good()
                }) {
                    continue;
                }
                old.entry(snapshot.to_owned())
                    .or_default()
                    .push(volume.clone());
            }
        }
        let mut old = old.into_iter().take_while(|_| !self.timer.has_stopped());
        old.try_for_each(|(snapshot, volumes)| {
            self.snapshots
                .snapshot_delete(volumes, snapshot, false, &operator(name))
        })
    }
}
