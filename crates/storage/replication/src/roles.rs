//! A site stops serving a group: for a planned switch, or because the other site was promoted.
//!
//! It stops with the commit that marks all volumes of the group as replicas. Its domain is removed afterwards.

use std::sync::Arc;

use block::BlockDevice;
use pool_device::fresh_uuid::fresh_uuid;
use reservation::State;
use uuid::Uuid;
use volume_manager::config::{Basis, ReplicaRecord};
use volume_manager::pool::SnapshotError;
use volume_manager::{Volume, VolumeRecord};

use crate::domain::{LocalDomain, cut_off_member};
use crate::error::{ReplicaError, Result};
use crate::group::{Group, Point, SiteRole};
use crate::protocol::LackLevel;
use crate::replicator::{Replicator, snapshot_of};
use crate::services::{Happening, Services};

/// The snapshot that keeps what only this site had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    /// Its name.
    pub snapshot: String,
    /// What this site has written since the last common point. `None` if it no longer has that point.
    pub bytes: Option<u64>,
}

impl Group {
    pub(crate) fn check_no_rival(&self) -> Result<()> {
        let (name, site) = (&self.name, &self.site);
        match self.rival {
            None => Ok(()),
            Some(_) if self.is_superseded() => Err(ReplicaError::refused(
                format!("site {site} was promoted, and has its own data of group {name}"),
                format!(
                    "stop the guests here, and run '{}' here",
                    advice::command!("replica rejoin {}", name)
                ),
            )),
            Some(_) => Err(ReplicaError::refused(
                format!("site {site} still has its own data of group {name}"),
                format!(
                    "stop the guests at site {site}, and run '{}' there",
                    advice::command!("replica rejoin {}", name)
                ),
            )),
        }
    }

    /// Refuses a group that this site does not serve.
    ///
    /// # Errors
    /// What the site does instead, and how to change that.
    pub fn check_primary(&self) -> Result<()> {
        let (name, site) = (&self.name, &self.site);
        let (what, advice) = match self.role {
            SiteRole::Primary => return Ok(()),
            SiteRole::Replica => (
                "has only the replica of",
                format!("run the command at site {site}"),
            ),
            SiteRole::Leaving { .. } => (
                "is switching",
                format!(
                    "wait, or run '{}'",
                    advice::command!("replica switch {} --cancel", name)
                ),
            ),
            SiteRole::Offering => (
                "has given up",
                format!("wait until site {site} has taken it over"),
            ),
            SiteRole::Superseded => (
                "has stopped serving",
                "'ringfence health' says what to do".to_owned(),
            ),
        };
        Err(ReplicaError::refused(
            format!("this site {what} group {name}"),
            advice,
        ))
    }
}

/// Changes the keys of a volume that has no logical unit.
pub(crate) async fn set_keys<D: BlockDevice>(
    volume: &Volume<D>,
    change: impl FnOnce(State) -> State,
) -> Result<()> {
    let region = volume.private_region()?;
    let before = match region.load().await {
        Ok(state) => state,
        // An earlier commit has failed.
        Err(_) => region.recover().await?,
    };
    Ok(region.commit(&change(before)).await?)
}

