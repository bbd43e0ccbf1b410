//! Snapshot schedules. They are stored in the pool, so they continue on the new active server after a failover.

mod calendar;
mod matching;
mod rules;
mod run;
mod store;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};

use api::events::{Event, Operator};
use api::failure::{Code, Failure};
use api::model::{Calendar, NewSchedule, Schedule, schedule_period};
use api::names::{NAME_MAX_BYTES, object_name};
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use jiff::Timestamp;
use tenants::Tenants;
use volume_manager::config::MAX_DOCUMENT_BYTES;
use volume_manager::{Feature, Pool, VolumeRecord};

use self::rules::{STAMP_BYTES, Schedules, Stored, Subject};
use super::replica::ReplicaOps;
use super::snapshot::SnapshotOps;
use super::{Operations, lock};
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

const MAX_SCHEDULES: usize = 256;
const MAX_SCHEDULES_OF_TENANT: usize = 32;

/// The most snapshots that a schedule may keep. This is below a volume's limit, to leave room for other snapshots.
const MAX_KEEP: u16 = 200;

/// The state of the schedules that is kept only in memory.
#[derive(Default)]
pub(super) struct Scheduler {
    /// Held while the document is read, changed and written.
    editing: Mutex<()>,
    /// The schedules whose last attempt failed.
    failures: Mutex<BTreeMap<String, run::Failed>>,
}

api::handles! { Operations (self, operator, sink):
    ScheduleSet { schedule } => self.schedules.schedule_set(&schedule, operator),
    ScheduleList {} => self.schedules.schedule_list(),
    ScheduleRemove { name } => self.schedules.schedule_remove(name, operator),
}

/// Validates a schedule without accessing the pool. Returns its name, its period in seconds, and its calendar.
pub(super) fn check(new: &NewSchedule) -> Result<(String, (NonZeroU32, Option<Calendar>)), String> {
    let period = schedule_period(&new.every)?;
    let calendar = calendar::of(new, period)?;
    if !(1..=MAX_KEEP).contains(&new.keep) {
        return Err(format!("a schedule keeps 1 to {MAX_KEEP} snapshots"));
    }
    let first = match (new.volumes.first(), &new.domain, &new.matching) {
        (Some(first), None, None) | (None, Some(first), None) => first.clone(),
        (None, None, Some(matching)) => matching.check().map(|()| matching.name())?,
        _ => {
            return Err(
                "a schedule is either for volumes, for a fence domain, or for matching volumes"
                    .to_owned(),
            );
        }
    };
    let name = new
        .name
        .clone()
        .unwrap_or_else(|| format!("{first}-{period}"));
    let longest = NAME_MAX_BYTES - STAMP_BYTES;
    let (owner, short) = api::names::tenant::split(&name);
    if owner.is_some()
        && new
            .volumes
            .iter()
            .chain(&new.domain)
            .any(|of| api::names::tenant::of(of) != owner)
    {
        return Err("a tenant's schedule is only for what that tenant owns".to_owned());
    }
    if new.matching.is_some() && api::names::tenant::of(&first) != owner {
        return Err(
            "a schedule for a tenant's prefix must have a name of that tenant, like TENANT/nightly"
                .to_owned(),
        );
    }
    if short.len() > longest {
        return Err(format!(
            "the name of a schedule has at most {longest} characters; give a shorter one with --name"
        ));
    }
    let every_s = u32::try_from(period.seconds())
        .and_then(NonZeroU32::try_from)
        .map_err(|error| error.to_string())?;
    object_name(short)?;
    Ok((name, (every_s, calendar)))
}

fn count_of_tenants(schedules: &Schedules) -> usize {
    schedules
        .keys()
        .filter_map(|name| api::names::tenant::of(name))
        .count()
}

/// The schedules of snapshots.
pub(crate) struct ScheduleOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    snapshots: Arc<SnapshotOps>,
    replicas: Arc<ReplicaOps>,

    scheduler: Scheduler,
}

