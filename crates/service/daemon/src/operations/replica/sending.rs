//! Decides when each replica group is sent, and starts a thread for each transfer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use api::events::replica::ReplicaEvent;
use api::failure::{Code, Failure};
use daemon_process::timer::{Next, Task};
use parking_lot::Mutex;
use replication::{Group, SiteRole};
use sites::{Client, Sending, Tuning};
use uuid::Uuid;

use super::ReplicaOps;

/// How often the task checks which groups are due.
const LOOK: Duration = Duration::from_secs(1);
/// How often the task checks for due groups if the pool has no paired site.
const IDLE_LOOK: Duration = Duration::from_secs(10);
/// The pause after the first failure, and the longest pause. The pause doubles with each failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// How often old recovery points are removed while this site creates no new ones for a group.
const UPKEEP: Duration = Duration::from_secs(60);
/// How often this site asks the other site for its role. It does so while both sites have served the group (a conflict), or while
/// neither site is known to serve it.
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// The most groups that the schedule sends to one site at a time.
const AT_ONCE: usize = 16;

/// The state of each group's transfer attempts, by the UUID of the group.
#[derive(Default)]
pub(super) struct Attempts(Mutex<BTreeMap<Uuid, Attempt>>);

#[derive(Default)]
struct Attempt {
    /// How many transfers and commands are running for the group.
    running: usize,
    /// When the last attempt ended, and the group's epoch and role at that time.
    ended: Option<(Instant, u64, SiteRole)>,
    /// Why the last attempt failed, and the pause before the next one.
    failed: Option<(String, Duration)>,
    /// Whether a failure has been logged, and no attempt has succeeded since.
    is_logged: bool,
    /// Whether a command changed settings during the running attempt. If that attempt fails, the next one begins at once.
    is_outdated: bool,
    wire_bytes: Arc<AtomicU64>,
}

impl Attempt {
    /// Returns when the last attempt ended, unless the group's epoch or role has changed since.
    fn ended_in(&self, group: &Group) -> Option<Instant> {
        self.ended
            .filter(|it| (it.1, it.2) == (group.epoch, group.role))
            .map(|it| it.0)
    }

    fn is_due(&self, group: &Group, seeks_primary: bool, now: Instant, now_ms: i64) -> bool {
        // An attempt is due at once if none has ended since the daemon started, or since the group's role or epoch changed.
        let Some(ended) = self.ended_in(group) else {
            return true;
        };
        let age_ms = group
            .last_point()
            .and_then(|point| u64::try_from(now_ms.saturating_sub(point.taken_ms)).ok());
        match (&self.failed, group.role) {
            _ if (group.rival.is_some() || seeks_primary) && now >= ended + ASK_AGAIN => true,
            (Some((_, pause)), _) => now >= ended + *pause,
            (None, SiteRole::Primary) if group.is_paused => now >= ended + UPKEEP,
            (None, SiteRole::Primary) => {
                group.sending.is_some()
                    || age_ms.is_none_or(|age_ms| age_ms / 1000 >= group.settings.every_s)
            }
            (None, SiteRole::Replica | SiteRole::Superseded) => now >= ended + UPKEEP,
            (None, SiteRole::Leaving { .. } | SiteRole::Offering) => true,
        }
    }
}

impl Attempts {
    /// Returns why the group's last attempt failed, if it did, and how many bytes the group has sent over the network.
    pub(super) fn of(&self, group: &Group) -> (Option<String>, u64) {
        let all = self.0.lock();
        all.get(&group.uuid).map_or((None, 0), |it| {
            (
                it.failed
                    .clone()
                    .filter(|_| it.ended_in(group).is_some())
                    .map(|(why, _)| why),
                it.wire_bytes.load(Relaxed),
            )
        })
    }
}

/// A guard for a running transfer or command. While it exists, the schedule starts no transfer of the group.
pub(super) struct Turn {
    ops: Arc<ReplicaOps>,
    pub(super) group: Arc<Group>,
    begun: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.ops
            .attempts
            .0
            .lock()
            .entry(self.group.uuid)
            .and_modify(|it| it.running -= 1);
    }
}

