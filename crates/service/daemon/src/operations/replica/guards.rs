//! Checks that keep ordinary commands from changing or deleting what replication needs: replicas, recovery points and replicated
//! fence domains.

use api::failure::{Code, Failure};
use disks::disk::Disk;
use replication::SiteRole;
use volume_manager::Volume;
use volume_manager::pool::{replicas, snapshots};

use super::ReplicaOps;
use crate::lookup;

/// Fails if `volume` is a replica. `instead` is the action that the advice tells the operator to take at the other site.
pub(in crate::operations) fn check_not_replica(
    volume: &Volume<Disk>,
    instead: &str,
) -> Result<(), Failure> {
    let record = volume.record();
    let Some(replica) = &record.replica else {
        return Ok(());
    };
    Err(
        Failure::refused(format!("volume {} is a replica", record.name)).advise(
            match replica.group {
                Some(_) => format!(
                    "{instead} at site {}, or clone one of its snapshots here",
                    replica.site
                ),
                None => format!(
                    "make it an ordinary volume first: {}",
                    advice::command!("replica release {}", record.name)
                ),
            },
        ),
    )
}

impl ReplicaOps {
    /// Refuses to rename a snapshot of a replicated volume from or to the name of a recovery point. Groups find their points by
    /// name.
    pub(in crate::operations) fn check_renaming(
        &self,
        volumes: &[String],
        snapshot: &str,
        new_name: &str,
    ) -> Result<(), Failure> {
        let groups = self.replicator.groups();
        let points = Vec::from_iter(groups.iter().flat_map(|it| &it.points));
        // Also treat every name that starts with `replica-` as a recovery point, because a point that is being created is not
        // listed in its group yet.
        let is_point =
            |name: &str| name.starts_with("replica-") || points.iter().any(|it| it.name == name);
        for volume in volumes {
            let record = lookup::volume(&self.pool, volume)?.record();
            let is_replicated = record.replica.is_some() || self.group_with(&record).is_some();
            if is_replicated && is_point(new_name) {
                return Err(Failure::usage(format!(
                    "names like {new_name} are for the recovery points of volume {volume}"
                ))
                .advise("choose another name"));
            }
            if is_replicated && is_point(snapshot) {
                let clone = advice::command!("volume create NAME --from {}@{}", volume, snapshot);
                return Err(Failure::wrong_state(format!(
                    "snapshot {volume}@{snapshot} is a recovery point, and keeps its name"
                ))
                .advise(format!("to keep its data, clone it: {clone}")));
            }
        }
        Ok(())
    }

    /// Refuses to delete a snapshot that belongs to the last recovery point of a group that this site receives. A promotion would
    /// need that point to serve the group.
    pub(in crate::operations) fn check_not_last_point(
        &self,
        volumes: &[String],
        snapshot: &str,
    ) -> Result<(), Failure> {
        let groups = self.replicator.groups();
        let last = Vec::from_iter(
            groups
                .iter()
                .filter(|it| !it.role.has_own_data())
                .filter_map(|it| Some(it.points.last()?.uuid)),
        );
        let is_last = |name: &&String| {
            snapshots::get(&self.pool, name, snapshot)
                .is_ok_and(|(_, it)| it.group.is_some_and(|point| last.contains(&point)))
        };
        volumes.iter().find(is_last).map_or(Ok(()), |name| {
            Err(Failure::refused(format!(
                "snapshot {name}@{snapshot} is the last recovery point"
            ))
            .with_code(Code::InUse)
            .advise("wait for the next point, or make room for it with 'ringfence replica set GROUP --drop-points'"))
        })
    }