pub(crate) fn uuids_of<D: BlockDevice>(volumes: &[Arc<Volume<D>>]) -> Vec<Uuid> {
    volumes.iter().map(|volume| volume.uuid()).collect()
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Plans a switch. The other site has planned its part for its last answer.
    ///
    /// # Errors
    /// What would stop the switch.
    pub fn plan_switch(&self, group: &Group) -> Result<()> {
        group.check_primary()?;
        group.check_no_rival()?;
        if self.activity(&group.name).source_went_back(group) {
            return Err(crate::standing::went_back(group));
        }
        self.check_other_can_serve(group)?;
        let domain = group
            .own_domain
            .and_then(|own| self.services.domain(own.uuid));
        if let Some((domain, member)) = domain
            .as_ref()
            .and_then(|it| Some((&it.name, cut_off_member(it)?)))
        {
            return Err(ReplicaError::refused(
                format!(
                    "{member} is fenced by 'fabric', and could log in here again when domain {domain} has left"
                ),
                format!(
                    "stop the fenced guest, then run: {}",
                    advice::command!("unfence {} {}", domain, member)
                ),
            ));
        }
        Ok(())
    }

    /// Refuses if the other site's last answer says that it cannot serve the group.
    pub(crate) fn check_other_can_serve(&self, group: &Group) -> Result<()> {
        let lacks = self.activity(&group.name).lacks;
        match lacks.iter().find(|lack| lack.level == LackLevel::Blocking) {
            None => Ok(()),
            Some(lack) => Err(ReplicaError::refused(
                format!(
                    "site {} cannot serve group {}: {}",
                    group.site, group.name, lack.what
                ),
                "correct that there, and try again",
            )),
        }
    }

    /// Stops serving a group for a planned switch. [`Replicator::step`] does the rest.
    ///
    /// # Errors
    /// [`ReplicaError`], also if the other site has said that it cannot serve the group.
    pub async fn leave(&self, name: &str) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let mut locked = self.lock(&slot, name).await?;
        self.plan_switch(&locked.group)?;
        self.close(&mut locked.group, SiteRole::Leaving { last: None })
            .await
    }

    /// Stops serving a group that is [outdated](Replicator::is_outdated). A site calls this when it starts.
    ///
    /// # Errors
    /// [`ReplicaError`].
    pub async fn close_if_outdated(&self, name: &str) -> Result<()> {
        let slot = self.slot(name);
        let group = self.lock(&slot, name).await?.group;
        if !self.is_outdated(&group) {
            // A command that an operator has given just after the start continues.
            return Ok(());
        }
        let _turn = slot.interrupt().await;
        let mut locked = self.lock(&slot, name).await?;
        if self.is_outdated(&locked.group) {
            self.give_way(&mut locked.group).await?;
        }
        Ok(())
    }

    /// Stops serving a group, because the other site has newer data.
    pub(crate) async fn give_way(&self, group: &mut Group) -> Result<()> {
        self.close(group, SiteRole::Superseded).await?;
        self.services.record(group, Happening::Closed);
        Ok(())
    }

    pub(crate) async fn close(&self, group: &mut Group, role: SiteRole) -> Result<()> {
        let _joining = self.joining.lock().await;
        let volumes = match role {
            SiteRole::Superseded => self
                .present_volumes(group)
                .unwrap_or_else(|_| self.volumes(group)),
            _ => self.present_volumes(group)?,
        };
        (group.role, group.is_paused) = (role, false);
        let mark = |record: &mut VolumeRecord| {
            record.replica = Some(ReplicaRecord::new(
                &group.site,
                Some(group.uuid),
                Basis::Unknown,
            ));
            Ok(())
        };
        self.store_with(group, &volumes, &mark).await?;
        self.services
            .follow(uuids_of(&volumes))
            .await
            .map_err(ReplicaError::Service)
    }

    /// Makes sure that a site which does not serve a group has no logical units and no domain for it. So its keys and its fences
    /// are final.
    pub(crate) async fn retire_domain(&self, group: &mut Group) -> Result<()> {
        let service = ReplicaError::Service;
        if group.role == SiteRole::Primary {
            return Ok(());
        }
        if group.role.has_own_data() {
            self.services
                .follow(uuids_of(&self.volumes(group)))
                .await
                .map_err(service)?;
        }
        let Some(own) = group.own_domain else {
            return Ok(());
        };
        // A replica has a domain only from a promotion that did not finish.
        if let Some(domain) = self
            .services
            .stop_domain(own.uuid)
            .await
            .map_err(service)?
            .filter(|_| group.role.has_own_data())
        {
            (group.domain, group.local) =
                (Some(self.shared_domain(&domain)), LocalDomain::of(&domain));
            self.store(group).await?;
        }
        self.services
            .remove_domain(own.uuid, own.mailbox)
            .await
            .map_err(service)?;
        group.own_domain = None;
        self.store(group).await
    }

    /// Gives the group up, after the other site has confirmed its last point.
    pub(crate) async fn offer(&self, group: &mut Group, point: Uuid) -> Result<()> {
        (group.role, group.epoch) = (SiteRole::Offering, group.epoch + 1);
        group.keep_own_points(self.services.now_ms());
        let note = |record: &mut VolumeRecord| {
            let is_good = snapshot_of(record, point).is_some_and(|snapshot| snapshot.is_good());
            record
                .replica
                .iter_mut()
                .filter(|_| is_good)
                .for_each(|replica| replica.basis = Basis::Point(point));
            Ok(())
        };
        self.store_with(group, &self.volumes(group), &note).await
    }

    /// Gives up the data of a site that has stopped serving. The same commit keeps it in held snapshots.
    pub(crate) async fn become_replica(&self, group: &mut Group) -> Result<Point> {
        let (volumes, now_ms) = (self.volumes(group), self.services.now_ms());
        let kept = self.new_point(group, &volumes, "diverged", fresh_uuid(), now_ms, None);
        (group.role, group.rival) = (SiteRole::Replica, None);
        group.keep_own_points(now_ms);
        group.note_diverged(&kept);
        let hold = |record: &mut VolumeRecord| {
            crate::history::hold(record, Some(kept.uuid));
            Ok(())
        };
        match volumes.is_empty() {
            true => self.store(group).await?,
            false => {
                self.store_with_snapshots(group, &volumes, &kept, &hold)
                    .await?
            }
        }
        Ok(kept)
    }

    /// Makes this site the replica of a site that was promoted. What only this site has stays in a held snapshot.
    ///
    /// # Errors
    /// [`ReplicaError`]. The site may have stopped serving, and may be asked again.
    pub async fn rejoin(&self, name: &str) -> Result<Diverged> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let mut locked = self.lock(&slot, name).await?;
        let group = &mut locked.group;
        let Some(epoch) = group.rival.filter(|_| group.role.has_own_data()) else {
            let what =
                format!("this site has no data of group {name} that differs from a promoted site");
            return Err(ReplicaError::refused(
                what,
                "'ringfence replica list' shows its role",
            ));
        };
        check_unprotected(&self.volumes(group))?;
        if group.role == SiteRole::Primary {
            self.close(group, SiteRole::Superseded).await?;
        }
        self.retire_domain(group).await?;
        group.epoch = epoch;
        // The other site may have rejoined too.
        slot.activity.lock().other_is_replica = None;
        let (volumes, kept) = (self.volumes(group), self.become_replica(group).await?);
        let mut bytes = Some(0);
        for volume in &volumes {
            bytes = bytes
                .zip(changed_bytes(volume, group.base, kept.uuid).await)
                .map(|(sum, more)| sum + more);
        }
        Ok(Diverged {
            snapshot: kept.name,
            bytes,
        })
    }
}

/// Refuses to give up the data of volumes if one of them is protected.
pub(crate) fn check_unprotected<D: BlockDevice>(
    volumes: &[std::sync::Arc<Volume<D>>],
) -> Result<()> {
    for volume in volumes {
        SnapshotError::check_unprotected(&volume.record())
            .map_err(volume_manager::PoolError::from)?;
    }
    Ok(())
}

/// What was written to a volume between two points, if it has both.
pub(crate) async fn changed_bytes<D: BlockDevice>(
    volume: &Volume<D>,
    since: Option<Uuid>,
    until: Uuid,
) -> Option<u64> {
    let record = volume.record();
    let (since, until) = (
        snapshot_of(&record, since?)?.uuid,
        snapshot_of(&record, until)?.uuid,
    );
    let (mut at, mut bytes) = (0, 0);
    while let ranges @ [.., last] = &volume
        .snapshot_changes(since, Some(until), at, 4096)
        .await
        .ok()?[..]
    {
        bytes += ranges
            .iter()
            .map(|range| range.end - range.start)
            .sum::<u64>();
        at = last.end;
    }
    Some(bytes)
}
