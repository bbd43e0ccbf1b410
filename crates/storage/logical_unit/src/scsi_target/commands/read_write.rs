//! READ and WRITE.

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use scsi::cdb::Transfer;
use volume_manager::Writer;

use super::exclusive::write_partial;
use super::{Reply, medium_failure};
use crate::chunk::CHUNK_BYTES;
use crate::response::Failure;
use crate::scsi_target::task::{Admitted, Task};

/// What a READ asks for.
pub(crate) struct Asked {
    bytes: u64,
    /// What the initiator takes of it.
    sent_bytes: u64,
    /// The blocks that this is in.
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
    Ok(asked.reply(read_into(&admitted, transfer.lba, buffer).await?))
}

/// The buffer for a READ that can be one operation of the volume.
pub(crate) fn to_read_now<D: BlockDevice>(task: &Task<D>, transfer: &Transfer) -> Option<BytesMut> {
    let blocks = Asked::new(task, transfer).blocks;
    let length_bytes = (blocks << task.attached().unit.block_shift) as usize;
    (length_bytes <= CHUNK_BYTES).then(|| buffers::to_fill(length_bytes))
}

/// Fills `buffer`, whole blocks, from `lba`.
pub(crate) async fn read_into<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    mut buffer: BytesMut,
) -> Result<BytesMut, Failure> {
    let unit = admitted.unit();
    let offset = lba << unit.block_shift;
    let is_refused = admitted.is_refused();
    let reader = Writer::Unless(&is_refused);
    if buffer.len() <= CHUNK_BYTES {
        if buffer.is_empty() {
            return Ok(buffer);
        }
        let (result, buffer) = admitted
            .io(unit.volume.read_waiting(offset, buffer, reader))
            .await;
        return match result {
            Ok(()) => Ok(buffer),
            Err(error) => Err(admitted.read_failure(&error, lba)),
        };
    }
    let mut rest = buffer.split_off(0);
    let mut done = BytesMut::new();
    while !rest.is_empty() {
        if !done.is_empty() {
            admitted.recheck()?;
        }
        let part = rest.split_to(rest.len().min(CHUNK_BYTES));
        let at = offset + done.len() as u64;
        let (result, part) = admitted
            .io(unit.volume.read_waiting(at, part, reader))
            .await;
        result.map_err(|error| admitted.read_failure(&error, at >> unit.block_shift))?;
        // The parts come from one buffer and join again without copying.
        if done.is_empty() {
            done = part;
        } else {
            done.unsplit(part);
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

/// Writes `data`, whole blocks, at `lba`; durable when this returns with `fua`, and where all writes are.
pub(crate) async fn write_from<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    mut data: Bytes,
    fua: bool,
) -> Result<(), Failure> {
    let unit = admitted.unit();
    let mut offset = lba << unit.block_shift;
    while !data.is_empty() {
        let part = data.split_to(data.len().min(CHUNK_BYTES));
        let length = part.len() as u64;
        let is_refused = admitted.is_refused();
        let result = admitted
            .io(unit
                .volume
                .write_waiting(offset, part, Writer::Guest(&is_refused)))
            .await;
        result.map_err(|error| change_failure(admitted, &error, offset >> unit.block_shift))?;
        offset += length;
        if !data.is_empty() {
            admitted.recheck()?;
        }
    }
    // This is checked last: see `volume::Volume::write_part`.
    match fua || unit.volume.is_durable() {
        true => flush(admitted, lba).await,
        false => Ok(()),
    }
}

/// What the initiator is told of a failed write. During an outage it may try again, unless the volume has a write cache: the
/// cache may have lost acknowledged writes, and a retry that succeeds would hide that.
pub(crate) fn change_failure<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    error: &volume_manager::VolumeError,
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
    let result = admitted.io(admitted.unit().volume.flush()).await;
    result.map_err(|error| medium_failure(&error, lba, true))
}