impl ScheduleOps {
    pub(in crate::operations) fn new(
        context: &Context,
        snapshots: &Arc<SnapshotOps>,
        replicas: &Arc<ReplicaOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            snapshots: Arc::clone(snapshots),
            replicas: Arc::clone(replicas),
            scheduler: Default::default(),
        })
    }

    fn stored_schedules(&self) -> Result<Schedules, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { store::load(&pool).await })?
    }

    fn edit_schedules<T>(
        &self,
        edit: impl FnOnce(&mut Schedules) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (_pool, _editing) = (self.locks.shared()?, lock(&self.scheduler.editing));
        let mut schedules = self.stored_schedules()?;
        let tenants_before = count_of_tenants(&schedules);
        let result = edit(&mut schedules)?;
        let mut counts = BTreeMap::new();
        for owner in schedules.keys().map(|name| api::names::tenant::of(name)) {
            let (who, most) = owner.map_or(("pool", MAX_SCHEDULES), |_| {
                ("tenant", MAX_SCHEDULES_OF_TENANT)
            });
            if *counts
                .entry(owner)
                .and_modify(|count| *count += 1)
                .or_insert(1)
                > most
            {
                return Err(
                    Failure::wrong_state(format!("a {who} has at most {most} schedules"))
                        .advise("let one schedule take several volumes"),
                );
            }
        }
        let body =
            serde_json::to_vec(&schedules).map_err(|error| Failure::failed(error.to_string()))?;
        // All schedules must fit into one document of the pool. Tenants may add schedules only while that is at most half full.
        // The other half is for the schedules that belong to no tenant, and for the time of its last run that each schedule adds
        // later.
        if body.len() > MAX_DOCUMENT_BYTES / 2 && count_of_tenants(&schedules) > tenants_before {
            return Err(
                Failure::refused("the pool has no room for more schedules of tenants")
                    .with_code(Code::NoSpace),
            );
        }
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { store::save(&pool, &schedules).await })??;
        self.timer.wake(daemon_process::timer::Task::Schedules);
        Ok(result)
    }

    /// Returns the names of a schedule's volumes, or the name of its fence domain. Volumes and domains that were deleted are left
    /// out.
    fn names_of(&self, subject: &Subject) -> (Vec<String>, Option<String>) {
        match subject {
            Subject::Volumes(uuids) => {
                let volumes = uuids.iter().filter_map(|uuid| self.pool.volume_with(*uuid));
                let mut names: Vec<String> =
                    volumes.map(|volume| volume.record().name.clone()).collect();
                names.sort();
                (names, None)
            }
            Subject::Domain(uuid) => (
                Vec::new(),
                self.domains
                    .documents()
                    .iter()
                    .find(|it| it.uuid == *uuid)
                    .map(|it| it.name.clone()),
            ),
            Subject::Matching(matching) => {
                let mut names = self.matching_groups(matching).concat();
                names.sort();
                (names, None)
            }
        }
    }

    fn is_replica(&self, volume: &str) -> bool {
        lookup::volume(&self.pool, volume).is_ok_and(|it| it.record().replica.is_some())
    }

    /// Returns the name of a schedule's fence domain if that domain is replicated, and another site serves it now.
    fn absent_domain(&self, subject: &Subject) -> Option<String> {
        match subject {
            Subject::Domain(uuid) => self.replicas.absent_domain(*uuid),
            Subject::Volumes(_) | Subject::Matching(_) => None,
        }
    }

    /// Whether the schedule is suspended because its volumes are all replicas, or its domain is at another site. It resumes when
    /// this site serves them.
    fn is_suspended(&self, subject: &Subject) -> bool {
        if subject.matching().is_some() {
            return false;
        }
        let (volumes, _) = self.names_of(subject);
        self.absent_domain(subject).is_some()
            || !volumes.is_empty() && volumes.iter().all(|it| self.is_replica(it))
    }

    fn new_schedule(&self, new: &NewSchedule) -> Result<(String, Stored), Failure> {
        let (name, (every_s, calendar)) = check(new).map_err(Failure::usage)?;
        let volumes = self
            .snapshots
            .chosen(new.volumes.clone(), new.domain.clone())?;

        let mut uuids = volumes
            .iter()
            .map(|name| Ok(lookup::volume(&self.pool, name)?.uuid()))
            .collect::<Result<Vec<_>, Failure>>()?;
        uuids.sort();
        let of = match (&new.domain, &new.matching) {
            (Some(name), _) => Subject::Domain(self.domains.find(name)?.domain().uuid),
            (None, Some(matching)) => {
                self.pool
                    .require(
                        Feature::MatchingSchedules,
                        "schedules for a prefix or a label",
                    )
                    .map_err(|error| explain(&error))?;
                Subject::Matching(matching.clone())
            }
            (None, None) => Subject::Volumes(uuids),
        };
        Ok((
            name,
            Stored {
                of,
                every_s,
                calendar,
                keep: new.keep,
                created: Timestamp::now(),
                last: None,
            },
        ))
    }

    fn schedule_set(&self, new: &NewSchedule, operator: &Operator) -> Result<Schedule, Failure> {
        let (name, mut stored) = self.new_schedule(new)?;
        self.edit_schedules(|schedules| {
            match schedules.get(&name) {
                Some(old) if old.of == stored.of => {
                    (stored.created, stored.last) = (old.created, old.last)
                }
                Some(_) => {
                    return Err(Failure::wrong_state(format!(
                        "schedule {name} exists, and is for other volumes"
                    ))
                    .advise(format!(
                        "give another --name, or first run '{}'",
                        advice::command!("snapshot unschedule {}", name)
                    )));
                }
                None => {}
            }
            schedules.insert(name.clone(), stored.clone());
            Ok(())
        })?;
        self.schedule_was_set(&name, &stored, operator);
        Ok(self.describe_schedule(&name, &stored))
    }

    fn schedule_was_set(&self, name: &str, stored: &Stored, operator: &Operator) {
        self.audit.log().record(Event::Schedule(
            api::events::schedule::ScheduleEvent::ScheduleSet {
                schedule: name.to_owned(),
                every: self.describe_schedule(name, stored).every(),
                keep: stored.keep,
                by: operator.clone(),
            },
        ));
        lock(&self.scheduler.failures).remove(name);
    }

    fn schedule_remove(&self, name: String, operator: &Operator) -> Result<(), Failure> {
        self.edit_schedules(|schedules| {
            let missing = || {
                Failure::not_found(format!("there is no schedule {name}"))
                    .advise("'ringfence snapshot schedule' lists them")
            };
            schedules.remove(&name).ok_or_else(missing)
        })?;
        lock(&self.scheduler.failures).remove(&name);
        self.audit.log().record(Event::Schedule(
            api::events::schedule::ScheduleEvent::ScheduleRemoved {
                schedule: name,
                by: operator.clone(),
            },
        ));
        self.timer.wake(Task::Health);
        Ok(())
    }

    /// Removes the schedules of a tenant.
    pub(super) fn remove_schedules_of(&self, tenant: &str) -> Result<(), Failure> {
        let is_its = |name: &String| api::names::tenant::of(name) == Some(tenant);
        if !self.stored_schedules()?.keys().any(is_its) {
            return Ok(());
        }
        lock(&self.scheduler.failures).retain(|name, _| !is_its(name));
        self.edit_schedules(|schedules| {
            schedules.retain(|name, _| !is_its(name));
            Ok(())
        })
    }

    pub(super) fn schedule_list(&self) -> Result<Vec<Schedule>, Failure> {
        Ok(self
            .stored_schedules()?
            .iter()
            .map(|(name, stored)| self.describe_schedule(name, stored))
            .collect())
    }

    fn describe_schedule(&self, name: &str, stored: &Stored) -> Schedule {
        let (volumes, domain) = self.names_of(&stored.of);
        let domain = domain.or_else(|| self.absent_domain(&stored.of));
        let suspended = self.is_suspended(&stored.of);
        let failures = lock(&self.scheduler.failures);
        let failed = failures.get(name).filter(|_| !suspended);
        Schedule {
            name: name.to_owned(),
            volumes,
            matching: stored.of.matching().cloned(),
            skipped: failed.map(|it| it.skipped.clone()).unwrap_or_default(),
            domain,
            suspended,
            every_s: stored.every_s.get().into(),
            calendar: stored.calendar.clone(),
            keep: stored.keep,
            last: stored.last,
            next: stored.next(Timestamp::now()),
            failure: failed
                .map(|failed| failed.reason.clone())
                .or_else(|| calendar::trouble(stored.calendar.as_ref()?)),
        }
    }

    /// Returns the schedules for a backup, except those whose volumes or domain no longer exist. Volume names come from
    /// `records`, so they match the rest of the backup even if a volume has been renamed since.
    pub(super) fn schedules_to_back_up(
        &self,
        records: &[Arc<VolumeRecord>],
    ) -> Result<Vec<NewSchedule>, Failure> {
        let all = self.stored_schedules()?.into_iter().map(|(name, stored)| {
            let is_its = |record: &&Arc<VolumeRecord>| matches!(&stored.of, Subject::Volumes(uuids) if uuids.contains(&record.uuid));
            NewSchedule {
                name: Some(name.clone()),
                volumes: records.iter().filter(is_its).map(|record| record.name.clone()).collect(),
                domain: self.names_of(&stored.of).1,
                matching: stored.of.matching().cloned(),
                every: self.describe_schedule(&name, &stored).period().to_string(),
                at: stored.calendar.as_ref().map(|it| it.at.to_string()),
                time_zone: stored.calendar.map(|it| it.time_zone),
                keep: stored.keep,
            }
        });
        Ok(all
            .filter(|it| it.domain.is_some() || it.matching.is_some() || !it.volumes.is_empty())
            .collect())
    }

    /// Stores all schedules of a backup together.
    pub(super) fn restore_schedules(
        &self,
        saved: &[NewSchedule],
        operator: &Operator,
    ) -> Result<(), Failure> {
        let new = saved
            .iter()
            .map(|new| self.new_schedule(new))
            .collect::<Result<Schedules, _>>()?;
        if !new.is_empty() {
            self.edit_schedules(|schedules| {
                schedules.extend(new.clone());
                Ok(())
            })?;
        }
        for (name, stored) in &new {
            self.schedule_was_set(name, stored, operator);
        }
        Ok(())
    }
}
