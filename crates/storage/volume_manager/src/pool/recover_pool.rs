//! Recovering a pool without a majority of its configuration, when an operator declares that devices are gone for good.
//!
//! One commit makes the remaining copies the whole configuration. It cannot be proven that this version is the latest, so the
//! commit also makes sure that nothing relies on that:
//!
//! - Missing devices are failed. `device online --force` takes them back, and copies everything to them again.
//! - For each volume, either the available plexes are trusted or the missing ones, never some of both. The others are detached
//!   and get a new identity that no region log knows, so they are stale everywhere.
//! - No volume is served until an operator has also chosen its keys
//!   (`recover`). Their copies may have moved, and the old ones
//!   still look intact.
//! - Checksums are computed again. Known damage stays unreadable.
//! - Nothing in the slabs of thin volumes is erased until an operator agrees.
//!
//! Nothing changes until the first header of that commit is durable. From then on the pool opens from these devices.

mod plan;
pub(super) mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::join::{boxed, join_all};
use block::{BlockDevice, Clock};
use page_store::StoreError;
use pool_config::{
    Change, Config, ConfigCopies, ConfigError, ConfigStore, ConfigVersion, DeviceRecord, VolumeKey,
    VolumeRecord,
};
use pool_device::device::{Device, FailureCause};
use uuid::Uuid;
use volume::regions::RegionTracker;
use volume::regions::complete::Complete;

use super::history::check_one_history;
use super::labels::{Labelled, config_replica, read_label};
use super::open::map_of;
use super::servers::check_no_other_server;
use super::verdict::{OfferedDevice, pool_of, unusable};
use super::{DeviceSource, Pool, PoolError, thin};

pub(super) use plan::{doubtful, trust_only};
use pool_model::recovery::{RecoveryVersion, RecoveryVolume};
pub use server::Survivor;

/// The failure reason of a device that was missing at the recovery. Versions up to 0.2.0 look for these words.
pub const LEFT_BEHIND: &str = "left behind when the pool was recovered";

/// What a recovery would keep and leave out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryInfo {
    /// Identity of the pool.
    pub pool: Uuid,
    /// The version that it continues from.
    pub chosen: RecoveryVersion,
    /// The versions that are discarded, the newest first.
    pub others: Vec<RecoveryVersion>,
    /// The given devices that cannot be used, each with the reason.
    pub unusable: Vec<String>,
    /// The missing devices of the pool.
    pub missing: Vec<DeviceRecord>,
    /// Its volumes, by name.
    pub volumes: Vec<RecoveryVolume>,
}

/// A recovery that is planned. Nothing is written yet.
pub struct Recovery<D> {
    store: ConfigStore<D>,
    changes: Vec<Change>,
    info: RecoveryInfo,
}

