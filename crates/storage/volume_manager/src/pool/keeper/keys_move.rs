//! Changing the members of a volume's keys at the end of a job, or when it is cancelled.
//!
//! Members come and go one at a time, so the way from three to one leads through two, and two need each other. So the device
//! that keeps the keys gets a second, *temporary* replica first, which is removed last. The keys then never depend on a device
//! that they are leaving. The job lists that replica as fresh and as retired, so it goes however the job ends.

use std::sync::Arc;

use block::BlockDevice;
use page_store::ReplicaHealth;
use pool_config::KeysReplica;
use uuid::Uuid;

use super::keys::unneeded_keys;
use crate::pool::PoolError;
use crate::pool::change::KeysChange;

impl<D: BlockDevice> KeysChange<'_, D> {
    /// Adds `come` to the members of the private region, and removes `go`. It alternates single changes, so there are never
    /// many fewer members than before. It skips a replica that the keeper has replaced since the job began. It also skips one
    /// that cannot be written, as long as a majority of the planned members exists. The lists must have been read under the lock
    /// of the keys.
    pub(in crate::pool) async fn move_members(
        &self,
        come: &[Uuid],
        go: &[Uuid],
    ) -> Result<(), PoolError> {
        if come.is_empty() && go.is_empty() {
            return Ok(());
        }
        let (region, members) = (self.private_region()?, self.members().await?);
        let (mut come, mut go) = (come.to_vec(), go.to_vec());
        self.move_within_computers(&members, &mut come, &mut go)
            .await?;
        let record = &self.record();
        let is_recorded = |uuid: &Uuid| record.keys.iter().any(|keys| keys.uuid == *uuid);
        let mut temporary = go
            .iter()
            .copied()
            .find(|it| come.contains(it) && is_recorded(it));
        let coming = Vec::from_iter(
            come.iter()
                .copied()
                .filter(|it| is_recorded(it) && !go.contains(it) && !members.contains(it)),
        );
        let mut go = Vec::from_iter(go.iter().copied().filter(|it| Some(*it) != temporary));
        let planned = members
            .iter()
            .filter(|it| !go.contains(it) && Some(**it) != temporary)
            .count()
            + coming.len();
        let (mut going, mut missing) = (members.iter().filter(|it| go.contains(it)), 0);
        for uuid in coming {
            if let Err(error) = self.add_member(record, uuid).await {
                missing += 1;
                // A device that holds nothing else may have died unnoticed. The keeper adds the replica later, elsewhere if
                // necessary.
                if 2 * (planned - missing) <= planned {
                    return Err(error);
                }
                tracing::warn!(volume = record.name, %error, "a copy of the keys could not be added");
            } else if let Some(uuid) = going.next() {
                region.remove_replica(*uuid).await?;
            }
        }
        // A replica that is not a member may have been half added, or half removed before a crash. Outvote and drop it too.
        for uuid in go
            .iter()
            .filter(|it| is_recorded(it) && !members.contains(it))
        {
            region.remove_replica(*uuid).await?;
        }
        while let Some(uuid) = self.next_to_go(&mut go, &mut temporary).await? {
            region.remove_replica(uuid).await?;
        }
        if let Some(uuid) = temporary {
            region.remove_replica(uuid).await?;
        }
        Ok(())
    }

    /// Moves each member of `go` to the place that `come` has in its computer, and updates the lists as those of the job.
    async fn move_within_computers(
        &self,
        members: &[Uuid],
        come: &mut [Uuid],
        go: &mut [Uuid],
    ) -> Result<(), PoolError> {
        let devices = self.pool.device_view().await;
        let works = |uuid| {
            let is_usable =
                |it: &KeysReplica| it.uuid == uuid && devices.unusable(it.extent.device).is_none();
            self.record().keys.iter().any(is_usable)
        };
        for new in come
            .iter_mut()
            .filter(|it| !members.contains(it) && works(**it))
        {
            if let Some(member) = self.neighbour(*new, members).await
                && let Some(old) = go.iter_mut().find(|it| **it == member)
                && Box::pin(self.exchange(*old, *new)).await?
            {
                std::mem::swap(old, new);
            }
        }
        Ok(())
    }

    /// The members. Those that cannot be written come first, because they must go first to leave a majority.
    async fn members(&self) -> Result<Vec<Uuid>, PoolError> {
        let mut health = self.private_region()?.health_now().await?;
        let devices = self.pool.device_view().await;
        health.sort_by_key(|info| {
            info.health == ReplicaHealth::Current
                && info.device.is_some_and(|it| devices.unusable(it).is_none())
        });
        Ok(health.iter().map(|info| info.uuid).collect())
    }

    /// The member of `go` that is removed next. If that would leave two of three, it prepares for that first.
    async fn next_to_go(
        &self,
        go: &mut Vec<Uuid>,
        temporary: &mut Option<Uuid>,
    ) -> Result<Option<Uuid>, PoolError> {
        let (members, devices) = (self.members().await?, self.pool.device_view().await);
        let mut staying = members.clone();
        staying.retain(|it| !go.contains(it) && Some(*it) != *temporary);
        if staying.len() == 2 && members.len() > 2 && !devices.computers.exist() {
            // The keeper would remove a tiebreaker beside the only disk right after the job.
            let unneeded = unneeded_keys(&devices, &self.record());
            go.extend(
                staying
                    .iter()
                    .position(|it| unneeded.contains(it))
                    .map(|at| staying.remove(at)),
            );
        }
        if members.len() == 3
            && staying.len() < 3
            && temporary.is_none_or(|it| !members.contains(&it))
        {
            // A removal is refused without a write if it would leave a member that is known to be stale.
            self.private_region()?.probe_replicas().await?;
            if let [last] = staying[..] {
                if temporary.is_none() {
                    *temporary = self.place_temporary(last).await?;
                }
                if let Some(uuid) = *temporary {
                    self.add_member(&self.record(), uuid).await?;
                }
            } else if let Err(error) = Box::pin(self.add_third(go)).await {
                tracing::warn!(volume = self.record().name, %error, "its keys are left with two copies for now");
            }
        }
        Ok(self.members().await?.into_iter().find(|it| go.contains(it)))
    }

    /// Replaces the member that leaves a device, if a place has appeared since the job began. That is usually the tiebreaker,
    /// which is added only after the evacuation of one of three disks has begun.
    async fn add_third(&self, go: &[Uuid]) -> Result<(), Arc<PoolError>> {
        let record = self.record();
        if record
            .job
            .as_ref()
            .is_some_and(|job| job.kind.leaves().is_some())
            && let Some(new) = self.place(&record, 2, go, false).await?
        {
            self.add_member(&self.record(), new.uuid).await?;
        }
        Ok(())
    }

    /// Commits a candidate on the device of the replica `beside`. `None` if that device has no room.
    async fn place_temporary(&self, beside: Uuid) -> Result<Option<Uuid>, PoolError> {
        let (inner, record) = (self.pool.settled().await?, self.record());
        let on = record
            .keys
            .iter()
            .filter(|it| it.uuid == beside)
            .map(|it| it.extent.device);
        let mut placing = inner.placing()?;
        let replica = match placing.keys(&Vec::from_iter(on), &Default::default()) {
            Err(error @ PoolError::NoSpace { .. }) => {
                tracing::warn!(volume = record.name, %error, "its keys depend on two devices for a moment");
                return Ok(None);
            }
            placed => placed?,
        };
        let reserved = placing.finish();
        drop(inner);
        self.commit(|record| {
            record.keys.push(replica);
            if let Some(job) = &mut record.job {
                job.keys_fresh.push(replica.uuid);
                job.keys_retire.push(replica.uuid);
            }
            Ok(())
        })
        .await?;
        reserved.committed();
        Ok(Some(replica.uuid))
    }
}