impl Turn {
    /// Records the result of an attempt to send the group, and returns it. This sets the pause before the next attempt. It logs
    /// an event for the first failure, and for the first success after failures.
    pub(super) fn note(&self, result: Result<(), Failure>) -> Result<(), Failure> {
        let (Turn { ops, group, begun }, failure) = (self, result.as_ref().err());
        // The group's role may have changed during the attempt. Record the attempt under the new role, unless this site was the
        // replica when the attempt began. An attempt as a replica sends nothing, so it must not delay the first attempt in the
        // new role.
        let now = match ops.group(&group.name) {
            Ok(now) if group.role != SiteRole::Replica => now,
            _ => Arc::clone(group),
        };
        let mut attempts = ops.attempts.0.lock();
        let attempt = attempts.entry(group.uuid).or_default();
        // If a command has interrupted this transfer, that command may have recorded its own, newer result already. Do not
        // overwrite it.
        if failure.is_some_and(|it| it.code == Code::TryAgain)
            && attempt.ended_in(&now).is_some_and(|ended| ended > *begun)
        {
            return result;
        }
        let is_outdated = std::mem::take(&mut attempt.is_outdated) && failure.is_some();
        attempt.ended = (!is_outdated).then(|| (Instant::now(), now.epoch, now.role));
        let pause = attempt
            .failed
            .as_ref()
            .map_or(RETRY.0, |(_, pause)| (*pause * 2).min(RETRY.1));
        attempt.failed = failure.map(|it| (it.to_string(), pause));
        let group = group.name.clone();
        match failure {
            Some(failure) if failure.code == Code::TryAgain || ops.timer.has_stopped() => {}
            Some(failure) if !std::mem::replace(&mut attempt.is_logged, true) => {
                ops.record_of_replica(ReplicaEvent::ReplicaFailed {
                    group,
                    reason: failure.to_string(),
                });
            }
            None if std::mem::take(&mut attempt.is_logged) && now.role == SiteRole::Primary => {
                ops.record_of_replica(ReplicaEvent::ReplicaResumed { group })
            }
            _ => {}
        }
        result
    }

    /// Does the periodic work for the group's current role, such as sending a recovery point or removing old ones.
    pub(super) fn step(&self) -> Result<(), Failure> {
        let (ops, name) = (&self.ops, self.group.name.clone());
        let stepped = match self.group.role {
            SiteRole::Replica => ops.replicate(async move |it| {
                it.tidy(&name).await?;
                it.forecast_rollback(&name).await;
                Ok(())
            }),
            _ => ops.client(&name, &self.group.site).and_then(|client| {
                let due = Arc::clone(&self.group);
                ops.replicate(async move |it| it.step_if_due(&due, &client).await)
            }),
        };
        if ops.seeks_primary(&self.group) {
            let name = self.group.name.clone();
            // Ask the other site whether it serves the group, and ignore errors. A primary needs no open port, so it may be
            // unreachable although nothing is wrong.
            let _ = ops.client(&name, &self.group.site).and_then(|client| {
                ops.replicate(async move |it| it.ask_who_serves(&name, &client).await)
            });
        }
        ops.follow_late_answers();
        self.note(stepped)
    }
}

impl ReplicaOps {
    pub(super) fn turn(self: &Arc<Self>, group: Arc<Group>) -> Turn {
        self.attempts
            .0
            .lock()
            .entry(group.uuid)
            .or_default()
            .running += 1;
        Turn {
            ops: Arc::clone(self),
            group,
            begun: Instant::now(),
        }
    }

    /// Whether this site has the replica of `group`, and has no confirmation that the other site serves the group.
    fn seeks_primary(&self, group: &Group) -> bool {
        group.role == SiteRole::Replica
            && self.replicator.activity(&group.name).other_is_replica != Some(false)
    }

    /// Returns a client that calls `site` with the settings of the group `name`. The group need not exist yet.
    pub(super) fn client(&self, name: &str, site: &str) -> Result<Client, Failure> {
        let (known, identity) = self.sites.site(site)?;
        let counter = self.group(name).map(|group| {
            Arc::clone(
                &self
                    .attempts
                    .0
                    .lock()
                    .entry(group.uuid)
                    .or_default()
                    .wire_bytes,
            )
        });
        let (replicator, name) = (Arc::clone(&self.replicator), name.to_owned());
        let tuning = move || {
            let settings = replicator.group(&name).map(|group| group.settings);
            settings.map_or(Tuning::default(), |it| Tuning {
                rate_bytes_per_second: it.rate_bytes_per_second,
                compress: it.compress,
            })
        };
        Ok(Client::new(
            identity,
            site,
            known,
            Sending {
                tuning: Box::new(tuning),
                wire_bytes: counter.unwrap_or_default(),
            },
        ))
    }

    /// Makes every group whose last attempt failed due at once, instead of after its retry pause. Call this after a change that
    /// may have removed the cause of the failure.
    pub(super) fn retry_now(&self) {
        for attempt in self.attempts.0.lock().values_mut() {
            attempt.is_outdated = attempt.running > 0;
            attempt.ended = attempt.ended.filter(|_| attempt.failed.is_none());
        }
        self.timer.wake(Task::Replicas);
    }

