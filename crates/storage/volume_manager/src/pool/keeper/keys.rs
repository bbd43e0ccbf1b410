//! Placing, adding and removing one replica of a volume's keys. The keeper repairs keys with these steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use page_store::Replica;
use pool_config::{DeviceRecord, DeviceRole, KeysReplica, VolumeRecord};
use uuid::Uuid;

use super::DeviceView;
use crate::pool::PoolError;
use crate::pool::change::KeysChange;
use crate::pool::open::{keys_replicas, map_of};
use crate::pool::placement::{keys_goal, keys_wanted_after};

/// Whether keys need a tiebreaker: there are exactly two open disks, and neither may be a majority alone.
fn witness_is_needed(devices: &BTreeMap<Uuid, DeviceRecord>) -> bool {
    let disks = devices.values().filter(|d| d.role == DeviceRole::Data);
    disks.filter(|disk| !disk.closed).count() == 2
}

/// The replicas on a tiebreaker that is not needed or is being removed, unless an operator named it. In a pool of local disks,
/// the replicas that belong elsewhere.
pub fn unneeded_keys<D: BlockDevice>(snapshot: &DeviceView<D>, record: &VolumeRecord) -> Vec<Uuid> {
    if snapshot.computers.exist() {
        let is_open = |device| {
            snapshot
                .records
                .get(&device)
                .is_some_and(|it| !it.closed && it.role == DeviceRole::Data)
        };
        let works = |device| is_open(device) && snapshot.unusable(device).is_none();
        // A job that moves keys has two replicas on one server for a while.
        return match record
            .job
            .as_ref()
            .is_some_and(|job| !job.keys_fresh.is_empty() || !job.keys_retire.is_empty())
        {
            true => Vec::new(),
            false => snapshot.computers.misplaced_keys(record, works),
        };
    }
    let is_needed = witness_is_needed(&snapshot.records) && !snapshot.is_shared;
    // A tiebreaker that does not work may return, so its replica stays as long as there is no other.
    let is_surplus = |device: Uuid| {
        snapshot.witness.is_some_and(|kept| kept != device) && snapshot.unusable(device).is_none()
    };
    record
        .keys
        .iter()
        .filter(|keys| {
            let device = snapshot.records.get(&keys.extent.device);
            device.is_some_and(|device| device.role == DeviceRole::Witness)
                && !record.keys_placement.contains(&keys.extent.device)
                && (!is_needed || is_surplus(keys.extent.device))
        })
        .map(|keys| keys.uuid)
        .collect()
}

