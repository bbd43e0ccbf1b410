//! The site that calls: it takes points, sends them, and hands the group over.

mod batches;
mod transfer;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use uuid::Uuid;
use volume_manager::pool::servers;

use self::transfer::Transfer;
use crate::domain::{Mailbox, SharedDomain};
use crate::error::{Cause, ReplicaError, Result};
use crate::group::{Group, Point, SiteRole};
use crate::keys::Keys;
use crate::manifest::{Manifest, VolumeManifest};
use crate::protocol::{Ask, Frame, Lack, Reply, Request, shown};
use crate::replicator::{Replicator, Slot, Volumes};
use crate::services::{Peer, Services};

/// How long the sender waits before it asks a busy site again.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
/// How often it does so before the attempt counts as failed.
const BUSY_TRIES: usize = 240;
/// The most lacks of the other site that are shown.
const LACKS: usize = 32;

/// The calls of one group to the other site. Its owner has the turn to send.
pub(crate) struct Link<'a, D, S, P> {
    pub(crate) replicator: &'a Replicator<D, S>,
    pub(crate) slot: &'a Slot<D>,
    pub(crate) name: &'a str,
    pub(crate) peer: &'a P,
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    pub(crate) fn link<'a, P>(
        &'a self,
        slot: &'a Slot<D>,
        name: &'a str,
        peer: &'a P,
    ) -> Link<'a, D, S, P> {
        Link {
            replicator: self,
            slot,
            name,
            peer,
        }
    }

    /// Does what the role of a group asks for: it sends one point, or continues a switch, or only removes what a crash has left.
    ///
    /// # Errors
    /// [`ReplicaError`]. The next call continues.
    pub async fn step(&self, name: &str, peer: &impl Peer) -> Result<()> {
        self.step_unless(name, peer, |_| false).await
    }

    /// The same for a schedule that has found the group `due`. It sends no point if a command has sent one since then.
    ///
    /// # Errors
    /// As for [`Replicator::step`].
    pub async fn step_if_due(&self, due: &Group, peer: &impl Peer) -> Result<()> {
        let is_done = |now: &Group| {
            now.role == SiteRole::Primary && now.sending.is_none() && now.base != due.base
        };
        self.step_unless(&due.name, peer, is_done).await
    }

    async fn step_unless(
        &self,
        name: &str,
        peer: &impl Peer,
        is_done: impl Fn(&Group) -> bool,
    ) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.turn_to_send().await;
        let link = self.link(&slot, name, peer);
        match self.group(name) {
            Ok(group) if is_done(&group) => Ok(()),
            // A paused site must still learn that the other one was promoted.
            Ok(group) if group.is_paused => {
                Box::pin(link.meet(&group, Ask::Status)).await.map(drop)
            }
            _ => Box::pin(link.step()).await,
        }
    }

    /// Removes old points, and what a crash has left. This is all that a step does at a replica.
    ///
    /// # Errors
    /// [`ReplicaError`].
    pub async fn tidy(&self, name: &str) -> Result<()> {
        self.tidied(&self.slot(name), name).await.map(drop)
    }

    async fn tidied(&self, slot: &Slot<D>, name: &str) -> Result<Group> {
        let mut locked = self.lock(slot, name).await?;
        self.retire_domain(&mut locked.group).await?;
        if self.prune(&mut locked.group).await? {
            self.store(&locked.group).await?;
        }
        Ok(locked.group)
    }

    /// Sends a point that is taken after this call.
    ///
    /// With `compare`, both sites read all data, and whatever differs in the replicas is sent again.
    ///
    /// # Errors
    /// [`ReplicaError`], also if this site is not the primary. A comparison that has failed is not continued.
    pub async fn sync(&self, name: &str, peer: &impl Peer, compare: bool) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        let link = self.link(&slot, name, peer);
        let group = self.lock(&slot, name).await?.group;
        group.check_primary()?;
        if group.sending.is_some() {
            Box::pin(link.step()).await?;
        }
        if compare {
            let mut activity = slot.activity.lock();
            (activity.corrected_bytes, activity.disputed) = (None, Vec::new());
        }
        slot.compares.store(compare, SeqCst);
        let result = Box::pin(link.step()).await;
        slot.compares.store(false, SeqCst);
        if compare && result.is_ok() {
            slot.activity.lock().corrected_bytes.get_or_insert(0);
        }
        result
    }

    /// Asks the other site what it lacks for a takeover. It stores nothing, so a transfer continues meanwhile.
    ///
    /// # Errors
    /// That site does not answer, or is no replica.
    pub async fn ask_lacks(&self, name: &str, peer: &impl Peer) -> Result<Vec<Lack>> {
        let (slot, group) = (self.slot(name), self.group(name)?);
        group.check_no_rival()?;
        let link = self.link(&slot, name, peer);
        match link.call(&group, Ask::Status, Vec::new()).await? {
            Reply::Standing(other, _) if !other.has_own_data => Ok(self.activity(name).lacks),
            other => Err(unexpected(&other)),
        }
    }

    /// Asks the other site whether it was promoted.
    ///
    /// # Errors
    /// It does not answer, or the answer cannot be stored.
    pub async fn ask_standing(&self, name: &str, peer: &impl Peer) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.interrupt().await;
        self.link(&slot, name, peer).ask_standing().await
    }

    /// The same for a starting site. Commands wait for it, because the volumes are served if it ends without an answer.
    ///
    /// # Errors
    /// As for [`Replicator::ask_standing`].
    pub async fn ask_at_start(&self, name: &str, peer: &impl Peer) -> Result<()> {
        let slot = self.slot(name);
        let _starting = slot.starting.lock().await;
        let _turn = slot.interrupt_anything().await;
        self.link(&slot, name, peer).ask_standing().await
    }

    /// The same for the schedule of a replica. It interrupts no command.
    ///
    /// # Errors
    /// As for [`Replicator::ask_standing`].
    pub async fn ask_who_serves(&self, name: &str, peer: &impl Peer) -> Result<()> {
        let slot = self.slot(name);
        let _turn = slot.turn_to_send().await;
        let group = self.group(name)?;
        let link = self.link(&slot, name, peer);
        link.meet(&group, Ask::Status).await.map(drop)
    }

    /// What follows the data of these volumes.
    pub(crate) fn manifest(
        &self,
        group: &Group,
        volumes: &Volumes<D>,
        point: Option<Uuid>,
    ) -> Result<Manifest> {
        let domain = match group.own_domain {
            Some(own) => Some(
                self.shared_domain(
                    &self
                        .services
                        .domain(own.uuid)
                        .ok_or_else(|| no_domain(group))?,
                ),
            ),
            None => group.domain.clone(),
        };
        let volumes = volumes
            .iter()
            .map(|volume| VolumeManifest::of(&volume.record(), point, group.settings.thin));
        Ok(Manifest {
            volumes: volumes.collect(),
            domain,
            source: self.services.facts(),
            outside: self
                .find(&group.others)
                .iter()
                .map(|it| it.record().public_uuid())
                .collect(),
        })
    }

    pub(crate) fn shared_domain(&self, domain: &fencing::Domain) -> SharedDomain {
        let mailbox = self
            .pool
            .volume_with(domain.mailbox)
            .map(|volume| volume.record());
        let mailbox = mailbox.map(|it| Mailbox {
            naa: it.naa.clone(),
            serial: it.serial.clone(),
            lun: it.lun,
        });
        SharedDomain::of(domain, mailbox)
    }

    /// Follows the volumes of the group's domain, and drops those that were deleted.
    pub(crate) fn present_volumes(&self, group: &mut Group) -> Result<Volumes<D>> {
        let volumes = match group.own_domain {
            Some(own) => {
                let domain = self
                    .services
                    .domain(own.uuid)
                    .ok_or_else(|| no_domain(group))?;
                let found = domain
                    .volumes
                    .iter()
                    .filter_map(|uuid| self.pool.volume_with(*uuid));
                self.find(&found.map(|volume| volume.record().public_uuid()).collect())
            }
            None => self.volumes(group),
        };
        if volumes.is_empty() {
            let advice = format!(
                "add a volume with '{}', or end the group with '{}'",
                advice::command!("replica set {} --add VOLUME", group.name),
                advice::command!("replica remove {}", group.name)
            );
            return Err(ReplicaError::refused(
                format!("all volumes of replica group {} were deleted", group.name),
                advice,
            ));
        }
        let uuids = BTreeSet::from_iter(volumes.iter().map(|volume| volume.record().public_uuid()));
        if uuids != group.volumes {
            self.check_may_join(&group.name, &self.find(&(&uuids - &group.volumes)))?;
            group.set_volumes(uuids);
        }
        Ok(volumes)
    }
}

