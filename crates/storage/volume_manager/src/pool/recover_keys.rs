//! Inspecting and recovering the keys of a volume that is not served because of them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use page_store::{Replica, ReplicaHealth};
use pool_config::{KeysReplica, VolumeRecord};
use private_region::{Inspection, PrivateRegion, Version};
use reservation::{LostUntil, State};
use uuid::Uuid;
use volume::Volume;

use super::jobs::JobError;
use super::open::{at_rest, keys_replicas, map_of, open_volume};
use super::recover_pool::{doubtful, trust_only};
use super::space::Reserved;
use super::zeroing::zero;
use super::{Inner, Pool, PoolError, devices, keeper};

/// How long a change of the keys in progress may take before it counts as hung.
const PATIENCE: Duration = Duration::from_secs(10);

/// The state of one replica of a private region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeysCopy {
    /// It has every commit.
    Current,
    /// It is out of date, for this reason.
    Stale(String),
    /// Its device is missing.
    Missing,
    /// It is damaged, or is not a replica of this volume.
    Damaged(String),
    /// Its device fails or does not answer.
    Unreadable(String),
    /// It is not a member. It is about to be added or removed.
    Unused,
}

impl fmt::Display for KeysCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeysCopy::Current => f.write_str("current"),
            KeysCopy::Stale(why) => write!(f, "stale: {why}"),
            KeysCopy::Missing => f.write_str("missing"),
            KeysCopy::Damaged(why) => write!(f, "damaged: {why}"),
            KeysCopy::Unreadable(why) => write!(f, "unreadable: {why}"),
            KeysCopy::Unused => f.write_str("unused"),
        }
    }
}

/// A replica of a private region, as it is on its device now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysReplicaStatus {
    /// Identity of the replica.
    pub uuid: Uuid,
    /// Name of its device.
    pub device: String,
    /// Its state.
    pub state: KeysCopy,
    /// Sequence of its newest valid header.
    pub sequence: Option<u64>,
}

/// One version of a volume's keys, on one device or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysVersion {
    /// Names of the devices that have it.
    pub devices: Vec<String>,
    /// Number of the commit.
    pub sequence: u64,
    /// Identifies it for [`recover`].
    pub token: u64,
    /// What it holds, or why that cannot be read.
    pub state: Result<State, String>,
}

/// The state of a volume's keys on the devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysInspection {
    /// Why the keys cannot be served; `None` when they can.
    pub problem: Option<String>,
    /// Each replica that the configuration names.
    pub replicas: Vec<KeysReplicaStatus>,
    /// Each version, the newest first. Where copies contradict one another there are two of one sequence.
    pub versions: Vec<KeysVersion>,
    /// Position of the version that counts, when the keys can be served.
    pub current: Option<usize>,
}

/// New replicas that are written but not committed.
struct Draft {
    keys: Vec<KeysReplica>,
    reserved: Reserved,
}

/// Where the keys of a volume are.
struct Keys<D> {
    record: Arc<VolumeRecord>,
    replicas: Vec<Replica<D>>,
    /// Each replica of the record, with the name of its device.
    devices: Vec<(KeysReplica, String)>,
    /// If the record is doubtful: the only plexes that the volume continues with.
    trusted_plexes: Option<Vec<Uuid>>,
}

/// Reads a volume's keys from the devices, whether it is served or not. Writes nothing.
///
/// # Errors
/// [`PoolError::NoSuchVolume`]. The state of the replicas is never an error.
pub async fn inspect<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<KeysInspection, PoolError> {
    let (volume, keys) = {
        let inner = pool.inner.lock().await;
        let volume = pool.volume(name)?;
        let keys = keys_of(&inner, &volume)?;
        (volume, keys)
    };
    let said = PrivateRegion::inspect(volume.uuid(), &keys.replicas).await?;
    let mut inspection = present(&keys, &said);
    if keys.record.keys_doubtful {
        let why = doubtful(&keys.record.name);
        inspection.problem.get_or_insert(why);
        inspection.current = None;
    }
    if let Ok(region) = volume.private_region() {
        // An open region also knows of replicas that are stale although their headers look current.
        for info in region.health().await {
            let status = inspection.replicas.iter_mut();
            if let ReplicaHealth::Stale(why) = info.health
                && let Some(status) = status
                    .into_iter()
                    .find(|status| status.uuid == info.uuid && status.state == KeysCopy::Current)
            {
                status.state = KeysCopy::Stale(why);
            }
        }
    }
    Ok(inspection)
}

