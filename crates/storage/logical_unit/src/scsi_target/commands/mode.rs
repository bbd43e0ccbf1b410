//! MODE SENSE and MODE SELECT (SPC-4 6.11 to 6.14).

use block::BlockDevice;
use bytes::Bytes;
use scsi::cdb::{ModeSelect, ModeSense};
use scsi::mode::{
    BlockDescriptor, CachingPage, ControlPage, InformationalExceptionsPage, ModeData, ModePages,
    mode_select, mode_sense,
};
use scsi::truncated;
use scsi::unit_attention::UnitAttention;

use super::{Reply, medium_failure};
use crate::gate::{GateWord, Grant};
use crate::response::Failure;
use crate::scsi_target::task::Task;
use crate::unit::LogicalUnit;
use crate::unit::mode::ModeParameters;

/// Default values of all pages, of a volume with a write cache.
const DEFAULT: ModePages = ModePages {
    caching: CachingPage {
        write_cache_enable: true,
        read_cache_disable: false,
    },
    control: ControlPage {
        task_set_type: 1,
        task_management_only: false,
        descriptor_sense: false,
        global_logging_target_save_disable: false,
        queue_algorithm_modifier: 1,
        queue_error: 0,
        unit_attention_interlock: 0,
        software_write_protect: false,
        task_aborted_status: ModeParameters::DEFAULT_TAS,
        busy_timeout_100ms: 0,
    },
    informational_exceptions: InformationalExceptionsPage {
        disable_exceptions: true,
        method: 0,
    },
};

/// The pages with another WCE.
fn with_write_cache(pages: ModePages, write_cache_enable: bool) -> ModePages {
    ModePages {
        caching: CachingPage {
            write_cache_enable,
            ..pages.caching
        },
        ..pages
    }
}

fn changeable<D: BlockDevice>(unit: &LogicalUnit<D>) -> ModePages {
    with_write_cache(ModePages::CHANGEABLE, unit.mode.has_write_cache())
}

fn current<D: BlockDevice>(unit: &LogicalUnit<D>) -> ModePages {
    let pages = ModePages {
        control: ControlPage {
            descriptor_sense: unit.mode.descriptor_sense(),
            software_write_protect: unit.mode.write_protected(),
            task_aborted_status: unit.mode.task_aborted_status(),
            ..DEFAULT.control
        },
        ..DEFAULT
    };
    with_write_cache(pages, unit.mode.write_cache_enabled())
}

fn block_descriptor<D: BlockDevice>(unit: &LogicalUnit<D>) -> BlockDescriptor {
    BlockDescriptor {
        blocks: unit.capacity_blocks(),
        // 512 or 4096.
        block_length_bytes: unit.block_bytes() as u32,
    }
}

/// MODE SENSE(6), (10).
pub(crate) fn sense<D: BlockDevice>(task: &Task<D>, command: &ModeSense) -> Result<Reply, Failure> {
    task.allowed()?;
    let attached = task.attached();
    let unit = &attached.unit;
    let read_only = attached.nexus.gate.word().grant() != Grant::ReadWrite;
    let data = mode_sense(
        command,
        &ModeData {
            write_protected: read_only || unit.mode.write_protected(),
            dpo_fua: true,
            block: block_descriptor(unit),
            current: current(unit),
            changeable: changeable(unit),
            default: with_write_cache(DEFAULT, unit.mode.has_write_cache()),
        },
    )?;
    Ok(Reply::data(truncated(
        data,
        command.allocation_length.into(),
    )))
}

/// MODE SELECT(6), (10). Other nexuses get a unit attention. If it sets write protection, all writes end before the answer. If
/// it turns the write cache off, all writes are durable before the answer.
pub(crate) async fn select<D: BlockDevice>(
    task: &Task<D>,
    command: &ModeSelect,
    list: Bytes,
) -> Result<Reply, Failure> {
    let list = task.data(list)?;
    task.allowed()?;
    let attached = task.attached();
    let unit = &attached.unit;
    let wanted = || {
        let (current, changeable) = (current(unit), changeable(unit));
        let block = block_descriptor(unit);
        mode_select(command, &list, &current, &changeable, block)
    };
    let (_change, pages, cache_changed) = loop {
        if !wanted()?.caching.write_cache_enable && unit.mode.write_cache_enabled() {
            let written = unit.write_back().await;
            written.map_err(|error| medium_failure(&error, 0, true))?;
        }
        let change = unit.changing().await;
        task.allowed()?;
        let pages = wanted()?;
        let enable = pages.caching.write_cache_enable;
        if let Some(changed) = change.enable_write_cache(enable).await? {
            break (change, pages, changed);
        }
    };
    let control = pages.control;
    let protect = control.software_write_protect;
    let protect_now = protect && !unit.mode.write_protected();
    let changed = unit.mode.set(
        control.descriptor_sense,
        protect,
        control.task_aborted_status,
    );
    if !changed && !cache_changed {
        return Ok(Reply::good());
    }
    unit.set_gates(GateWord::WRITE_PROTECTED, protect);
    if protect_now {
        unit.drain_all().await;
    }
    unit.attention_all(
        UnitAttention::ModeParametersChanged,
        Some(&attached.nexus.nexus),
    );
    Ok(Reply::good())
}
