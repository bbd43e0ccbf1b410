//! Zeroing and discarding unused extents, without the pool's lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::Extent;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::{Inner, PoolError};

/// Bytes zeroed by one operation. A device that has to write them all can do so within [`PATIENCE`].
const PIECE_BYTES: u64 = 256 << 20;

/// How long one piece may take before the device counts as hung.
const PATIENCE: Duration = Duration::from_secs(120);

impl<D: BlockDevice> Inner<D> {
    /// `extents` with their devices. Those on missing devices are left out.
    pub(super) fn on_devices(
        &self,
        extents: impl IntoIterator<Item = Extent>,
    ) -> Vec<(Arc<Device<D>>, Extent)> {
        extents
            .into_iter()
            .filter_map(|extent| Some((self.devices.get(&extent.device)?.clone(), extent)))
            .collect()
    }
}

/// Durably zeroes extents, on all devices in parallel.
///
/// # Errors
/// [`PoolError::Device`] if any device fails.
pub(super) async fn zero<D: BlockDevice>(
    extents: &[(Arc<Device<D>>, Extent)],
) -> Result<(), PoolError> {
    on_each(extents, zero_on).await
}

/// Discards unused extents, on all devices in parallel. It writes nothing, because space is zeroed when it is reused.
///
/// # Errors
/// [`PoolError::Device`] if any device fails.
pub(super) async fn discard<D: BlockDevice>(
    extents: &[(Arc<Device<D>>, Extent)],
) -> Result<(), PoolError> {
    on_each(extents, discard_on).await
}

async fn on_each<D: BlockDevice>(
    extents: &[(Arc<Device<D>>, Extent)],
    work: impl AsyncFn(&Device<D>, &[Extent]) -> Result<(), VolumeError>,
) -> Result<(), PoolError> {
    let work = &work;
    let mut by_device: BTreeMap<Uuid, (Arc<Device<D>>, Vec<Extent>)> = BTreeMap::new();
    for (device, extent) in extents {
        by_device
            .entry(device.uuid())
            .or_insert_with(|| (device.clone(), Vec::new()))
            .1
            .push(*extent);
    }
    let work = by_device
        .values()
        .map(|(device, extents)| boxed(work(device, extents)));
    for result in join_all(work).await {
        result?;
    }
    Ok(())
}

/// The pieces of extents: offset and length.
fn pieces(extents: &[Extent]) -> impl Iterator<Item = (u64, u64)> {
    extents.iter().flat_map(|extent| {
        let starts = (0..extent.length_bytes).step_by(PIECE_BYTES as usize);
        starts.map(|done| {
            let length = PIECE_BYTES.min(extent.length_bytes - done);
            (extent.offset_bytes + done, length)
        })
    })
}

async fn discard_on<D: BlockDevice>(
    device: &Device<D>,
    extents: &[Extent],
) -> Result<(), VolumeError> {
    for (offset_bytes, length_bytes) in pieces(extents) {
        let work = device.discard(offset_bytes, length_bytes);
        device.in_time(PATIENCE, "discard", work).await??;
    }
    Ok(())
}

async fn zero_on<D: BlockDevice>(
    device: &Device<D>,
    extents: &[Extent],
) -> Result<(), VolumeError> {
    let incarnation = device.incarnation();
    for (offset_bytes, length_bytes) in pieces(extents) {
        let work = device.write_zeroes(offset_bytes, length_bytes, true);
        device.in_time(PATIENCE, "write zeroes", work).await??;
    }
    let flush = device.flush_since(incarnation);
    device.in_time(PATIENCE, "flush", flush).await?
}
