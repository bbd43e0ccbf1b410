//! Plans how a site begins to serve a group. Health, a dry run, a switch and a promotion all use this plan.
//!
//! Planning stores nothing. It sets the room for the fence domain aside.

use std::collections::BTreeSet;

use block::BlockDevice;
use fencing::mailbox::MAILBOX_BYTES;
use fencing::{Domain, QuorumPlace};
use iscsi_name::Grantee;
use pool_device::fresh_uuid::fresh_uuid;
use volume_manager::config::{Basis, ReplicaRecord};
use volume_manager::pool::{replicas, snapshots};
use volume_manager::{Access, CreateVolume, Feature, PoolError, VolumeIdentity, VolumeRecord};

use super::{Promoted, Promotion};
use crate::domain::{SharedDomain, fence_all_but};
use crate::error::{ReplicaError, Result, may_fit_with_fewer_copies};
use crate::group::{Group, Point, SiteRole};
use crate::names::keeps_name;
use crate::replicator::{Replicator, Volumes, names_of, snapshot_of};
use crate::roles::uuids_of;
use crate::services::Services;

/// The most lost volumes that a refusal names.
const NAMED: usize = 8;

/// How a site will begin to serve a group.
pub(super) struct Opening<'a, D> {
    pub(super) epoch: u64,
    /// The point, and what is wrong with it.
    pub(super) found: Promoted,
    pub(super) volumes: Volumes<D>,
    /// The fence domain, and the request for its mailbox.
    pub(super) domain: Option<(Domain, CreateVolume)>,
    pub(super) forced: Option<&'a Promotion>,
}

