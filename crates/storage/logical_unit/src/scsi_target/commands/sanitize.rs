//! SANITIZE (SBC-3 4.11, 5.24).
//!
//! The operation belongs to the logical unit, and not to its task. It continues through task management, resets and the loss of
//! the nexus. Meanwhile nearly all commands, including PERSISTENT RESERVE OUT, fail with NOT READY, SANITIZE IN PROGRESS.
//!
//! A fence or a revoke of its initiator stops it, and is answered after its last write. The medium is then partly erased. The
//! logical unit reports a failure until it is sanitized again, or an operator cancels the operation.
//!
//! The private region records the operation from before its first write until the erased medium is flushed. After a restart, it
//! starts again or is reported as failed, so no guest sees a partly erased medium. The unit becomes ready only after the record
//! is removed. Otherwise a restart would erase new data.

use block::BlockDevice;
use bytes::Bytes;
use event_listener::listener;
use futures_lite::future::or;
use scsi::Sense;
use scsi::cdb::{Sanitize, SanitizeAction};
use scsi::sanitize::OverwriteParameters;
use scsi::sense::AdditionalSense;
use volume_manager::private_region::{MediumState, SanitizeMethod, Sanitizing};

use super::Reply;
use crate::gate::GateWord;
use crate::response::Failure;
use crate::runtime::EventKind;
use crate::scsi_target::task::Task;
use crate::unit::LogicalUnit;
use crate::unit::sanitizing::spawn;

/// SANITIZE.
pub(crate) async fn sanitize<D: BlockDevice>(
    task: &Task<D>,
    command: &Sanitize,
    list: Bytes,
) -> Result<Reply, Failure> {
    let list = task.data(list)?;
    task.allowed()?;
    let attached = task.attached();
    let unit = &attached.unit;
    let method = match command.action {
        SanitizeAction::Overwrite => overwrite(unit, &list)?,
        SanitizeAction::BlockErase => SanitizeMethod::BlockErase,
        SanitizeAction::CryptographicErase => {
            return Err(Sense::invalid_field_in_cdb(1, Some(4)).into());
        }
        SanitizeAction::ExitFailureMode => {
            let change = unit.changing().await;
            task.allowed()?;
            if !unit.condition.can_exit_sanitize_failure() {
                return Err(Sense::invalid_field_in_cdb(1, Some(4)).into());
            }
            change
                .keep_medium(|medium| medium.sanitizing = None)
                .await?;
            unit.condition.exit_sanitize_failure();
            unit.refresh_readiness();
            return Ok(Reply::good());
        }
    };
    let sanitizing = Sanitizing {
        method,
        by: attached.nexus.nexus.initiator.name.to_string(),
        unrestricted_exit: command.allow_unrestricted_exit,
        failed: false,
    };
    {
        let change = unit.changing().await;
        // Reservations may have changed while this waited.
        task.allowed()?;
        // It would leave the old data that snapshots keep.
        let turn = unit.volume.sanitize_turn();
        let _turn = turn.ok_or(Sense::illegal_request(
            AdditionalSense::COMMAND_SEQUENCE_ERROR,
        ))?;
        let before = unit.condition.sanitize_failure();
        if !unit.condition.begin_sanitize(
            &attached.nexus.nexus.initiator.name,
            command.allow_unrestricted_exit,
        ) {
            return Err(unit
                .condition
                .sense()
                .unwrap_or_else(|| Sense::sanitize_in_progress(0))
                .into());
        }
        unit.set_gates(GateWord::NOT_READY, true);
        unit.drain_all().await;
        let begun = |medium: &mut MediumState| medium.sanitizing = Some(sanitizing.clone());
        if let Err(failure) = change.keep_medium(begun).await {
            // Nothing was written.
            unit.condition.abandon_sanitize(before);
            unit.refresh_readiness();
            return Err(failure);
        }
    }
    unit.record(Some(&attached.nexus), EventKind::SanitizeStarted);
    let times_before = unit.condition.times_sanitized();
    unit.refresh_readiness();
    spawn(unit, sanitizing);
    if command.immediate {
        return Ok(Reply::good());
    }
    let ended = async {
        loop {
            listener!(unit.condition.sanitize_ended => ended);
            if unit.condition.sanitize_progress().is_none() {
                return true;
            }
            ended.await;
        }
    };
    let aborted = async {
        task.until_aborted().await;
        false
    };
    if !or(ended, aborted).await {
        return Err(Failure::Aborted);
    }
    // An operator may have ended the failed state already.
    if unit.condition.times_sanitized() == times_before {
        return Err(Sense::sanitize_failed().into());
    }
    Ok(Reply::good())
}

fn overwrite<D: BlockDevice>(
    unit: &LogicalUnit<D>,
    list: &[u8],
) -> Result<SanitizeMethod, Failure> {
    // 512 or 4096.
    let block_bytes = unit.block_bytes() as u32;
    let parameters = OverwriteParameters::parse(list, block_bytes)?;
    Ok(SanitizeMethod::Overwrite {
        pattern: hex::encode(parameters.pattern),
        passes: parameters.passes,
        invert: parameters.invert,
    })
}
