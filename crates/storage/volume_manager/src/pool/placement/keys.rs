//! Where replicas of private regions go, and how many.
//!
//! Named devices come first, then those of the data, then any. The number is always odd. Two replicas are worse than one,
//! because losing either of them loses the majority.

use std::collections::BTreeSet;

use block::BlockDevice;
use page_store::MAX_MEMBERS;
use pool_config::{DeviceRole, Job, JobKind, KeysReplica, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use private_region::MIN_REGION_BYTES;
use uuid::Uuid;

use super::Placing;
use crate::pool::{DEFAULT_KEYS_REPLICAS, Inner, PoolError};

/// How many replicas a private region should have on `available` devices: `wanted`, or else the largest odd number that fits.
pub(in crate::pool) fn keys_goal(wanted: usize, available: usize) -> usize {
    if available >= wanted {
        wanted
    } else {
        available - usize::from(available > 0 && available.is_multiple_of(2))
    }
}

/// How many replicas a volume wants when an operator has named `named` devices: one on each, and one more anywhere if that
/// number is even.
///
/// # Errors
/// [`PoolError::InvalidLayout`] for more than a private region can have.
pub(in crate::pool) fn keys_wanted(named: usize) -> Result<u8, PoolError> {
    let wanted = match named {
        0 => DEFAULT_KEYS_REPLICAS,
        named => named | 1,
    };
    let most = MAX_MEMBERS - 1;
    match u8::try_from(wanted) {
        Ok(count) if wanted <= most => Ok(count),
        _ => Err(PoolError::InvalidLayout {
            problem: format!("{named} devices for the keys: at most {most} can be named"),
        }),
    }
}

/// [`VolumeRecord::keys_wanted`] when `job` is done. A migration decides as for a new volume. If it names no devices, the
/// volume gets the default number, or keeps its own if that is higher.
pub(in crate::pool) fn keys_wanted_after(record: &VolumeRecord, job: &Job) -> u8 {
    if job.kind != JobKind::Migrate {
        return record.keys_wanted;
    }
    match (
        job.keys_placement.len(),
        keys_wanted(job.keys_placement.len()),
    ) {
        (0, Ok(default)) => default.max(record.keys_wanted),
        (_, Ok(wanted)) => wanted,
        // Such a job never begins.
        (_, Err(_)) => record.keys_wanted,
    }
}

impl<D: BlockDevice> Inner<D> {
    /// The devices for replicas of a private region, in order of preference: `placement`, `first`, the other data devices, and
    /// tiebreakers. Closed devices are left out.
    ///
    /// # Errors
    /// [`PoolError::NoDevice`], [`PoolError::Inconsistent`].
    pub(in crate::pool) fn keys_devices(
        &self,
        placement: &[Uuid],
        first: &[Uuid],
    ) -> Result<Vec<Uuid>, PoolError> {
        self.keys_devices_and(placement, first, &[])
    }

    /// As [`Inner::keys_devices`], but the devices that an operator has `named` may be closed.
    ///
    /// # Errors
    /// As for [`Inner::keys_devices`].
    pub(in crate::pool) fn keys_devices_and(
        &self,
        placement: &[Uuid],
        first: &[Uuid],
        named: &[Uuid],
    ) -> Result<Vec<Uuid>, PoolError> {
        let config = self.config.as_ref().ok_or(PoolError::NoDevice)?.config();
        let witnesses = config
            .devices
            .values()
            .filter(|record| record.role == DeviceRole::Witness)
            .map(|record| record.uuid);
        let mut order: Vec<Uuid> = placement.iter().chain(first).copied().collect();
        order.extend(self.data_devices(&[])?);
        order.extend(witnesses);
        let mut seen = BTreeSet::new();
        let is_open = |uuid: &Uuid| {
            config
                .devices
                .get(uuid)
                .is_some_and(|record| !record.closed)
        };
        order.retain(|uuid| {
            (is_open(uuid) || named.contains(uuid)) && self.is_usable(*uuid) && seen.insert(*uuid)
        });
        Ok(order)
    }
}

impl Placing<'_> {
    /// Whether a device has room for one more replica of a private region. Nothing is taken.
    ///
    /// # Errors
    /// [`PoolError::Inconsistent`].
    pub(in crate::pool) fn has_room_for_keys(&mut self, device: Uuid) -> Result<bool, PoolError> {
        let mark = self.taking.mark();
        let fits = self.private(device, MIN_REGION_BYTES)?.is_some();
        if fits {
            self.taking.back_to(mark);
        }
        Ok(fits)
    }

    /// A new replica of a private region, on the best of `on` that has room. `avoid` are the devices of the other replicas.
    ///
    /// # Errors
    /// [`PoolError::NoSpace`].
    pub(in crate::pool) fn keys(
        &mut self,
        on: &[Uuid],
        avoid: &BTreeSet<Uuid>,
    ) -> Result<KeysReplica, PoolError> {
        let mut candidates: Vec<Uuid> = on
            .iter()
            .copied()
            .filter(|uuid| self.usable.contains(uuid) && !avoid.contains(uuid))
            .collect();
        self.rank_for_keys(&mut candidates, avoid);
        for device in &candidates {
            if let Some(extent) = self.private(*device, MIN_REGION_BYTES)? {
                return Ok(KeysReplica {
                    uuid: fresh_uuid(),
                    extent,
                });
            }
        }
        Err(self.no_space("a private region", MIN_REGION_BYTES, &candidates))
    }

    /// Places all `wanted` replicas of a private region on different devices: first on `named`, then on those of `others` that
    /// have room. A replica of `has` on a chosen device is reused.
    ///
    /// # Errors
    /// [`PoolError::NoSpace`] when a named device has no room, or no device has.
    pub(in crate::pool) fn all_keys(
        &mut self,
        has: &[KeysReplica],
        named: &[Uuid],
        others: &[Uuid],
        wanted: u8,
    ) -> Result<Vec<KeysReplica>, PoolError> {
        let wanted = self.computers.keys_wanted(wanted).max(1);
        let mut keys: Vec<KeysReplica> = Vec::with_capacity(wanted);
        let mut before_last = self.taking.mark();
        let mut order = [named, others].concat();
        for position in 0..order.len() {
            if keys.len() == wanted {
                break;
            }
            if position >= named.len() {
                let taken = keys.iter().map(|it| it.extent.device).collect();
                self.rank_for_keys(&mut order[position..], &taken);
            }
            let device = &order[position];
            let is_on = |replica: &&KeysReplica| replica.extent.device == *device;
            if !self
                .computers
                .allows_keys(*device, keys.iter().map(|it| it.extent.device))
            {
                continue;
            }
            let mark = self.taking.mark();
            let placed = match has.iter().find(is_on) {
                Some(there) => Ok(*there),
                None => self.keys(std::slice::from_ref(device), &BTreeSet::new()),
            };
            match placed {
                Ok(replica) => {
                    before_last = mark;
                    keys.push(replica);
                }
                Err(error) if position < named.len() => return Err(error),
                Err(_) => {}
            }
        }
        let goal = keys_goal(wanted, keys.len());
        if goal < keys.len() {
            // This drops one replica at most.
            keys.truncate(goal);
            self.taking.back_to(before_last);
        }
        if keys.is_empty() {
            return Err(self.no_space("a private region", MIN_REGION_BYTES, others));
        }
        Ok(keys)
    }
}