impl<D> Opening<'_, D> {
    /// Its result, without the changes of keys and grants.
    pub(super) fn outcome(&self) -> Promoted {
        let closed = self.domain.iter().filter(|_| self.forced.is_some());
        Promoted {
            fenced: closed
                .flat_map(|(it, _)| it.state.fenced.keys().cloned())
                .collect(),
            ..self.found.clone()
        }
    }
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Plans an operator's promotion.
    pub(super) async fn plan_promotion<'a>(
        &self,
        group: &Group,
        wanted: &'a Promotion,
    ) -> Result<Opening<'a, D>> {
        let name = &group.name;
        // A new epoch lets a primary that went back in time send its data.
        let activity = self.activity(name);
        let went_back = group.role.has_own_data() && activity.source_went_back(group);
        if went_back && !wanted.force {
            return Err(crate::standing::went_back(group));
        }
        // Only the other site knows whether a closed one went back in time.
        let is_current =
            !went_back && (group.role != SiteRole::Superseded || activity.has_answered);
        let is_safe = group.role.has_own_data() && group.rival.is_none() && is_current;
        if is_safe && group.role == SiteRole::Primary {
            return Err(ReplicaError::refused(
                format!("this site serves group {name} already"),
                "there is nothing to do",
            ));
        }
        if !is_safe && !wanted.force {
            let site = &group.site;
            return Err(ReplicaError::refused(
                format!("site {site} may still serve group {name}, and may have newer writes"),
                format!(
                    "if site {site} works, run '{}' there. If it is lost, make sure that its guests are off, and add --force",
                    advice::command!("replica switch {}", name)
                ),
            ));
        }
        if wanted.at.is_some() && group.role.has_own_data() {
            let what = format!("this site has newer data of group {name} than its points");
            return Err(ReplicaError::refused(
                what,
                "leave out --at, and use 'ringfence snapshot rollback' afterwards",
            ));
        }
        if is_safe {
            return self.plan_opening(group, group.epoch, None, None).await;
        }
        let epoch = group.epoch.max(group.rival.unwrap_or(0)) + 1;
        if group.role == SiteRole::Primary {
            let (forced, volumes) = (went_back.then_some(wanted), self.volumes(group));
            if went_back {
                // The group is closed first, so this must not fail only when it is opened again.
                volumes.iter().try_for_each(|it| it.check_served())?;
            }
            let mut domain = group
                .own_domain
                .and_then(|own| self.services.domain(own.uuid));
            admit_named(forced, domain.as_mut(), &volumes)?;
            // Its mailbox is planned when the present one has been removed.
            let domain = domain.map(|it| (it, CreateVolume::default()));
            return Ok(Opening {
                epoch,
                found: Promoted {
                    warnings: Vec::from_iter(went_back.then(|| {
                        "guests that are logged in lose the volumes for a moment".to_owned()
                    })),
                    ..Promoted::default()
                },
                volumes,
                domain,
                forced,
            });
        }
        let point = match &wanted.at {
            Some(at) => Some(
                group
                    .points
                    .iter()
                    .chain(group.diverged())
                    .find(|point| point.name == *at)
                    .ok_or_else(|| no_point(group, &format!("no point {at}")))?,
            ),
            None if group.role.has_own_data() => None,
            None => Some(group.points.last().ok_or_else(|| {
                ReplicaError::refused(
                    format!("group {name} has no complete copy yet"),
                    format!("only site {} has its data", group.site),
                )
            })?),
        };
        let Some(point) = point else {
            return self.plan_opening(group, epoch, None, Some(wanted)).await;
        };
        let group = &group.with_members_of(point.uuid, &wanted.members)?;
        let mut plan = self
            .plan_opening(group, epoch, Some(point.clone()), Some(wanted))
            .await?;
        let is_last = group.points.last().is_some_and(|it| it.uuid == point.uuid);
        if group.role.has_own_data() || !is_last {
            crate::roles::check_unprotected(&plan.volumes)?;
        }
        plan.found.is_damaged = self.damaged_points(group).contains(&point.name);
        plan.found.warnings = warnings(group, point, &plan);
        for record in plan.volumes.iter().map(|it| it.record()) {
            let former = group.name_at(point.uuid, &record);
            if self
                .pool
                .volume(&former)
                .is_ok_and(|it| keeps_name(&it.record(), group))
                && former != record.name
            {
                plan.found.warnings.push(format!("volume {} was called {former} at that point, but another volume has that name here", record.name));
            }
        }
        Ok(plan)
    }

    /// Plans to serve the data of `point`, or else the site's own.
    pub(super) async fn plan_opening<'a>(
        &self,
        group: &Group,
        epoch: u64,
        point: Option<Point>,
        forced: Option<&'a Promotion>,
    ) -> Result<Opening<'a, D>> {
        let (mut volumes, lost) = match &point {
            Some(point) => self.intact_at(group, point),
            None => (self.volumes(group), Vec::new()),
        };
        // A volume that has left the group since that point may be in use here.
        volumes.retain(|volume| is_replica_of(group, &volume.record()));
        if !lost.is_empty() && (volumes.is_empty() || !forced.is_some_and(|it| it.without_lost)) {
            let what = lost[..lost.len().min(NAMED)].join("; ");
            let mut advice =
                "repair what 'ringfence health' reports, or promote another point with --at"
                    .to_owned();
            if !volumes.is_empty() {
                advice += ". A promotion with --without-lost serves the other volumes";
            }
            if let Some(Point { name, .. }) =
                group.diverged().filter(|it| Some(*it) != point.as_ref())
            {
                advice +=
                    &format!(". To serve what this site had before it rejoined, add --at {name}");
            }
            return Err(ReplicaError::refused(what, advice));
        }
        if volumes.is_empty() {
            return Err(no_point(group, "no volume left at that point"));
        }
        volumes
            .iter()
            .try_for_each(|volume| volume.check_served())?;
        let mut domain = Box::pin(self.plan_domain(group, &volumes)).await?;
        admit_named(forced, domain.as_mut().map(|it| &mut it.0), &volumes)?;
        if let Some(point) = &point {
            let names = to_roll_back(&volumes, point);
            if !names.is_empty() {
                Box::pin(snapshots::check_rollback(
                    &self.pool,
                    &names,
                    &point.name,
                    false,
                ))
                .await?;
            }
        }
        Ok(Opening {
            epoch,
            found: Promoted {
                point,
                lost,
                ..Promoted::default()
            },
            volumes,
            domain,
            forced,
        })
    }

    /// The volumes of a point that can be served, and what has happened to the others.
    fn intact_at(&self, group: &Group, point: &Point) -> (Volumes<D>, Vec<String>) {
        let (mut intact, mut lost) = (Vec::new(), Vec::new());
        for volume in self.find(&(&group.volumes | &group.others)) {
            let record = volume.record();
            let Some(snapshot) = snapshot_of(&record, point.uuid) else {
                continue;
            };
            let name = &record.name;
            let is_served_elsewhere = !group.volumes.contains(&record.public_uuid())
                && record
                    .replica
                    .as_ref()
                    .is_some_and(|it| it.is_served_elsewhere);
            match (replicas::loss_of(&self.pool, &volume), snapshot.loss()) {
                _ if is_served_elsewhere => lost.push(format!(
                    "volume {name} has left the group, and site {} still has it (if that site is lost, run '{}' and roll it back)",
                    group.site,
                    advice::command!("replica release {}", name)
                )),
                (Some(why), _) => lost.push(format!("volume {name} cannot be used: {why}")),
                (_, Some(why)) => {
                    lost.push(format!("snapshot {name}@{} is lost: {why}", point.name))
                }
                (None, None) => intact.push(volume),
            }
        }
        let deleted = point.volumes.saturating_sub(intact.len() + lost.len());
        if deleted > 0 {
            lost.push(format!(
                "point {} has lost {deleted} of its {} volumes",
                point.name, point.volumes
            ));
        }
        (intact, lost)
    }

    /// The fence domain that these volumes would get, and the request for its mailbox.
    pub(super) async fn plan_domain(
        &self,
        group: &Group,
        volumes: &Volumes<D>,
    ) -> Result<Option<(Domain, CreateVolume)>> {
        let Some(shared) = &group.domain else {
            return Ok(None);
        };
        let room = Box::pin(self.set_aside(group, shared, volumes)).await;
        let domain = shared.with(
            &group.local,
            BTreeSet::from_iter(uuids_of(volumes)),
            fresh_uuid(),
        );
        self.services.check_domain(&domain).map_err(|why| {
            ReplicaError::refused(
                format!("fence domain {} cannot be created: {why}", domain.name),
                "'ringfence domain list' shows the domains of the receiving site",
            )
        })?;
        // The other site has chosen that UUID, and a document with it would replace the one that has it.
        if replicas::is_taken(&self.pool, domain.uuid).await? {
            return Err(ReplicaError::refused(
                format!("this site has fence domain {} already", domain.name),
                "delete it first",
            ));
        }
        let known = shared.mailbox.as_ref();
        let mailbox = CreateVolume {
            uuid: Some(domain.mailbox),
            lun: known.map(|it| it.lun),
            identity: known.map(|it| VolumeIdentity {
                naa: it.naa.clone(),
                serial: it.serial.clone(),
            }),
            ..room?
        };
        Ok(Some((domain, mailbox)))
    }

    /// Sets the room of the mailbox and of the quorum region aside. Returns the request for a mailbox that fits.
    pub(super) async fn set_aside(
        &self,
        group: &Group,
        shared: &SharedDomain,
        volumes: &Volumes<D>,
    ) -> Result<CreateVolume> {
        let (name, domain) = (&group.name, &shared.domain.name);
        let quorum = group.local.quorum.as_ref().and_then(|it| match it.place {
            QuorumPlace::Device { device, .. } => Some((shared.domain.uuid, device)),
            QuorumPlace::Server { .. } => None,
        });
        let copies = volumes.iter().map(|it| it.record().planned_copies());
        let mut mailbox = CreateVolume {
            name: format!("{domain}-mailbox"),
            size_bytes: MAILBOX_BYTES,
            is_mailbox: true,
            is_urgent: true,
            allow_degraded: self.pool.may_write(Feature::QueuedJobs),
            mirrors: copies
                .max()
                .unwrap_or(1)
                .min(volume_manager::config::MAX_PLEXES / 2),
            ..CreateVolume::default()
        };
        let region = loop {
            match replicas::set_aside(&self.pool, group.document, &mailbox, quorum).await {
                Ok(region) => break region,
                Err(error) if mailbox.mirrors > 1 && may_fit_with_fewer_copies(&error) => {
                    mailbox.mirrors -= 1
                }
                Err(error) => {
                    return Err(ReplicaError::refused(
                        format!("the mailbox of fence domain {domain} cannot be created: {error}"),
                        format!(
                            "if the pool is full, add a device, or keep fewer points with '{}'",
                            advice::command!("replica set {} --keep TIME", name)
                        ),
                    ));
                }
            }
        };
        let why = match region {
            Ok(()) => return Ok(mailbox),
            Err(PoolError::NoSuchDevice { .. }) => "it was removed from the pool".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(ReplicaError::refused(
            format!("the quorum device of fence domain {domain} cannot be used: {why}"),
            format!(
                "choose another with '{}', or none with --no-quorum",
                advice::command!("replica set {} --quorum-device DEVICE", name)
            ),
        ))
    }
}