    pub(in crate::operations) fn start(self: &Arc<Self>) -> std::io::Result<()> {
        self.start_forecasts()?;
        let this = Arc::clone(self);
        self.timer
            .add(Task::Replicas, Next::After(Duration::ZERO), move |_| {
                // Skip this round during an import or an export of the pool, when the lock is refused. Those commands reload the
                // sites and groups themselves.
                let Ok(_pool) = this.locks.shared() else {
                    return Next::After(LOOK);
                };
                if this.sites.failure().is_some() {
                    this.refresh();
                }
                if let Err(failure) = this.sites.expire() {
                    daemon_process::timer::report(&failure);
                }
                this.follow_port();
                this.start_due();
                Next::After(if this.sites.known().is_some() {
                    LOOK
                } else {
                    IDLE_LOOK
                })
            })
    }

    /// Forgets the sites and the groups of a pool that was exported, and closes the port.
    pub(in crate::operations) fn follow_pool(self: &Arc<Self>) {
        self.refresh();
        self.follow_port();
    }

    /// Closes the port for other sites, and tells the running transfers to end. It does not wait for them.
    pub(in crate::operations) fn stop(&self) {
        self.sites.follow_port(None);
        let replicator = Arc::clone(&self.replicator);
        drop(
            self.threads
                .background
                .spawn(move || async move { replicator.end_transfers().await }),
        );
    }

    fn due(&self) -> Vec<Arc<Group>> {
        let (mut groups, mut attempts) = (self.replicator.groups(), self.attempts.0.lock());
        let (now, now_ms) = (Instant::now(), jiff::Timestamp::now().as_millisecond());
        attempts
            .retain(|uuid, it| it.running > 0 || groups.iter().any(|group| group.uuid == *uuid));
        // Sort the running groups first, so that they count towards `AT_ONCE`. Then come those that have waited longest.
        groups.sort_by_key(|group| {
            attempts
                .get(&group.uuid)
                .map(|it| (it.running == 0, it.ended.map(|ended| ended.0)))
                .unwrap_or((true, None))
        });
        let mut running = BTreeMap::<String, usize>::new();
        groups.retain(|group| {
            let (attempt, count) = (
                attempts.entry(group.uuid).or_default(),
                running.entry(group.site.clone()).or_default(),
            );
            let starts = attempt.running == 0
                && *count < AT_ONCE
                && attempt.is_due(group, self.seeks_primary(group), now, now_ms);
            *count += usize::from(starts || attempt.running > 0);
            starts
        });
        groups
    }

    fn start_due(self: &Arc<Self>) {
        for turn in self.due().into_iter().map(|group| self.turn(group)) {
            let sending = std::thread::Builder::new()
                .name("replica".to_owned())
                .spawn(move || {
                    // A failure of `step` needs no handling here. `step` has recorded it for health and in the event log.
                    if turn
                        .ops
                        .locks
                        .shared()
                        .and_then(|_pool| turn.step())
                        .is_ok()
                    {
                        let ops = Arc::clone(&turn.ops);
                        drop(turn);
                        ops.timer.wake(Task::Replicas);
                    }
                });
            if let Err(error) = sending {
                tracing::warn!(%error, "a thread for a transfer cannot be started");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_with_a_conflict_keeps_asking_whatever_its_period_is() {
        let uuid = Uuid::nil();
        let mut group: Group = serde_json::from_value(serde_json::json!({
            "uuid": uuid, "name": "web", "document": uuid, "site": "a", "is_accepted": true, "created_ms": 0, "role": "primary",
            "epoch": 2, "settings": {"every_s": 3600, "compress": true, "thin": false, "keep_s": 0}, "volumes": [], "others": [],
            "points": [{"uuid": uuid, "name": "p", "taken_ms": 0, "volumes": 1}], "base": uuid, "differences": [],
            "local": replication::LocalDomain::default(), "source": replication::SiteFacts::default(),
        }))
        .unwrap();
        let ended = Instant::now();
        let attempt = Attempt {
            ended: Some((ended, 2, SiteRole::Primary)),
            ..Attempt::default()
        };
        assert!(!attempt.is_due(&group, false, ended + ASK_AGAIN, 0));
        group.rival = Some(1);
        assert!(!attempt.is_due(&group, false, ended, 0));
        assert!(attempt.is_due(&group, false, ended + ASK_AGAIN, 0));
    }
}
