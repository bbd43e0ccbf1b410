//! Checking the maps of a pool that is not served. Nothing is written, and nothing is flushed.

mod maps;
mod sectors;
mod slab;

use std::collections::BTreeMap;
use std::sync::Arc;

use block::{BlockDevice, Clock};
use page_store::StoreError;
use pool_config::{Config, ConfigError, ConfigStore};
use pool_device::device::Device;
use thiserror::Error;
use uuid::Uuid;

use super::labels::{Labelled, config_replica, read_label_as_it_is};
use super::servers::check_no_other_server;
use super::verdict::{pool_of, unusable};
use super::{DeviceSource, PoolError, consistency};
use maps::Maps;
use slab::SlabReader;

pub use pool_model::check::{DeviceSector, PoolCheck};

/// Why a pool cannot be checked. Damaged tables are findings, and not errors.
#[derive(Debug, Error)]
pub enum CheckError {
    /// A server serves the pool, or no device has its configuration.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A sector was asked about on a device that the pool does not have.
    #[error(
        "{name} is neither one of the given paths nor a device of the pool; its devices are {known}"
    )]
    NoSuchDevice {
        /// The name or path that was asked about.
        name: String,
        /// The names of the pool's devices.
        known: String,
    },
    /// A sector was asked about that its device does not have.
    #[error(
        "device {name} has only {sectors} sectors of 512 bytes; on a partition, count from its start"
    )]
    NoSuchSector {
        /// The device's name.
        name: String,
        /// How many it has.
        sectors: u64,
    },
}

/// Reads all tables of the pool on `devices`, and says what each of `sectors` holds. Some devices may be missing.
///
/// # Errors
/// [`CheckError`].
pub async fn check<D: BlockDevice>(
    devices: Vec<DeviceSource<D>>,
    sectors: &[DeviceSector],
    clock: Clock,
) -> Result<PoolCheck, CheckError> {
    let (mut offers, mut labelled) = (Vec::new(), Vec::new());
    for source in devices {
        let (offer, found) = read_label_as_it_is(source, clock.clone()).await;
        offers.push(offer);
        labelled.extend(found);
    }
    let pool = pool_of(&offers)?;
    let handles: Vec<_> = labelled.iter().map(|it| it.device.clone()).collect();
    check_no_other_server(&handles, None).await?;
    let (config, has_majority) = newest_config(pool, &labelled).await?;
    consistency::check(&config)?;

    // A failed device may have missed any write.
    let is_trusted = |it: &&Labelled<D>| {
        config
            .devices
            .get(&it.label.device)
            .is_some_and(|it| it.failed.is_none())
    };
    let trusted = labelled.iter().filter(is_trusted);
    let here: BTreeMap<Uuid, Arc<Device<D>>> = trusted
        .map(|it| (it.label.device, it.device.clone()))
        .collect();
    let away = config
        .devices
        .values()
        .filter(|device| !here.contains_key(&device.uuid));
    let mut report = PoolCheck {
        pool: pool.to_string(),
        has_majority,
        missing: away.map(|device| device.name.clone()).collect(),
        unusable: unusable(&offers),
        ..PoolCheck::default()
    };
    report.missing.sort();

    let mut maps = Maps::new(&config);
    let mut slabs: Vec<_> = config
        .volumes
        .values()
        .filter(|record| record.is_slab())
        .collect();
    slabs.sort_by_key(|record| record.lun);
    for record in slabs {
        let (table, mut findings) = SlabReader::new(&config, record, &here).await?.read().await;
        let affects = maps.depending_on(record.lun);
        if !maps.is_listed(record.lun) {
            // Nobody reads it, and a crash may have interrupted its formatting.
            findings.clear();
        }
        findings
            .iter_mut()
            .for_each(|finding| finding.affects.clone_from(&affects));
        findings.extend(table.and_then(|table| maps.add(record, table)));
        report.findings.extend(findings);
        report.slabs += 1;
    }
    report.findings.extend(maps.data_beyond_ends());
    (report.stored_bytes, report.unread_bytes) = maps.stored_and_unread_bytes();
    for asked in sectors {
        let given = labelled.iter().find(|it| it.device.path() == asked.device);
        report.sectors.push(sectors::explain(
            &config,
            &maps,
            asked,
            given.map(|it| it.label.device),
        )?);
    }
    Ok(report)
}

/// The newest version of the configuration, and whether the devices are a majority for it.
async fn newest_config<D: BlockDevice>(
    pool: Uuid,
    labelled: &[Labelled<D>],
) -> Result<(Config, bool), PoolError> {
    let replicas: Vec<_> = labelled.iter().map(config_replica).collect();
    let copies = ConfigStore::inspect(pool, &replicas).await?;
    let mut failure = ConfigError::Store(StoreError::Empty);
    for device in copies.versions.iter().flat_map(|version| &version.devices) {
        match ConfigStore::continue_from(pool, replicas.clone(), *device).await {
            Ok(store) => return Ok((store.config().clone(), copies.refusal.is_none())),
            Err(error) => failure = error,
        }
    }
    let paths: Vec<String> = labelled.iter().map(|it| it.device.path()).collect();
    Err(PoolError::NotOpened {
        devices: paths,
        source: failure,
        missing: String::new(),
    })
}
