//! What is supported, and under which conditions it runs. The forms of the commands are in [`scsi::cdb::COMMANDS`],
//! the access rights in [`crate::access`]; this table joins them and adds what is the target's own.

use scsi::cdb::{COMMANDS, CommandDescriptor, CommandId};

use crate::unit::condition::Condition;

/// Does the target carry out the command?
pub(crate) fn is_supported(id: CommandId) -> bool {
    // There is no key to change, so nothing that cryptographic erase could do.
    id != CommandId::SanitizeCryptographicErase
}

/// The supported commands in the order of REPORT SUPPORTED OPERATION CODES.
pub(crate) fn supported() -> impl Iterator<Item = &'static CommandDescriptor> {
    COMMANDS.iter().filter(|command| is_supported(command.id))
}

/// Recommended command timeout in seconds: what a busy device may need, and for SANITIZE a whole medium.
pub(crate) fn timeout_seconds(id: CommandId) -> u32 {
    use CommandId as C;
    match id {
        C::SanitizeOverwrite | C::SanitizeBlockErase => 24 * 60 * 60,
        C::ExtendedCopyLid1 | C::WriteSame10 | C::WriteSame16 | C::Unmap => 300,
        _ => 60,
    }
}

/// Does the command run while the logical unit is sanitized (SBC-3 4.11.2), and after that has failed?
pub(crate) fn runs_without_medium(id: CommandId) -> bool {
    use CommandId as C;
    matches!(
        id,
        C::Inquiry
            | C::RequestSense
            | C::ReportLuns
            | C::LogSense
            | C::ReportSupportedOperationCodes
            | C::ReportSupportedTaskManagementFunctions
            | C::ReportTargetPortGroups
            | C::PersistentReserveInReadKeys
            | C::PersistentReserveInReadReservation
            | C::PersistentReserveInReportCapabilities
            | C::PersistentReserveInReadFullStatus
    )
}

/// Whether the command may run while the logical unit is not ready for this reason.
pub(crate) fn runs_while(id: CommandId, condition: &Condition) -> bool {
    // SBC-3 4.11.4: after a failure SANITIZE itself is the way out.
    let is_way_out =
        condition.sanitize_progress().is_none() && id.descriptor().operation_code == 0x48;
    runs_without_medium(id) || is_way_out
}

/// INQUIRY, REPORT LUNS and REQUEST SENSE neither end with a unit attention condition nor, but as each says, clear
/// one (SAM-5 5.14.1).
pub(crate) fn ignores_unit_attention(id: CommandId) -> bool {
    use CommandId as C;
    matches!(id, C::Inquiry | C::ReportLuns | C::RequestSense)
}

/// Commands that change what others may do or see, without writing the medium: an initiator with a read-only grant
/// may not send them. (A reader that could reserve would be able to stop the writers.)
pub(crate) fn needs_write_grant(id: CommandId) -> bool {
    use CommandId as C;
    super::is_persistent_reserve_out(id)
        || matches!(
            id,
            C::Reserve6
                | C::Reserve10
                | C::ModeSelect6
                | C::ModeSelect10
                | C::PreventAllowMediumRemoval
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_writes_the_medium_needs_a_ready_logical_unit() {
        for command in COMMANDS {
            let writes = crate::access::row(command.id, &[]).writes_medium();
            assert!(
                !writes || !runs_without_medium(command.id),
                "{}",
                command.name
            );
        }
    }
}
