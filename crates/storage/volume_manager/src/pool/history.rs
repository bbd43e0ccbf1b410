//! Whether the devices of a pool have one history. A device from a copy of the pool that was served separately has the right
//! label, and it may have a higher counter and a newer configuration. **One history is never repaired from another.**
//!
//! This is decided at an opening, before any configuration is read:
//!
//! | devices that contradict what this server remembers | what happens |
//! | --- | --- |
//! | some | they are failed, and nothing on them is read |
//! | all | every device counts as [reverted](super::devices), so every volume waits for an operator |
//! | it does not decide between devices that contradict each other | the pool is not opened |
//! | none, but a device has forgotten all that this server knows | the pool is not opened |
//!
//! A snapshot on which only `pool recover` ran has no history of its own, but its configuration would win. See [`outvoting`].

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::{ConfigStore, ConfigVersion};
use pool_device::counter::{Counters, DIVERGED, Histories, Slots, histories};
use pool_device::device::{Device, FailureCause, diverged, rolled_back};
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::devices::PATIENCE;
use super::labels::{Labelled, config_replica};
use super::verdict::OfferedDevice;
use super::{Pool, PoolError};

/// What an opening found in the counters.
#[derive(Default)]
pub(super) struct Found {
    /// The values of the devices that have the pool's history.
    pub(super) values: BTreeMap<Uuid, u64>,
    /// The devices that have another one, or the configuration of a recovered snapshot. They are failed.
    pub(super) foreign: BTreeSet<Uuid>,
    /// All devices have another history than the one that this server remembered.
    pub(super) is_replaced: bool,
}

/// Reads the counter of a device that no other server writes to any more.
///
/// # Errors
/// [`VolumeError::Device`].
pub(super) async fn read_counter<D: BlockDevice>(
    pool: Uuid,
    device: &Device<D>,
) -> Result<Slots, VolumeError> {
    let reading = device.read_counter(pool);
    device.in_time(PATIENCE, "read", reading).await?
}

/// The counters that can be read, and the errors of the other devices.
async fn read_all<D: BlockDevice>(
    pool: Uuid,
    labelled: &[Labelled<D>],
) -> (BTreeMap<Uuid, Slots>, Vec<(Uuid, VolumeError)>) {
    let reading = labelled
        .iter()
        .map(|l| boxed(read_counter(pool, &l.device)));
    let (mut read, mut errors) = (BTreeMap::new(), Vec::new());
    for (Labelled { label, .. }, result) in labelled.iter().zip(join_all(reading).await) {
        match result {
            Ok(slots) => drop(read.insert(label.device, slots)),
            Err(error) => errors.push((label.device, error)),
        }
    }
    (read, errors)
}

/// Refuses devices with different histories. It is for a recovery, which has no state directory.
///
/// # Errors
/// [`PoolError::Diverged`].
pub(super) async fn check_one_history<D: BlockDevice>(
    pool: Uuid,
    labelled: &[Labelled<D>],
) -> Result<(), PoolError> {
    match histories(&Counters::new(), &read_all(pool, labelled).await.0, false) {
        Histories::Undecided(groups) => Err(undecided(&groups, labelled)),
        _ => Ok(()),
    }
}

/// The error that names the devices of each history.
fn undecided<D: BlockDevice>(groups: &[Vec<Uuid>], labelled: &[Labelled<D>]) -> PoolError {
    let name = |l: &Labelled<D>| format!("{} ({})", l.label.name.escape_debug(), l.device.path());
    let describe = |group: &Vec<Uuid>| {
        let members = labelled.iter().filter(|l| group.contains(&l.label.device));
        members.map(name).collect::<Vec<_>>().join(", ")
    };
    let mut groups: Vec<String> = groups.iter().map(describe).collect();
    groups.sort();
    PoolError::Diverged {
        histories: format!("one history is on {}", groups.join("; another is on ")),
    }
}