impl<D: BlockDevice> Recovery<D> {
    /// Plans the recovery of a pool that `devices` cannot open. It continues from the newest version of the configuration, or
    /// from that of the device at path `from`. Nothing is written.
    ///
    /// # Errors
    /// [`PoolError::NothingToRecover`] when they have a majority; [`PoolError::ChooseCopy`] when the copies contradict one
    /// another and `from` names none; [`PoolError::NoSuchCopy`]; [`PoolError::Diverged`]; or damage in the chosen version.
    pub async fn survey(
        devices: Vec<DeviceSource<D>>,
        from: Option<&str>,
        clock: Clock,
    ) -> Result<Recovery<D>, PoolError> {
        let read = devices
            .into_iter()
            .map(|source| boxed(read_label(source, clock.clone())));
        let (offers, labelled): (Vec<OfferedDevice>, Vec<Option<Labelled<D>>>) =
            join_all(read).await.into_iter().unzip();
        let labelled: Vec<Labelled<D>> = labelled.into_iter().flatten().collect();
        let pool = pool_of(&offers)?;
        let handles: Vec<_> = labelled.iter().map(|l| l.device.clone()).collect();
        check_no_other_server(&handles, None).await?;
        check_one_history(pool, &labelled).await?;
        let replicas: Vec<_> = labelled.iter().map(config_replica).collect();
        let copies = ConfigStore::inspect(pool, &replicas).await?;
        let paths: BTreeMap<Uuid, String> = labelled
            .iter()
            .map(|labelled| (labelled.label.device, labelled.device.path()))
            .collect();
        if let Some(newest) = copies.versions.first().filter(|_| copies.refusal.is_none()) {
            // The headers have a majority, but the pages may be damaged.
            return Err(
                match ConfigStore::continue_from(pool, replicas, newest.devices[0]).await {
                    Ok(_) => PoolError::NothingToRecover,
                    Err(source) => PoolError::NotOpened {
                        devices: paths.into_values().collect(),
                        source,
                        missing: String::new(),
                    },
                },
            );
        }
        let chosen = choose(&copies, &paths, from)?;
        let Some(chosen) = chosen else {
            let missing = match unusable(&offers) {
                none if none.is_empty() => String::new(),
                unusable => format!("; not used: {}", unusable.join("; ")),
            };
            return Err(PoolError::NotOpened {
                devices: paths.into_values().collect(),
                source: ConfigError::Store(copies.refusal.unwrap_or(StoreError::Empty)),
                missing,
            });
        };
        let mut store = ConfigStore::continue_from(pool, replicas, chosen).await?;
        let is_chosen = |version: &ConfigVersion| version.devices.contains(&chosen);
        // A failed device is not written once the pool is open, so its vote would always be missing. It is used only if no
        // other device has the chosen version.
        let devices = store.config().devices.values();
        let failed = devices.filter(|record| record.failed.is_some());
        let failed: BTreeSet<Uuid> = failed.map(|record| record.uuid).collect();
        let back: BTreeSet<Uuid> = if store.continue_without(&failed) {
            BTreeSet::new()
        } else {
            let taken = copies.versions.iter().filter(|version| is_chosen(version));
            taken.flat_map(|v| v.devices.iter().copied()).collect()
        };
        let here: BTreeMap<Uuid, Arc<Device<D>>> = labelled
            .into_iter()
            .map(|labelled| (labelled.label.device, labelled.device))
            .filter(|(device, _)| store.config().devices.contains_key(device))
            .filter(|(device, _)| !failed.contains(device) || back.contains(device))
            .collect();
        let mut unusable = unusable(&offers);
        unusable.extend(paths.iter().filter_map(|(device, path)| {
            let why = if !store.config().devices.contains_key(device) {
                "not in the configuration"
            } else if !here.contains_key(device) {
                "recorded as failed; its data is not used"
            } else if copies.versions.iter().all(|v| !v.devices.contains(device)) {
                "it has no whole copy of the configuration; its data is used"
            } else {
                return None;
            };
            Some(format!("{path}: {why}"))
        }));
        let (mut changes, missing) = devices_after(store.config(), &paths, &back);
        let mut config = store.config().clone();
        changes.extend(thin::distrust(&mut config));
        let volumes = volumes(&config, &here, &mut changes).await?;
        let version = |known: &ConfigVersion| RecoveryVersion {
            sequence: known.sequence,
            paths: known
                .devices
                .iter()
                .filter_map(|device| paths.get(device).cloned())
                .collect(),
        };
        let chosen = copies.versions.iter().find(|version| is_chosen(version));
        let others = copies.versions.iter().filter(|version| !is_chosen(version));
        Ok(Recovery {
            info: RecoveryInfo {
                pool,
                chosen: chosen.map(version).ok_or_else(|| PoolError::Inconsistent {
                    problem: "the chosen copy has gone".into(),
                })?,
                others: others.map(version).collect(),
                unusable,
                missing,
                volumes,
            },
            store,
            changes,
        })
    }

    /// What it would keep and leave out.
    pub fn info(&self) -> &RecoveryInfo {
        &self.info
    }

    /// Commits the recovery. Afterwards the pool can be opened from these devices.
    ///
    /// # Errors
    /// [`PoolError::Config`]. Nothing has changed, except after [`StoreError::Unsettled`], when another survey shows the
    /// outcome.
    pub async fn go_on(mut self) -> Result<(), PoolError> {
        Ok(self.store.commit(self.changes).await?)
    }
}

impl<D: BlockDevice> Pool<D> {
    /// The plexes that a volume with a doubtful record continues with: the available ones, if they have all the data.
    ///
    /// # Errors
    /// [`PoolError::DataAway`].
    pub(super) async fn trusted_plexes(
        &self,
        record: &VolumeRecord,
    ) -> Result<Vec<Uuid>, PoolError> {
        let inner = self.inner.lock().await;
        let usable = |uuid: &Uuid| inner.check_usable(*uuid).is_ok();
        let devices = inner.devices.iter().filter(|(uuid, _)| usable(uuid));
        let here = devices.map(|(uuid, d)| (*uuid, d.clone())).collect();
        let missing = missing(inner.config()?, record, &here).join(", ");
        drop(inner);
        match RegionTracker::complete(record, &map_of(record)?, &here).await? {
            Complete::Here(plexes) => Ok(plexes),
            Complete::Away(_) | Complete::Scattered => Err(PoolError::DataAway {
                volume: record.name.clone(),
                missing,
            }),
        }
    }
}