/// Recovers a volume whose keys have no majority or contradict one another. The operator chooses version `token` (from
/// [`inspect`]) on device `from`. It is written to new replicas, and marked as lost (SPC-4 5.13.5.3) `until`
/// the given event. If an earlier recovery turns out to have succeeded, its result stands.
///
/// The caller has stopped serving the volume. A volume that was served keeps its object. One with a fault is reopened, and
/// the new object is returned.
///
/// The new replicas are written to free space. One commit of the configuration then names them instead of the old ones,
/// which are never read again. A crash before that commit changes nothing.
///
/// After a [recovery of the pool](super::Recovery), a volume is not served until this choice is made, even if its keys have
/// a majority.
///
/// # Errors
/// [`PoolError::KeysHaveQuorum`], [`PoolError::KeysNotThere`], [`PoolError::KeysBusy`], [`PoolError::DataAway`], a lack of
/// space, or the error of any device.
pub async fn recover<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    from: &str,
    token: u64,
    until: LostUntil,
) -> Result<Arc<Volume<D>>, PoolError> {
    // Keep the keeper and jobs from acting on the old replicas. They may be hanging on them, so the wait is limited.
    let volume = pool.volume(name)?;
    let changing = pool.change_keys(&volume);
    let changing = pool.clock.at_most(PATIENCE, changing).await;
    let Some(_keys) = changing else {
        return Err(PoolError::KeysBusy {
            volume: name.into(),
        });
    };
    let inner = pool.settled().await?;
    let volume = pool.volume(name)?;
    let mut keys = keys_of(&inner, &volume)?;
    drop(inner);
    if keys.record.rolled_back.is_some() {
        let volume = name.into();
        return Err(JobError::RollbackNotAccepted { volume }.into());
    }
    if keys.record.keys_doubtful {
        keys.trusted_plexes = Some(pool.trusted_plexes(&keys.record).await?);
    }
    let said = PrivateRegion::inspect(volume.uuid(), &keys.replicas).await?;
    if said.problem.is_none() && !keys.record.keys_doubtful {
        if let Ok(region) = volume.private_region()
            && region.is_closed().await
        {
            // An earlier recovery with an unknown outcome has succeeded.
            region.replace(keys.replicas).await?;
            return Ok(volume);
        }
        return Err(PoolError::KeysHaveQuorum {
            volume: name.into(),
        });
    }
    let chosen = chosen(&said, &keys, name, from, token)?;
    if let Ok(region) = volume.private_region() {
        let closed = pool.clock.at_most(PATIENCE, region.close()).await;
        if closed.is_none() {
            return Err(PoolError::KeysBusy {
                volume: name.into(),
            });
        }
    }
    let draft = match draft_recovery(pool, &volume, &keys, (chosen, token), until).await {
        Ok(draft) => draft,
        Err(error) => {
            // Nothing has changed.
            if let Ok(region) = volume.private_region() {
                region.resume().await;
            }
            return Err(error);
        }
    };
    // From here on the old replicas may be dropped, so the region stays closed if this fails.
    finish_recovery(pool, &volume, &keys, draft).await
}

/// Writes the new replicas.
async fn draft_recovery<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    keys: &Keys<D>,
    (chosen, token): (Uuid, u64),
    until: LostUntil,
) -> Result<Draft, PoolError> {
    pool.contradictions.load().check(volume.uuid())?;
    let inner = pool.inner.lock().await;
    let (new, reserved) = place(&inner, &keys.record, chosen)?;
    let mut record = VolumeRecord::clone(&keys.record);
    record.keys = new;
    let map = map_of(&record)?;
    let targets = keys_replicas(&inner.devices, &record, &map);
    let extents = inner.on_devices(reserved.extents().iter().copied());
    drop(inner);
    let written = async {
        zero(&extents).await?;
        let (uuid, from) = (volume.uuid(), &keys.replicas);
        PrivateRegion::recover_from(uuid, from, chosen, token, until, targets).await?;
        Ok::<_, PoolError>(())
    }
    .await;
    match written {
        Ok(()) => Ok(Draft {
            keys: record.keys,
            reserved,
        }),
        Err(error) => {
            reserved.freed();
            Err(error)
        }
    }
}

/// Commits the configuration that names the new replicas.
async fn finish_recovery<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    keys: &Keys<D>,
    Draft {
        keys: new,
        reserved,
    }: Draft,
) -> Result<Arc<Volume<D>>, PoolError> {
    let mut inner = pool.settled().await?;
    let current = pool.volume(&keys.record.name)?;
    let now = current.record();
    if now.uuid != keys.record.uuid || now.keys != keys.record.keys {
        reserved.freed();
        if let Ok(region) = volume.private_region() {
            region.resume().await;
        }
        return Err(PoolError::KeysBusy {
            volume: keys.record.name.clone(),
        });
    }
    let edit = pool.edit(&inner, &current, |record| {
        record.keys = new;
        record.keys_doubtful = false;
        if let Some(trusted_plexes) = &keys.trusted_plexes {
            trust_only(record, trusted_plexes, "its device was not there");
        }
        if let Some(job) = &mut record.job {
            // These referred to the old replicas.
            job.keys_fresh.clear();
            job.keys_retire.clear();
        }
        Ok(())
    })?;
    pool.commit(&mut inner, vec![edit], Vec::new()).await?;
    reserved.committed();
    let record = VolumeRecord::clone(&current.record());
    if let Ok(region) = volume.private_region() {
        let targets = keys_replicas(&inner.devices, &record, &map_of(&record)?);
        region.replace(targets).await?;
        return Ok(volume.clone());
    }
    volume.close().await;
    pool.open_in_place(&mut inner, record).await
}

