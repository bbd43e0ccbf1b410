//! Giving a device another name or path.
//!
//! The name is written to the label first, and then to the configuration. After a crash in between, the configuration's name
//! counts. The label's name identifies the disk only while its pool is not open.

use block::BlockDevice;
use pool_config::Change;
use uuid::Uuid;

use super::claim::relabel;
use crate::pool::tenants::follow_renaming;
use crate::pool::{Inner, Pool, PoolError, check_name};

/// Renames a device that is online.
///
/// # Errors
/// [`PoolError::NameTaken`], [`PoolError::InvalidName`], [`PoolError::DeviceUnusable`], or a failed write.
pub async fn rename<D: BlockDevice>(pool: &Pool<D>, old: &str, new: &str) -> Result<(), PoolError> {
    check_name("device", new)?;
    let uuid = super::record(pool, old).await?.uuid;
    let device = {
        let inner = pool.settled().await?;
        check_name_is_free(&inner, uuid, new)?;
        inner.check_usable(uuid)?;
        inner
            .devices
            .get(&uuid)
            .cloned()
            .ok_or(PoolError::NoDevice)?
    };
    relabel(&device, |label| new.clone_into(&mut label.name)).await?;
    let mut inner = pool.settled().await?;
    check_name_is_free(&inner, uuid, new)?;
    let config = inner.config()?;
    let found = config.devices.get(&uuid).cloned();
    let mut renamed = found.ok_or_else(|| PoolError::NoSuchDevice { name: old.into() })?;
    let mut changes = follow_renaming(config, &renamed.name, new);
    new.clone_into(&mut renamed.name);
    changes.push(Change::Device(renamed));
    inner.commit(changes).await?;
    device.set_name(new);
    Ok(())
}

/// Stores the new path of a device that stays open. The caller has checked that the path leads to it.
///
/// # Errors
/// [`PoolError::NoSuchDevice`], or a failed commit.
pub async fn set_path<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    path: &str,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let found = inner
        .config()?
        .devices
        .values()
        .find(|it| it.name == name)
        .cloned();
    let mut record = found.ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })?;
    let device = inner.devices.get(&record.uuid).cloned();
    path.clone_into(&mut record.path);
    inner.commit(vec![Change::Device(record)]).await?;
    device.inspect(|it| it.set_path(path));
    Ok(())
}

fn check_name_is_free<D: BlockDevice>(
    inner: &Inner<D>,
    device: Uuid,
    name: &str,
) -> Result<(), PoolError> {
    let mut all = inner.config()?.devices.values();
    if all.any(|it| it.name == name && it.uuid != device) || inner.joining.contains(name) {
        return Err(PoolError::NameTaken {
            what: "device",
            name: name.into(),
        });
    }
    Ok(())
}
