//! What the pool promises to its volumes, and the limit on that.

use block::BlockDevice;
use pool_config::{Change, Config, DeviceRole, VolumeRecord};
use pool_model::{HumanSize, Overcommit};
use thiserror::Error;

use crate::pool::{Inner, Pool, PoolError, tenants};

/// A change would promise more than the pool's overcommit allows.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "this would promise {} to volumes, and the overcommit of {percent}% allows {}; all copies and reserved snapshots count",
    HumanSize(*.promised_bytes),
    HumanSize(*.limit_bytes)
)]
pub struct Overcommitted {
    /// What would be promised.
    pub promised_bytes: u64,
    /// The most that may be.
    pub limit_bytes: u64,
    /// The overcommit that sets this limit.
    pub percent: u32,
    /// An overcommit that would allow the change: a multiple of ten.
    pub needed_percent: u64,
}

impl Overcommitted {
    /// Checks a promise against the limit of a pool with `size_bytes`.
    ///
    /// # Errors
    /// The promise is beyond the limit.
    pub fn check(promised_bytes: u64, size_bytes: u64, overcommit: Overcommit) -> Result<(), Self> {
        let (Overcommit::Percent(percent), Some(limit_bytes)) =
            (overcommit, promise_limit_bytes(size_bytes, overcommit))
        else {
            return Ok(());
        };
        if promised_bytes <= limit_bytes {
            return Ok(());
        }
        let tens = (u128::from(promised_bytes) * 10).div_ceil(size_bytes.max(1).into());
        Err(Self {
            promised_bytes,
            limit_bytes,
            percent,
            needed_percent: u64::try_from(tens * 10).unwrap_or(u64::MAX),
        })
    }
}

/// The most that a pool with `size_bytes` may promise; `None` if there is no limit.
pub(super) fn promise_limit_bytes(size_bytes: u64, overcommit: Overcommit) -> Option<u64> {
    match overcommit {
        Overcommit::Percent(percent) => {
            let limit = u128::from(size_bytes) * u128::from(percent) / 100;
            Some(u64::try_from(limit).unwrap_or(u64::MAX))
        }
        Overcommit::Unlimited => None,
    }
}

/// The space of all data devices.
pub(super) fn size_bytes(config: &Config) -> u64 {
    let devices = config.devices.values();
    let data = devices.filter(|device| device.role == DeviceRole::Data);
    data.map(|device| device.data_length_bytes).sum()
}

/// How many copies a volume has before or after its job, whichever is more. So the end of a job never raises a promise, and
/// neither does its cancellation.
pub(super) fn copies(record: &VolumeRecord) -> u64 {
    let job = record.job.as_ref();
    let passing = job.map_or(0, |job| job.fresh.len().min(job.retire.len()));
    let wanted = record.relocation_goal().map_or(0, |goal| goal.copies);
    let wanted = wanted.max(record.queued_copies());
    record.plexes.len().saturating_sub(passing).max(wanted) as u64
}

/// What a volume and its reserved snapshots would take if they were full.
pub(in crate::pool) fn promised_bytes(record: &VolumeRecord) -> u64 {
    if record.store.is_some() || record.is_view() {
        return 0;
    }
    let reserved = record.good_snapshots().filter(|it| it.reserved);
    let one_copy = reserved.fold(record.size_bytes, |sum, it| {
        sum.saturating_add(it.size_bytes)
    });
    one_copy.saturating_mul(copies(record))
}

fn sum<'a>(records: impl Iterator<Item = &'a VolumeRecord>) -> u128 {
    records
        .map(|record| u128::from(promised_bytes(record)))
        .sum()
}

/// Refuses a commit that promises more than the overcommit or a tenant's quota allows.
pub(in crate::pool) fn check_commit<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    changes: &[Change],
) -> Result<(), PoolError> {
    let records = changes.iter().filter_map(|change| match change {
        Change::Volume(record) => Some(&**record),
        _ => None,
    });
    let records: Vec<&VolumeRecord> = records.collect();
    // The quota comes first, so that a tenant cannot measure the pool.
    tenants::check_reservations(pool, inner, &records)?;
    check(inner, &records)
}

/// Refuses to grow a volume to `size_bytes`, before any time is spent on zeroing.
pub(in crate::pool) fn check_growth<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    size_bytes: u64,
) -> Result<(), PoolError> {
    let grown = VolumeRecord {
        size_bytes,
        ..record.clone()
    };
    check(inner, &[&grown])
}

/// Refuses new or changed records that raise what is promised beyond the limit. A pool without thin volumes has no limit but
/// its space.
pub(in crate::pool) fn check<D: BlockDevice>(
    inner: &Inner<D>,
    records: &[&VolumeRecord],
) -> Result<(), PoolError> {
    let config = inner.config()?;
    let is_thin = |record: &VolumeRecord| record.thin.is_some();
    let adds_thin = records.iter().copied().any(is_thin);
    if config.pool.overcommit == Overcommit::Unlimited || !adds_thin && config.branches.is_empty() {
        return Ok(());
    }
    let before = sum(records.iter().filter_map(|it| config.volumes.get(&it.uuid)));
    let after = sum(records.iter().copied());
    if after <= before {
        return Ok(());
    }
    let totals = inner.totals()?;
    if !adds_thin && totals.thin_volumes == 0 {
        return Ok(());
    }
    let promised = totals.promised_bytes + (after - before);
    let promised_bytes = u64::try_from(promised).unwrap_or(u64::MAX);
    Ok(Overcommitted::check(
        promised_bytes,
        size_bytes(config),
        config.pool.overcommit,
    )?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_advised_overcommit_is_the_lowest_that_works(size in 1_u64 << 24..1 << 44, promised in 0_u64..1 << 46) {
            let allows = |percent: u64| Overcommitted::check(promised, size, Overcommit::Percent(percent as u32));
            match allows(100) {
                Ok(()) => prop_assert!(promised <= size),
                Err(refusal) => {
                    prop_assert!(allows(refusal.needed_percent).is_ok());
                    prop_assert!(allows(refusal.needed_percent - 10).is_err());
                }
            }
        }
    }
}
