//! Recovering a pool of local disks on one of its servers. One commit makes that server's copies the only ones.
//!
//! | the server has | the volume |
//! | --- | --- |
//! | a complete copy | continues with it |
//! | a copy that has missed writes | continues with it and loses its snapshots; the caller asks the operator first |
//! | no copy | is not served |
//!
//! Without a majority of the configuration, the keys of all volumes are doubtful, as in any [recovery](super). Repeating the
//! recovery changes nothing: the server has the majority then, and the marks of the first commit stay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::join::{boxed, join_all};
use block::{BlockDevice, Clock};
use pool_config::{Change, Config, ConfigStore, Plex, PlexState, VolumeKey, VolumeRecord};
use pool_device::device::Device;
use pool_model::ByteRange;
use uuid::Uuid;
use volume::regions::RegionTracker;
use volume::regions::complete::Complete;

use super::plan::trust_only;
use super::{LEFT_BEHIND, devices_after, parts_of};
use crate::pool::history::check_one_history;
use crate::pool::labels::{Labelled, config_replica, read_label};
use crate::pool::open::map_of;
use crate::pool::verdict::{OfferedDevice, pool_of};
use crate::pool::{DeviceSource, PoolError, thin};

pub use pool_model::recovery::{Surviving, SurvivingVolume};

pub(in crate::pool) type Devices<D> = BTreeMap<Uuid, Arc<Device<D>>>;

/// The recovery on one server, before anything is written.
pub struct Survivor<D> {
    store: ConfigStore<D>,
    changes: Vec<Change>,
    /// The server that the devices belong in.
    pub computer: String,
    /// The devices that are used, and where they were opened.
    pub paths: BTreeMap<Uuid, String>,
    /// The number of the configuration's last commit.
    pub sequence: u64,
    /// Whether the devices are a majority of the voters.
    pub has_majority: bool,
    /// The volumes, by name.
    pub volumes: Vec<SurvivingVolume>,
}

fn refused(problem: &str) -> PoolError {
    PoolError::Computers {
        problem: problem.to_owned(),
    }
}

impl<D: BlockDevice> Survivor<D> {
    /// Plans the recovery from `devices`, which belong to one server. The caller makes sure that no server writes to them
    /// before it [commits](Self::go_on). Without a majority, snapshots stay only with `keep_snapshots`.
    ///
    /// # Errors
    /// [`PoolError::Computers`] if they are not the devices of one server, or have no configuration; [`PoolError::Diverged`].
    pub async fn survey(
        devices: Vec<DeviceSource<D>>,
        keep_snapshots: bool,
        clock: Clock,
    ) -> Result<Self, PoolError> {
        let read = devices
            .into_iter()
            .map(|source| boxed(read_label(source, clock.clone())));
        let (offers, labelled): (Vec<OfferedDevice>, Vec<Option<Labelled<D>>>) =
            join_all(read).await.into_iter().unzip();
        let labelled: Vec<Labelled<D>> = labelled.into_iter().flatten().collect();
        let pool = pool_of(&offers)?;
        check_one_history(pool, &labelled).await?;
        let replicas: Vec<_> = labelled.iter().map(config_replica).collect();
        let copies = ConfigStore::inspect(pool, &replicas).await?;
        if copies.fork {
            return Err(refused(
                "the copies of the configuration on these disks contradict each other",
            ));
        }
        let Some((newest, from)) = copies
            .versions
            .first()
            .and_then(|it| Some((it, *it.devices.first()?)))
        else {
            return Err(refused(
                "these disks have no copy of the pool's configuration, because none of them had a vote",
            ));
        };
        let mut store = ConfigStore::continue_from(pool, replicas, from).await?;
        let records = store.config().devices.values();
        let failed: BTreeSet<Uuid> = records
            .filter(|it| it.failed.is_some())
            .map(|it| it.uuid)
            .collect();
        // A failed device is used only if no other has this configuration.
        let back: BTreeSet<Uuid> = match store.continue_without(&failed) {
            true => BTreeSet::new(),
            false => newest.devices.iter().copied().collect(),
        };
        let config = store.config();
        let here: Devices<D> = labelled
            .into_iter()
            .map(|it| (it.label.device, it.device))
            .filter(|(device, _)| config.devices.contains_key(device))
            .filter(|(device, _)| !failed.contains(device) || back.contains(device))
            .collect();
        let records = config
            .devices
            .values()
            .filter(|it| here.contains_key(&it.uuid));
        let mut computers: BTreeSet<Option<String>> =
            records.map(|it| it.computer.clone()).collect();
        let (Some(Some(computer)), true) = (computers.pop_first(), computers.is_empty()) else {
            return Err(refused(
                "these are not the disks of one server of a pool of several servers",
            ));
        };
        let paths: BTreeMap<Uuid, String> =
            here.iter().map(|(uuid, it)| (*uuid, it.path())).collect();
        let (mut changes, missing) = devices_after(config, &paths, &back);
        let mut config = config.clone();
        let pool = &mut config.pool;
        pool.given_up.extend(missing.iter().map(|it| it.uuid));
        pool.given_up.sort_unstable();
        pool.given_up.dedup();
        changes.push(Change::Pool(pool.clone()));
        let has_majority = copies.refusal.is_none();
        if !has_majority {
            changes.extend(thin::distrust(&mut config));
        }
        let volumes = volumes(&config, &here, has_majority, keep_snapshots, &mut changes).await?;
        Ok(Self {
            sequence: newest.sequence,
            store,
            changes,
            computer,
            paths,
            has_majority,
            volumes,
        })
    }

