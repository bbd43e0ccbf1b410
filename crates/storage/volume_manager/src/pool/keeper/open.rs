//! Detaching the plexes that cannot take part, before their volume is served.
//!
//! Their dirty regions are marked stale in the logs of the others, and then a commit records `detached`. A volume that cannot be
//! served without them gets a fault. So does one whose commit fails: a copy that misses its writes would still be attached at the
//! next start, and could return old data.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::{Change, ConfigStore, DeviceRecord, PlexState, VolumeRecord};
use pool_device::device::Device;
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;

use super::{DeviceView, device_name, device_names};
use crate::pool::{Pool, PoolError, thin};

/// Volumes whose logs are written at the same time.
const TOGETHER: usize = 64;

type Devices<D> = BTreeMap<Uuid, Arc<Device<D>>>;
type Records = BTreeMap<Uuid, DeviceRecord>;

/// The plexes of a volume whose detach has begun, each with the reason.
#[derive(Clone)]
struct Going(BTreeMap<Uuid, String>);

impl Going {
    /// Begins the detach. `None` if there is nothing to commit. A fault of the volume gets the names of its devices.
    async fn begin<D: BlockDevice>(
        volume: &Volume<D>,
        devices: &Devices<D>,
        records: &Records,
        follows_clean_stop: bool,
    ) -> Option<Going> {
        let (mirror, record) = (volume.mirror(), volume.record());
        if let Some(fault) = mirror.fault() {
            let name =
                |fault: String, it: &DeviceRecord| fault.replace(&it.uuid.to_string(), &it.name);
            mirror.fail(thin::with_advice(
                &record,
                devices,
                records.values().fold(fault, name),
            ));
            return None;
        }
        let (plexes, reasons): (Vec<Uuid>, Vec<String>) = mirror.to_detach().into_iter().unzip();
        if plexes.is_empty() {
            return None;
        }
        // After a crash, a missing plex may have a write that only its own log knows.
        if follows_clean_stop && mirror.dirty().is_empty() {
            mirror.watch_for_missed_writes();
        }
        if let Err(error) = mirror.begin_detach(&plexes).await {
            mirror.fail(format!("{error} ({})", reasons.join("; ")));
            return None;
        }
        let mut going = BTreeMap::from_iter(plexes.into_iter().zip(reasons));
        for plex in &record.plexes {
            let missing = plex.extents().find(|it| !devices.contains_key(&it.device));
            if let Some((missing, reason)) = missing.zip(going.get_mut(&plex.uuid)) {
                *reason = format!("device {} is missing", device_name(records, missing.device));
            }
        }
        Some(Going(going))
    }

    fn detach(&self, record: &mut VolumeRecord) {
        for plex in &mut record.plexes {
            if let Some(reason) = self.0.get(&plex.uuid).cloned() {
                plex.state = PlexState::Detached { reason };
            }
        }
    }

    /// Records the events of a committed detach, or gives the volume a fault.
    fn end<D: BlockDevice>(
        self,
        pool: &Pool<D>,
        volume: &Volume<D>,
        records: &Records,
        error: Option<String>,
    ) {
        if let Some(error) = error {
            return volume.mirror().fail(format!(
                "a copy that is not there could not be taken out: {error}"
            ));
        }
        let record = volume.record();
        for (position, plex) in record.plexes.iter().enumerate() {
            if let Some(reason) = self.0.get(&plex.uuid).cloned() {
                pool.keeper.record_event(PoolEvent::PlexDetached {
                    volume: record.name.clone(),
                    plex: position,
                    devices: device_names(records, plex),
                    reason,
                });
            }
        }
    }
}

/// For volumes that are not in the pool's table yet. One commit serves them all.
///
/// # Errors
/// [`PoolError::Inconsistent`].
pub(in crate::pool) async fn detach_missing<D: BlockDevice>(
    pool: &Pool<D>,
    config: &mut ConfigStore<D>,
    devices: &Devices<D>,
    volumes: &[Arc<Volume<D>>],
) -> Result<(), PoolError> {
    let (records, is_clean) = (
        config.config().devices.clone(),
        pool.life.follows_clean_stop(),
    );
    let mut ready = Vec::new();
    for batch in volumes.chunks(TOGETHER) {
        let begun = batch
            .iter()
            .map(|it| boxed(Going::begin(it, devices, &records, is_clean)));
        for (volume, going) in batch.iter().zip(join_all(begun).await) {
            let Some(going) = going else { continue };
            let mut record = VolumeRecord::clone(&volume.record());
            going.detach(&mut record);
            let layout = volume.mirror().prepare_layout(&record, devices);
            let layout = layout.map_err(|problem| PoolError::Inconsistent { problem })?;
            ready.push((volume, going, record, layout));
        }
    }
    if ready.is_empty() {
        return Ok(());
    }
    let changes = ready
        .iter()
        .map(|(_, _, record, _)| Change::Volume(Box::new(record.clone())));
    let error = config
        .commit(changes.collect())
        .await
        .err()
        .map(|it| it.to_string());
    for (volume, going, record, layout) in ready {
        if error.is_none() {
            volume.publish(record, layout);
        }
        going.end(pool, volume, &records, error.clone());
    }
    Ok(())
}

/// For a listed volume whose opening has not ended. It shares a commit with others.
pub(in crate::pool) async fn detach_missing_of<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    view: &DeviceView<D>,
    follows_clean_stop: bool,
) {
    let plexes = pool.change_plexes(volume).await;
    if let Some(going) =
        Going::begin(volume, &view.devices, &view.records, follows_clean_stop).await
    {
        let change = going.clone();
        let committed = plexes
            .commit_shared(move |record| change.detach(record))
            .await;
        going.end(
            pool,
            volume,
            &view.records,
            committed.err().map(|it| it.to_string()),
        );
    }
}
