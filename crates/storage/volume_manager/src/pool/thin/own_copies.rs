//! A thin volume whose own copies are lost. They hold none of its data, so it can get new ones and keep its chunks.
//!
//! Only the intents of its atomic writes are lost. An interrupted one may stay torn, so an operator has to accept the volume.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Plex, THIN_PLEX_BYTES, VolumeRecord};
use pool_device::device::Device;
use uuid::Uuid;
use volume::Volume;
use volume::regions::RegionTracker;

use super::groups::Shape;
use super::loss;
use super::supply::is_reached;
use crate::pool::create::place_plexes;
use crate::pool::devices::take_space_of_logs;
use crate::pool::jobs::JobError;
use crate::pool::open::map_of;
use crate::pool::placement::PlexSize;
use crate::pool::space::Reserved;
use crate::pool::zeroing::zero;
use crate::pool::{Inner, LayoutRequest, Pool, PoolError};

/// Whether a volume needs nothing of its own copies but intents. A conversion that was filling them ends with them.
fn can_replace(record: &VolumeRecord) -> bool {
    record.thin.is_some()
}

/// Adds the way back to the fault of a volume whose own copies are not on these devices.
pub(in crate::pool) fn with_advice<D: BlockDevice>(
    record: &VolumeRecord,
    devices: &BTreeMap<Uuid, Arc<Device<D>>>,
    fault: String,
) -> String {
    match can_replace(record) && !is_reached(record, devices) {
        true => format!(
            "{fault}; if its devices are lost for good, do not delete it: `{}` serves all chunks that are on other devices",
            advice::command!(
                "volume accept-older-data {} --without-lost-slabs",
                record.name
            )
        ),
        false => fault,
    }
}

impl<D: BlockDevice> Inner<D> {
    /// Whether a thin volume needs new own copies before it can be served.
    pub(in crate::pool) fn lacks_own_copies(&self, record: &VolumeRecord) -> bool {
        can_replace(record) && !self.reaches(record)
    }

    /// Places the own copies of a thin volume. If too few devices are left, it gets one.
    fn place_own_copies(&self, record: &VolumeRecord) -> Result<(Vec<Plex>, Reserved), PoolError> {
        let (on, mut placing) = (self.data_devices(&record.placement)?, self.placing()?);
        let shape = Shape::of_member(record).map(|shape| (shape.layout, shape.copies));
        let mut place = |(layout, copies)| {
            placing.together(|it| {
                place_plexes(
                    it,
                    PlexSize::new(THIN_PLEX_BYTES, false),
                    layout,
                    copies,
                    &on,
                )
            })
        };
        let plexes = match shape.map(&mut place) {
            Some(Ok(plexes)) => plexes,
            _ => place((LayoutRequest::Linear, 1))?,
        };
        Ok((plexes, placing.finish()))
    }
}

/// Gives a thin volume new own copies. It waits for an operator afterwards.
pub(super) async fn replace_own_copies<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let mut fresh = VolumeRecord::clone(&volume.record());
    let inner = pool.settled().await?;
    let (plexes, reserved) = inner.place_own_copies(&fresh)?;
    let (extents, devices) = (
        inner.on_devices(reserved.extents().iter().copied()),
        inner.devices.clone(),
    );
    drop(inner);
    (fresh.plexes, fresh.job) = (plexes, None);
    fresh.resume.end_conversion();
    zero(&extents).await?;
    take_space_of_logs(&devices, &fresh).await?;
    RegionTracker::create_if_needed(&fresh, &map_of(&fresh)?, &devices).await?;
    pool.change_settings(volume, |record| {
        record.rolled_back.get_or_insert_default().slabs = true;
        Ok(())
    })
    .await?;
    loss::stop_serving(pool, volume).await?;

    let mut inner = pool.settled().await?;
    let changed = || JobError::Changed {
        volume: fresh.name.clone(),
    };
    let stopped = pool
        .volume_with(fresh.uuid)
        .filter(|it| it.fault().is_some());
    let stopped = stopped.ok_or_else(changed)?;
    let edit = pool.edit(&inner, &stopped, |record| {
        if !can_replace(record) || record.rolled_back.is_none() {
            return Err(changed().into());
        }
        (record.plexes, record.job) = (fresh.plexes.clone(), None);
        record.resume.end_conversion();
        Ok(())
    })?;
    pool.commit(&mut inner, vec![edit], Vec::new()).await?;
    reserved.committed();
    let record = VolumeRecord::clone(&stopped.record());
    pool.open_in_place(&mut inner, record).await.map(drop)
}