    /// The configuration that it continues from.
    pub fn config(&self) -> &Config {
        self.store.config()
    }

    /// Commits the recovery. Afterwards these devices are a majority.
    ///
    /// # Errors
    /// [`PoolError::Config`]; it can be surveyed and tried again.
    pub async fn go_on(mut self) -> Result<(), PoolError> {
        Ok(self.store.commit(self.changes).await?)
    }
}

/// Reports the state of each volume, and adds the changes of their records to `changes`.
pub(in crate::pool) async fn volumes<D: BlockDevice>(
    config: &Config,
    here: &Devices<D>,
    has_majority: bool,
    keep_snapshots: bool,
    changes: &mut Vec<Change>,
) -> Result<Vec<SurvivingVolume>, PoolError> {
    let (mut records, mut incomplete) = (Vec::new(), BTreeSet::new());
    let owner = |record: &VolumeRecord| record.store.as_ref().map_or(record.uuid, |it| it.owner);
    for record in config.volumes.values() {
        let complete = RegionTracker::complete(record, &map_of(record)?, here).await?;
        let (before, mut record) = (record, record.clone());
        let data = keep_own_copies(&mut record, complete, |device| here.contains_key(&device));
        // The keys of a store are empty.
        record.keys_doubtful |= !has_majority && record.store.is_none();
        if data != Surviving::Complete {
            incomplete.insert(owner(&record));
        }
        if data == Surviving::Older {
            record.forget_zeroed_chunks();
        }
        if data == Surviving::Older || !has_majority {
            record.forget_checksums();
        }
        if let Some(warning) = damage_warning(before, &record) {
            tracing::warn!(volume = record.name, "{warning}");
        }
        records.push((record, data));
    }
    let parts: BTreeMap<_, _> = records.iter().map(|(it, data)| (it.key(), *data)).collect();
    let mut volumes = Vec::new();
    for (mut record, own) in records {
        let found: Vec<_> = parts_of(config, &record)
            .filter_map(|key| parts.get(&key))
            .collect();
        let mut worst = [Surviving::Nothing, Surviving::Older].into_iter();
        let data = worst.find(|it| found.contains(&it)).unwrap_or(own);
        let mut slabs = thin::slabs_of(config, record.branches()).into_iter();
        if slabs.any(|slab| parts.get(&VolumeKey::slab(slab)) != Some(&Surviving::Complete)) {
            incomplete.insert(record.uuid);
        }
        let good =
            |record: &VolumeRecord| record.snapshots.iter().filter(|it| it.is_good()).count();
        let before = good(&record);
        // An old configuration may list a snapshot that was deleted, and whose slots were used again.
        if incomplete.contains(&owner(&record)) || !(has_majority || keep_snapshots) {
            record.distrust_stores();
        }
        if record.store.is_none() {
            // The import may have been completed since, so the volume must not be deleted.
            record.incomplete &= has_majority;
            volumes.push(SurvivingVolume {
                volume: record.name.clone(),
                data,
                snapshots_kept: good(&record),
                snapshots_lost: before - good(&record),
            });
        }
        changes.push(Change::Volume(Box::new(record)));
    }
    volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(volumes)
}

/// What the recovery does to the known damage of a volume, a store or a slab. `None` if it changes nothing about that.
pub(in crate::pool) fn damage_warning(
    before: &VolumeRecord,
    after: &VolumeRecord,
) -> Option<String> {
    let damage = before.checksums.as_ref()?.damage();
    let ranges = Vec::from_iter(damage.into_iter().map(ByteRange::from));
    let result = if after.checksums.as_ref().is_some_and(|it| it.carried_over) {
        "these damaged blocks stay unreadable until they are overwritten or accepted"
    } else if after.plexes.len() < before.plexes.len() {
        "the removed copies cannot repair these damaged blocks"
    } else {
        return None;
    };
    (!ranges.is_empty())
        .then(|| format!("after the recovery, {result}: {}", ByteRange::list(&ranges)))
}

/// Leaves a volume only the plexes that it continues with.
fn keep_own_copies(
    record: &mut VolumeRecord,
    complete: Complete,
    is_here: impl Fn(Uuid) -> bool,
) -> Surviving {
    let is_own = |plex: &&Plex| plex.extents().all(|extent| is_here(extent.device));
    let fresh = record
        .job
        .as_ref()
        .map(|job| job.fresh.clone())
        .unwrap_or_default();
    let mut own = record.plexes.iter().filter(is_own).map(|plex| plex.uuid);
    let (kept, data) = match (complete, own.find(|plex| !fresh.contains(plex))) {
        (Complete::Here(plexes), _) => (plexes, Surviving::Complete),
        (_, Some(plex)) => (vec![plex], Surviving::Older),
        (Complete::Away(plexes), None) => {
            trust_only(record, &plexes, LEFT_BEHIND);
            return Surviving::Nothing;
        }
        (Complete::Scattered, None) => return Surviving::Nothing,
    };
    let is_changed = kept.len() < record.plexes.len();
    if is_changed && kept.len() > 1 && record.job.is_some() {
        // The job still needs its plexes. An operator removes the lost ones when it has ended.
        trust_only(record, &kept, LEFT_BEHIND);
        return data;
    }
    record.plexes.retain(|plex| kept.contains(&plex.uuid));
    for plex in &mut record.plexes {
        plex.state = PlexState::Attached;
        plex.replaces = plex.replaces.filter(|old| kept.contains(old));
    }
    record.job = record.job.take().filter(|_| !is_changed);
    data
}
