//! Answers the other site. It is not trusted: it may write only to its own replicas, and cannot delete a point.

mod healing;
mod round;
mod volumes;

use block::BlockDevice;
use volume_manager::pool::replicas;

use crate::error::{Cause, NO_GROUP, ReplicaError, Result};
use crate::group::{Group, GroupId, Settings, SiteRole, Standing};
use crate::manifest::{Manifest, is_plain_name};
use crate::protocol::{Ask, Frame, Lack, LackLevel, Reply, Request};
use crate::replicator::{Locked, Replicator, Slot};
use crate::services::{Happening, Services};

/// The most groups of a pool.
pub(crate) const MAX_GROUPS: usize = 256;
/// How far the other site's epoch may be ahead. Without a limit, it could leave no higher one for a promotion.
const EPOCH_LEAD: u64 = 1 << 20;
/// The longest period that the other site may name.
const LONGEST_PERIOD_S: u64 = 366 * 86_400;

/// The site that has sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// This site's name for it.
    pub site: String,
    /// The most space that its replicas and their points may take.
    pub quota_bytes: Option<u64>,
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Carries a request of another site out. The future must run to its end.
    pub async fn answer(&self, caller: &Caller, request: Request, frames: Vec<Frame>) -> Reply {
        let Request {
            group: id,
            standing,
            ask,
            reads_causes,
            ..
        } = request;
        let name = id.name.clone();
        let is_own = self
            .group(&id.name)
            .is_ok_and(|group| group.uuid == id.uuid && group.site == caller.site);
        let mut result = match ask {
            Ask::Create {
                settings,
                continued_epoch,
                manifest,
            } => Box::pin(self.accept(caller, id, settings, continued_epoch, *manifest)).await,
            _ if !is_own => Err(unknown(&id)),
            ask => {
                let (slot, is_status) = (self.slot(&id.name), ask == Ask::Status);
                let result =
                    Box::pin(self.carry_out(&slot, caller, &id, standing, ask, frames)).await;
                let mut activity = slot.activity.lock();
                activity.contact_ms = Some(self.services.now_ms());
                match &result {
                    Ok(Reply::HasPoint(_)) => activity.refusal = None,
                    Err(error) if !is_status && !matches!(error, ReplicaError::Busy(_)) => {
                        activity.refusal = Some(error.in_full())
                    }
                    _ => {}
                }
                result
            }
        };
        if let Ok(Reply::Standing(_, lacks) | Reply::HasPoint(lacks)) = &mut result {
            *lacks = Box::pin(self.present_lacks(&name)).await;
        }
        result.unwrap_or_else(|error| match error {
            ReplicaError::Busy(why) => Reply::Busy(why),
            error if !reads_causes => Reply::Refused(error.in_full()),
            ReplicaError::RefusedFor(cause, why) => Reply::RefusedFor(cause, why),
            error => Reply::RefusedFor(Cause::Other, error.in_full()),
        })
    }

    async fn carry_out(
        &self,
        slot: &Slot<D>,
        caller: &Caller,
        id: &GroupId,
        standing: Standing,
        ask: Ask,
        frames: Vec<Frame>,
    ) -> Result<Reply> {
        match ask {
            Ask::Room {
                round,
                total_bytes,
                sample,
            } => return Box::pin(self.admit_point(slot, round, total_bytes, &sample)).await,
            Ask::Write { round, lost } => {
                return self.write(slot, caller, round, frames, &lost).await;
            }
            Ask::Hashes {
                round,
                from,
                length_bytes,
            } => return self.hashes(slot, round, from, length_bytes).await,
            Ask::Block { round, at } => return Box::pin(self.block(slot, round, at)).await,
            Ask::Hold { round, at } => return Box::pin(self.hold(slot, round, at)).await,
            Ask::Checkpoint { round, done } => return self.checkpoint(slot, round, done).await,
            _ => {}
        }
        let mut locked = self.lock(slot, &id.name).await?;
        if locked.group.uuid != id.uuid || locked.group.site != caller.site {
            return Err(unknown(id));
        }
        self.meet(&mut locked.group, standing, false).await?;
        let takes_data =
            locked.group.role == SiteRole::Replica && standing.epoch >= locked.group.epoch;
        match ask {
            Ask::Begin { point, manifest } if takes_data && standing.has_own_data => {
                locked.group.epoch = standing.epoch;
                Box::pin(self.begin(&mut locked, caller, point, manifest.checked()?)).await
            }
            Ask::Finish {
                round,
                taken_ms,
                name,
                every_s,
                manifest,
                keys,
            } if takes_data => {
                locked.group.settings.every_s = every_s.clamp(1, LONGEST_PERIOD_S);
                let (name, manifest) = (name.as_deref(), manifest.checked()?);
                Box::pin(self.finish(&mut locked, round, taken_ms, name, manifest, &keys)).await
            }
            Ask::Handover { point } if takes_data && standing.epoch > locked.group.epoch => {
                Box::pin(self.take_over(&mut locked, standing.epoch, point)).await?;
                Ok(self.standing_reply(&locked.group))
            }
            _ => Ok(self.standing_reply(&locked.group)),
        }
    }

    /// Takes in the other site's standing, durably.
    pub(crate) async fn meet(
        &self,
        group: &mut Group,
        other: Standing,
        is_answer: bool,
    ) -> Result<()> {
        if other.epoch > group.epoch.saturating_add(EPOCH_LEAD) {
            return Err(ReplicaError::invalid("an impossible epoch"));
        }
        let (role, rival) = (group.role, group.rival);
        group.meet(other, is_answer);
        if (role, rival) != (group.role, group.rival) {
            self.store(group).await?;
        }
        if rival.is_none() && group.rival.is_some() {
            self.services.record(group, Happening::RivalFound);
        }
        if role == SiteRole::Offering && group.role == SiteRole::Replica {
            self.services.record(group, Happening::HandedOver);
        }
        Box::pin(self.hear(group, other, is_answer)).await
    }

    fn standing_reply(&self, group: &Group) -> Reply {
        Reply::Standing(self.standing(group), self.lacks(group))
    }

    /// What this site lacks to serve a group. Nothing, unless it is the replica.
    pub fn lacks(&self, group: &Group) -> Vec<Lack> {
        if group.role != SiteRole::Replica {
            return Vec::new();
        }
        let mut lacks = self.services.lacks(group);
        let activity = self.activity(&group.name);
        lacks.extend(activity.rollback_obstacle.map(|what| Lack {
            level: LackLevel::Warning,
            what,
        }));
        lacks.extend(activity.obstacle.map(|what| Lack {
            level: LackLevel::Blocking,
            what,
        }));
        lacks.extend(self.damage_lacks(group));
        lacks.extend(group.differences.iter().map(|what| Lack {
            level: LackLevel::Note,
            what: what.clone(),
        }));
        lacks
    }

    /// Creates a group for the other site, with its volumes.
    async fn accept(
        &self,
        caller: &Caller,
        id: GroupId,
        settings: Settings,
        continued_epoch: Option<u64>,
        manifest: Manifest,
    ) -> Result<Reply> {
        let manifest = manifest.checked()?;
        if !is_plain_name(&id.name) {
            return Err(ReplicaError::invalid("the name of a group"));
        }
        let (slot, name) = (self.slot(&id.name), id.name.clone());
        let mut round = slot.take_round().await;
        match self.load(&name).await? {
            // The other site may have missed the answer, and tries again with a new identity.
            Some(old)
                if old.site == caller.site
                    && old.role == SiteRole::Replica
                    && (old.points.is_empty() || old.base.is_none() && old.epoch == 1) =>
            {
                *round = None;
                self.discard(old).await?;
            }
            Some(_) => {
                let advice = format!(
                    "choose another name with --name, or run '{}' at that site",
                    advice::command!("replica remove {}", name)
                );
                return Err(ReplicaError::refused(
                    format!("replica group {name} exists there already"),
                    advice,
                ));
            }
            None => {}
        }
        self.check_new_group(id.uuid)?;
        let keep_s = self.inherited_keep_s(&caller.site, &manifest);
        let settings = Settings {
            every_s: settings.every_s.clamp(1, LONGEST_PERIOD_S),
            keep_s: Settings::DEFAULT_KEEP_S,
            ..settings
        };
        let group = Group::new(
            id,
            &caller.site,
            SiteRole::Replica,
            settings,
            self.services.now_ms(),
        );
        let mut locked = Locked { group, round };
        locked.group.domain.clone_from(&manifest.domain);
        locked.group.source = manifest.source;
        self.check_room(json_bytes(&manifest.domain)).await?;
        self.store(&locked.group).await?;
        if let Err(error) = self
            .give_replicas(&mut locked.group, caller, &manifest)
            .await
        {
            self.discard(locked.group).await?;
            return Err(error);
        }
        locked.group.set_volumes(manifest.uuids());
        let volumes = self.volumes(&locked.group);
        locked.group.inherit_points(&volumes, keep_s);
        if let Some(epoch) = continued_epoch {
            // The last point shows whether the sender went back in time meanwhile.
            locked.group.base = locked.group.points.last().map(|it| it.uuid);
            locked.group.epoch = epoch.min(EPOCH_LEAD);
        }
        self.store(&locked.group).await?;
        self.services.record(&locked.group, Happening::Accepted);
        Ok(self.standing_reply(&locked.group))
    }

    pub(crate) fn check_new_group(&self, uuid: uuid::Uuid) -> Result<()> {
        let groups = self.groups();
        if groups.iter().any(|group| group.uuid == uuid) {
            return Err(ReplicaError::invalid("the identity of another group"));
        }
        match groups.len() < MAX_GROUPS {
            true => Ok(()),
            false => Err(ReplicaError::refused(
                format!("a pool has at most {MAX_GROUPS} replica groups"),
                "put several volumes into one",
            )),
        }
    }

    async fn check_room(&self, more_bytes: usize) -> Result<()> {
        match replicas::has_room(&self.pool, more_bytes).await {
            true => Ok(()),
            false => Err(ReplicaError::refused(
                "the configuration of the receiving pool is three quarters full",
                "delete volumes or snapshots there, or keep fewer points with 'ringfence replica set GROUP --keep TIME'",
            )),
        }
    }
}

/// About what something takes in the pool's configuration.
fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

fn unknown(GroupId { name, .. }: &GroupId) -> ReplicaError {
    ReplicaError::RefusedFor(
        Cause::NoGroup,
        format!(
            "{NO_GROUP} {name}; to create it there again, run '{}' at the site that serves it",
            advice::command!("replica sync {}", name)
        ),
    )
}
