//! A site begins to serve a group: after a planned switch, or by force.
//!
//! It begins with the commit that removes the replica marks of all volumes. The data, the keys and the domain are in place before
//! that.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume_manager::config::{Basis, ReplicaRecord};
use volume_manager::{Access, VolumeRecord};

use crate::domain::fence_all_but;
use crate::error::{ReplicaError, Result};
use crate::group::{Group, OwnDomain, Point, Role};
use crate::keys;
use crate::replicator::{Locked, Replicator, Volumes, names_of};
use crate::roles::{set_keys, uuids_of};
use crate::services::{Happening, Services};

/// What an operator asks of a promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// The other site may still serve, and may have newer writes.
    pub force: bool,
    /// The name of the point to serve. The default is the newest data.
    pub at: Option<String>,
    /// The members of the domain that are not fenced. Without a domain, the grants that stay.
    pub members: Vec<String>,
    /// All registrations are removed, and not marked as recovered.
    pub clear_keys: bool,
}

/// What a promotion has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promoted {
    /// The point that is served. `None` for this site's own data.
    pub point: Option<Point>,
    /// The members that it has fenced.
    pub fenced: Vec<String>,
    /// The grants that it has set to `none`: the volume, the grantee, and the access that it had.
    pub suspended: Vec<(String, String, Access)>,
    /// The volumes whose registrants have to register again.
    pub recovered: Vec<String>,
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Begins to serve a group that the other site has offered.
    pub(crate) async fn take_over(
        &self,
        locked: &mut Locked<D>,
        epoch: u64,
        point: Uuid,
    ) -> Result<()> {
        let last = locked
            .group
            .last_point()
            .filter(|last| last.uuid == point)
            .cloned();
        // The request may have been delayed since an earlier switch.
        let last = last.ok_or_else(|| {
            ReplicaError::refused(
                "the offered point is not the last one at this site",
                "promote one of the sites with 'ringfence replica promote --force'",
            )
        })?;
        self.open(locked, epoch, Some(last), None).await?;
        self.services.record(&locked.group, Happening::TakenOver);
        Ok(())
    }

    /// Begins to serve a group. Without force, it only undoes a closing that the other site has not acted on.
    ///
    /// # Errors
    /// [`ReplicaError`]. The site may be asked again.
    pub async fn promote(&self, name: &str, wanted: &Promotion) -> Result<Promoted> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let mut locked = self.lock(&slot, name).await?;
        let group = &mut locked.group;
        let is_safe = group.role.has_own_data() && group.rival.is_none();
        if is_safe && group.role == Role::Primary {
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
                    "if site {site} works, run 'ringfence replica switch {name}' there. If it is lost, make sure that its guests are off, and add --force"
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
            let epoch = group.epoch;
            return self.open(&mut locked, epoch, None, None).await;
        }
        let epoch = group.epoch.max(group.rival.unwrap_or(0)) + 1;
        if group.role == Role::Primary {
            // It serves already. Now the other site is the one that has to rejoin.
            group.epoch = epoch;
            return self.store(group).await.map(|()| Promoted::default());
        }
        let point = match &wanted.at {
            Some(at) => Some(
                group
                    .points
                    .iter()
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
        let point = point.cloned();
        self.open(&mut locked, epoch, point, Some(wanted)).await
    }

    /// Serves the data of `point`, or else the site's own.
    async fn open(
        &self,
        locked: &mut Locked<D>,
        epoch: u64,
        point: Option<Point>,
        forced: Option<&Promotion>,
    ) -> Result<Promoted> {
        let group = &mut locked.group;
        let mut volumes = match &point {
            Some(point) => self
                .volumes_at(group, point)
                .ok_or_else(|| no_point(group, &format!("lost a snapshot of {}", point.name)))?,
            None => self.volumes(group),
        };
        // A volume that has left the group since that point may be in use here.
        volumes.retain(|volume| {
            volume
                .record()
                .replica
                .as_ref()
                .is_some_and(|it| it.group == Some(group.uuid))
        });
        if volumes.is_empty() {
            return Err(no_point(group, "no volume left at that point"));
        }
        volumes
            .iter()
            .try_for_each(|volume| volume.check_served())?;
        self.retire_domain(group).await?;
        let mut domain = group.domain.as_ref().map(|it| {
            it.with(
                &group.local,
                BTreeSet::from_iter(uuids_of(&volumes)),
                fresh_uuid(),
            )
        });
        let mut promoted = Promoted {
            point,
            ..Promoted::default()
        };
        match (forced, &mut domain) {
            (Some(wanted), Some(domain)) => {
                fence_all_but(domain, &wanted.members)?;
                promoted.fenced = domain.state.fenced.keys().cloned().collect();
            }
            (Some(wanted), None) => check_grantees(&volumes, &wanted.members)?,
            (None, _) => {}
        }
        // The other site has chosen that UUID, and a document with it would replace the one that has it.
        if let Some(domain) = &domain
            && self.pool.replicas().is_taken(domain.uuid).await?
        {
            return Err(ReplicaError::refused(
                format!("this site has fence domain {} already", domain.name),
                "delete it first",
            ));
        }
        *locked.round = None;
        if let Some(point) = &promoted.point {
            self.roll_back(&volumes, point).await?;
        }
        for (volume, wanted) in volumes.iter().filter_map(|volume| Some((volume, forced?))) {
            set_keys(volume, |state| {
                let state = if wanted.clear_keys {
                    keys::cleared(state)
                } else {
                    keys::recovered(state)
                };
                promoted
                    .recovered
                    .extend(state.lost.is_some().then(|| volume.record().name.clone()));
                state
            })
            .await?;
        }
        if let Some(domain) = domain {
            group.own_domain = Some(OwnDomain {
                uuid: domain.uuid,
                mailbox: domain.mailbox,
            });
            self.store(group).await?;
            let mailbox = group.domain.as_ref().and_then(|it| it.mailbox.clone());
            self.services
                .create_domain(domain, mailbox)
                .await
                .map_err(ReplicaError::Service)?;
        }
        (group.role, group.epoch, group.sending) = (Role::Primary, epoch, None);
        group.end_spans(self.services.now_ms());
        group.set_volumes(
            volumes
                .iter()
                .map(|volume| volume.record().public_uuid())
                .collect(),
        );
        group.differences.clear();
        let named = forced
            .filter(|_| group.domain.is_none())
            .map(|wanted| &wanted.members);
        let suspended = std::cell::RefCell::new(Vec::new());
        let serve = |record: &mut VolumeRecord| {
            record.replica = None;
            suspended.borrow_mut().extend(
                named
                    .map(|named| suspend_grants(record, named))
                    .unwrap_or_default(),
            );
            Ok(())
        };
        self.store_with(group, &volumes, &serve).await?;
        promoted.suspended = suspended.into_inner();
        self.services
            .follow(uuids_of(&volumes))
            .await
            .map_err(ReplicaError::Service)?;
        Ok(promoted)
    }

    /// Gives replicas the data of a point. A thick one refuses its guests until it has that data.
    async fn roll_back(&self, volumes: &Volumes<D>, point: &Point) -> Result<()> {
        let has_it = |replica: &ReplicaRecord| {
            replica.basis == Basis::Point(point.uuid) && replica.arriving.is_none()
        };
        let mut others = volumes.clone();
        others.retain(|volume| !volume.record().replica.as_ref().is_some_and(has_it));
        if !others.is_empty() {
            Box::pin(
                self.pool
                    .snapshots()
                    .roll_back(&names_of(&others), &point.name, None),
            )
            .await?;
        }
        Ok(())
    }
}

