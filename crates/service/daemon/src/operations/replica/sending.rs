//! When each group is sent, and the threads that wait for it.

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

/// The time between two looks at the groups.
const LOOK: Duration = Duration::from_secs(1);
/// The same in a pool without another site.
const IDLE_LOOK: Duration = Duration::from_secs(10);
/// The pause after a first failure. It doubles up to the second time.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// How often a site that takes no points removes old ones.
const UPKEEP: Duration = Duration::from_secs(60);
/// How often the other site is asked during a conflict, or while no site is known to serve.
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// The most groups that the schedule sends to one site at a time.
const AT_ONCE: usize = 16;

/// What is known of the attempts for each group, by its identity.
#[derive(Default)]
pub(super) struct Attempts(Mutex<BTreeMap<Uuid, Attempt>>);

#[derive(Default)]
struct Attempt {
    /// The transfers and commands that are running.
    running: usize,
    /// When the last one ended, and the epoch and the role that the group had then.
    ended: Option<(Instant, u64, SiteRole)>,
    /// Why it failed, and the pause after it.
    failed: Option<(String, Duration)>,
    /// The event log has a failure, and no success since.
    is_logged: bool,
    /// A command has changed something while it ran. If it fails, the next attempt begins at once.
    is_outdated: bool,
    wire_bytes: Arc<AtomicU64>,
}

impl Attempt {
    /// When the last one ended, if the group had its present epoch and role then.
    fn ended_in(&self, group: &Group) -> Option<Instant> {
        self.ended
            .filter(|it| (it.1, it.2) == (group.epoch, group.role))
            .map(|it| it.0)
    }

    fn is_due(&self, group: &Group, seeks_primary: bool, now: Instant, now_ms: i64) -> bool {
        // After a start or a change of the role, the other site is asked at once.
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
    /// Why the last attempt of a group has failed, and what it has sent on the network.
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

/// Keeps the schedule from sending a group, until it is dropped.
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
    /// Notes the result of a transfer.
    pub(super) fn note(&self, result: Result<(), Failure>) -> Result<(), Failure> {
        let (Turn { ops, group, begun }, failure) = (self, result.as_ref().err());
        // The step of a replica sends nothing, so it does not count for a role that the site has got meanwhile.
        let now = match ops.group(&group.name) {
            Ok(now) if group.role != SiteRole::Replica => now,
            _ => Arc::clone(group),
        };
        let mut attempts = ops.attempts.0.lock();
        let attempt = attempts.entry(group.uuid).or_default();
        // The command that has interrupted this transfer may have noted its own result already.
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

    /// Does what the role of the group asks for.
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
            // A primary needs no open port, so it is no failure if it cannot be reached.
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

    /// Whether this site is the replica, and does not know that the other one serves.
    fn seeks_primary(&self, group: &Group) -> bool {
        group.role == SiteRole::Replica
            && self.replicator.activity(&group.name).other_is_replica != Some(false)
    }

    /// The connections of a group, which need not exist yet.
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

    /// Ends the pauses after failures, because their cause may be gone.
    pub(super) fn retry_now(&self) {
        for attempt in self.attempts.0.lock().values_mut() {
            attempt.is_outdated = attempt.running > 0;
            attempt.ended = attempt.ended.filter(|_| attempt.failed.is_none());
        }
        self.timer.wake(Task::Replicas);
    }

    pub(in crate::operations) fn start(self: &Arc<Self>) -> std::io::Result<()> {
        self.refresh();
        self.start_forecasts()?;
        let this = Arc::clone(self);
        self.timer
            .add(Task::Replicas, Next::After(Duration::ZERO), move |_| {
                // An import reads the documents itself.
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

    /// Closes the port, and lets the transfers end.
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
        // The running ones come first, and then those that have waited longest.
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
                    // The turn has noted a failure for health and for the event log.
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
