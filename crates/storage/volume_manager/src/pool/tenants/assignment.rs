//! Giving a volume of the provider to a tenant. One commit changes its name and its LUN, and no data is copied.
//!
//! A thin volume keeps its chunks in the slabs of its group, so that group may have two owners afterwards.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Config, Tenancy, VolumeRecord};

use super::give_lun;
use crate::pool::moves::family_of;
use crate::pool::{Pool, PoolError, thin};

/// Why a volume cannot change its owner, and what to do. Nothing may connect what different owners have.
fn obstacle(config: &Config, record: &VolumeRecord) -> Option<String> {
    let name_of = |uuid| config.volumes.get(uuid).map(|it| &it.name);
    let mut readers = record.snapshots.iter().flat_map(|it| it.readers.keys());
    let family = record
        .thin
        .map(|thin| family_of(config, thin.branch))
        .unwrap_or_default();
    let has_source = record.origin.as_ref().is_some_and(|it| it.source.is_some());
    let has_job = record.job.is_some() || record.thin_job().is_some() || record.restoring.is_some();
    Some(if let Some(tenant) = record.tenant() {
        format!(
            "it belongs to tenant {tenant}; copy it with `ringfence snapshot send` and `receive`"
        )
    } else if record.replica.is_some() {
        "it is a replica; release it first with `ringfence replica release`".to_owned()
    } else if record.is_view() {
        "it is a view of a snapshot; make a clone, and assign that".to_owned()
    } else if has_source || has_job || record.incomplete {
        "it has a job; wait for it with `ringfence job wait`".to_owned()
    } else if let Some(reader) = readers.find_map(name_of) {
        format!(
            "{reader} reads one of its snapshots; delete that volume, or wait until it is filled"
        )
    } else if let Some(other) = family.iter().find(|it| it.uuid != record.uuid) {
        // A volume with snapshots cannot be converted.
        let converted = match record.snapshots.is_empty() {
            true => &record.name,
            false => &other.name,
        };
        format!(
            "it may share data with {}; separate them with `{}`",
            other.name,
            advice::command!("volume migrate {} --thick", converted)
        )
    } else {
        return None;
    })
}

/// Refuses a volume that cannot be given to `tenant`, before it is taken from its guests. This may read the tables of slabs.
///
/// # Errors
/// [`PoolError::NotAssignable`], [`PoolError::NoSuchVolume`], [`PoolError::OverQuota`].
pub async fn check_assignable<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    tenant: &str,
) -> Result<(), PoolError> {
    let volume = pool.own_volume(volume)?;
    check(pool.settled().await?.config()?, &volume.record())?;
    thin::check_snapshots_fit(pool, tenant, &volume).await
}

/// Renames the provider's volume `old` to `new`, which begins with a tenant's name. It gets a LUN of that tenant that is
/// not one of `luns_held`. Its identity, snapshots, grants and keys stay. The caller has stopped serving it.
///
/// # Errors
/// [`PoolError::NotAssignable`], [`PoolError::OverQuota`], [`PoolError::NameTaken`], [`PoolError::NoSuchTenant`].
pub async fn assign<D: BlockDevice>(
    pool: &Pool<D>,
    old: &str,
    new: &str,
    luns_held: &BTreeSet<u16>,
) -> Result<(), PoolError> {
    crate::pool::check_owned_name("volume", new)?;
    let mut inner = pool.settled().await?;
    let volume = pool.own_volume(old)?;
    pool.check_volume_name(&mut inner, new)?;
    let (config, mut of_tenant) = (inner.config()?, None);
    let renaming = pool.edit(&inner, &volume, |record| {
        check(config, record)?;
        new.clone_into(&mut record.name);
        record.tenancy = Some(Tenancy {
            lun: 0,
            is_mailbox: false,
            provider_limits: None,
        });
        of_tenant = give_lun(config, record, None, luns_held)?;
        Ok(())
    })?;
    let of_tenant = of_tenant.ok_or_else(|| PoolError::InvalidName {
        what: "volume of a tenant",
        name: new.to_owned(),
    })?;
    let edits = pool.with_renamed_stores(&inner, renaming)?;
    let bytes = edits
        .iter()
        .map(|edit| super::counted_bytes(pool, &edit.record))
        .sum();
    super::check_requested_quota(pool, &inner, new, bytes)?;
    super::check_quota(pool, &inner, &edits[0].record)?;
    pool.commit(&mut inner, edits, vec![of_tenant]).await
}

fn check(config: &Config, record: &VolumeRecord) -> Result<(), PoolError> {
    obstacle(config, record).map_or(Ok(()), |problem| {
        Err(PoolError::NotAssignable {
            volume: record.name.clone(),
            problem,
        })
    })
}
