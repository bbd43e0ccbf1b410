//! Capacity, cache, defects, start and stop: short commands about the medium (SBC-3).

use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use scsi::capacity::Capacity;
use scsi::cdb::{
    PreventAllowMediumRemoval, ReadCapacity16, ReadDefectData, StartStopUnit, SynchronizeCache,
};
use scsi::{Sense, defects, truncated};

use super::Reply;
use super::read_write::flush;
use crate::response::Failure;
use crate::scsi_target::task::{Admitted, Task};

/// READ CAPACITY(10).
pub(crate) fn read_capacity_10<D: BlockDevice>(task: &Task<D>) -> Result<Reply, Failure> {
    task.allowed()?;
    Ok(Reply::data(capacity(task).encode10()))
}

/// READ CAPACITY(16).
pub(crate) fn read_capacity_16<D: BlockDevice>(
    task: &Task<D>,
    command: &ReadCapacity16,
) -> Result<Reply, Failure> {
    task.allowed()?;
    let data = capacity(task).encode16();
    Ok(Reply::data(truncated(data, command.allocation_length)))
}

fn capacity<D: BlockDevice>(task: &Task<D>) -> Capacity {
    let unit = &task.attached().unit;
    Capacity {
        last_lba: unit.capacity_blocks().saturating_sub(1),
        // 512 or 4096.
        block_length_bytes: unit.block_bytes() as u32,
        // The volume writes each logical block whole. The Block Limits page says that 4 KiB is faster.
        physical_block_exponent: 0,
        lowest_aligned_lba: 0,
        provisioning_management: true,
        unmapped_reads_zeroes: unit.deallocates(),
    }
}

/// SYNCHRONIZE CACHE(10), (16). The whole volume is flushed, whatever the range: there is no smaller unit below.
pub(crate) async fn synchronize_cache<D: BlockDevice>(
    task: &Task<D>,
    command: &SynchronizeCache,
) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    if command.immediate {
        admitted.cache().report_loss()?;
        let (unit, cache) = (
            task.attached().unit.clone(),
            admitted.cache().shared.clone(),
        );
        task.attached()
            .node
            .shared
            .runtime
            .spawn(Box::pin(async move {
                if let Err(error) = cache.flush_with(unit.volume.flush()).await {
                    tracing::error!(lun = unit.lun, %error, "flush after IMMED");
                }
            }));
        return Ok(Reply::good());
    }
    flush_for_guest(&admitted, command.lba).await?;
    Ok(Reply::good())
}

/// A flush that a guest has asked for. It fails if the cache has lost writes since the initiator's last such flush.
async fn flush_for_guest<D: BlockDevice>(
    admitted: &Admitted<'_, D>,
    lba: u64,
) -> Result<(), Failure> {
    let flushed = flush(admitted, lba).await;
    admitted.cache().report_loss().and(flushed)
}

/// PRE-FETCH(10), (16). It returns GOOD and not CONDITION MET, because no cache promises to hold all blocks (SBC-3 5.10).
pub(crate) fn pre_fetch<D: BlockDevice>(task: &Task<D>) -> Result<Reply, Failure> {
    task.admit()?;
    Ok(Reply::good())
}

/// READ DEFECT DATA(10), (12): both lists exist and are empty, in whatever format was asked for.
pub(crate) fn read_defect_data<D: BlockDevice>(
    task: &Task<D>,
    command: &ReadDefectData,
) -> Result<Reply, Failure> {
    task.admit()?;
    let data = defects::encode_empty(command);
    Ok(Reply::data(truncated(data, command.allocation_length)))
}

/// START STOP UNIT (SBC-3 5.25). A guest sends START=0 when it shuts down. The volume is flushed unless NO_FLUSH is set, and
/// stays ready for the other guests. The only power condition is ACTIVE.
pub(crate) async fn start_stop<D: BlockDevice>(
    task: &Task<D>,
    command: &StartStopUnit,
) -> Result<Reply, Failure> {
    let admitted = task.admit()?;
    if command.power_condition != 0 {
        return Err(Sense::invalid_field_in_cdb(4, Some(7)).into());
    }
    if command.load_eject {
        // The medium is not removable.
        return Err(Sense::invalid_field_in_cdb(4, Some(1)).into());
    }
    if !command.start && !command.no_flush {
        flush_for_guest(&admitted, 0).await?;
    }
    Ok(Reply::good())
}

/// PREVENT ALLOW MEDIUM REMOVAL (SPC-4 6.13): remembered for each nexus; the medium is not removable anyway.
pub(crate) fn prevent_allow<D: BlockDevice>(
    task: &Task<D>,
    command: &PreventAllowMediumRemoval,
) -> Result<Reply, Failure> {
    task.allowed()?;
    let nexus = &task.attached().nexus;
    nexus.prevents_removal.store(command.prevent, SeqCst);
    Ok(Reply::good())
}
