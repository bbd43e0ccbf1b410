//! Reading, writing and erasing the [label](crate::label) of a device.

use super::Device;
use crate::blkid;
use crate::error::VolumeError;
use crate::label::{COPY_OFFSETS_BYTES, LABEL_AREA_BYTES, LABEL_BYTES, Label, LabelError, verdict};
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};

/// Reads the label of a device.
///
/// # Errors
/// [`LabelError`], with a separate variant for each cause.
pub async fn read_label<D: BlockDevice>(device: &Device<D>) -> Result<Label, LabelError> {
    let size_bytes = device.size_bytes();
    if size_bytes < LABEL_AREA_BYTES {
        return Err(LabelError::Foreign);
    }
    let (result, area) = device
        .read(0, aligned_buffer(LABEL_AREA_BYTES as usize))
        .await;
    result?;
    let label = verdict(&area)?;
    if label.size_bytes > size_bytes {
        return Err(LabelError::Shrunk {
            label_bytes: label.size_bytes,
            actual_bytes: size_bytes,
        });
    }
    Ok(label)
}

/// Writes both copies. The first gets `label.sequence`, and is durable before the second is written with the next number.
///
/// # Errors
/// [`VolumeError::Device`].
pub async fn write_label<D: BlockDevice>(
    device: &Device<D>,
    label: &Label,
) -> Result<(), VolumeError> {
    for (copy, offset) in COPY_OFFSETS_BYTES.into_iter().enumerate() {
        let label = Label {
            sequence: label.sequence + copy as u64,
            ..label.clone()
        };
        let mut buf = aligned_buffer(IO_ALIGNMENT_BYTES);
        buf[..LABEL_BYTES].copy_from_slice(&label.encode());
        if offset == 0 {
            buf[blkid::PLACE].copy_from_slice(&blkid::signature(label.device));
        }
        device.write(offset, buf.freeze()).await?;
        device.flush().await?;
    }
    Ok(())
}

/// Erases both copies.
///
/// # Errors
/// [`VolumeError::Device`].
pub async fn erase_label<D: BlockDevice>(device: &Device<D>) -> Result<(), VolumeError> {
    for offset in COPY_OFFSETS_BYTES {
        device
            .write(offset, aligned_buffer(IO_ALIGNMENT_BYTES).freeze())
            .await?;
    }
    device.flush().await
}
