//! Snapshots.

mod send;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::events::schedule::ScheduleEvent;
use api::events::{Attributed, Event, Operator};
use api::failure::{Code, Failure};
use api::model::{ChangedRange, Snapshot, SnapshotChanges, SnapshotState};
use api::names::{first_few, object_name};
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use jiff::Timestamp;
use logical_unit::Target;
use portals::Service;
use volume_manager::config::{Reader, SnapshotRecord};
use volume_manager::pool::keeper::PoolEvent;
use volume_manager::pool::{NewClone, NewSnapshot, SnapshotError, integrity, snapshots};
use volume_manager::volume::{SnapshotReadError, SnapshotUsage};
use volume_manager::{Pool, Volume};

use super::Operations;
use super::replica::check_not_replica;
use super::volume::{Content, VolumeOps, with_prefixes};
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

/// The approximate number of ranges in one reply to `SnapshotChanges`.
const RANGES: usize = 5000;

api::handles! { Operations (self, operator, sink):
    SnapshotCreate { name, volumes, domain, reserve } => {
        self.snapshots.snapshot_create(self.snapshots.chosen(volumes, domain)?, name, reserve, operator)
    },
    SnapshotList { tenant, volume, after, limit } => {
        let volumes = match volume {
            Some(volume) => vec![lookup::volume(&self.pool, &volume)?],
            None => self.volumes.volumes_listed(tenant.as_deref()),
        };
        let name = |it: &Listed| format!("{}@{}", it.volume_name, it.snapshot.name);
        self.snapshots.describe_listed(api::page::page(listed(volumes).collect(), name, after.as_deref(), limit)?)
    },
    PoolLargest { limit } => {
        let snapshots = self.snapshots.describe_listed(listed(self.pool.volumes()).collect())?;
        Ok(api::model::Largest::among(&self.volumes.volume_list()?, &snapshots, limit.unwrap_or(10)))
    },
    SnapshotShow { volume, name } => self.snapshots.snapshot_show(&volume, &name),
    SnapshotDelete { name, volumes, domain, force } => {
        let volumes = self.snapshots.chosen_with(&name, volumes, domain)?;
        self.replicas.check_not_last_point(&volumes, &name)?;
        self.snapshots.snapshot_delete(volumes, name, force, operator)
    },
    SnapshotRename { name, new_name, volumes, domain } => {
        let volumes = self.snapshots.chosen_with(&name, volumes, domain)?;
        self.replicas.check_renaming(&volumes, &name, &new_name)?;
        self.snapshots.snapshot_rename(&volumes, &name, &new_name, operator)
    },
    SnapshotRollback { name, volumes, domain, no_undo, accept_damage, dry_run } => {
        let volumes = self.snapshots.chosen(volumes, domain)?;
        // Refuse here to roll back a volume that is protected against deletion and rollback. The pool does not check that for a
        // replica, because replication has to roll back protected replicas.
        for volume in &volumes {
            lookup::check_unprotected(&*lookup::volume(&self.pool, volume)?)?;
        }
        for volume in &volumes {
            // Without an undo snapshot, first check the snapshot for damaged blocks, because the rollback cannot be reversed. A
            // dry run also checks a volume without checksums, because on such a volume a damaged block stalls the rollback even
            // with an undo snapshot.
            if no_undo || dry_run && lookup::volume(&self.pool, volume)?.record().checksums.is_none() {
                self.snapshots.check_damage(volume, &name, accept_damage || !no_undo)?;
            }
        }
        match dry_run {
            true => self.snapshots.check_rollback(volumes, name, !no_undo).map(|()| Vec::new()),
            false => self.snapshots.snapshot_rollback(volumes, name, !no_undo, operator),
        }
    },
    SnapshotClone { volume, name, new, view, no_reserve } => {
        super::access::names::check_new(new.grants.keys().chain(new.prefix_grants.keys()))?;
        let mut new = with_prefixes(*new);
        if let Some(copies) = snapshots::thin_copies(&self.pool, &volume).filter(|_| !view && new.thin != Some(false)) {
            let copies = copies.max(self.tenants.least_copies_for(&new.name));
            (new.thin, new.shape.mirrors) = (Some(true), new.shape.mirrors.or(Some(copies)));
        }
        let reader = match (view, no_reserve) {
            (true, _) => Reader::View,
            (false, true) => Reader::UnreservedClone,
            (false, false) => Reader::Clone,
        };
        self.volumes.create_volume(new, Content::Clone(NewClone { volume, snapshot: name, reader }), operator).map(|(volume, _)| volume)
    },
    SnapshotChanges { volume, name, since, from_bytes } => self.snapshots.snapshot_changes(volume, name, since, from_bytes),
}

