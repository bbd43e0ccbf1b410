//! Finds, adopts or creates the replicas of a manifest.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use uuid::Uuid;
use volume_manager::config::{Basis, ReplicaRecord};
use volume_manager::pool::{filling, replicas};
use volume_manager::{Feature, HumanSize, PoolError, Volume, VolumeRecord};

use super::Caller;
use super::healing::lost_advice;
use crate::error::{ReplicaError, Result, may_fit_with_fewer_copies};
use crate::group::Group;
use crate::manifest::{Manifest, VolumeManifest};
use crate::names::{is_offered, is_open_to, keeps_name};
use crate::replicator::{Replicator, Volumes};
use crate::services::Services;

fn has_identity(record: &VolumeRecord, wanted: &VolumeManifest) -> bool {
    record.naa == wanted.naa || record.serial == wanted.serial
}

fn clash(wanted: &VolumeManifest, other: &VolumeRecord, what: &str, advice: &str) -> ReplicaError {
    ReplicaError::refused(
        format!(
            "volume {} at the receiving site has the {what} of volume {}",
            other.name, wanted.name
        ),
        advice,
    )
}

/// Names the volume that keeps its whole group from being replicated.
fn does_not_fit(wanted: &VolumeManifest, error: PoolError) -> ReplicaError {
    ReplicaError::refused(
        format!(
            "the receiving site cannot store volume {}: {error}",
            wanted.name
        ),
        "correct that there, or take the volume out of the group or its fence domain",
    )
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// The replicas of a manifest, in its order and large enough. They are among the group's volumes or its others afterwards.
    pub(super) async fn give_replicas(
        &self,
        group: &mut Group,
        caller: &Caller,
        manifest: &Manifest,
    ) -> Result<Volumes<D>> {
        let _joining = self.joining.lock().await;
        let existing = self.find(&manifest.uuids()).into_iter();
        let mut existing: BTreeMap<Uuid, _> = existing
            .map(|volume| (volume.record().public_uuid(), volume))
            .collect();
        let served = existing
            .values()
            .map(|it| it.record())
            .filter(|it| it.replica.is_none());
        self.slot(&group.name).activity.lock().served_twice =
            served.map(|it| it.name.clone()).collect();
        let mut more_bytes = 0u64;
        for wanted in &manifest.volumes {
            if let Some(volume) = existing.get(&wanted.uuid) {
                check_same(group, wanted, &volume.record())?;
            } else if let Some(offered) = self.offered_for(group, manifest, wanted)? {
                existing.insert(wanted.uuid, offered);
            }
            if let Some(volume) = existing.get(&wanted.uuid)
                && let Some(why) = replicas::loss_of(&self.pool, volume)
            {
                let name = &volume.record().name;
                return Err(ReplicaError::refused(
                    format!("replica {name} cannot be used: {why}"),
                    lost_advice(name),
                ));
            }
            let present = existing.get(&wanted.uuid).map(|volume| volume.record());
            let (size_bytes, copies) =
                present.map_or((0, wanted.copies), |it| (it.size_bytes, it.plexes.len()));
            more_bytes = more_bytes.saturating_add(
                wanted
                    .size_bytes()
                    .saturating_sub(size_bytes)
                    .saturating_mul(copies as u64),
            );
        }
        self.check_quota(caller, more_bytes).await?;
        let names = manifest.volumes.iter().map(|it| (it.uuid, it.name.clone()));
        Box::pin(self.keep_names(group, &names.collect())).await?;
        Box::pin(self.create_missing(group, manifest, &mut existing)).await?;
        let mut replicas = Vec::new();
        for wanted in &manifest.volumes {
            let volume = &existing[&wanted.uuid];
            if volume.record().public_uuid() != wanted.uuid {
                self.adopt_offered(group, volume, wanted).await?;
            }
            self.rename(group, volume, &wanted.name).await?;
            if !group.volumes.contains(&wanted.uuid) {
                group.others.insert(wanted.uuid);
            }
            let record = volume.record();
            if record.restoring.is_some() {
                return Err(ReplicaError::Busy(format!(
                    "replica {} is being rolled back to the last common point",
                    record.name
                )));
            }
            if record.capacity_bytes() < wanted.capacity_bytes {
                Box::pin(filling::grow(
                    &self.pool,
                    &record.name,
                    wanted.capacity_bytes,
                ))
                .await
                .map_err(|error| does_not_fit(wanted, error))?;
            }
            replicas.push(
                self.pool
                    .volume_with(record.uuid)
                    .unwrap_or_else(|| volume.clone()),
            );
        }
        let owner = Some(group.uuid);
        let own = |record: &mut VolumeRecord| {
            let is_outside = manifest.outside.contains(&record.public_uuid());
            if let Some(replica) = &mut record.replica {
                (replica.group, replica.is_served_elsewhere) = (owner, is_outside);
            }
            Ok(())
        };
        let mut owned = self.find(&(&(&group.volumes | &group.others) - &manifest.uuids()));
        owned.retain(|volume| {
            volume
                .record()
                .replica
                .as_ref()
                .is_some_and(|it| it.group == owner)
        });
        owned.extend(replicas.iter().cloned());
        self.store_with(group, &owned, &own).await?;
        Ok(replicas)
    }

    /// Refuses `more_bytes` for a site that would then have more than its quota.
    pub(super) async fn check_quota(&self, caller: &Caller, more_bytes: u64) -> Result<()> {
        let Some(quota_bytes) = caller.quota_bytes else {
            return Ok(());
        };
        let used_bytes = self.used_by(&caller.site).await.saturating_add(more_bytes);
        if used_bytes <= quota_bytes {
            return Ok(());
        }
        let (site, used, quota) = (&caller.site, HumanSize(used_bytes), HumanSize(quota_bytes));
        Err(ReplicaError::refused(
            format!("the replicas and their points need {used}, and the quota is {quota}"),
            format!(
                "at the receiving site, run '{}', or keep fewer points",
                advice::command!("site set {} --quota SIZE", site)
            ),
        ))
    }

    /// The space of the replicas that a site may write to and of the groups that it has created, with their points.
    pub async fn used_by(&self, site: &str) -> u64 {
        let (mut used_bytes, mut groups) = (0u64, self.groups());
        groups.retain(|group| group.is_accepted && group.site == site);
        for volume in self.pool.volumes() {
            let record = volume.record();
            let is_accepted = groups
                .iter()
                .any(|group| group.volumes.contains(&record.public_uuid()));
            if is_accepted
                || record
                    .replica
                    .as_ref()
                    .is_some_and(|replica| replica.site == site)
            {
                used_bytes =
                    used_bytes.saturating_add(replicas::used_bytes(&self.pool, &volume).await);
            }
        }
        used_bytes
    }

    /// The volume that an operator has offered for one that has no replica yet. Its identity counts before its name. Any other
    /// volume that is in the way is an error.
    fn offered_for(
        &self,
        group: &Group,
        manifest: &Manifest,
        wanted: &VolumeManifest,
    ) -> Result<Option<Arc<Volume<D>>>> {
        let mut twins = self.pool.volumes();
        twins.retain(|it| has_identity(&it.record(), wanted));
        let namesake = self
            .pool
            .volume(&wanted.name)
            .ok()
            .filter(|it| keeps_name(&it.record(), group));
        let (volume, what, advice) = match (&twins[..], namesake) {
            ([], None) => return Ok(None),
            ([], Some(volume)) => (
                volume,
                "name",
                format!("rename or delete it there. {ADOPT}"),
            ),
            ([twin], _) => {
                let advice = format!(
                    "it may be the only copy of that data, so check which site has the good one. To overwrite it, run '{}' there",
                    advice::command!("replica adopt {} --from {}", twin.record().name, group.site)
                );
                (twin.clone(), "identity", advice)
            }
            ([_, other, ..], _) => {
                return Err(clash(
                    wanted,
                    &other.record(),
                    "identity",
                    "delete it there",
                ));
            }
        };
        let record = volume.record();
        let is_for_another = manifest
            .volumes
            .iter()
            .any(|it| it.uuid != wanted.uuid && has_identity(&record, it));
        if is_for_another || !is_open_to(&record, group) || !is_offered(&record) {
            return Err(clash(wanted, &record, what, &advice));
        }
        if record.block_size != wanted.block_size || record.capacity_bytes() > wanted.capacity_bytes
        {
            let what = format!(
                "volume {} at the receiving site is larger, or has another block size",
                record.name
            );
            return Err(ReplicaError::refused(
                what,
                "grow the volume at the primary, or delete the other one",
            ));
        }
        Ok(Some(volume))
    }

    /// Adds the replicas that `existing` lacks. After a failure it deletes them again, and returns the names that they took.
    async fn create_missing(
        &self,
        group: &Group,
        manifest: &Manifest,
        existing: &mut BTreeMap<Uuid, Arc<Volume<D>>>,
    ) -> Result<()> {
        let missing = Vec::from_iter(
            manifest
                .volumes
                .iter()
                .filter(|it| !existing.contains_key(&it.uuid)),
        );
        let namesakes = Vec::from_iter(
            missing
                .iter()
                .filter_map(|it| Some((self.pool.volume(&it.name).ok()?, &it.name))),
        );
        for (count, wanted) in missing.iter().enumerate() {
            let created = Box::pin(self.new_replica(group, wanted)).await;
            if created.is_err() {
                for earlier in &missing[..count] {
                    let record = existing[&earlier.uuid].record();
                    Box::pin(self.pool.volume_delete(&record.name)).await?;
                }
                for (volume, name) in &namesakes {
                    let record = volume.record();
                    if record.name != **name {
                        self.pool.volume_rename(&record.name, name).await?;
                    }
                }
            }
            existing.insert(wanted.uuid, created?);
        }
        Ok(())
    }

    async fn new_replica(&self, group: &Group, wanted: &VolumeManifest) -> Result<Arc<Volume<D>>> {
        self.free_name(group, &wanted.name).await?;
        self.check_room(0).await?;
        if replicas::is_taken(&self.pool, wanted.uuid).await? {
            return Err(ReplicaError::invalid(format!(
                "the identity of volume {}",
                wanted.name
            )));
        }
        let replica = ReplicaRecord::new(&group.site, Some(group.uuid), Basis::Zeroes);
        let mut request = self
            .services
            .adapt(wanted.request(replica))
            .await
            .map_err(ReplicaError::Service)?;
        request.thin |= group.settings.thin;
        request.allow_degraded = self.pool.may_write(Feature::QueuedJobs);
        // The group lists both as differences.
        loop {
            match Box::pin(self.pool.volume_create(request.clone())).await {
                Err(PoolError::LunTaken { .. }) if request.lun.is_some() => request.lun = None,
                Err(error) if request.mirrors > 1 && may_fit_with_fewer_copies(&error) => {
                    request.mirrors -= 1
                }
                created => return created.map_err(|error| does_not_fit(wanted, error)),
            }
        }
    }

    /// Gives a volume that an operator has offered the identity of the other site's volume.
    async fn adopt_offered(
        &self,
        group: &Group,
        volume: &Arc<Volume<D>>,
        wanted: &VolumeManifest,
    ) -> Result<()> {
        let adopt = |record: &mut VolumeRecord| {
            record.replica = Some(ReplicaRecord::new(
                &group.site,
                Some(group.uuid),
                Basis::Unknown,
            ));
            (record.known_as, record.persist) = (Some(wanted.uuid), wanted.persist);
            (record.naa, record.serial) = (wanted.naa.clone(), wanted.serial.clone());
            Ok(())
        };
        self.store_with(group, std::slice::from_ref(volume), &adopt)
            .await
    }
}

const ADOPT: &str =
    "If it is a copy of this volume, run 'ringfence replica adopt VOLUME --from SITE' there";

fn check_same(group: &Group, wanted: &VolumeManifest, record: &VolumeRecord) -> Result<()> {
    if !is_open_to(record, group) {
        return Err(clash(wanted, record, "identity", ADOPT));
    }
    match (&record.naa, &record.serial, record.block_size)
        == (&wanted.naa, &wanted.serial, wanted.block_size)
    {
        true => Ok(()),
        false => Err(ReplicaError::invalid(format!(
            "another identity for volume {}",
            wanted.name
        ))),
    }
}