impl<D: BlockDevice> Pool<D> {
    /// Reopens a volume that is not served, after what it lacked has returned. Returns the new object, which may still have a
    /// fault. A volume that is served is left alone.
    ///
    /// # Errors
    /// [`PoolError::NoSuchVolume`], [`PoolError::Inconsistent`].
    pub async fn volume_reopen(&self, name: &str) -> Result<Arc<Volume<D>>, PoolError> {
        let mut inner = self.settled().await?;
        let volume = self.volume(name)?;
        if volume.fault().is_none() {
            return Ok(volume);
        }
        volume.close().await;
        let record = VolumeRecord::clone(&volume.record());
        self.open_in_place(&mut inner, record).await
    }

    pub(super) async fn open_in_place(
        &self,
        inner: &mut Inner<D>,
        record: VolumeRecord,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        if inner.config()?.pool.handover {
            // The import could not remove the mark: see `Inner::commit`.
            inner.commit(Vec::new()).await?;
        }
        let record = devices::review_rollback(inner, record).await?;
        let opened =
            Arc::new(open_volume(self, &at_rest(&inner.devices), record, self.restart()).await);
        if let Some(store) = &mut inner.config {
            keeper::detach_missing(self, store, &inner.devices, std::slice::from_ref(&opened))
                .await?;
        }
        self.update_volumes(|volumes| volumes.insert(opened.key(), opened.clone()));
        Ok(opened)
    }
}

fn keys_of<D: BlockDevice>(inner: &Inner<D>, volume: &Volume<D>) -> Result<Keys<D>, PoolError> {
    let record = volume.record();
    let map = map_of(&record)?;
    let config = inner.config()?;
    let devices = record
        .keys
        .iter()
        .map(|replica| {
            let device = config.devices.get(&replica.extent.device);
            (
                *replica,
                device.map_or_else(String::new, |device| device.name.clone()),
            )
        })
        .collect();
    Ok(Keys {
        replicas: keys_replicas(&inner.devices, &record, &map),
        devices,
        record,
        trusted_plexes: None,
    })
}

/// The replica on device `from`, if it has the version `token`.
fn chosen<D>(
    said: &Inspection,
    keys: &Keys<D>,
    volume: &str,
    from: &str,
    token: u64,
) -> Result<Uuid, PoolError> {
    let on_device = |replica: &Uuid| {
        let mut devices = keys.devices.iter();
        devices.any(|(known, name)| known.uuid == *replica && name == from)
    };
    said.versions
        .iter()
        .filter(|version| version.token == token)
        .flat_map(|version| &version.replicas)
        .find(|replica| on_device(replica))
        .copied()
        .ok_or_else(|| PoolError::KeysNotThere {
            volume: volume.into(),
            device: from.into(),
        })
}

/// Places new replicas: as many as are wanted, on the devices of the old ones first.
fn place<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    chosen: Uuid,
) -> Result<(Vec<KeysReplica>, Reserved), PoolError> {
    let mut first: Vec<Uuid> = record
        .keys
        .iter()
        .map(|replica| replica.extent.device)
        .collect();
    // The device of the chosen replica comes first.
    if let Some(index) = record.keys.iter().position(|keys| keys.uuid == chosen) {
        first.swap(0, index);
    }
    // Having the keys matters more than their placement, so any device will do after the named ones.
    let on = inner.keys_devices(&record.keys_placement, &first)?;
    let mut placing = inner.placing()?;
    let keys = placing.all_keys(&[], &[], &on, record.keys_wanted)?;
    Ok((keys, placing.finish()))
}

fn present<D>(keys: &Keys<D>, said: &Inspection) -> KeysInspection {
    let current: Option<&Version> = said.current.map(|index| &said.versions[index]);
    let replicas = keys
        .devices
        .iter()
        .map(|(replica, device)| {
            let report = said
                .replicas
                .iter()
                .find(|report| report.uuid == replica.uuid);
            let state = match report {
                None => KeysCopy::Missing,
                Some(report) => match (&report.problem, current) {
                    (Some(why), _) if report.unreadable => KeysCopy::Unreadable(why.clone()),
                    (Some(why), _) => KeysCopy::Damaged(why.clone()),
                    (None, Some(version)) if version.replicas.contains(&replica.uuid) => {
                        KeysCopy::Current
                    }
                    (None, Some(version)) if !version.members.contains(&replica.uuid) => {
                        KeysCopy::Unused
                    }
                    (None, Some(_)) => KeysCopy::Stale("it is behind the others".into()),
                    (None, None) => KeysCopy::Stale("no majority says what is current".into()),
                },
            };
            KeysReplicaStatus {
                uuid: replica.uuid,
                device: device.clone(),
                state,
                sequence: report.and_then(|report| report.sequence),
            }
        })
        .collect();
    let versions = said.versions.iter();
    KeysInspection {
        problem: said.problem.clone(),
        replicas,
        versions: versions
            .map(|version| KeysVersion {
                devices: version.device_names.clone(),
                sequence: version.sequence,
                token: version.token,
                state: version.state.clone(),
            })
            .collect(),
        current: said.current,
    }
}
