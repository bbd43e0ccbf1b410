//! WRITE SAME, UNMAP and GET LBA STATUS (SBC-3 4.7).

use block::BlockDevice;
use bytes::Bytes;
use scsi::cdb::{GetLbaStatus, WriteSame};
use scsi::lba_status::{self, LbaStatus, ProvisioningStatus};
use scsi::unit_attention::UnitAttention;
use scsi::{Sense, truncated, unmap};
use volume_manager::Writer;
use volume_manager::volume::Work;

use super::plan::UNMAP_MAX_DESCRIPTORS;
use super::read_write::{change_failure, write_from};
use super::{Reply, medium_failure};
use crate::chunk::{CHUNK_BYTES, repeated};
use crate::gate::Grant;
use crate::response::Failure;
use crate::scsi_target::task::{Admitted, Task};

/// Ranges are zeroed or unmapped in parts of this size, with a check of the gate between parts.
const ZERO_CHUNK_BYTES: u64 = 32 << 20;
const UNMAP_CHUNK_BYTES: u64 = 256 << 20;

/// GET LBA STATUS looks at no more runs than this, so it covers at least 256 MiB. The initiator asks again for the rest.
const STATUS_RUNS: usize = 4096;

/// WRITE SAME(10), (16).
pub(crate) async fn write_same<D: BlockDevice>(
    task: &Task<D>,
    command: &WriteSame,
    data: Bytes,
) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    let block = task.data(data)?;
    let blocks = u64::from(command.length_blocks);
    let _range = admitted.share(command.lba, blocks).await?;
    // Unlike UNMAP, it always takes effect. Only zeroes can be deallocated (SBC-3 5.43); other data is written.
    if block::is_zero(&block) {
        zero(&admitted, command.lba, blocks, command.unmap).await?;
    } else {
        fill(&admitted, command.lba, blocks, &block).await?;
    }
    Ok(Reply::good())
}

/// Makes blocks read as zeroes, in parts.
pub(crate) async fn zero<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    blocks: u64,
    deallocate: bool,
) -> Result<(), Failure> {
    let unit = admitted.unit();
    let mut offset = lba << unit.block_shift;
    let end = offset + (blocks << unit.block_shift);
    while offset < end {
        let length = (end - offset).min(ZERO_CHUNK_BYTES);
        let _place = admitted.wait_for_disks(Work::Zero, offset, length).await?;
        let is_refused = admitted.is_refused();
        let zero =
            unit.volume
                .write_zeroes_as(offset, length, deallocate, Writer::Guest(&is_refused));
        let result = admitted.io(zero).await;
        result.map_err(|error| change_failure(admitted, &error, offset >> unit.block_shift))?;
        offset += length;
        if offset < end {
            admitted.recheck()?;
        }
    }
    Ok(())
}

/// Writes `block` to every block of a range.
async fn fill<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    blocks: u64,
    block: &[u8],
) -> Result<(), Failure> {
    let shift = admitted.unit().block_shift;
    let pattern = repeated(block, (blocks << shift).min(CHUNK_BYTES as u64) as usize);
    let mut done = 0;
    while done < blocks {
        if done > 0 {
            admitted.recheck()?;
        }
        let part = (blocks - done).min(pattern.len() as u64 >> shift);
        let data = pattern.slice(..(part << shift) as usize);
        write_from(admitted, lba + done, data, false).await?;
        done += part;
    }
    Ok(())
}

/// UNMAP. Every descriptor is checked before the first is carried out. It is advice, and changes nothing on a volume that would
/// have to write the zeroes.
pub(crate) async fn unmap<D: BlockDevice>(task: &Task<D>, list: Bytes) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    let list = task.data(list)?;
    let descriptors = unmap::parse(&list)?;
    if descriptors.len() > UNMAP_MAX_DESCRIPTORS as usize {
        return Err(Sense::invalid_field_in_parameter_list(2, None).into());
    }
    let capacity = admitted.unit().capacity_blocks();
    for descriptor in &descriptors {
        match descriptor.lba.checked_add(descriptor.length_blocks.into()) {
            Some(end) if end <= capacity => {}
            _ => return Err(Sense::lba_out_of_range(descriptor.lba.max(capacity)).into()),
        }
    }
    for (lba, blocks) in joined_ranges(&descriptors) {
        if blocks == 0 {
            continue;
        }
        admitted.recheck()?;
        let _range = admitted.share(lba, blocks).await?;
        unmap_range(&admitted, lba, blocks).await?;
    }
    // A new copy may have ended deallocation a moment ago. Initiators are told before they can read these blocks.
    let unit = admitted.unit();
    if unit.refresh_deallocation() {
        unit.attention_all(UnitAttention::CapacityDataChanged, None);
        let node = &task.attached().node;
        node.tell_hosts(unit.lun, |nexus| unit.grant(nexus) != Grant::None);
    }
    Ok(Reply::good())
}