/// What an operator should know about the forced promotion of a point.
fn warnings<D: BlockDevice>(group: &Group, point: &Point, plan: &Opening<'_, D>) -> Vec<String> {
    let mut all = Vec::from_iter(plan.found.is_damaged.then(|| {
        format!(
            "point {} has damaged blocks, which guests cannot read; 'ringfence health' lists them",
            point.name
        )
    }));
    for record in plan.volumes.iter().map(|it| it.record()) {
        if !group.volumes.contains(&record.public_uuid()) {
            let name = group.name_at(point.uuid, &record);
            all.push(format!(
                "volume {name} left the group after that point; make sure that site {} does not serve it", group.site
            ));
        }
    }
    let fenced = plan.outcome().fenced;
    for member in group
        .domain
        .iter()
        .flat_map(|it| it.domain.state.fenced.keys())
    {
        if !fenced.contains(member) {
            all.push(format!(
                "{member} was fenced at the last point, and --members lets it in"
            ));
        }
    }
    all
}

/// Checks the names of a forced promotion, and fences the other members in the planned domain.
fn admit_named<D: BlockDevice>(
    forced: Option<&Promotion>,
    domain: Option<&mut Domain>,
    volumes: &Volumes<D>,
) -> Result<()> {
    match (forced, domain) {
        (Some(wanted), Some(domain)) => fence_all_but(domain, &wanted.members),
        (Some(wanted), None) => check_grantees(volumes, &wanted.members),
        (None, _) => Ok(()),
    }
}