/// Snapshots, and sending and receiving them.
pub(crate) struct SnapshotOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    target: Arc<Target<Disk>>,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    volumes: Arc<VolumeOps>,

    sends: send::Sends,
}

impl SnapshotOps {
    pub(super) fn new(context: &Context, volumes: &Arc<VolumeOps>) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            target: Arc::clone(&context.target),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            volumes: Arc::clone(volumes),
            sends: Default::default(),
        })
    }

    /// Returns the names of the volumes that a request refers to: `volumes`, or else the volumes of the fence domain `domain`.
    /// Duplicates are removed, and a mailbox is refused.
    pub(super) fn chosen(
        &self,
        mut volumes: Vec<String>,
        domain: Option<String>,
    ) -> Result<Vec<String>, Failure> {
        if let Some(domain) = domain {
            if !volumes.is_empty() {
                return Err(Failure::usage(
                    "a request can name volumes or a fence domain, but not both",
                ));
            }
            let document = self.domains.find(&domain)?.domain();
            volumes = document
                .volumes
                .iter()
                .filter_map(|uuid| Some(self.pool.volume_with(*uuid)?.record().name.clone()))
                .collect();
        }
        for name in &volumes {
            let volume = lookup::volume(&self.pool, name)?;
            if self.domains.is_mailbox(&volume) {
                return Err(Failure::wrong_state(format!(
                    "volume {name} is the mailbox of a fence domain, and has no snapshots"
                )));
            }
        }
        let mut seen = BTreeSet::new();
        volumes.retain(|name| seen.insert(name.clone()));
        Ok(volumes)
    }

    /// Like [`Self::chosen`], but returns only those volumes of a fence domain that have a snapshot named `snapshot`. If none
    /// has, it returns all of them.
    fn chosen_with(
        &self,
        snapshot: &str,
        volumes: Vec<String>,
        domain: Option<String>,
    ) -> Result<Vec<String>, Failure> {
        let is_domain = domain.is_some();
        let mut volumes = self.chosen(volumes, domain)?;
        let has_it = |volume: &String| snapshots::get(&self.pool, volume, snapshot).is_ok();
        if is_domain && volumes.iter().any(has_it) {
            volumes.retain(has_it);
        }
        Ok(volumes)
    }

    fn named_snapshots(&self, volumes: &[String], name: &str) -> Result<Vec<Snapshot>, Failure> {
        let volumes = volumes
            .iter()
            .map(|volume| lookup::volume(&self.pool, volume));
        self.snapshots_of(volumes.collect::<Result<_, _>>()?, name)
    }

    pub(super) fn snapshot_create(
        &self,
        volumes: Vec<String>,
        name: String,
        reserve: bool,
        operator: &Operator,
    ) -> Result<Vec<Snapshot>, Failure> {
        object_name(&name).map_err(Failure::usage)?;
        let _changing = self
            .locks
            .change_volumes(volumes.iter().map(String::as_str))?;
        for volume in &volumes {
            check_not_replica(&*lookup::volume(&self.pool, volume)?, "take the snapshot")?;
        }
        let new = NewSnapshot {
            name: name.clone(),
            reserve,
            time_ms: Timestamp::now().as_millisecond(),
            uuid: None,
        };
        let (pool, names) = (Arc::clone(&self.pool), volumes.clone());
        self.threads
            .run(move || async move { snapshots::create(&pool, &names, &new).await })?
            .map_err(|error| explain(&error))?;
        for volume in &volumes {
            self.audit.log().record(Event::SnapshotCreated {
                volume: volume.clone(),
                snapshot: name.clone(),
                by: operator.clone(),
            });
        }
        self.named_snapshots(&volumes, &name)
    }

    pub(super) fn snapshot_show(&self, volume: &str, name: &str) -> Result<Snapshot, Failure> {
        let found = self
            .snapshots_of(vec![lookup::volume(&self.pool, volume)?], name)?
            .pop();
        found.ok_or_else(|| {
            explain(
                &SnapshotError::NoSuchSnapshot {
                    volume: volume.into(),
                    name: name.into(),
                }
                .into(),
            )
        })
    }

    pub(super) fn snapshot_delete(
        &self,
        volumes: Vec<String>,
        name: String,
        force: bool,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _changing = self
            .locks
            .change_volumes(volumes.iter().map(String::as_str))?;
        self.check_not_held(&volumes, &name)?;
        let (pool, names, snapshot) = (Arc::clone(&self.pool), volumes.clone(), name.clone());
        self.threads
            .run(move || async move { snapshots::delete(&pool, &names, &snapshot, force).await })?
            .map_err(|error| explain(&error))?;
        for volume in volumes {
            self.audit.log().record(Event::SnapshotDeleted {
                volume,
                snapshot: name.clone(),
                by: operator.clone(),
            });
        }
        self.timer.wake(Task::Health);
        Ok(())
    }

    fn snapshot_rename(
        &self,
        volumes: &[String],
        name: &str,
        new_name: &str,
        operator: &Operator,
    ) -> Result<Vec<Snapshot>, Failure> {
        object_name(new_name).map_err(Failure::usage)?;
        let _changing = self
            .locks
            .change_volumes(volumes.iter().map(String::as_str))?;
        for volume in volumes {
            let found = snapshots::get(&self.pool, volume, name);
            // `last_sent` means that the next incremental backup builds on this snapshot. That backup finds the snapshot's image
            // file by the snapshot's name, so the name must not change.
            if found.is_ok_and(|(_, it)| it.last_sent) {
                let release = advice::command!("snapshot release {}@{}", volume, name);
                return Err(Failure::wrong_state(format!(
                    "the next increment of a backup builds on snapshot {volume}@{name}"
                ))
                .advise(format!(
                    "rename it after the next backup, or end that chain with: {release}"
                )));
            }
        }
        let (pool, names) = (Arc::clone(&self.pool), volumes.to_vec());
        let (old, new) = (name.to_owned(), new_name.to_owned());
        self.threads
            .run(move || async move { snapshots::rename(&pool, &names, &old, &new).await })?
            .map_err(|error| explain(&error))?;
        for volume in volumes {
            let renamed = ScheduleEvent::SnapshotRenamed {
                volume: volume.clone(),
                snapshot: name.to_owned(),
                new_name: new_name.to_owned(),
                by: operator.clone(),
            };
            self.audit.log().record(Event::Schedule(renamed));
        }
        self.named_snapshots(volumes, new_name)
    }

    fn check_rollback(
        &self,
        volumes: Vec<String>,
        name: String,
        with_undo: bool,
    ) -> Result<(), Failure> {
        let (_shared, pool, names) = (
            self.locks.shared()?,
            Arc::clone(&self.pool),
            volumes.clone(),
        );
        self.threads
            .run(move || async move {
                snapshots::check_rollback(&pool, &names, &name, with_undo).await
            })?
            .map_err(|error| explain(&error))?;
        volumes.iter().try_for_each(|volume| {
            self.check_nobody_logged_in(&*lookup::volume(&self.pool, volume)?, "be rolled back")
        })
    }

    /// Refuses a rollback that would stop at damaged data, or bring back damage that the operator has not accepted.
    fn check_damage(&self, volume: &str, name: &str, is_accepted: bool) -> Result<(), Failure> {
        let found = lookup::volume(&self.pool, volume)?;
        let (read, snapshot) = (Arc::clone(&found), name.to_owned());
        let saved = self
            .threads
            .run(move || async move { snapshots::check_saved_data(&read, &snapshot).await })?
            .map_err(|error| explain(&error))?;
        if is_accepted {
            return Ok(());
        }
        let mut damage = integrity::damage_of(&self.pool, &found);
        let unlisted = Vec::from_iter(saved.into_iter().filter(|it| !damage.contains(it)));
        damage.extend(unlisted);
        super::volume::damage::check_rollback(&damage, volume, name)
    }

    fn snapshot_rollback(
        &self,
        volumes: Vec<String>,
        name: String,
        with_undo: bool,
        operator: &Operator,
    ) -> Result<Vec<Snapshot>, Failure> {
        let _changing = self
            .locks
            .change_volumes(volumes.iter().map(String::as_str))?;
        let (mut found, mut taken) = (Vec::new(), BTreeSet::new());
        for volume in &volumes {
            let (volume, _) = self.snapshot(volume, &name)?;
            taken.extend(volume.record().snapshots.iter().map(|it| it.name.clone()));
            found.push(volume);
        }
        let closed = self.close_unused(&found, "be rolled back")?;
        let names = (1..).map(|number| format!("before-rollback-{number}"));
        let undo = names
            .take(taken.len() + 1)
            .find(|name| !taken.contains(name))
            .unwrap_or_default();
        let new = with_undo.then(|| NewSnapshot {
            name: undo.clone(),
            reserve: false,
            time_ms: Timestamp::now().as_millisecond(),
            uuid: None,
        });
        let (pool, names, snapshot) = (Arc::clone(&self.pool), volumes.clone(), name.clone());
        self.threads
            .run(move || async move {
                snapshots::roll_back(&pool, &names, &snapshot, new.as_ref()).await
            })?
            .map_err(|error| explain(&error))?;
        drop(closed);
        for (volume, found) in volumes.iter().zip(&found) {
            self.audit.log().record(Event::RollbackStarted {
                volume: volume.clone(),
                snapshot: name.clone(),
                undo: if with_undo {
                    undo.clone()
                } else {
                    String::new()
                },
                by: operator.clone(),
            });
            // A thin volume is rolled back without a job, so log the end of the rollback here.
            if found.record().thin.is_some() {
                let event = PoolEvent::RollbackEnded {
                    volume: volume.clone(),
                    snapshot: name.clone(),
                };
                self.audit
                    .log()
                    .record(Event::Pool(Attributed { event, by: None }));
            }
        }
        match with_undo {
            true => self.named_snapshots(&volumes, &undo),
            false => Ok(Vec::new()),
        }
    }

    /// Blocks guest I/O to `volumes` until the result is dropped. Fails if an initiator with access is logged in. A guest that
    /// logs in later gets NOT READY. The sessions are also checked before blocking, so that a refusal does not disturb running
    /// guests.
    pub(super) fn close_unused(
        &self,
        volumes: &[Arc<Volume<Disk>>],
        what: &str,
    ) -> Result<impl Sized + use<>, Failure> {
        let check = || {
            volumes
                .iter()
                .try_for_each(|volume| self.check_nobody_logged_in(volume, what))
        };
        check()?;
        let closed: Result<Vec<_>, _> = volumes.iter().map(Volume::close_data).collect();
        let closed = closed.map_err(|error| explain(&error.into()))?;
        check()?;
        Ok(closed)
    }

    /// Fails if an initiator with access to the volume is logged in. The caller is about to replace the volume's data. A guest
    /// may still have the present data in its cache, and would corrupt the replaced data by writing that cache back.
    fn check_nobody_logged_in(&self, volume: &Volume<Disk>, what: &str) -> Result<(), Failure> {
        check_not_replica(volume, "run the command")?;
        let sessions = self.service.sessions();
        let users = sessions
            .iter()
            .filter(|it| lookup::may_use(&self.target, volume, it));
        let users: BTreeSet<&str> = users.map(|session| &*session.initiator).collect();
        let Some(first) = users.first() else {
            return Ok(());
        };
        let name = &volume.record().name;
        Err(Failure::refused(format!(
            "volume {name} cannot {what} while initiators with access to it are logged in: {}",
            first_few(users.iter().copied())
        ))
        .with_code(Code::InUse)
        .advise(format!(
            "unmount it in the guests, then log them out or take their access away: {}",
            advice::command!("grant {} {} none", name, first)
        )))
    }

    fn snapshot_changes(
        &self,
        volume: String,
        name: String,
        since: Option<String>,
        from_bytes: u64,
    ) -> Result<SnapshotChanges, Failure> {
        let (found, new) = self.snapshot(&volume, &name)?;
        let old = since
            .as_ref()
            .map(|since| self.snapshot(&volume, since))
            .transpose()?
            .map(|(_, old)| old);
        if let Some(old) = old.as_ref().filter(|old| old.generation > new.generation) {
            return Err(Failure::usage(format!(
                "snapshot {} is newer than snapshot {name}",
                old.name
            ))
            .advise("name the earlier one with --since"));
        }
        let (since_uuid, uuid) = (old.map(|old| old.uuid), new.uuid);
        let listed = self.threads.run(move || async move {
            let Some(since) = since_uuid else {
                return found.snapshot_allocation(uuid, from_bytes, RANGES).await;
            };
            let ranges = found
                .snapshot_changes(since, Some(uuid), from_bytes, RANGES)
                .await?;
            let next_bytes = ranges.get(RANGES - 1).map(|last| last.end);
            Ok((ranges, next_bytes))
        })?;
        let (ranges, next_bytes) = listed.map_err(|error| unreadable(&volume, error))?;
        let range = |range: &std::ops::Range<u64>| ChangedRange {
            offset_bytes: range.start,
            length_bytes: range.end - range.start,
        };
        Ok(SnapshotChanges {
            volume,
            since,
            since_uuid: since_uuid.map(|uuid| uuid.to_string()),
            snapshot: name,
            uuid: uuid.to_string(),
            ranges: ranges.iter().map(range).collect(),
            next_bytes,
        })
    }

    pub(super) fn snapshot(
        &self,
        volume: &str,
        name: &str,
    ) -> Result<(Arc<Volume<Disk>>, SnapshotRecord), Failure> {
        snapshots::get(&self.pool, volume, name).map_err(|error| explain(&error))
    }

    /// Describes the snapshot called `name` of each of `volumes` that has one.
    fn snapshots_of(
        &self,
        volumes: Vec<Arc<Volume<Disk>>>,
        name: &str,
    ) -> Result<Vec<Snapshot>, Failure> {
        self.describe_listed(
            listed(volumes)
                .filter(|it| it.snapshot.name == name)
                .collect(),
        )
    }

    /// Describes snapshots, including the space that they use. Computing that space visits the entries for all snapshot data of
    /// each volume, so callers should cut the list down to one page first.
    fn describe_listed(&self, listed: Vec<Listed>) -> Result<Vec<Snapshot>, Failure> {
        let volumes: BTreeMap<_, _> = listed
            .iter()
            .map(|it| (it.volume.uuid(), it.volume.clone()))
            .collect();
        let pool = Arc::clone(&self.pool);
        let has_thin = listed.iter().any(|it| it.snapshot.branch.is_some());
        let (usages, clones) = self.threads.run(move || async move {
            let mut usages = BTreeMap::new();
            for (uuid, volume) in volumes {
                // A clone that is not filled yet reads part of its data from its source snapshot. While that source cannot be
                // read, the clone's own snapshots cannot be read either.
                let origin = pool.origin_status(&volume).filter(|it| it.source.is_some());
                let usage = match origin.and_then(|it| it.trouble) {
                    Some(trouble) => Err(format!(
                        "its volume is a clone whose unfilled part cannot be read: {trouble}"
                    )),
                    None => volume.snapshot_usage().await.map_err(|error| match error {
                        // Use the bare reason. The full error message mentions a snapshot store, which a thin volume does not
                        // have.
                        SnapshotReadError::Unavailable(why) if volume.record().thin.is_some() => {
                            why
                        }
                        error => error.to_string(),
                    }),
                };
                usages.insert(uuid, usage);
            }
            match has_thin {
                true => (usages, snapshots::sharing_clones(&pool).await),
                false => (usages, Ok(BTreeMap::new())),
            }
        })?;
        let clones = clones.map_err(|error| explain(&error))?;
        let all = listed.iter().map(|it| Snapshot {
            used_by: it
                .snapshot
                .readers
                .keys()
                .map(|uuid| lookup::volume_name(&self.pool, *uuid))
                .collect(),
            clones: clones.get(&it.snapshot.uuid).cloned().unwrap_or_default(),
            ..describe(&it.volume_name, &it.snapshot, &usages[&it.volume.uuid()])
        });
        let (mut all, mut damage) = (Vec::from_iter(all), BTreeMap::new());
        // Clients of earlier releases could not parse a new snapshot state such as "damaged". So a damaged snapshot keeps the
        // state `good`, and `reason` reports the damage.
        for (snapshot, it) in all.iter_mut().zip(listed.iter()) {
            let ranges = damage
                .entry(it.volume.uuid())
                .or_insert_with(|| integrity::damage_of(&self.pool, &it.volume));
            let is_damaged = ranges
                .iter()
                .any(|range| range.snapshot.as_ref() == Some(&snapshot.name));
            if is_damaged && snapshot.reason.is_none() {
                snapshot.reason = Some("some of its blocks are DAMAGED in every copy".to_owned());
            }
        }
        Ok(all)
    }
}

