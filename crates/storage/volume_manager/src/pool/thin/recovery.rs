//! A configuration that may be older than the slabs: after `pool recover`, or when its disks were reverted.
//!
//! The slabs may then have entries of branches and snapshots that the records do not know. So nothing is erased until an operator
//! agrees, and new branches get numbers that the lost records cannot have given out.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Change, Config, PoolRecord};
use pool_device::fresh_uuid::fresh_uuid;

use super::branches::Readers;
use crate::pool::jobs::JobError;
use crate::pool::{Inner, Pool, PoolError};

/// The least by which the numbers of branches leap.
const LEAP: u32 = 1 << 20;

fn hold(pool: &mut PoolRecord) {
    // The leap is random, so that two recoveries from the same records do not give out the same numbers.
    let random = (fresh_uuid().as_u128() % u128::from(LEAP)) as u32;
    pool.next_branch = pool.next_branch.saturating_add(LEAP + random);
    pool.reclaim_held = true;
}

/// Changes a configuration that may be old, and returns the changes to commit. There are none in a pool without thin volumes.
pub(in crate::pool) fn distrust(config: &mut Config) -> Vec<Change> {
    let slabs = config.volumes.values().filter(|record| record.is_slab());
    let slabs: Vec<_> = slabs
        .filter_map(|it| Some((it.lun, it.store.clone()?)))
        .collect();
    if slabs.is_empty() && config.branches.is_empty() {
        return Vec::new();
    }
    hold(&mut config.pool);
    let (readers, mut changes) = (Readers::of(config), vec![Change::Pool(config.pool.clone())]);
    for branch in config.branches.values_mut() {
        // A later commit may have listed any slab of its group, and the branch's newest entries would be there.
        let of_group = slabs.iter().filter(|(_, slab)| {
            readers.is_read_by(branch.number, slab.owner) && slab.chunk_bytes == branch.chunk_bytes
        });
        let of_group: BTreeSet<u16> = of_group.map(|(number, _)| *number).collect();
        if !of_group.is_subset(&branch.slabs) {
            branch.slabs.extend(of_group);
            changes.push(Change::Branch(branch.clone()));
        }
    }
    changes
}

/// Holds all erasing if a slab has an entry of a branch that the configuration has not given out. It must be old then.
pub(super) async fn check_is_known<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    branch: u32,
) -> Result<(), PoolError> {
    let mut pool_record = inner.config()?.pool.clone();
    if branch < pool_record.next_branch || pool_record.next_branch == u32::MAX {
        return Ok(());
    }
    tracing::warn!(
        branch,
        "a slab is newer than the configuration, so nothing is erased until `ringfence pool reclaim`"
    );
    pool_record.next_branch = branch;
    hold(&mut pool_record);
    pool.commit(inner, Vec::new(), vec![Change::Pool(pool_record)])
        .await
}

/// An operator agrees that whatever no volume and no snapshot reads is erased from the slabs.
///
/// # Errors
/// [`JobError::Nothing`] if nothing waits for that; the error of the commit.
pub async fn reclaim<D: BlockDevice>(pool: &Pool<D>) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut pool_record = inner.config()?.pool.clone();
    if !std::mem::take(&mut pool_record.reclaim_held) {
        let what = "the pool already reclaims the space of thin volumes by itself".into();
        return Err(JobError::Nothing { what }.into());
    }
    pool.commit(&mut inner, Vec::new(), vec![Change::Pool(pool_record)])
        .await
}
