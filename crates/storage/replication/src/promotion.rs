//! A site begins to serve a group: after a planned switch, or by force.
//!
//! It begins with the commit that removes the replica marks of all volumes. The data, the keys and the domain are in place before
//! that.

mod forecast;
mod plan;

use block::BlockDevice;
use iscsi_name::Grantee;
use reservation::State;
use uuid::Uuid;
use volume_manager::pool::snapshots;
use volume_manager::{Access, VolumeRecord};

use self::plan::{Opening, to_roll_back};
use crate::error::{ReplicaError, Result};
use crate::group::{OwnDomain, Point, SiteRole};
use crate::keys;
use crate::replicator::{Locked, Replicator};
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
    /// The volumes of the point that this site has lost, or must not serve, are left out.
    pub without_lost: bool,
    /// Nothing changes. The result is what the promotion would do.
    pub dry_run: bool,
}

impl Promotion {
    fn keys_from(&self, state: State) -> State {
        match self.clear_keys {
            true => keys::cleared(state),
            false => keys::recovered(state),
        }
    }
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
    /// The volumes that are not served, each with the reason.
    pub lost: Vec<String>,
    /// The point has damaged blocks.
    pub is_damaged: bool,
    /// What the operator should know.
    pub warnings: Vec<String>,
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
        self.retire_domain(&mut locked.group).await?;
        let plan = Box::pin(self.plan_opening(&locked.group, epoch, Some(last), None)).await?;
        Box::pin(self.open(locked, plan)).await?;
        self.services.record(&locked.group, Happening::TakenOver);
        Ok(())
    }

    /// Begins to serve a group. Without force, it only undoes a closing that the other site has not acted on.
    ///
    /// # Errors
    /// [`ReplicaError`]. The site may be asked again.
    pub async fn promote(&self, name: &str, wanted: &Promotion) -> Result<Promoted> {
        let slot = self.slot(name);
        if let Some(group) = self
            .group(name)
            .ok()
            .filter(|it| it.role == SiteRole::Primary)
        {
            // A refusal must not interrupt the transfer.
            Box::pin(self.plan_promotion(&group, wanted)).await?;
        }
        let _turn = match wanted.dry_run {
            true => None,
            false => Some(slot.interrupt().await),
        };
        let mut locked = self.lock(&slot, name).await?;
        self.retire_domain(&mut locked.group).await?;
        let mut plan = Box::pin(self.plan_promotion(&locked.group, wanted)).await?;
        plan.found
            .warnings
            .extend(Box::pin(self.room_warning(name)).await);
        if wanted.dry_run {
            return preview(&plan).await;
        }
        if locked.group.role == SiteRole::Primary && plan.forced.is_some() {
            // A primary that went back in time has old keys and fences. So it stops, and starts closed like any promoted site.
            self.close(&mut locked.group, SiteRole::Superseded).await?;
            self.retire_domain(&mut locked.group).await?;
            plan = Box::pin(self.plan_promotion(&locked.group, wanted)).await?;
        }
        if locked.group.role == SiteRole::Primary {
            // It serves already. Now the other site is the one that has to rejoin.
            locked.group.epoch = plan.epoch;
            return self
                .store(&locked.group)
                .await
                .map(|()| Promoted::default());
        }
        Box::pin(self.open(&mut locked, plan)).await
    }

    /// Carries a plan out.
    async fn open(&self, locked: &mut Locked<D>, plan: Opening<'_, D>) -> Result<Promoted> {
        let (group, mut promoted) = (&mut locked.group, plan.outcome());
        let Opening {
            epoch,
            volumes,
            domain,
            forced,
            ..
        } = plan;
        *locked.round = None;
        if let Some(point) = &promoted.point {
            let names = to_roll_back(&volumes, point);
            if !names.is_empty() {
                // A thick volume refuses its guests until it has the data of the point.
                Box::pin(snapshots::roll_back(&self.pool, &names, &point.name, None)).await?;
            }
            Box::pin(self.restore_names(group, &volumes, point.uuid)).await?;
        }
        for (volume, wanted) in volumes.iter().filter_map(|volume| Some((volume, forced?))) {
            set_keys(volume, |state| {
                let state = wanted.keys_from(state);
                promoted
                    .recovered
                    .extend(state.lost.is_some().then(|| volume.record().name.clone()));
                state
            })
            .await?;
        }
        if let Some((domain, mailbox)) = domain {
            group.own_domain = Some(OwnDomain {
                uuid: domain.uuid,
                mailbox: domain.mailbox,
            });
            self.store(group).await?;
            self.services
                .create_domain(domain, mailbox)
                .await
                .map_err(ReplicaError::Service)?;
        }
        (group.role, group.epoch, group.sending) = (SiteRole::Primary, epoch, None);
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
        let abandoned = group.abandoned_for(promoted.point.as_ref());
        let serve = |record: &mut VolumeRecord| {
            crate::history::hold(record, abandoned);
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
}

/// What a plan would do. It changes nothing.
async fn preview<D: BlockDevice>(plan: &Opening<'_, D>) -> Result<Promoted> {
    let mut promoted = plan.outcome();
    let Some(wanted) = plan.forced else {
        return Ok(promoted);
    };
    for volume in &plan.volumes {
        let mut record = VolumeRecord::clone(&volume.record());
        if plan.domain.is_none() {
            promoted
                .suspended
                .extend(suspend_grants(&mut record, &wanted.members));
        }
        let state = wanted.keys_from(volume.private_region()?.load().await?);
        promoted
            .recovered
            .extend(state.lost.is_some().then_some(record.name));
    }
    Ok(promoted)
}

/// Sets all grants to `none` but those that are named. An initiator that is named keeps the access that it had.
fn suspend_grants(record: &mut VolumeRecord, named: &[String]) -> Vec<(String, String, Access)> {
    let is_initiator = |name: &&String| Grantee::parse(name).is_initiator();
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