fn no_domain(group: &Group) -> ReplicaError {
    let advice = format!(
        "remove the group with '{}'",
        advice::command!("replica remove {}", group.name)
    );
    ReplicaError::refused(
        format!(
            "the fence domain of replica group {} was deleted",
            group.name
        ),
        advice,
    )
}

pub(crate) fn unexpected(reply: &Reply) -> ReplicaError {
    match reply {
        Reply::Standing(..) => ReplicaError::Busy("the other site has changed its role".into()),
        _ => ReplicaError::invalid("an unexpected reply"),
    }
}

impl<D: BlockDevice, S: Services, P: Peer> Link<'_, D, S, P> {
    pub(crate) async fn call(&self, group: &Group, ask: Ask, frames: Vec<Frame>) -> Result<Reply> {
        // A server that has lost its pool may have read data that the next one has changed.
        if !servers::lease(&self.replicator.pool).is_in_force(self.replicator.clock.now()) {
            return Err(ReplicaError::Busy(
                "this server does not reach a majority of its devices".into(),
            ));
        }
        let calling = self.peer.call(
            Request {
                group: group.id(),
                standing: self.replicator.standing(group),
                ask,
                tests_way_back: false,
                reads_causes: true,
            },
            frames,
        );
        let reply = self
            .slot
            .unless_interrupted(async { calling.await.map_err(ReplicaError::Unreachable) })
            .await?;
        let mut activity = self.slot.activity.lock();
        activity.contact_ms = Some(self.replicator.services.now_ms());
        if let Reply::Standing(_, lacks) | Reply::HasPoint(lacks) = &reply {
            activity.lacks = lacks
                .iter()
                .take(LACKS)
                .map(|it| Lack {
                    level: it.level,
                    what: shown(&it.what),
                })
                .collect();
        }
        match reply {
            Reply::Busy(why) => Err(ReplicaError::Busy(shown(&why))),
            Reply::Refused(why) => Err(ReplicaError::Remote(Cause::of_old_site(&why), shown(&why))),
            Reply::RefusedFor(cause, why) => Err(ReplicaError::Remote(cause, shown(&why))),
            reply => Ok(reply),
        }
    }

    /// Sends a request that is answered with the other site's standing. Returns the group afterwards.
    async fn meet(&self, group: &Group, ask: Ask) -> Result<Group> {
        let standing = match self.call(group, ask, Vec::new()).await? {
            Reply::Standing(standing, _) => standing,
            other => return Err(unexpected(&other)),
        };
        let mut locked = self.replicator.lock(self.slot, self.name).await?;
        let this = self.replicator;
        this.meet(&mut locked.group, standing, true).await?;
        if this.started_behind(&locked.group) {
            Box::pin(this.give_way(&mut locked.group)).await?;
        }
        self.slot.activity.lock().has_answered = true;
        Ok(locked.group)
    }

    async fn ask_standing(&self) -> Result<()> {
        let group = self.replicator.lock(self.slot, self.name).await?.group;
        self.meet(&group, Ask::Status).await.map(drop)
    }

    /// Creates the group and its replicas at the other site.
    pub(crate) async fn create(&self, group: &Group, volumes: &Volumes<D>) -> Result<()> {
        let manifest = self.replicator.manifest(group, volumes, None)?;
        let is_newer = manifest
            .domain
            .as_ref()
            .is_some_and(|it| it.domain.fence_on_preempt);
        let ask = Ask::Create {
            settings: group.settings,
            continued_epoch: group.base.map(|_| group.epoch),
            manifest: Box::new(manifest),
        };
        let reply = self.call(group, ask, Vec::new()).await;
        // Versions up to 0.3.0 close the connection when they cannot read a domain, but answer other requests.
        if is_newer
            && let Err(ReplicaError::Unreachable(_)) = reply
            && let Err(ReplicaError::Remote(..)) = self.call(group, Ask::Status, Vec::new()).await
        {
            return Err(ReplicaError::refused(
                "the other site has not accepted a fence domain with --fence-on-preempt",
                "upgrade it if it runs version 0.3.0 or older, and try again",
            ));
        }
        match reply? {
            Reply::Standing(..) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    async fn step(&self) -> Result<()> {
        let mut tries = 1..BUSY_TRIES;
        loop {
            let result = Box::pin(self.attempt()).await;
            self.slot.activity.lock().left_bytes = None;
            if !matches!(result, Err(ReplicaError::Busy(_))) || tries.next().is_none() {
                return result;
            }
            let pause = async {
                self.replicator.clock.sleep(BUSY_PAUSE).await;
                Ok(())
            };
            self.slot.unless_interrupted(pause).await?;
        }
    }

    async fn attempt(&self) -> Result<()> {
        let (this, mut has_sent) = (self.replicator, false);
        let mut group = this.tidied(self.slot, self.name).await?;
        // No point is taken for a site that cannot take it.
        if group.role.has_own_data() {
            group = self.meet(&group, Ask::Status).await?;
            if this.activity(self.name).source_went_back(&group) {
                // This request tells the other site, which then holds its last point.
                self.meet(&group, Ask::Status).await?;
                return Err(crate::standing::went_back(&group));
            }
            group.check_no_rival()?;
        }
        while matches!(group.role, SiteRole::Leaving { .. })
            || group.role == SiteRole::Primary && !has_sent
        {
            let point = Box::pin(self.round()).await?;
            (group, has_sent) = (self.confirm(point).await?, true);
        }
        if let (SiteRole::Offering, Some(point)) = (group.role, group.base)
            && self.meet(&group, Ask::Handover { point }).await?.role == SiteRole::Offering
        {
            return Err(ReplicaError::Remote(
                Cause::Other,
                "it does not take the group over".into(),
            ));
        }
        Ok(())
    }

    /// The point that is being sent, or else a new one. A point is given up if one of its volumes has left the group, because
    /// that volume may be what keeps it from arriving.
    async fn point_to_send(&self) -> Result<(Group, Point, Volumes<D>)> {
        let this = self.replicator;
        let mut locked = this.lock(self.slot, self.name).await?;
        let group = &mut locked.group;
        group.check_no_rival()?;
        let mut present = group.clone();
        this.present_volumes(&mut present)?;
        if let Some(point) = group.sending.and_then(|uuid| group.point(uuid))
            && let Some(volumes) = this.volumes_at(group, point)
            && volumes
                .iter()
                .all(|it| present.volumes.contains(&it.record().public_uuid()))
        {
            return Ok((group.clone(), point.clone(), volumes));
        }
        let uuid = group.next_point();
        group.sending = Some(uuid);
        this.prune(group).await?;
        let _joining = this.joining.lock().await;
        let volumes = this.present_volumes(group)?;
        let now_ms = this.services.now_ms();
        let point = this.new_point(group, &volumes, "replica", uuid, now_ms, None);
        group.points.push(point.clone());
        if let SiteRole::Leaving { last } = &mut group.role {
            *last = Some(point.uuid);
        }
        this.store_with_snapshots(group, &volumes, &point, &|_| Ok(()))
            .await?;
        Ok((locked.group, point, volumes))
    }

    /// Returns a point that the other site has now.
    async fn round(&self) -> Result<Uuid> {
        let this = self.replicator;
        let (group, point, volumes) = self.point_to_send().await?;
        let manifest = || {
            this.manifest(&group, &volumes, Some(point.uuid))
                .map(Box::new)
        };
        let (round, plans) = match self
            .call(
                &group,
                Ask::Begin {
                    point: point.uuid,
                    manifest: manifest()?,
                },
                Vec::new(),
            )
            .await?
        {
            Reply::HasPoint(_) => return Ok(point.uuid),
            Reply::Begun(round, plans) if plans.len() == volumes.len() => (round, plans),
            other => return Err(unexpected(&other)),
        };
        if let Err(error) = Box::pin(Transfer::run(
            self, &group, round, point.uuid, &volumes, &plans,
        ))
        .await
        {
            if error.is_of_bad_snapshot()
                || matches!(&error, ReplicaError::Remote(Cause::NoRoom, _))
            {
                // A guest may have overwritten the damaged block, or discarded data, by the time of the next point.
                let mut locked = this.lock(self.slot, self.name).await?;
                locked.group.sending = None;
                this.store(&locked.group).await?;
            }
            return Err(error);
        }
        let mut keys = Vec::new();
        for volume in &volumes {
            keys.push(Keys::from(&volume.private_region()?.load().await?));
        }
        let every_s = this.group(self.name)?.settings.every_s;
        let finish = Ask::Finish {
            round,
            taken_ms: point.taken_ms,
            name: Some(point.name.clone()),
            every_s,
            manifest: manifest()?,
            keys,
        };
        match self.call(&group, finish, Vec::new()).await? {
            Reply::HasPoint(_) => Ok(point.uuid),
            other => Err(unexpected(&other)),
        }
    }

    /// Notes that the other site has a point. After the last one of a switch, this site can no longer serve without force.
    async fn confirm(&self, point: Uuid) -> Result<Group> {
        let this = self.replicator;
        let mut locked = this.lock(self.slot, self.name).await?;
        let group = &mut locked.group;
        (group.base, group.sending) = (Some(point), None);
        this.age_points(group, None);
        this.prune(group).await?;
        match group.role == (SiteRole::Leaving { last: Some(point) }) {
            true => match this.check_other_can_serve(group) {
                Ok(()) => this.offer(group, point).await?,
                // The switch can still be cancelled.
                Err(error) => return this.store(group).await.and(Err(error)),
            },
            false => this.store(group).await?,
        }
        Ok(locked.group)
    }
}
