//! Creates, changes and removes replica groups.

use std::sync::Arc;

use api::commands::{ReplicaCreate, ReplicaSet};
use api::events::Operator;
use api::events::replica::ReplicaEvent;
use api::failure::Failure;
use api::model::{ReplicaGroup, Volume, replica_keep, replica_period, replica_rate};
use api::size::HumanSize;
use api::time::seconds_text;
use fencing::Quorum;
use replication::{Change, NewGroup, Settings, Subject};
use volume_manager::pool::jobs::{CommandKind, Migrate};

use super::{ReplicaOps, failure};
use crate::lookup;
use crate::operations::Operations;

/// The default time between two recovery points of a new group, in seconds.
const DEFAULT_PERIOD_S: u64 = 300;

api::handles! { Operations (self, operator, sink):
    ReplicaCreate(wanted) => self.replicas.replica_create(wanted, operator),
    ReplicaList {} => Ok(self.replicas.replica_list()),
    ReplicaShow { name } => self.replicas.replica_show(&name),
    ReplicaSet(wanted) => self.replicas.replica_set(wanted, operator),
    ReplicaRemove { name, force } => self.replicas.replica_remove(name, force, operator),
    ReplicaAdopt { volume, site } => self.replicas.replica_adopt(volume, site, operator),
    ReplicaRelease { volume } => self.replicas.replica_release(volume, operator),
}

/// Parses an optional setting. A parse error becomes a usage error.
fn read<T, U>(
    given: Option<T>,
    parse: impl FnOnce(T) -> Result<U, String>,
) -> Result<Option<U>, Failure> {
    given.map(parse).transpose().map_err(Failure::usage)
}

impl ReplicaOps {
    /// Refuses volumes that are in a fence domain. Replicating them without the domain would not replicate its fences.
    fn check_in_no_domain(&self, volumes: &[String]) -> Result<(), Failure> {
        for name in volumes {
            if let Some(domain) = self
                .domains
                .of_volume(lookup::volume(&self.pool, name)?.uuid())
            {
                return Err(Failure::refused(format!(
                    "volume {name} belongs to fence domain {}",
                    domain.name
                ))
                .advise(format!(
                    "replicate the whole domain: {}",
                    advice::command!("replica create domain:{} --to SITE", domain.name)
                )));
            }
        }
        Ok(())
    }

    fn replica_create(
        &self,
        wanted: ReplicaCreate,
        operator: &Operator,
    ) -> Result<ReplicaGroup, Failure> {
        let settings = Settings {
            every_s: read(wanted.every.as_deref(), replica_period)?.unwrap_or(DEFAULT_PERIOD_S),
            rate_bytes_per_second: read(wanted.rate_bytes_per_second, replica_rate)?.flatten(),
            compress: wanted.compress.unwrap_or(true),
            thin: wanted.thin,
            keep_s: Settings::DEFAULT_KEEP_S,
        };
        let _pool = self.locks.shared()?;
        let (first, subject) = match (wanted.volumes.first(), wanted.domain) {
            (None, Some(name)) => (
                name.clone(),
                Subject::Domain(self.domains.find(&name)?.domain().uuid),
            ),
            (Some(first), None) => self
                .check_in_no_domain(&wanted.volumes)
                .map(|()| (first.clone(), Subject::Volumes(wanted.volumes.clone())))?,
            _ => {
                return Err(Failure::usage(
                    "a replica group has either volumes or a fence domain",
                ));
            }
        };
        let (name, site) = (wanted.name.unwrap_or(first), wanted.site);
        let (new, client) = (
            NewGroup {
                name: name.clone(),
                site: site.clone(),
                subject,
                settings,
            },
            self.client(&name, &site)?,
        );
        self.replicate(async move |it| it.create(new, &client).await)?;
        self.record_of_replica(ReplicaEvent::ReplicaCreated {
            group: name.clone(),
            site,
            by: operator.clone(),
        });
        self.retry_now();
        Ok(ReplicaGroup {
            warnings: Vec::from_iter(self.sharing_warning(&*self.group(&name)?)?),
            ..self.replica_show(&name)?
        })
    }

