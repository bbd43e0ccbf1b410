//! COMPARE AND WRITE, ORWRITE and WRITE ATOMIC, which exclude all other I/O on their blocks.

use block::{BlockDevice, aligned_buffer, first_difference};
use bytes::{Bytes, BytesMut};
use scsi::Sense;
use scsi::cdb::{CompareAndWrite, Transfer, WriteAtomic16};
use volume_manager::Writer;
use volume_manager::volume::Work;

use super::Reply;
use super::read_write::{read_into, write_from};
use crate::range_lock::LockedBlocks;
use crate::response::Failure;
use crate::scsi_target::task::{Admitted, Task};

/// Enters the gate, and locks the blocks exclusively.
async fn exclude<D: BlockDevice>(
    task: &Task<D>,
    lba: u64,
    blocks: u64,
) -> Result<(Admitted<'_, D>, LockedBlocks<'_>), Failure> {
    let admitted = task.admit()?;
    let exclusive = task.attached().unit.ranges.exclusive(lba, blocks);
    let range = admitted.while_allowed(exclusive).await?;
    // The nexus may have been fenced during the wait.
    admitted.recheck()?;
    Ok((admitted, range))
}

/// COMPARE AND WRITE (SBC-3 5.2).
pub(crate) async fn compare_and_write<D: BlockDevice>(
    task: &Task<D>,
    command: &CompareAndWrite,
    data: Bytes,
) -> Result<Reply, Failure> {
    let data = task.data(data)?;
    if data.is_empty() {
        task.admit()?;
        return Ok(Reply::good());
    }
    let blocks = u64::from(command.length_blocks);
    let (admitted, _range) = exclude(task, command.lba, blocks).await?;
    let (expected, new) = data.split_at(data.len() / 2);
    let medium = read_into(&admitted, command.lba, aligned_buffer(expected.len())).await?;
    if let Some(offset) = first_difference(&medium, expected) {
        return Err(Sense::miscompare(offset as u64).into());
    }
    // A copy, so that the buffer is aligned although it is the second half of one.
    let mut buffer = medium;
    buffer.copy_from_slice(new);
    write_back(&admitted, command.lba, buffer, command.fua).await
}

/// Writes what was read and changed, if the nexus still may.
async fn write_back<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    medium: BytesMut,
    fua: bool,
) -> Result<Reply, Failure> {
    admitted.recheck()?;
    write_from(admitted, lba, medium.freeze(), fua).await?;
    Ok(Reply::good())
}

/// ORWRITE(16) (SBC-3 5.8).
pub(crate) async fn or_write<D: BlockDevice>(
    task: &Task<D>,
    command: &Transfer,
    data: Bytes,
) -> Result<Reply, Failure> {
    let data = task.data(data)?;
    if data.is_empty() {
        task.admit()?;
        return Ok(Reply::good());
    }
    let (admitted, _range) = exclude(task, command.lba, command.length_blocks.into()).await?;
    let mut medium: BytesMut =
        read_into(&admitted, command.lba, aligned_buffer(data.len())).await?;
    // A block is a multiple of 16 bytes, so nothing is left over.
    let (old, new) = (medium.as_chunks_mut::<16>().0, data.as_chunks::<16>().0);
    for (old, new) in old.iter_mut().zip(new) {
        *old = (u128::from_ne_bytes(*old) | u128::from_ne_bytes(*new)).to_ne_bytes();
    }
    write_back(&admitted, command.lba, medium, command.fua).await
}

/// A WRITE whose data ends within a block, because the initiator announced less than the CDB asks for: what came is
/// written, and the rest of its last block stays as it is.
pub(crate) async fn write_partial<D: BlockDevice>(
    task: &Task<D>,
    command: &Transfer,
    mut data: Bytes,
) -> Result<Reply, Failure> {
    let block = task.attached().unit.block_bytes();
    let length = data.len() as u64;
    let (admitted, _range) = exclude(task, command.lba, length.div_ceil(block)).await?;
    let whole_blocks = length / block;
    // This is at most the buffer's length, so the cast is safe.
    let whole = data.split_to((whole_blocks * block) as usize);
    write_from(&admitted, command.lba, whole, false).await?;
    let last = command.lba + whole_blocks;
    let mut medium = read_into(&admitted, last, aligned_buffer(block as usize)).await?;
    medium[..data.len()].copy_from_slice(&data);
    write_back(&admitted, last, medium, command.fua).await
}

/// WRITE ATOMIC(16) (SBC-4 5.48): all or nothing, through a power cut too, and durable at the answer.
pub(crate) async fn write_atomic<D: BlockDevice>(
    task: &Task<D>,
    command: &WriteAtomic16,
    data: Bytes,
) -> Result<Reply, Failure> {
    let data = task.data(data)?;
    if data.is_empty() {
        task.admit()?;
        return Ok(Reply::good());
    }
    let (admitted, _range) = exclude(task, command.lba, command.length_blocks.into()).await?;
    let unit = admitted.unit();
    let offset = command.lba << unit.block_shift;
    let _place = admitted
        .wait_for_disks(Work::Write, offset, data.len() as u64)
        .await?;
    let is_refused = admitted.is_refused();
    let write = unit
        .volume
        .write_atomic_as(offset, data, Writer::Guest(&is_refused));
    let result = admitted.io(write).await;
    result.map_err(|error| admitted.write_failure(&error, command.lba))?;
    Ok(Reply::good())
}
