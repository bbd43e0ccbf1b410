//! PERSISTENT RESERVE IN and OUT, RESERVE and RELEASE.

use block::BlockDevice;
use bytes::Bytes;
use reservation::Command;
use scsi::cdb::{PersistentReserveIn, PersistentReserveOut};
use scsi::pr::OutParameters;
use scsi::truncated;

use super::Reply;
use crate::reservations::{command, parameter_data};
use crate::response::Failure;
use crate::scsi_target::session::Attached;
use crate::scsi_target::task::Task;

/// PERSISTENT RESERVE OUT.
pub(crate) async fn reserve_out<D: BlockDevice>(
    task: &Task<D>,
    cdb: &PersistentReserveOut,
    list: Bytes,
) -> Result<Reply, Failure> {
    if let Some(command) = &task.change {
        return change(task, command).await;
    }
    let list = task.data(list)?;
    let parameters = OutParameters::parse(cdb.action, &list)?;
    let identity = task.attached().unit.identity();
    let command = command(cdb, parameters, identity)?;
    change(task, &command).await
}

/// Runs a SCSI-2 RESERVE or RELEASE, or the command that [`reserve_out`] has parsed.
pub(crate) async fn change<D: BlockDevice>(
    task: &Task<D>,
    command: &Command,
) -> Result<Reply, Failure> {
    task.allowed()?;
    let Attached { unit, nexus, .. } = &**task.attached();
    let admit = || task.admit();
    unit.reserve(nexus, task.tag, command, admit).await?;
    Ok(Reply::good())
}

/// PERSISTENT RESERVE IN.
pub(crate) fn reserve_in<D: BlockDevice>(
    task: &Task<D>,
    cdb: &PersistentReserveIn,
) -> Result<Reply, Failure> {
    task.allowed()?;
    let unit = &task.attached().unit;
    let Some(reservations) = unit.reservations() else {
        return Err(unit.not_known());
    };
    let ports = unit.shared.ports.load_full();
    let data = parameter_data(cdb.action, &task.reported(reservations.persistent), &ports);
    Ok(Reply::data(truncated(data, cdb.allocation_length.into())))
}
