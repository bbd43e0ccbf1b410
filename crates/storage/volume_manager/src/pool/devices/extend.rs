//! Using the new space of a device that has grown.
//!
//! The new end is written to the label first, and then to the configuration. After a crash in between, the label allows more
//! than is used, and the next check extends the device.

use block::BlockDevice;
use pool_config::{Change, DeviceRole};

use super::claim::relabel;
use crate::pool::{Pool, PoolError};

/// Data extents are multiples of this.
const UNIT_BYTES: u64 = crate::allocator::DATA_UNIT_BYTES;

/// Extends a device to its new `size_bytes` (see [`BlockDevice::condition`]). Returns the additional bytes for extents.
/// That is 0 when there is nothing to gain, and for a tiebreaker.
///
/// # Errors
/// [`PoolError`]. The device keeps its old size.
pub async fn extend<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    size_bytes: u64,
) -> Result<u64, PoolError> {
    let before = super::record(pool, name).await?;
    let usable = size_bytes.saturating_sub(before.data_offset_bytes) / UNIT_BYTES * UNIT_BYTES;
    if before.role != DeviceRole::Data || usable <= before.data_length_bytes {
        return Ok(0);
    }
    let device = {
        let inner = pool.inner.lock().await;
        inner.check_usable(before.uuid)?;
        let device = inner.devices.get(&before.uuid).cloned();
        device.ok_or(PoolError::NoDevice)?
    };
    device.extend(size_bytes);
    relabel(&device, |label| {
        if label.areas.data_length_bytes < usable {
            label.areas.data_length_bytes = usable;
            label.size_bytes = size_bytes;
        }
    })
    .await?;
    let mut inner = pool.settled().await?;
    let record = inner.config()?.devices.get(&before.uuid).cloned();
    let mut record = record.ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })?;
    let gained = usable.saturating_sub(record.data_length_bytes);
    if gained > 0 {
        record.size_bytes = size_bytes;
        record.data_length_bytes = usable;
        inner.commit(vec![Change::Device(record)]).await?;
        inner.space.forget();
        pool.room_has_grown();
    }
    Ok(gained)
}