fn is_replica_of(group: &Group, record: &VolumeRecord) -> bool {
    record
        .replica
        .as_ref()
        .is_some_and(|it| it.group == Some(group.uuid))
}

/// The names of the replicas that have other data than that of a point.
pub(super) fn to_roll_back<D: BlockDevice>(volumes: &Volumes<D>, point: &Point) -> Vec<String> {
    let has_it = |replica: &ReplicaRecord| {
        replica.basis == Basis::Point(point.uuid) && replica.arriving.is_none()
    };
    let mut others = volumes.clone();
    others.retain(|volume| !volume.record().replica.as_ref().is_some_and(has_it));
    names_of(&others)
}

fn no_point(group: &Group, what: &str) -> ReplicaError {
    let advice = format!(
        "'{}' lists its points; choose one with --at",
        advice::command!("replica show {}", group.name)
    );
    ReplicaError::refused(format!("group {} has {what}", group.name), advice)
}

/// Refuses a name that would keep no grant, because it is mistyped.
fn check_grantees<D: BlockDevice>(volumes: &Volumes<D>, named: &[String]) -> Result<()> {
    let has = |record: &VolumeRecord, name: &str| match Grantee::parse(name).prefix() {
        Some(prefix) => record.prefix_grants.contains_key(prefix),
        None => {
            record.grants.contains_key(name)
                || iscsi_name::initiator(name).is_ok() && record.access_of(name) != Access::None
        }
    };
    match named
        .iter()
        .find(|name| !volumes.iter().any(|volume| has(&volume.record(), name)))
    {
        None => Ok(()),
        Some(name) => Err(ReplicaError::refused(
            format!("no volume of the group is granted to {name}"),
            "the group has no fence domain, so --members takes initiator names; 'ringfence grants' lists them",
        )),
    }
}
