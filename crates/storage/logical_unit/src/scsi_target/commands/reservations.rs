//! PERSISTENT RESERVE IN and OUT, RESERVE and RELEASE.

use std::time::Duration;

use block::BlockDevice;
use bytes::Bytes;
use futures_lite::future::or;
use reservation::Command;
use scsi::cdb::{PersistentReserveIn, PersistentReserveOut};
use scsi::pr::OutParameters;
use scsi::sense::AdditionalSense;
use scsi::{Sense, truncated};

use super::Reply;
use crate::reservations::{command, parameter_data};
use crate::response::Failure;
use crate::runtime::Arbitration;
use crate::scsi_target::session::Attached;
use crate::scsi_target::task::Task;

/// How long a preempt waits for its fence domain. Guests begin their error recovery after 30 s.
const ARBITRATION_LIMIT: Duration = Duration::from_secs(25);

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
    if let Some(referral) = unit.reserve(nexus, task.tag, command, admit).await? {
        fence_member(task, &referral.member).await?;
        for command in &referral.afterwards {
            unit.reserve(nexus, task.tag, command, admit).await?;
        }
    }
    Ok(Reply::good())
}

/// Asks the volume's fence domain to fence a member. The task must be outside the gate and without the unit's lock, because
/// the fence takes that lock and may drain that gate.
async fn fence_member<D: BlockDevice>(task: &Task<D>, member: &str) -> Result<(), Failure> {
    let Attached { unit, nexus, .. } = &**task.attached();
    let not_ready = || Sense::not_ready(AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS);
    let arbiter = unit.shared.arbiter.get().ok_or_else(not_ready)?;
    let decided = arbiter.fence(unit.uuid, &nexus.nexus.initiator.name, member);
    let given_up = async {
        or(
            task.until_aborted(),
            unit.shared.runtime.sleep(ARBITRATION_LIMIT),
        )
        .await;
        Arbitration::Undecided
    };
    match or(decided, given_up).await {
        Arbitration::Won => Ok(()),
        Arbitration::Lost => Err(Failure::Conflict),
        Arbitration::Undecided => Err(not_ready().into()),
    }
}

/// PERSISTENT RESERVE IN.
pub(crate) fn reserve_in<D: BlockDevice>(
    task: &Task<D>,
    cdb: &PersistentReserveIn,
) -> Result<Reply, Failure> {
    task.allowed()?;
    let unit = &task.attached().unit;
    let state = unit.reported_keys()?;
    let ports = unit.shared.ports.load_full();
    let data = parameter_data(cdb.action, &state, &ports);
    Ok(Reply::data(truncated(data, cdb.allocation_length.into())))
}
