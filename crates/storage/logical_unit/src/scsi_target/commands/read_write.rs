//! READ and WRITE.

use block::{BlockDevice, Written, aligned_buffer};
use bytes::{Bytes, BytesMut};
use scsi::cdb::Transfer;
use scsi::sense::SenseKey;
use volume_manager::volume::Work;
use volume_manager::{VolumeError, Writer};

use super::exclusive::write_partial;
use super::{Reply, medium_failure};
use crate::chunk::CHUNK_BYTES;
use crate::response::Failure;
use crate::scsi_target::task::{Admitted, Task};

/// What a READ asks for.
pub(crate) struct Asked {
    bytes: u64,
    /// The bytes that the initiator has room for.
    sent_bytes: u64,
    /// The blocks that hold those bytes.
    blocks: u64,
}

impl Asked {
    pub(crate) fn new<D: BlockDevice>(task: &Task<D>, transfer: &Transfer) -> Self {
        let unit = &task.attached().unit;
        let bytes = u64::from(transfer.length_blocks) << unit.block_shift;
        let sent_bytes = bytes.min(task.data_in_bytes);
        Self {
            bytes,
            sent_bytes,
            blocks: sent_bytes.div_ceil(unit.block_bytes()),
        }
    }

    /// Sends what was read: whole blocks, at most MAXIMUM TRANSFER LENGTH.
    #[inline]
    pub(crate) fn reply(&self, mut data: BytesMut) -> Reply {
        data.truncate(self.sent_bytes as usize);
        Reply {
            transfer_length_bytes: Some(self.bytes),
            ..Reply::data(data.freeze())
        }
    }
}

/// READ(6), (10), (12), (16).
pub(crate) async fn read<D: BlockDevice>(
    task: &Task<D>,
    transfer: &Transfer,
) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    let asked = Asked::new(task, transfer);
    let _range = admitted.share(transfer.lba, asked.blocks).await?;
    let buffer = buffers::to_fill((asked.blocks << admitted.unit().block_shift) as usize);
    match read_until_error(&admitted, transfer.lba, buffer).await {
        Ok(data) => Ok(asked.reply(data)),
        // Linux takes the blocks before the error's address for read, unless a residual says otherwise. A hypervisor may not
        // pass the residual on, so those blocks are sent.
        Err((good, Failure::Check(sense))) if sense.key == SenseKey::MediumError => Ok(Reply {
            medium_error: Some(Box::new(sense)),
            ..Reply::data(good.freeze())
        }),
        Err((_, failure)) => Err(failure),
    }
}

/// The buffer for a READ that can be one operation of the volume.
pub(crate) fn to_read_now<D: BlockDevice>(task: &Task<D>, transfer: &Transfer) -> Option<BytesMut> {
    let blocks = Asked::new(task, transfer).blocks;
    let length_bytes = (blocks << task.attached().unit.block_shift) as usize;
    (length_bytes <= CHUNK_BYTES).then(|| buffers::to_fill(length_bytes))
}

/// The blocks that were read before a failure, and the failure.
type Unread = (BytesMut, Failure);

/// Fills `buffer`, whole blocks, from `lba`.
pub(crate) async fn read_into<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    buffer: BytesMut,
) -> Result<BytesMut, Failure> {
    let read = read_until_error(admitted, lba, buffer).await;
    read.map_err(|(_, failure)| failure)
}

/// Like [`read_into`], but a failure comes with all blocks before its address.
async fn read_until_error<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    buffer: BytesMut,
) -> Result<BytesMut, Unread> {
    if buffer.is_empty() {
        return Ok(buffer);
    }
    if buffer.len() > CHUNK_BYTES {
        // The future is boxed, so that it does not enlarge that of a short read.
        return Box::pin(read_in_parts(admitted, lba, buffer)).await;
    }
    let (unit, is_refused) = (admitted.unit(), admitted.is_refused());
    let (offset, reader) = (lba << unit.block_shift, Writer::Unless(&is_refused));
    let place = admitted
        .wait_for_disks(Work::Read, offset, buffer.len() as u64)
        .await
        .map_err(|failure| (BytesMut::new(), failure))?;
    let (result, buffer) = admitted
        .io(unit.volume.read_waiting(offset, buffer, reader))
        .await;
    drop(place);
    match result {
        Ok(()) => Ok(buffer),
        Err(VolumeError::Damaged { .. }) => Box::pin(read_in_parts(admitted, lba, buffer)).await,
        Err(error) => Err((BytesMut::new(), admitted.read_failure(&error, lba))),
    }
}