/// Names of the missing devices that have data of a volume.
fn missing<D>(
    config: &Config,
    record: &VolumeRecord,
    here: &BTreeMap<Uuid, Arc<Device<D>>>,
) -> Vec<String> {
    let away = config.devices.values().filter(|device| {
        !here.contains_key(&device.uuid) && record.plexes.iter().any(|p| p.is_on(device.uuid))
    });
    let mut names: Vec<String> = away.map(|device| device.name.clone()).collect();
    names.sort();
    names
}

/// A volume, and the slabs that hold its data if it is thin.
fn parts_of(config: &Config, record: &VolumeRecord) -> impl Iterator<Item = VolumeKey> + use<> {
    let slabs = thin::slabs_of(config, record.thin.map(|thin| thin.branch));
    slabs.into_iter().map(VolumeKey::slab).chain([record.key()])
}

/// The changes of the devices' records, and the missing devices sorted by name. Those in `back` are used again.
fn devices_after(
    config: &Config,
    paths: &BTreeMap<Uuid, String>,
    back: &BTreeSet<Uuid>,
) -> (Vec<Change>, Vec<DeviceRecord>) {
    let away = |record: &&DeviceRecord| !paths.contains_key(&record.uuid);
    let mut missing: Vec<DeviceRecord> = config.devices.values().filter(away).cloned().collect();
    missing.sort_by(|a, b| a.name.cmp(&b.name));
    let left = missing.iter().filter(|record| record.failed.is_none());
    let left = left.map(|record| (record, Some(LEFT_BEHIND.to_owned())));
    let back = back.iter().filter_map(|uuid| config.devices.get(uuid));
    let changes = left
        .chain(back.map(|record| (record, None)))
        .map(|(record, failed)| {
            Change::Device(DeviceRecord {
                failed_for: failed.is_some().then_some(FailureCause::LeftBehind),
                failed,
                ..record.clone()
            })
        })
        .collect();
    (changes, missing)
}

/// The device to continue from; `None` when none has a version.
fn choose(
    copies: &ConfigCopies,
    paths: &BTreeMap<Uuid, String>,
    from: Option<&str>,
) -> Result<Option<Uuid>, PoolError> {
    let Some(refusal) = &copies.refusal else {
        return Err(PoolError::NothingToRecover);
    };
    let has_one = |device: &Uuid| copies.versions.iter().any(|v| v.devices.contains(device));
    match from {
        Some(from) => {
            let mut devices = paths.iter().filter(|(_, path)| *path == from);
            let device = devices.next().map(|(device, _)| *device).filter(has_one);
            let path = from.to_owned();
            device.map(Some).ok_or(PoolError::NoSuchCopy { path })
        }
        None if copies.fork => Err(PoolError::ChooseCopy {
            detail: refusal.to_string(),
        }),
        None => Ok(copies.versions.first().map(|version| version.devices[0])),
    }
}

/// Reports the state of each volume, and adds the changes of their records to `changes`.
async fn volumes<D: BlockDevice>(
    config: &Config,
    here: &BTreeMap<Uuid, Arc<Device<D>>>,
    changes: &mut Vec<Change>,
) -> Result<Vec<RecoveryVolume>, PoolError> {
    let mut parts = BTreeMap::new();
    for record in config.volumes.values() {
        let complete = RegionTracker::complete(record, &map_of(record)?, here).await?;
        let is_complete = matches!(complete, Complete::Here(_));
        parts.insert(record.key(), (is_complete, missing(config, record, here)));
        let mut record = record.clone();
        // The keys of a slab are empty, and no command chooses them.
        record.keys_doubtful = !record.is_slab();
        // The configuration may list snapshots that were deleted, and whose slots were used again.
        record.distrust_stores();
        // A later commit may have turned them off, and the volume may have been written since.
        record.forget_checksums();
        if let Complete::Here(plexes) | Complete::Away(plexes) = complete {
            trust_only(&mut record, &plexes, LEFT_BEHIND);
        }
        changes.push(Change::Volume(Box::new(record)));
    }
    let mut volumes = Vec::new();
    for record in config.volumes.values().filter(|it| it.store.is_none()) {
        let own: Vec<_> = parts_of(config, record)
            .filter_map(|key| parts.get(&key))
            .collect();
        let missing = BTreeSet::from_iter(own.iter().flat_map(|(_, missing)| missing));
        volumes.push(RecoveryVolume {
            name: record.name.clone(),
            complete: own.iter().all(|(is_complete, _)| *is_complete),
            missing: missing.into_iter().cloned().collect(),
        });
    }
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}
