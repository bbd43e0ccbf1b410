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

/// How often a schedule is checked that is due and cannot run yet.
const LOOK: Duration = Duration::from_millis(500);
/// The longest wait for the next schedule. The clock may be set meanwhile.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// The longest time between two attempts. An attempt may hold the guests' writes, so it is not repeated at once.
const RETRY: Duration = Duration::from_secs(60);

/// The last attempt of a schedule.
pub(super) struct Failed {
    pub(super) reason: String,
    retry: Instant,
}

impl ScheduleOps {
    /// This task is apart from the chores, because a snapshot waits for other changes of its volumes.
    pub(in crate::operations) fn start_schedules(self: &Arc<Self>) -> std::io::Result<()> {
        let this = Arc::clone(self);
        self.timer
            .add(Task::Schedules, Next::After(LOOK), move |_| {
                // Health warns if they cannot be read.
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
        // It may have been changed or removed while the schedules before it ran.
        if !self
            .stored_schedules()
            .is_ok_and(|all| all.get(name) == Some(stored))
        {
            return;
        }
        let (mut volumes, domain) = self.names_of(&stored.of);
        volumes.retain(|name| !self.is_replica(name));
        let volumes = self.snapshots.chosen(volumes, domain);
        // A volume may grow for hours, and the other schedules must not wait for it. Health says when this one is late.
        if !volumes
            .iter()
            .flatten()
            .all(|volume| self.locks.is_idle(volume))
        {
            return;
        }
        let result = volumes.and_then(|volumes| self.take_and_expire(name, stored, &volumes, now));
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
                let retry =
                    Instant::now() + RETRY.min(Duration::from_secs(stored.every_s.get().into()));
                let before = failures.insert(
                    name.to_owned(),
                    Failed {
                        reason: failure.message.clone(),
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

    /// Any step may have failed in an earlier attempt. Those that were done are not repeated.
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
        let operator = Operator::Schedule {
            schedule: name.to_owned(),
        };
        // A volume may be at its limit of snapshots, and `keep` may have been lowered for that reason.
        self.expire(name, stored.keep, volumes, &operator)?;
        if now < stored.next(now) {
            return Ok(());
        }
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
        if !volumes.iter().all(has_one) {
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
                &operator,
            )?;
        }
        let keep = self.edit_schedules(|schedules| {
            Ok(schedules
                .get_mut(name)
                .filter(|it| it.of == stored.of)
                .map(|it| {
                    it.last = Some(now);
                    it.keep
                }))
        })?;
        keep.map_or(Ok(()), |keep| self.expire(name, keep, volumes, &operator))
    }

    fn expire(
        &self,
        name: &str,
        keep: u16,
        volumes: &[String],
        operator: &Operator,
    ) -> Result<(), Failure> {
        let mut old = BTreeMap::<String, Vec<String>>::new();
        for volume in volumes {
            let record = lookup::volume(&self.pool, volume)?.record();
            for snapshot in expired(
                name,
                keep,
                record.snapshots.iter().map(|it| (&*it.name, it.is_good())),
            ) {
                // It is deleted in a later period, when no view, clone, hold or backup needs it.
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
                .snapshot_delete(volumes, snapshot, false, operator)
        })
    }
}