/// The devices among `older` whose configuration would win over a majority that has seen later states of them. That happens
/// when `pool recover` ran on a snapshot. Devices that a real recovery left behind are no such majority, because they know no
/// later state.
async fn outvoting<D: BlockDevice>(
    pool: Uuid,
    labelled: &[&Labelled<D>],
    read: &BTreeMap<Uuid, Slots>,
    older: &BTreeSet<Uuid>,
) -> Option<BTreeSet<Uuid>> {
    if older.is_empty() {
        return None;
    }
    let mut replicas: Vec<_> = labelled.iter().map(|l| config_replica(l)).collect();
    let versions = ConfigStore::inspect(pool, &replicas).await.ok()?.versions;
    let is_on_older = |it: &&ConfigVersion| it.devices.iter().all(|d| older.contains(d));
    let newest = versions.iter().take_while(is_on_older);
    let winners: BTreeSet<Uuid> = newest.flat_map(|it| it.devices.clone()).collect();
    if winners.is_empty() {
        return None;
    }
    let has_seen_later = |witness: &Slots| {
        winners.iter().all(|winner| {
            let both = witness.recorded.get(winner).zip(read.get(winner));
            both.is_some_and(|(seen, now)| seen.value() > now.value())
        })
    };
    replicas.retain(|r| !older.contains(&r.uuid) && read.get(&r.uuid).is_some_and(has_seen_later));
    let witnesses = ConfigStore::inspect(pool, &replicas).await.ok()?;
    let is_majority = witnesses.refusal.is_none() && !witnesses.versions.is_empty();
    // A crash can leave the commit that deals with a reverted disk on that disk alone.
    (is_majority && !witnesses.were_about_to_get(versions.first()?)).then_some(winners)
}

/// Refuses devices that were served as two pools after a recovery. No counter has two histories then, because each pool wrote
/// only its own devices. The configuration that was opened more often would win. It may do so only if this server has served
/// it.
async fn check_not_split<D: BlockDevice>(
    pool: Uuid,
    labelled: &[Labelled<D>],
    read: &BTreeMap<Uuid, Slots>,
    remembered: &Counters,
) -> Result<(), PoolError> {
    let are_apart = |one: &Uuid, other: &Uuid| read[one].was_served_apart_from(&read[other]);
    if !read
        .keys()
        .any(|one| read.range(..*one).any(|(other, _)| are_apart(one, other)))
    {
        return Ok(());
    }
    let online = labelled
        .iter()
        .filter(|l| l.device.is_online() && read.contains_key(&l.label.device));
    let mut replicas: Vec<_> = online.map(config_replica).collect();
    let mut sides: Vec<Vec<Uuid>> = Vec::new();
    while sides.len() < 2 {
        // Devices that cannot be opened are no pool. If those are all devices, the opening says why.
        let inspected = ConfigStore::inspect(pool, &replicas).await.ok();
        let opening = inspected.filter(|it| it.refusal.is_none());
        let Some(newest) = opening.and_then(|it| it.versions.into_iter().next()) else {
            return Ok(());
        };
        let members = replicas.extract_if(.., |replica| newest.members.contains(&replica.uuid));
        sides.push(members.map(|replica| replica.uuid).collect());
    }
    let is_stranger = |winner: &Uuid| {
        read[winner].was_served_without(remembered)
            && sides[1].iter().any(|loser| are_apart(winner, loser))
    };
    match sides[0].iter().all(is_stranger) {
        true => Err(undecided(&sides, labelled)),
        false => Ok(()),
    }
}