/// The first block and the length of each range. Descriptors that continue each other become one operation on the volume.
/// All of them must lie within the volume.
fn joined_ranges(descriptors: &[unmap::UnmapBlockDescriptor]) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for descriptor in descriptors {
        let more = u64::from(descriptor.length_blocks);
        match ranges.last_mut() {
            Some((lba, blocks)) if *lba + *blocks == descriptor.lba => *blocks += more,
            _ => ranges.push((descriptor.lba, more)),
        }
    }
    ranges
}

async fn unmap_range<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    blocks: u64,
) -> Result<(), Failure> {
    let unit = admitted.unit();
    let end = (lba + blocks) << unit.block_shift;
    for offset in (lba << unit.block_shift..end).step_by(UNMAP_CHUNK_BYTES as usize) {
        admitted.recheck()?;
        let is_refused = admitted.is_refused();
        let length = UNMAP_CHUNK_BYTES.min(end - offset);
        let _place = admitted.wait_for_disks(Work::Unmap, offset, length).await?;
        let unmap = unit
            .volume
            .unmap_as(offset, length, Writer::Guest(&is_refused));
        let result = admitted.io(unmap).await;
        result.map_err(|error| change_failure(admitted, &error, offset >> unit.block_shift))?;
    }
    Ok(())
}

/// GET LBA STATUS: what the devices say, in units of the unmap granularity. Neighbouring runs of one kind are joined.
pub(crate) async fn get_lba_status<D: BlockDevice>(
    task: &Task<D>,
    command: &GetLbaStatus,
) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    let unit = admitted.unit();
    let capacity = unit.capacity_blocks();
    // SBC-3 5.4.1: at least one descriptor, however small the allocation length; the answer is then cut.
    let wanted = (command.allocation_length.saturating_sub(8) / 16).clamp(1, 1024) as usize;
    let mut runs: Vec<LbaStatus> = Vec::new();
    let mut lba = command.lba;
    for _ in 0..STATUS_RUNS {
        if lba >= capacity {
            break;
        }
        let run = block_run(&admitted, lba, capacity).await?;
        let full = runs.len() == wanted;
        match runs.last_mut() {
            Some(last) if let Some(sum) = joined(last, &run) => last.length_blocks = sum,
            _ if full => break,
            _ => runs.push(run),
        }
        lba += u64::from(run.length_blocks);
    }
    let data = lba_status::encode(&runs);
    Ok(Reply::data(truncated(data, command.allocation_length)))
}

/// The length of two runs as one, if they can be one.
fn joined(last: &LbaStatus, next: &LbaStatus) -> Option<u32> {
    if last.status != next.status {
        return None;
    }
    last.length_blocks.checked_add(next.length_blocks)
}

/// A run of blocks from `lba` to the end of a unit. A unit that is allocated in part is mapped. So is all of a volume that
/// does not deallocate.
async fn block_run<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
    capacity: u64,
) -> Result<LbaStatus, Failure> {
    let unit = admitted.unit();
    let granule = unit.unmap_granularity_bytes();
    let start = (lba << unit.block_shift) / granule * granule;
    // The length of a descriptor has 32 bits.
    let limit = (capacity << unit.block_shift).min(start + (1 << 31 << unit.block_shift));
    let first_end = (start + granule).min(limit);
    let mut at = start;
    let (status, end) = loop {
        if unit.volume.deallocates() == Some(false) {
            break (ProvisioningStatus::Mapped, limit);
        }
        let answer = admitted.io(unit.volume.allocation(at, limit - at)).await;
        let run = answer.map_err(|error| medium_failure(&error, at >> unit.block_shift, false))?;
        at += run.length_bytes.max(1);
        if run.allocated {
            break (
                ProvisioningStatus::Mapped,
                at.next_multiple_of(granule).min(limit),
            );
        }
        if at >= first_end {
            let end = if at >= limit {
                limit
            } else {
                at / granule * granule
            };
            break (ProvisioningStatus::Deallocated, end);
        }
    };
    Ok(LbaStatus {
        lba,
        // At most 2^31.
        length_blocks: ((end >> unit.block_shift) - lba) as u32,
        status,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descriptors_that_continue_each_other_are_joined() {
        let descriptors = [(0, 1), (1, 2), (4, 2), (5, 1), (6, u32::MAX), (3, 1)]
            .map(|(lba, length_blocks)| unmap::UnmapBlockDescriptor { lba, length_blocks });
        assert_eq!(
            joined_ranges(&descriptors),
            [(0, 3), (4, 2), (5, 1 << 32), (3, 1)]
        );
    }
}
