//! The commands. [`table`] says what is supported and under which conditions each runs; the other modules carry them
//! out, one family each.

pub(crate) mod copy;
mod exclusive;
pub(crate) mod inquiry;
mod medium;
mod mode;
pub(crate) mod plan;
mod provisioning;
pub(crate) mod read_write;
mod report;
mod reservations;
pub(crate) mod sanitize;
pub(crate) mod table;
pub(crate) mod unknown_lun;
mod verify;
pub(crate) mod window;

use std::pin::Pin;

use block::BlockDevice;
use bytes::Bytes;
use reservation::Command;
use scsi::cdb::{Cdb, CommandId};
use volume_manager::VolumeError;

use crate::response::{Failure, Response};
use crate::scsi_target::task::Task;
pub(crate) use table::{ignores_unit_attention, needs_write_grant, runs_while};

/// The data with which a command ends.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) data: Bytes,
    /// The whole length, where `data` was cut to what the initiator expects.
    pub(crate) transfer_length_bytes: Option<u64>,
    /// The medium error that ends a READ after `data`. It is boxed, because every command moves its reply.
    pub(crate) medium_error: Option<Box<scsi::Sense>>,
}

impl Reply {
    /// GOOD without data.
    #[inline]
    pub(crate) fn good() -> Self {
        Self::data(Bytes::new())
    }

    /// GOOD with data.
    pub(crate) fn data(data: impl Into<Bytes>) -> Self {
        Self {
            data: data.into(),
            transfer_length_bytes: None,
            medium_error: None,
        }
    }

    #[inline]
    pub(crate) fn into_response(self) -> Response {
        Response {
            transfer_length_bytes: self.transfer_length_bytes,
            ..Response::data(self.data)
        }
    }
}

/// Carries out a command.
pub(crate) async fn dispatch<D: BlockDevice>(
    task: &Task<D>,
    data: Bytes,
) -> Result<Reply, Failure> {
    // The future is boxed. Otherwise every task would be as large as the largest command.
    let command: Pin<Box<dyn Future<Output = Result<Reply, Failure>> + '_>> = match &task.cdb {
        Cdb::Read(command) => return read_write::read(task, command).await,
        Cdb::Write(command) => return read_write::write(task, command, data).await,
        Cdb::TestUnitReady => return inquiry::test_unit_ready(task),
        Cdb::RequestSense(command) => return inquiry::request_sense(task, command),
        Cdb::Inquiry(command) => return inquiry::inquiry(task, command),
        Cdb::ModeSelect(command) => Box::pin(mode::select(task, command, data)),
        Cdb::ModeSense(command) => return mode::sense(task, command),
        Cdb::StartStopUnit(command) => Box::pin(medium::start_stop(task, command)),
        Cdb::PreventAllowMediumRemoval(command) => return medium::prevent_allow(task, command),
        Cdb::Reserve(_) => Box::pin(reservations::change(task, &Command::Reserve)),
        Cdb::Release(_) => Box::pin(reservations::change(task, &Command::Release)),
        Cdb::PersistentReserveIn(command) => return reservations::reserve_in(task, command),
        Cdb::PersistentReserveOut(command) => {
            Box::pin(reservations::reserve_out(task, command, data))
        }
        Cdb::ReadCapacity10(_) => return medium::read_capacity_10(task),
        Cdb::ReadCapacity16(command) => return medium::read_capacity_16(task, command),
        Cdb::WriteAndVerify(command) => Box::pin(verify::write_and_verify(task, command, data)),
        Cdb::Verify(command) => Box::pin(verify::verify(task, command, data)),
        Cdb::OrWrite16(command) => Box::pin(exclusive::or_write(task, command, data)),
        Cdb::CompareAndWrite(command) => {
            Box::pin(exclusive::compare_and_write(task, command, data))
        }
        Cdb::WriteAtomic16(command) => Box::pin(exclusive::write_atomic(task, command, data)),
        Cdb::PreFetch(_) => return medium::pre_fetch(task),
        Cdb::SynchronizeCache(command) => Box::pin(medium::synchronize_cache(task, command)),
        Cdb::ReadDefectData(command) => return medium::read_defect_data(task, command),
        Cdb::WriteSame(command) => Box::pin(provisioning::write_same(task, command, data)),
        Cdb::Unmap(_) => Box::pin(provisioning::unmap(task, data)),
        Cdb::GetLbaStatus(command) => Box::pin(provisioning::get_lba_status(task, command)),
        Cdb::Sanitize(command) => Box::pin(sanitize::sanitize(task, command, data)),
        Cdb::LogSense(command) => return report::log(task, command),
        Cdb::ReportLuns(command) => return report::report_luns(task, command),
        Cdb::ReportTargetPortGroups(command) => return report::port_groups(task, command),
        Cdb::ReportSupportedOperationCodes(command) => {
            return report::operation_codes(task, command);
        }
        Cdb::ReportSupportedTaskManagementFunctions(command) => {
            return report::task_management_functions(task, command);
        }
        Cdb::ExtendedCopy(_) => Box::pin(copy::extended_copy(task, data)),
        Cdb::ReceiveCopyResults(command) => return copy::receive_results(task, command),
    };
    command.await
}

/// Converts a volume's error for the initiator. `lba` is the first block of the operation.
pub(crate) fn medium_failure(error: &VolumeError, lba: u64, write: bool) -> Failure {
    use scsi::Sense;
    use scsi::sense::AdditionalSense;
    tracing::error!(%error, lba, "medium error");
    let sense = match error {
        VolumeError::OutOfBounds { .. } => Sense::lba_out_of_range(lba),
        VolumeError::Device { source, .. }
            if write && source.kind() == std::io::ErrorKind::StorageFull =>
        {
            Sense::space_allocation_failed()
        }
        VolumeError::NotServed { .. }
        | VolumeError::WritesRefused { .. }
        | VolumeError::Withdrawn
        | VolumeError::Undecided { .. } => {
            // This usually ends by itself. `Patience` changes the answer if it lasts too long.
            Sense::not_ready(AdditionalSense::BECOMING_READY)
        }
        // Not BECOMING READY: `qemu-img convert` takes that for success.
        VolumeError::RollingBack { .. }
        | VolumeError::Incomplete { .. }
        | VolumeError::Replica { .. } => {
            Sense::not_ready(AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS)
        }
        // The write needs the old data of a block, and succeeds when the copy that has it is back.
        VolumeError::Damaged {
            may_return: true, ..
        } if write => Sense::not_ready(AdditionalSense::BECOMING_READY),
        // The write has a part of a damaged block, which may be any of its blocks.
        VolumeError::Damaged { .. } if write => Sense::new(
            scsi::sense::SenseKey::MediumError,
            AdditionalSense::UNRECOVERED_READ_ERROR,
        ),
        _ if write => Sense::write_error(lba),
        // A medium error would tell the guest that these blocks are damaged.
        _ if error.is_outage() => Sense::not_ready(AdditionalSense::BECOMING_READY),
        _ => Sense::unrecovered_read_error(lba),
    };
    sense.into()
}

/// Whether the command is a PERSISTENT RESERVE OUT, with any service action.
pub(crate) fn is_persistent_reserve_out(id: CommandId) -> bool {
    id.descriptor().operation_code == 0x5f
}