    fn replica_set(
        &self,
        wanted: ReplicaSet,
        operator: &Operator,
    ) -> Result<ReplicaGroup, Failure> {
        let (every_s, keep_s) = (
            read(wanted.every.as_deref(), replica_period)?,
            read(wanted.keep.as_deref(), replica_keep)?,
        );
        let rate = read(wanted.rate_bytes_per_second, replica_rate)?;
        let (_pool, group, name) = (
            self.locks.shared()?,
            self.group(&wanted.name)?,
            wanted.name.clone(),
        );
        if wanted
            .mirrors
            .is_some_and(|it| !(1..=volume_manager::config::MAX_PLEXES).contains(&it))
        {
            return Err(Failure::usage(format!(
                "a volume has 1 to {} copies",
                volume_manager::config::MAX_PLEXES
            )));
        }
        let quorum = self
            .fence_domains
            .quorum_place(wanted.quorum.as_ref())?
            .map(|place| Quorum { place, votes: None });
        self.check_in_no_domain(if group.own_domain.is_none() {
            &wanted.add
        } else {
            &[]
        })?;
        let drops_points = wanted.drop_points;
        let change = Change {
            added: wanted.add,
            removed: wanted.remove,
            every_s,
            keep_s,
            rate_bytes_per_second: rate,
            compress: wanted.compress,
            thin: wanted.thin,
            quorum: (wanted.quorum.is_some() || wanted.no_quorum).then_some(quorum),
            pause: wanted.pause,
            drop_points: drops_points,
        };
        // First run all steps that can be refused. `set` below may interrupt a running transfer, and stores the settings, so a
        // refusal must come before it.
        let planned = self
            .replicator
            .plan_change(&group, &change)
            .map_err(failure)?;
        for record in self
            .replicator
            .volumes(&planned)
            .iter()
            .map(|it| it.record())
        {
            if wanted.mirrors > Some(record.plexes.len().max(record.queued_copies())) {
                // Pass `may_wait = false`, so that the job is refused and not queued if the volume already has a job. That
                // running job may already be adding the copy.
                self.volumes.submit(
                    &record.name,
                    CommandKind::AddCopy,
                    Migrate::default(),
                    false,
                    operator,
                )?;
            }
        }
        self.replicate(async move |it| {
            it.set(&group.name, &change).await?;
            it.forecast(&group.name).await;
            it.forecast_rollback(&group.name).await;
            Ok(())
        })?;
        let now = self.replica_show(&name)?;
        let rate = now
            .rate_bytes_per_second
            .map_or_else(|| "none".to_owned(), |it| format!("{}/s", HumanSize(it)));
        let settings = format!(
            "every {}, keep {}, rate {rate}, volumes {}{}{}{}",
            seconds_text(now.every_s),
            seconds_text(now.keep_s),
            now.volumes.len(),
            if now.paused { ", paused" } else { "" },
            if now.thin { ", thin replicas" } else { "" },
            if drops_points {
                "; all recovery points were deleted"
            } else {
                ""
            }
        );
        self.record_of_replica(ReplicaEvent::ReplicaChanged {
            group: name,
            settings,
            by: operator.clone(),
        });
        self.retry_now();
        Ok(now)
    }

    fn replica_remove(
        &self,
        name: String,
        force: bool,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let (_pool, group) = (self.locks.shared()?, name.clone());
        self.replicate(async move |it| it.remove(&name, force).await)?;
        self.record_of_replica(ReplicaEvent::ReplicaRemoved {
            group,
            by: operator.clone(),
        });
        // If the pool has no paired site, make an empty edit of the document of sites. As a side effect, `edit` clears the pool's
        // feature flag for replication if the last group is gone.
        if self.sites.known().is_none() {
            self.sites.edit(|_| Ok(()))
        } else {
            Ok(())
        }
    }

    fn replica_adopt(
        &self,
        volume: String,
        site: String,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let (_changing, found) = (
            self.locks.change_volumes([&*volume])?,
            lookup::volume(&self.pool, &volume)?,
        );
        self.sites.site(&site)?;
        if let Some(domain) = self.domains.of_volume(found.uuid()) {
            return Err(Failure::refused(format!(
                "volume {volume} belongs to fence domain {}",
                domain.name
            ))
            .advise(format!(
                "the domain comes from the other site; delete this one with '{}'",
                advice::command!("domain delete {}", domain.name)
            )));
        }
        let is_served = found.record().replica.is_none();
        let _closed = is_served
            .then(|| {
                self.snapshots
                    .close_unused(&[Arc::clone(&found)], "become a replica")
            })
            .transpose()?;
        let (name, other) = (volume.clone(), site.clone());
        self.replicate(async move |it| it.adopt(&name, &other).await)?;
        self.record_of_replica(ReplicaEvent::ReplicaAdopted {
            volume,
            site,
            by: operator.clone(),
        });
        self.volumes.described(&found)
    }

    fn replica_release(&self, volume: String, operator: &Operator) -> Result<Volume, Failure> {
        let (_changing, name) = (self.locks.change_volumes([&*volume])?, volume.clone());
        self.replicate(async move |it| it.release(&name).await)?;
        self.record_of_replica(ReplicaEvent::ReplicaReleased {
            volume: volume.clone(),
            by: operator.clone(),
        });
        self.volumes.volume_show(&volume)
    }
}