pub(super) fn unreadable(volume: &str, source: SnapshotReadError) -> Failure {
    explain(
        &SnapshotError::Unreadable {
            volume: volume.into(),
            source,
        }
        .into(),
    )
}

/// The record of a snapshot, together with its volume.
struct Listed {
    volume: Arc<Volume<Disk>>,
    volume_name: String,
    snapshot: SnapshotRecord,
}

fn listed(volumes: Vec<Arc<Volume<Disk>>>) -> impl Iterator<Item = Listed> {
    volumes.into_iter().flat_map(|volume| {
        let record = volume.record();
        let each = record.snapshots.iter().map(|snapshot| Listed {
            volume: volume.clone(),
            volume_name: record.name.clone(),
            snapshot: snapshot.clone(),
        });
        each.collect::<Vec<_>>()
    })
}

fn describe(
    volume: &str,
    snapshot: &SnapshotRecord,
    usage: &Result<SnapshotUsage, String>,
) -> Snapshot {
    let (state, reason) = match (snapshot.loss(), usage) {
        (Some(why), _) => (SnapshotState::Lost, Some(why.to_owned())),
        (None, Err(why)) => (SnapshotState::Unavailable, Some(why.clone())),
        (None, Ok(_)) => (SnapshotState::Good, None),
    };
    let usage = usage.as_ref().ok().filter(|_| snapshot.is_good());
    Snapshot {
        volume: volume.to_owned(),
        name: snapshot.name.clone(),
        uuid: snapshot.uuid.to_string(),
        time: Timestamp::from_millisecond(snapshot.time_ms).unwrap_or_default(),
        state,
        reason,
        size_bytes: snapshot.size_bytes,
        group: snapshot.group.map(|group| group.to_string()),
        reserved: snapshot.reserved,
        used_by: Vec::new(),
        thin: snapshot.branch.is_some(),
        clones: Vec::new(),
        held: snapshot.held,
        last_sent: snapshot.last_sent,
        saved_bytes: usage.and_then(|usage| usage.saved_bytes.get(&snapshot.uuid).copied()),
        own_bytes: usage.and_then(|usage| usage.own_bytes.get(&snapshot.uuid).copied()),
    }
}