impl<D: BlockDevice> KeysChange<'_, D> {
    /// Commits a candidate for one more replica, if more than `good` are wanted and a device is available. With `home`, it uses
    /// only a device that an operator named.
    pub async fn place(
        &self,
        record: &VolumeRecord,
        good: usize,
        dead: &[Uuid],
        home: bool,
    ) -> Result<Option<KeysReplica>, Arc<PoolError>> {
        // A replica that outlasted a job which leaves only one would make the keys depend on two devices.
        let to_one = record
            .job
            .as_ref()
            .filter(|job| record.keys_wanted > 1 && keys_wanted_after(record, job) == 1);
        if to_one.is_some() && dead.is_empty() {
            return Ok(None);
        }
        let is_retired = to_one
            .zip(dead.first())
            .is_some_and(|(job, dead)| job.keys_retire.contains(dead));
        let inner = self.pool.settled().await?;
        let data: Vec<Uuid> = record
            .plexes
            .iter()
            .filter(|plex| plex.is_attached())
            .flat_map(|plex| plex.extents().map(|extent| extent.device))
            .collect();
        let candidates = inner.keys_devices(&record.keys_placement, &data)?;
        let taken: BTreeSet<Uuid> = record.keys.iter().map(|keys| keys.extent.device).collect();
        let devices = &inner.config()?.devices;
        let computers = inner.computers();
        let witness_is_needed =
            computers.exist() || witness_is_needed(devices) && !self.pool.life.is_server();
        let staying = record
            .keys
            .iter()
            .filter(|keys| !dead.contains(&keys.uuid))
            .map(|keys| keys.extent.device);
        let is_data = |device: &Uuid| {
            let known = devices.get(device);
            known.is_some_and(|known| known.role == DeviceRole::Data)
        };
        let mut free: Vec<Uuid> = candidates
            .into_iter()
            .filter(|device| {
                let named = record.keys_placement.contains(device);
                !taken.contains(device)
                    && computers.allows_keys(*device, staying.clone())
                    && (named || !home && (witness_is_needed || is_data(device)))
            })
            .collect();
        // Without room for a third replica, a second one would only make the keys depend on two servers or two disks. Keys that
        // return to one server therefore leave the others without waiting for room. Spread keys take any replacement that fits.
        if computers.exist() && (dead.is_empty() || !computers.is_spread()) {
            let mut placing = inner.placing()?;
            free.retain(|device| placing.has_room_for_keys(*device).unwrap_or(false));
        }
        let places = computers.keys_places(free.iter().copied());
        let goal = keys_goal(computers.keys_wanted(record.keys_wanted), good + places);
        // A dead replica is always worth replacing. Otherwise an even number is no better than the odd one below it.
        if free.is_empty() || (good >= goal || dead.is_empty() && good + 1 > goal) {
            return Ok(None);
        }

        // Try other devices first. An idle device may have died unnoticed, and would fail every attempt.
        let (others, tried) = self
            .pool
            .keeper
            .volume(record.uuid)
            .keys
            .split_by_refusal(free);
        let mut placing = inner.placing()?;
        let replica = match placing.keys(&others, &taken) {
            Err(_) if !tried.is_empty() => placing.keys(&tried, &taken)?,
            // The named device has no room, and the replica works where it is.
            Err(PoolError::NoSpace { .. }) if home => return Ok(None),
            placed => placed?,
        };
        let reserved = placing.finish();
        drop(inner);
        self.commit_shared(move |record| {
            record.keys.push(replica);
            if let Some(job) = record.job.as_mut().filter(|_| is_retired) {
                job.keys_retire.push(replica.uuid);
            }
        })
        .await?;
        reserved.committed();
        Ok(Some(replica))
    }

    /// Makes a candidate in the record a member.
    pub async fn add_member(&self, record: &VolumeRecord, uuid: Uuid) -> Result<(), PoolError> {
        let replica = self.replica(record, uuid).await?;
        Ok(self.private_region()?.add_replica(replica).await?)
    }

    /// The one of `members` that is in the same computer as `candidate`, if each computer may have only one.
    pub async fn neighbour(&self, candidate: Uuid, members: &[Uuid]) -> Option<Uuid> {
        let (computers, record) = (self.pool.device_view().await.computers, self.record());
        let computer =
            |uuid| computers.of(record.keys.iter().find(|it| it.uuid == uuid)?.extent.device);
        let own = computer(candidate).filter(|_| computers.is_spread())?;
        members
            .iter()
            .copied()
            .find(|it| computer(*it) == Some(own))
    }

    /// Moves `member` to the extent of `candidate`, which gets the old extent. The members stay the same. With both as members,
    /// the loss of their computer would leave only two of four. Returns false if the member cannot move now.
    pub async fn exchange(&self, member: Uuid, candidate: Uuid) -> Result<bool, PoolError> {
        let (before, region) = (self.record(), self.private_region()?);
        let place = self.replica(&before, candidate).await?;
        if let Err(error) = region
            .begin_move(Replica {
                uuid: member,
                ..place
            })
            .await
        {
            tracing::debug!(volume = before.name, %error, "a copy of the keys cannot move within its computer");
            return Ok(false);
        }
        let swap = |record: &mut VolumeRecord| {
            // The lists of a job say which extents stay.
            let listed = record
                .job
                .iter_mut()
                .flat_map(|it| it.keys_fresh.iter_mut().chain(&mut it.keys_retire));
            for uuid in record.keys.iter_mut().map(|it| &mut it.uuid).chain(listed) {
                if *uuid == member {
                    *uuid = candidate;
                } else if *uuid == candidate {
                    *uuid = member;
                }
            }
            Ok(())
        };
        let committed = self.commit(swap).await;
        // A commit of the keys must not count a place that the next opening does not read.
        let known = self.known_record().await;
        committed
            .and(self.add_member(&known, member).await)
            .map(|()| true)
    }

    async fn replica(&self, record: &VolumeRecord, uuid: Uuid) -> Result<Replica<D>, PoolError> {
        let devices = self.pool.device_view().await.devices;
        let mut there = keys_replicas(&devices, record, &map_of(record)?).into_iter();
        let replica = there.find(|replica| replica.uuid == uuid);
        replica.ok_or_else(|| PoolError::Inconsistent {
            problem: format!("the device of the new copy {uuid} of the keys is missing"),
        })
    }

    /// Removes replicas from the members, and then from the record.
    pub async fn remove(&self, gone: &[Uuid]) -> Result<(), Arc<PoolError>> {
        let region = self.private_region().map_err(PoolError::from)?;
        for uuid in gone {
            region
                .remove_replica(*uuid)
                .await
                .map_err(PoolError::from)?;
        }
        let gone = gone.to_vec();
        self.commit_shared(move |record| record.keys.retain(|keys| !gone.contains(&keys.uuid)))
            .await
    }
}