/// Sets all grants to `none` but those that are named. An initiator that is named keeps the access that it had.
fn suspend_grants(record: &mut VolumeRecord, named: &[String]) -> Vec<(String, String, Access)> {
    let is_initiator = |name: &&String| !name.contains('*') && !name.starts_with("domain:");
    let kept = Vec::from_iter(
        named
            .iter()
            .filter(is_initiator)
            .map(|name| (name.clone(), record.access_of(name))),
    );
    let own = record
        .grants
        .iter_mut()
        .map(|(name, access)| (name.clone(), access));
    let prefixes = record
        .prefix_grants
        .iter_mut()
        .map(|(prefix, access)| (format!("{prefix}*"), access));
    let others = own
        .chain(prefixes)
        .filter(|(name, access)| !named.contains(name) && **access != Access::None);
    let suspended = others
        .map(|(name, access)| (record.name.clone(), name, std::mem::take(access)))
        .collect();
    record.grants.extend(
        kept.into_iter()
            .filter(|(_, access)| *access != Access::None),
    );
    record
        .grants
        .retain(|name, access| name != "*" || *access != Access::None);
    suspended
}

fn no_point(group: &Group, what: &str) -> ReplicaError {
    let advice = format!(
        "'ringfence replica show {}' lists its points; choose one with --at",
        group.name
    );
    ReplicaError::refused(format!("group {} has {what}", group.name), advice)
}

/// Refuses a name that would keep no grant, because it is mistyped.
fn check_grantees<D: BlockDevice>(volumes: &Volumes<D>, named: &[String]) -> Result<()> {
    let has = |record: &VolumeRecord, name: &str| match name
        .strip_suffix('*')
        .filter(|prefix| !prefix.is_empty())
    {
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
