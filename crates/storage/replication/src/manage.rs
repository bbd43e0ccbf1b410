//! Creating and removing groups.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume_manager::config::{Basis, ReplicaRecord};
use volume_manager::pool::{GroupChange, documents, replicas, snapshots};
use volume_manager::{PoolError, VolumeRecord};

use crate::error::{ReplicaError, Result};
use crate::group::{Group, GroupId, OwnDomain, Settings, SiteRole};
use crate::manifest::{MAX_VOLUMES, is_plain_name};
use crate::replicator::{Replicator, Volumes, snapshot_of};
use crate::services::{Peer, Services};

/// What a group replicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The volumes with these names.
    Volumes(Vec<String>),
    /// The volumes that this fence domain has at each point, and the domain itself.
    Domain(Uuid),
}

/// A group to create.
#[derive(Clone, Debug)]
pub struct NewGroup {
    /// Its name at both sites.
    pub name: String,
    /// The other site.
    pub site: String,
    /// Its volumes.
    pub subject: Subject,
    /// Its settings.
    pub settings: Settings,
}

fn ungroup(record: &mut VolumeRecord) -> Result<(), PoolError> {
    record
        .replica
        .iter_mut()
        .for_each(|replica| replica.group = None);
    Ok(())
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Creates a group at both sites, with empty replicas at the other one.
    ///
    /// # Errors
    /// [`ReplicaError`], also if the other site has no room or has a volume with the same name or identity.
    pub async fn create(&self, new: NewGroup, peer: &impl Peer) -> Result<()> {
        let name = &new.name;
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let id = GroupId {
            uuid: fresh_uuid(),
            name: name.clone(),
        };
        let mut group = Group::new(
            id,
            &new.site,
            SiteRole::Primary,
            new.settings,
            self.services.now_ms(),
        );
        let volumes = match &new.subject {
            Subject::Volumes(names) => self.find(&self.public_uuids(names)?),
            Subject::Domain(uuid) => {
                group.own_domain = self.services.domain(*uuid).map(|it| OwnDomain {
                    uuid: it.uuid,
                    mailbox: it.mailbox,
                });
                self.present_volumes(&mut group)?
            }
        };
        group.set_volumes(
            volumes
                .iter()
                .map(|volume| volume.record().public_uuid())
                .collect(),
        );
        let check = async || {
            if self.load(name).await?.is_some() {
                return Err(ReplicaError::refused(
                    format!("replica group {name} exists already"),
                    "choose another name with --name",
                ));
            }
            self.check_new_group(group.uuid)?;
            self.check_may_join(name, &volumes)
        };
        check().await?;
        if !is_plain_name(name) {
            let advice = "give up to 64 letters, digits, '-', '_' and '.' with --name, beginning with a letter or digit";
            return Err(ReplicaError::refused(
                format!("{name:?} cannot be the name of a replica group"),
                advice,
            ));
        }
        self.link(&slot, name, peer)
            .create(&group, &volumes)
            .await?;
        // No lock is held during the call, so that two sites which call each other never wait for each other.
        let (_round, _joining) = (slot.take_round().await, self.joining.lock().await);
        check().await?;
        self.store(&group).await
    }

    /// Creates a group again at a site that has lost it. No schedule does this, because an operator ends a group at one site
    /// after the other.
    ///
    /// # Errors
    /// As for [`Replicator::create`].
    pub async fn create_again(&self, name: &str, peer: &impl Peer) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let mut group = self.lock(&slot, name).await?.group;
        group.check_primary()?;
        let volumes = self.present_volumes(&mut group)?;
        self.link(&slot, name, peer).create(&group, &volumes).await
    }

    pub(crate) fn public_uuids(&self, names: &[String]) -> Result<BTreeSet<Uuid>> {
        names
            .iter()
            .map(|name| Ok(self.pool.own_volume(name)?.record().public_uuid()))
            .collect()
    }

    /// Refuses volumes that cannot be in the group `name`.
    pub(crate) fn check_may_join(&self, name: &str, volumes: &Volumes<D>) -> Result<()> {
        if volumes.len() > MAX_VOLUMES {
            return Err(ReplicaError::refused(
                format!("a replica group has at most {MAX_VOLUMES} volumes"),
                "create several groups",
            ));
        }
        let groups = self.groups();
        for record in volumes.iter().map(|volume| volume.record()) {
            let other = groups
                .iter()
                .find(|it| it.name != name && it.volumes.contains(&record.public_uuid()));
            let (what, advice) = match other {
                Some(other) => (
                    format!("is in replica group {}", other.name),
                    "a volume can be in only one group",
                ),
                None if record.replica.is_some() => (
                    "is a replica".to_owned(),
                    "replicate it from the site that serves it",
                ),
                None if record.tenant().is_some() => (
                    "belongs to a tenant".to_owned(),
                    "copy it with 'ringfence snapshot send'",
                ),
                None if record.is_view() => (
                    "is a view of a snapshot".to_owned(),
                    "replicate the volume of that snapshot",
                ),
                None => continue,
            };
            return Err(ReplicaError::refused(
                format!("volume {} {what}", record.name),
                advice,
            ));
        }
        Ok(())
    }

    /// Removes a group from this site. A primary deletes its points. Any other site keeps its volumes as replicas, with theirs.
    ///
    /// # Errors
    /// [`ReplicaError`]. A switch that has not finished, or a conflict, needs `force`.
    pub async fn remove(&self, name: &str, force: bool) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let mut locked = self.lock(&slot, name).await?;
        if !force && !matches!(locked.group.role, SiteRole::Primary | SiteRole::Replica) {
            return Err(ReplicaError::refused(
                format!(
                    "no site may be serving group {name}, and its volumes would stay closed here"
                ),
                format!(
                    "first run '{}' or '{}', or add --force",
                    advice::command!("replica promote {}", name),
                    advice::command!("replica rejoin {}", name)
                ),
            ));
        }
        if !force && locked.group.rival.is_some() {
            return Err(ReplicaError::refused(
                format!(
                    "both sites have their own data of group {name}, and both would keep serving the same disks"
                ),
                format!(
                    "first run '{}' at the site that is to give way, or add --force",
                    advice::command!("replica rejoin {}", name)
                ),
            ));
        }
        *locked.round = None;
        self.discard(locked.group).await?;
        *slot.activity.lock() = Default::default();
        Ok(())
    }

    /// Removes a group, and its replicas that have never had data.
    pub(crate) async fn discard(&self, mut group: Group) -> Result<()> {
        // The other site may use these volumes for a new group.
        let gives_up_data = group.role != SiteRole::Primary && group.role.has_own_data();
        if gives_up_data {
            crate::roles::check_unprotected(&self.volumes(&group))?;
        }
        self.retire_domain(&mut group).await?;
        if gives_up_data {
            self.become_replica(&mut group).await?;
        }
        if group.role == SiteRole::Primary {
            let volumes = self.find(&(&group.volumes | &group.others));
            for point in &group.points {
                self.delete_point(&group, &volumes, point).await?;
            }
        }
        let mut kept = Vec::new();
        for volume in self.pool.volumes() {
            let record = volume.record();
            match record
                .replica
                .as_ref()
                .filter(|replica| replica.group == Some(group.uuid))
            {
                Some(it) if it.basis == Basis::Zeroes && it.arriving.is_none() => {
                    self.pool.volume_delete(&record.name).await?
                }
                Some(_) => kept.push(volume),
                None => {}
            }
        }
        let leave = |record: &mut VolumeRecord| {
            if let Some(replica) = record.replica.as_mut().filter(|_| !group.points.is_empty()) {
                replica.keep_s = Some(group.settings.keep_s);
            }
            ungroup(record)
        };
        self.store_with(&group, &kept, &leave).await?;
        documents::remove(&self.pool, group.document).await?;
        self.remember(&group.name, None);
        replicas::free_aside(&self.pool, group.document).await;
        Ok(())
    }

    /// Separates a replica that has left its group from that group. The older points stay usable without it, and no transfer
    /// writes to it any more. Other volumes are left alone.
    ///
    /// # Errors
    /// [`ReplicaError`], also if it still is in a group.
    pub async fn separate(&self, volume: &str) -> Result<()> {
        let volumes = vec![self.pool.own_volume(volume)?];
        let owner = volumes[0].record().replica.as_ref().and_then(|it| it.group);
        let Some(name) = self
            .groups()
            .iter()
            .find(|it| Some(it.uuid) == owner)
            .map(|it| it.name.clone())
        else {
            return Ok(());
        };
        let mut locked = self.lock(&self.slot(&name), &name).await?;
        let (group, record) = (&mut locked.group, volumes[0].record());
        if group.volumes.contains(&record.public_uuid()) {
            return Err(ReplicaError::refused(
                format!("volume {volume} is a replica of group {name}"),
                format!(
                    "take it out of the group at site {}, and run '{}' there",
                    group.site,
                    advice::command!("replica sync {}", name)
                ),
            ));
        }
        *locked.round = None;
        if group.others.remove(&record.public_uuid()) {
            let its_points = group
                .points
                .iter_mut()
                .filter(|point| snapshot_of(&record, point.uuid).is_some());
            its_points.for_each(|point| point.volumes = point.volumes.saturating_sub(1));
        }
        self.store_with(group, &volumes, &ungroup).await
    }

    /// Closes a volume of this site, and offers it as the first copy of the other site's volume with the same name. Only the
    /// differences are sent then.
    ///
    /// # Errors
    /// [`ReplicaError`].
    pub async fn adopt(&self, volume: &str, site: &str) -> Result<()> {
        crate::roles::check_unprotected(&[self.pool.own_volume(volume)?])?;
        self.separate(volume).await?;
        let _joining = self.joining.lock().await;
        let volumes = vec![self.pool.own_volume(volume)?];
        if volumes[0]
            .record()
            .replica
            .as_ref()
            .is_none_or(|replica| replica.group.is_some())
        {
            self.check_may_join("", &volumes)?;
        }
        let offer = |record: &mut VolumeRecord| {
            record.replica = Some(ReplicaRecord {
                is_offered: true,
                keep_s: record.replica.as_ref().and_then(|it| it.keep_s),
                ..ReplicaRecord::new(site, None, Basis::Unknown)
            });
            Ok(())
        };
        replicas::change(
            &self.pool,
            &volumes,
            GroupChange {
                edit: &offer,
                document: None,
            },
        )
        .await?;
        self.services
            .follow(vec![volumes[0].uuid()])
            .await
            .map_err(ReplicaError::Service)
    }

    /// Serves a replica again that belongs to no group, with the data that it has.
    ///
    /// # Errors
    /// [`ReplicaError`], also if it has only a part of a point.
    pub async fn release(&self, volume: &str) -> Result<()> {
        self.separate(volume).await?;
        let _joining = self.joining.lock().await;
        let volumes = vec![self.pool.own_volume(volume)?];
        let record = volumes[0].record();
        let Some(replica) = record.replica.as_ref().filter(|it| it.group.is_none()) else {
            let what = format!("volume {volume} is not a replica that has left its group");
            return Err(ReplicaError::refused(
                what,
                "'ringfence replica promote' serves a whole group",
            ));
        };
        if replica.arriving.is_some() {
            let is_point = |name: &&String| name.starts_with("replica-");
            let Some(snapshot) = record
                .good_snapshots()
                .map(|it| &it.name)
                .filter(is_point)
                .last()
            else {
                return Err(ReplicaError::refused(
                    format!("volume {volume} has never arrived completely"),
                    "delete it",
                ));
            };
            Box::pin(snapshots::roll_back(
                &self.pool,
                std::slice::from_ref(&record.name),
                snapshot,
                None,
            ))
            .await?;
        }
        crate::roles::set_keys(&volumes[0], crate::keys::recovered).await?;
        // The other site may serve the same identity, so nobody has access until an operator grants it.
        let serve = |record: &mut VolumeRecord| {
            (record.replica, record.grants, record.prefix_grants) = Default::default();
            Ok(())
        };
        replicas::change(
            &self.pool,
            &volumes,
            GroupChange {
                edit: &serve,
                document: None,
            },
        )
        .await?;
        self.services
            .follow(vec![record.uuid])
            .await
            .map_err(ReplicaError::Service)
    }
}