/// Reads a long range part by part. It halves the parts to find the first damaged block, because the offset in the error may be
/// one in a slab or in a snapshot store.
async fn read_in_parts<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    mut rest: BytesMut,
) -> Result<BytesMut, Unread> {
    let (unit, is_refused) = (admitted.unit(), admitted.is_refused());
    let (mut done, mut part_blocks) = (BytesMut::new(), CHUNK_BYTES >> unit.block_shift);
    while !rest.is_empty() {
        if let Err(failure) = admitted.recheck() {
            return Err((done, failure));
        }
        let part = rest.split_to(rest.len().min(part_blocks << unit.block_shift));
        let at = lba + (done.len() as u64 >> unit.block_shift);
        let (offset, reader) = (at << unit.block_shift, Writer::Unless(&is_refused));
        let _place = match admitted
            .wait_for_disks(Work::Read, offset, part.len() as u64)
            .await
        {
            Ok(place) => place,
            Err(failure) => return Err((done, failure)),
        };
        let (result, mut part) = admitted
            .io(unit.volume.read_waiting(offset, part, reader))
            .await;
        let blocks = part.len() >> unit.block_shift;
        // The parts come from one buffer and join again without copying.
        match result {
            Ok(()) => done.unsplit(part),
            Err(VolumeError::Damaged { .. }) if blocks > 1 => {
                part.unsplit(rest);
                (rest, part_blocks) = (part, blocks.div_ceil(2));
            }
            Err(error) => return Err((done, admitted.read_failure(&error, at))),
        }
    }
    Ok(done)
}

/// WRITE(6), (10), (12), (16).
pub(crate) async fn write<D: BlockDevice>(
    task: &Task<D>,
    transfer: &Transfer,
    data: Bytes,
) -> Result<Reply, Failure> {
    let data = task.data(data)?;
    if !(data.len() as u64).is_multiple_of(task.attached().unit.block_bytes()) {
        return Box::pin(write_partial(task, transfer, data)).await;
    }
    let admitted = task.admit()?;
    let blocks = data.len() as u64 >> admitted.unit().block_shift;
    let _range = admitted.share(transfer.lba, blocks).await?;
    write_from(&admitted, transfer.lba, data, transfer.fua).await?;
    Ok(Reply::good())
}

/// What is written of `data` by a WRITE that can be one operation of the volume.
pub(crate) fn to_write_now<'a, D: BlockDevice>(
    task: &Task<D>,
    transfer: &Transfer,
    data: &'a [u8],
) -> Option<&'a [u8]> {
    let data = data.get(..task.plan.data_out_available_bytes as usize)?;
    let whole_blocks = (data.len() as u64).is_multiple_of(task.attached().unit.block_bytes());
    (!transfer.fua && whole_blocks && data.len() <= CHUNK_BYTES).then_some(data)
}

/// Writes whole blocks at `lba`. They are durable on return if `fua` is set or the volume is durable.
pub(crate) async fn write_from<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    mut data: Bytes,
    fua: bool,
) -> Result<(), Failure> {
    let unit = admitted.unit();
    let mut offset = lba << unit.block_shift;
    let wanted = Written::durable_if(fua || unit.volume.is_durable());
    if fua {
        admitted.leave_cache_clean();
    }
    // A command without data still flushes.
    let mut least = Written::durable_if(!data.is_empty());
    while !data.is_empty() {
        let part = data.split_to(data.len().min(CHUNK_BYTES));
        let length = part.len() as u64;
        // The time of a write to the page cache says nothing about the disks.
        let place = match wanted.is_durable() || !unit.volume.is_cached_at(offset) {
            true => admitted.wait_for_disks(Work::Write, offset, length).await?,
            false => None,
        };
        let is_refused = admitted.is_refused();
        let result = admitted
            .io(unit
                .volume
                .write_as(offset, part, Writer::Guest(&is_refused), wanted))
            .await;
        drop(place);
        match result {
            Ok(written) => least = least.min(written),
            Err(error) => return Err(Box::pin(failed_write(admitted, error, lba)).await),
        }
        offset += length;
        if !data.is_empty() {
            admitted.recheck()?;
        }
    }
    // This is checked last: see `volume::Volume::write_part`.
    match !least.is_durable() && (fua || unit.volume.is_durable()) {
        // Boxed, so that other writes need no room for it.
        true => Box::pin(flush(admitted, lba)).await,
        false => Ok(()),
    }
}

/// What the initiator is told of a write from `lba` that has failed in any of its parts. The failure names no later address,
/// because Linux takes the blocks before it for written, and they may be neither written nor durable.
async fn failed_write<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    error: VolumeError,
    lba: u64,
) -> Failure {
    if matches!(error, VolumeError::Damaged { .. }) {
        let first_block = aligned_buffer(admitted.unit().block_bytes() as usize);
        if let Err(failure) = read_into(admitted, lba, first_block).await {
            return failure;
        }
    }
    change_failure(admitted, &error, lba)
}

/// What the initiator is told of a failed write. During an outage it may try again, unless the volume has a write cache: the
/// cache may have lost acknowledged writes, and a retry that succeeds would hide that.
pub(crate) fn change_failure<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    error: &VolumeError,
    lba: u64,
) -> Failure {
    match error.is_outage() && admitted.unit().volume.is_durable() {
        true => scsi::Sense::not_ready(scsi::sense::AdditionalSense::BECOMING_READY).into(),
        false => admitted.write_failure(error, lba),
    }
}

/// Makes everything written durable.
pub(crate) async fn flush<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
) -> Result<(), Failure> {
    let (volume, cache) = (&admitted.unit().volume, &admitted.cache().shared);
    let result = admitted.io(cache.flush_with(volume.flush())).await;
    result.map_err(|error| medium_failure(&error, lba, true))
}