    /// Prepares the deletion of a volume, and refuses if it is a replica that its group needs. A replica that has left its group
    /// is removed from the older recovery points. With `force`, a replica may be deleted if its data is lost, or if it is thick
    /// and the group now asks for thin replicas. The next recovery point then creates it again.
    pub(in crate::operations) fn prepare_deletion(
        &self,
        name: &str,
        force: bool,
    ) -> Result<(), Failure> {
        let Ok(volume) = lookup::volume(&self.pool, name) else {
            return Ok(());
        };
        lookup::check_unprotected(&volume)?;
        let (record, owned) = (volume.record(), name.to_owned());
        let group = self.group_with(&record).and_then(|it| self.group(&it).ok());
        if record.replica.is_none() {
            // Tell the volume's replica group that the volume is being deleted. If that cannot be stored, only log the failure,
            // because it must be possible to delete volumes even when the pool's configuration is full.
            if let Some(group) = group
                && let Err(failure) =
                    self.replicate(async move |it| it.note_deletion(&group.name, &owned).await)
            {
                tracing::warn!(volume = name, %failure, "its replica group cannot remember its name");
            }
            return Ok(());
        }
        if let Some(group) = group.filter(|it| it.role == SiteRole::Replica) {
            let is_lost = replicas::loss_of(&self.pool, &volume).is_some();
            if is_lost || group.is_accepted && group.settings.thin && record.thin.is_none() {
                self.replicator
                    .check_source_is_heard(&group)
                    .map_err(super::failure)?;
                let what = format!(
                    "replica {name} would lose its recovery points, and site {} would have to send it again",
                    group.site
                );
                return match force {
                    true => Ok(()),
                    false => Err(Failure::refused(what)
                        .advise("make sure that site has the data, and add --snapshots --force")),
                };
            }
        }
        self.replicate(async move |it| it.separate(&owned).await)
    }

    /// Refuses to add volumes to a fence domain if they are in a replica group that does not replicate that domain.
    pub(in crate::operations) fn check_may_join(
        &self,
        domain: &str,
        volumes: &[String],
    ) -> Result<(), Failure> {
        let own = self.domains.named(domain).map(|it| it.domain().uuid);
        let mut groups = self.replicator.groups();
        groups.retain(|group| own.is_none() || group.own_domain.map(|it| it.uuid) != own);
        for record in volumes
            .iter()
            .filter_map(|name| Some(lookup::volume(&self.pool, name).ok()?.record()))
            .filter(|it| it.replica.is_none())
        {
            if let Some(group) = groups
                .iter()
                .find(|group| group.volumes.contains(&record.public_uuid()))
            {
                return Err(Failure::refused(format!("volume {} is in replica group {}, and the fences of domain {domain} would not follow it", record.name, group.name))
                    .with_code(Code::InUse)
                    .advise("take it out of the group or remove the group, and then replicate the domain"));
            }
        }
        Ok(())
    }

    /// The name of the group that has a volume.
    pub(in crate::operations) fn group_with(
        &self,
        record: &volume_manager::VolumeRecord,
    ) -> Option<String> {
        let groups = self.replicator.groups();
        let found = groups
            .iter()
            .find(|group| group.volumes.contains(&record.public_uuid()));
        found.map(|group| group.name.clone())
    }

    /// Returns the name of the replicated fence domain `uuid`, if this site is not the primary of its group.
    pub(in crate::operations) fn absent_domain(&self, uuid: uuid::Uuid) -> Option<String> {
        let mut groups = self.replicator.groups();
        groups.retain(|it| it.role != replication::SiteRole::Primary);
        let mut domains = groups.iter().filter_map(|it| it.domain.as_ref());
        domains
            .find(|it| it.domain.uuid == uuid)
            .map(|it| it.domain.name.clone())
    }

    /// Refuses to delete a fence domain that a replica group replicates.
    pub(in crate::operations) fn check_not_replicated(&self, domain: &str) -> Result<(), Failure> {
        let Some(uuid) = self.domains.named(domain).map(|it| it.domain().uuid) else {
            return Ok(());
        };
        match self
            .replicator
            .groups()
            .iter()
            .find(|group| group.own_domain.is_some_and(|it| it.uuid == uuid))
        {
            None => Ok(()),
            Some(group) => Err(Failure::refused(format!(
                "fence domain {domain} is replicated to site {}",
                group.site
            ))
            .with_code(Code::InUse)
            .advise(format!(
                "run '{}' first",
                advice::command!("replica remove {}", group.name)
            ))),
        }
    }
}
