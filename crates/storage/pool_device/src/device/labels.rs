//! Reading, writing and erasing the [label](crate::label) of a device.

use std::io;

use bytes::BytesMut;
use futures_lite::future::zip;
use parking_lot::Mutex;

use super::{Device, Metadata};
use crate::bad_sectors::may_be_bad_sector;
use crate::blkid;
use crate::error::VolumeError;
use crate::label::{COPY_OFFSETS_BYTES, LABEL_AREA_BYTES, LABEL_BYTES, Label, LabelError, verdict};
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};

/// Which copy of the label the routine check reads. It reads them in turn, so it finds a bad sector in either.
#[derive(Default)]
pub(super) struct LabelTurns(Mutex<Turns>);

#[derive(Default)]
struct Turns {
    next: usize,
    /// A read of the other copy has failed. It is not read again, because the disk may need many seconds for that.
    stays: bool,
    needs_repair: bool,
}

impl LabelTurns {
    /// Reads one copy past the cache, or the other one if that fails.
    pub(super) async fn read<D: BlockDevice>(&self, disk: &D) -> io::Result<BytesMut> {
        let read = async |copy: usize| {
            let buf = aligned_buffer(IO_ALIGNMENT_BYTES);
            let (result, buf) = disk.read_past_cache(COPY_OFFSETS_BYTES[copy], buf).await;
            result.map(|()| buf)
        };
        let copy = {
            let mut turns = self.0.lock();
            let copy = turns.next;
            turns.next ^= usize::from(!turns.stays);
            copy
        };
        match read(copy).await {
            Err(error) if may_be_bad_sector(&error) => {
                let other = read(1 - copy).await.ok();
                let other = other.filter(|it| verdict(it).is_ok()).ok_or(error)?;
                *self.0.lock() = Turns {
                    next: 1 - copy,
                    stays: true,
                    needs_repair: true,
                };
                Ok(other)
            }
            read => read,
        }
    }
}

impl<D: BlockDevice> Device<D> {
    /// Whether a copy of its label was found unreadable since the last [`repair_label`].
    pub fn needs_label_repair(&self) -> bool {
        self.is_online() && self.opened.load().label_turns.0.lock().needs_repair
    }
}

/// Reads the label of a device. If another server has extended the device, this handle gets the new size.
///
/// # Errors
/// [`LabelError`], with a separate variant for each cause.
pub async fn read_label<D: BlockDevice>(device: &Device<D>) -> Result<Label, LabelError> {
    let size_bytes = device.size_bytes();
    if size_bytes < LABEL_AREA_BYTES {
        return Err(LabelError::Foreign);
    }
    let label = match Box::pin(newest_copy(device)).await? {
        Some(label) => label,
        // Only the whole area tells an empty disk from one with other data.
        None => verdict(&device.read_medium(0, LABEL_AREA_BYTES as usize).await?)?,
    };
    if label.size_bytes > size_bytes {
        let actual_bytes = Box::pin(device.condition()).await?.size_bytes;
        if label.size_bytes > actual_bytes {
            return Err(LabelError::Shrunk {
                label_bytes: label.size_bytes,
                actual_bytes,
            });
        }
        device.extend(actual_bytes);
    }
    Ok(label)
}

/// Reads each copy separately, so that one bad sector costs at most one of them.
async fn read_copies<D: BlockDevice>(device: &Device<D>) -> [Result<Label, LabelError>; 2] {
    let [first, second] = COPY_OFFSETS_BYTES
        .map(async |offset| Label::decode(&device.read_medium(offset, IO_ALIGNMENT_BYTES).await?));
    zip(first, second).await.into()
}

/// `None` if both copies can be read, and neither is valid.
async fn newest_copy<D: BlockDevice>(device: &Device<D>) -> Result<Option<Label>, LabelError> {
    let (mut newest, mut unread) = (None::<Label>, None);
    for copy in read_copies(device).await {
        match copy {
            Ok(label)
                if newest
                    .as_ref()
                    .is_none_or(|it| it.sequence < label.sequence) =>
            {
                newest = Some(label)
            }
            Err(LabelError::Device(error)) => unread = Some(error),
            Ok(_) | Err(_) => {}
        }
    }
    let is_bad_sector = |it: &VolumeError| matches!(it, VolumeError::Device { source, .. } if may_be_bad_sector(source));
    match unread {
        Some(error) if newest.is_none() || !is_bad_sector(&error) => Err(error.into()),
        _ => Ok(newest),
    }
}

/// Writes a damaged copy again, if the other one is this device's label.
///
/// # Errors
/// [`VolumeError::Device`].
pub async fn repair_label<D: BlockDevice>(device: &Device<D>) -> Result<(), VolumeError> {
    let _writing = device.label_lock.lock().await;
    device.opened.load().label_turns.0.lock().needs_repair = false;
    let copies = read_copies(device).await;
    let (copy, error, label) = match &copies[..] {
        [Err(error), Ok(label)] => (0, error, label),
        [Ok(label), Err(error)] => (1, error, label),
        _ => return Ok(()),
    };
    let problem = match error {
        // The label of a device that leaves its pool is being erased.
        _ if label.device != device.uuid() || device.has_left() => return Ok(()),
        LabelError::Unsupported { .. } => return Ok(()),
        LabelError::Device(_) => "cannot be read",
        _ => "is damaged",
    };
    write_copy(device, COPY_OFFSETS_BYTES[copy], label).await?;
    device.note_repair(Metadata::Label, format!("copy {copy} {problem}"));
    Ok(())
}

/// Reads the label, and writes it again if `edit` changes it.
///
/// # Errors
/// [`LabelError`]. The device has the old label or the new one.
pub async fn update_label<D: BlockDevice>(
    device: &Device<D>,
    edit: impl FnOnce(&mut Label),
) -> Result<(), LabelError> {
    let _writing = device.label_lock.lock().await;
    let before = read_label(device).await?;
    let mut label = before.clone();
    edit(&mut label);
    if label != before {
        label.sequence += 1;
        write_label(device, &label).await?;
    }
    Ok(())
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
        write_copy(device, offset, &label).await?;
    }
    Ok(())
}

async fn write_copy<D: BlockDevice>(
    device: &Device<D>,
    offset: u64,
    label: &Label,
) -> Result<(), VolumeError> {
    let mut buf = aligned_buffer(IO_ALIGNMENT_BYTES);
    buf[..LABEL_BYTES].copy_from_slice(&label.encode());
    if offset == 0 {
        buf[blkid::PLACE].copy_from_slice(&blkid::signature(label.device));
    }
    device.write(offset, buf.freeze()).await?;
    device.flush().await
}

/// Erases both copies.
///
/// # Errors
/// [`VolumeError::Device`].
pub async fn erase_label<D: BlockDevice>(device: &Device<D>) -> Result<(), VolumeError> {
    let _writing = device.label_lock.lock().await;

    for offset in COPY_OFFSETS_BYTES {
        device
            .write(offset, aligned_buffer(IO_ALIGNMENT_BYTES).freeze())
            .await?;
    }
    device.flush().await
}