/// In a pool of local disks, refuses an opening that needs the vote of a reverted disk while a voter is missing. That voter may
/// have the current configuration, which the opening would replace for good.
async fn check_enough_trusted_votes<D: BlockDevice>(
    pool: Uuid,
    labelled: &[&Labelled<D>],
    older: &BTreeMap<Uuid, u64>,
) -> Result<(), PoolError> {
    let is_older = |l: &&&Labelled<D>| older.contains_key(&l.label.device);
    let Some(computer) = labelled
        .iter()
        .filter(is_older)
        .find_map(|l| l.device.computer())
    else {
        return Ok(());
    };
    let mut replicas: Vec<_> = labelled.iter().map(|l| config_replica(l)).collect();
    let newest = ConfigStore::inspect(pool, &replicas)
        .await?
        .versions
        .into_iter()
        .next();
    let mut voters = newest.into_iter().flat_map(|version| version.members);
    let is_one_missing = voters.any(|voter| replicas.iter().all(|replica| replica.uuid != voter));
    replicas.retain(|replica| !older.contains_key(&replica.uuid));
    if is_one_missing
        && ConfigStore::inspect(pool, &replicas)
            .await?
            .refusal
            .is_some()
    {
        let problem = format!(
            "a disk of {} went back to an older state, so the pool waits for the server or witness that is missing; if that is gone for good, see \
             docs/operators/two-servers.md",
            computer.name
        );
        return Err(PoolError::Computers { problem });
    }
    Ok(())
}

/// Notes why an offered device is not used.
fn reject(offers: &mut [OfferedDevice], device: Uuid, why: &str) {
    for offer in offers {
        if offer.says.as_ref().is_ok_and(|says| says.device == device) {
            offer.says = Err(why.to_owned());
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Reads the counters of all devices, and records what those of the pool's history have recorded. A device that cannot show a
    /// counter which is known to exist is left out: it may be older.
    ///
    /// # Errors
    /// [`PoolError::Diverged`], [`PoolError::UnknownAncestry`].
    pub(super) async fn read_counters(
        &self,
        pool: Uuid,
        offers: &mut [OfferedDevice],
        labelled: &mut Vec<Labelled<D>>,
    ) -> Result<Found, PoolError> {
        let (read, errors) = read_all(pool, labelled).await;
        let mut found = Found::default();
        let (_, remembered) = self.recorded.all();
        match histories(&remembered, &read, self.life.is_server()) {
            Histories::One => {}
            Histories::Foreign(devices) => found.foreign = devices,
            Histories::Replaced => {
                self.recorded.replace_and_distrust(&read);
                found.is_replaced = true;
            }
            Histories::Outdated => self.recorded.begin(Counters::new()),
            Histories::Undecided(groups) => return Err(undecided(&groups, labelled)),
        }
        for (device, slots) in &read {
            if !found.foreign.contains(device) {
                found.values.insert(*device, slots.value());
                self.recorded.raise(slots.recorded.clone());
            }
        }
        for Labelled { label, device } in labelled.iter() {
            if found.foreign.contains(&label.device) {
                device.fail(diverged());
                reject(offers, label.device, DIVERGED);
            }
        }
        check_not_split(pool, labelled, &read, &remembered).await?;
        let is_unknown = |l: &&Labelled<D>| {
            let slots = read.get(&l.label.device).filter(|_| l.device.is_online());
            slots.is_some_and(|it| it.has_unknown_ancestry(&remembered))
        };
        let unknown = Vec::from_iter(labelled.iter().filter(is_unknown).map(|l| l.device.path()));
        if !unknown.is_empty() {
            return Err(PoolError::UnknownAncestry {
                devices: unknown.join(", "),
            });
        }
        for (device, error) in errors {
            if self.recorded.of(device) > 0 {
                labelled.retain(|l| l.label.device != device);
                reject(
                    offers,
                    device,
                    &format!("its counter cannot be read: {error}"),
                );
            }
        }
        let mut older = found.values.clone();
        older.retain(|device, value| *value < self.recorded.of(*device));
        let online: Vec<_> = labelled.iter().filter(|l| l.device.is_online()).collect();
        check_enough_trusted_votes(pool, &online, &older).await?;
        let winners = outvoting(pool, &online, &read, &older.keys().copied().collect()).await;
        for Labelled { label, device } in online {
            if winners.as_ref().is_some_and(|w| w.contains(&label.device)) {
                // Bringing it online erases its configuration.
                let why = rolled_back(older[&label.device], self.recorded.of(label.device));
                reject(offers, label.device, &why);
                device.fail_for(FailureCause::Reverted, why);
                found.foreign.insert(label.device);
            }
        }
        Ok(found)
    }
}
