//! The status field of a completion (NVMe Base 2.1, 4.2.3).

use std::fmt;

use scsi::sense::{AdditionalSense, SenseKey};

/// Code, type, retry delay and Do Not Retry, without the phase tag.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Status(pub u16);

const DO_NOT_RETRY: u16 = 0x4000;
const RETRY_DELAY_SHIFT: u16 = 11;

macro_rules! statuses {
    ($($name:ident = $value:expr, $text:literal;)*) => {
        impl Status {
            $(#[doc = $text] pub const $name: Status = Status($value);)*
        }

        impl fmt::Debug for Status {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let names = [$((Self::$name, $text)),*];
                let name = names.iter().find(|(known, _)| known.code() == self.code());
                write!(f, "{} ({:#06x})", name.map_or("status", |(_, name)| name), self.0)
            }
        }
    };
}

statuses! {
    SUCCESS = 0, "Successful Completion";
    INVALID_OPCODE = 0x01 | DO_NOT_RETRY, "Invalid Command Opcode";
    INVALID_FIELD = 0x02 | DO_NOT_RETRY, "Invalid Field in Command";
    INTERNAL_ERROR = 0x06, "Internal Error";
    FAILED_FUSED = 0x09 | DO_NOT_RETRY, "Command Aborted due to Failed Fused Command";
    MISSING_FUSED = 0x0a | DO_NOT_RETRY, "Command Aborted due to Missing Fused Command";
    INVALID_NAMESPACE = 0x0b | DO_NOT_RETRY, "Invalid Namespace or Format";
    SEQUENCE_ERROR = 0x0c | DO_NOT_RETRY, "Command Sequence Error";
    DATA_LENGTH_INVALID = 0x0f | DO_NOT_RETRY, "Data SGL Length Invalid";
    SGL_TYPE_INVALID = 0x11 | DO_NOT_RETRY, "SGL Descriptor Type Invalid";
    ATOMIC_UNIT_EXCEEDED = 0x14 | DO_NOT_RETRY, "Atomic Write Unit Exceeded";
    SGL_OFFSET_INVALID = 0x16 | DO_NOT_RETRY, "SGL Offset Invalid";
    HOST_IDENTIFIER_FORMAT = 0x18 | DO_NOT_RETRY, "Host Identifier Inconsistent Format";
    KEEP_ALIVE_INVALID = 0x1a, "Keep Alive Timeout Invalid";
    PREEMPTED = 0x1b, "Command Aborted due to Preempt and Abort";
    WRITE_PROTECTED = 0x20 | DO_NOT_RETRY, "Namespace is Write Protected";
    TRANSIENT_TRANSPORT_ERROR = 0x22, "Transient Transport Error";
    LBA_OUT_OF_RANGE = 0x80 | DO_NOT_RETRY, "LBA Out of Range";
    CAPACITY_EXCEEDED = 0x81 | DO_NOT_RETRY, "Capacity Exceeded";
    NOT_READY = 0x82, "Namespace Not Ready";
    RESERVATION_CONFLICT = 0x83 | DO_NOT_RETRY, "Reservation Conflict";
    EVENT_LIMIT_EXCEEDED = 0x105 | DO_NOT_RETRY, "Asynchronous Event Request Limit Exceeded";
    INVALID_LOG_PAGE = 0x109 | DO_NOT_RETRY, "Invalid Log Page";
    NOT_SAVEABLE = 0x10d | DO_NOT_RETRY, "Feature Identifier Not Saveable";
    NOT_CHANGEABLE = 0x10e | DO_NOT_RETRY, "Feature Not Changeable";
    CONNECT_FORMAT = 0x180 | DO_NOT_RETRY, "Connect Incompatible Format";
    CONNECT_BUSY = 0x181, "Connect Controller Busy";
    CONNECT_PARAMETERS = 0x182 | DO_NOT_RETRY, "Connect Invalid Parameters";
    AUTHENTICATION_REQUIRED = 0x191 | DO_NOT_RETRY, "Authentication Required";
    WRITE_FAULT = 0x280, "Write Fault";
    READ_ERROR = 0x281, "Unrecovered Read Error";
    COMPARE_FAILURE = 0x285 | DO_NOT_RETRY, "Compare Failure";
    ACCESS_DENIED = 0x286 | DO_NOT_RETRY, "Access Denied";
}

impl Status {
    /// The type and the code, as the standard's tables list them.
    pub const fn code(self) -> u16 {
        self.0 & 0x7ff
    }

    /// The same with the retry delay of this number, 1 to 3.
    #[must_use]
    pub const fn with_delay(self, number: u16) -> Self {
        Self(self.0 | number << RETRY_DELAY_SHIFT)
    }

    /// What the outcome of a CDB is to an NVMe host.
    pub fn of_scsi(status: scsi::Status, sense: &[u8]) -> Self {
        match status {
            scsi::Status::Good => Self::SUCCESS,
            scsi::Status::ReservationConflict => Self::RESERVATION_CONFLICT,
            scsi::Status::TaskAborted => Self::PREEMPTED,
            scsi::Status::CheckCondition => {
                scsi::Sense::parse(sense).map_or(Self::INTERNAL_ERROR, Self::of_sense)
            }
            _ => Self::NOT_READY,
        }
    }

    fn of_sense(sense: scsi::Sense) -> Self {
        use AdditionalSense as A;
        match (sense.key, sense.additional) {
            (SenseKey::NotReady, _) | (_, A::PERSISTENT_RESERVATION_INFORMATION_LOST) => {
                Self::NOT_READY
            }
            // The unit went away while the command ran. The next try finds out whether it is gone for good.
            (_, A::LOGICAL_UNIT_NOT_SUPPORTED) => Self::NOT_READY,
            (_, A::LBA_OUT_OF_RANGE) => Self::LBA_OUT_OF_RANGE,
            (_, A::WRITE_PROTECTED | A::SOFTWARE_WRITE_PROTECTED) => Self::WRITE_PROTECTED,
            (_, A::SPACE_ALLOCATION_FAILED_WRITE_PROTECT) => Self::CAPACITY_EXCEEDED,
            (_, A::INSUFFICIENT_REGISTRATION_RESOURCES) => Self::INTERNAL_ERROR,
            (_, A::INVALID_COMMAND_OPERATION_CODE) => Self::INVALID_OPCODE,
            (_, A::ACCESS_DENIED_NO_ACCESS_RIGHTS) | (SenseKey::DataProtect, _) => {
                Self::ACCESS_DENIED
            }
            (_, A::UNRECOVERED_READ_ERROR) => Self::READ_ERROR,
            // A flush reports lost writes only once, so a retry would hide them.
            (SenseKey::HardwareError, A::WRITE_ERROR) => Self(Self::WRITE_FAULT.0 | DO_NOT_RETRY),
            (SenseKey::MediumError, _) => Self::WRITE_FAULT,
            (SenseKey::Miscompare, _) => Self::COMPARE_FAILURE,
            (SenseKey::IllegalRequest, _) => Self::INVALID_FIELD,
            _ => Self::INTERNAL_ERROR,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_does_not_repeat_the_flush_that_reports_lost_writes() {
        let lost = scsi::Sense::new(SenseKey::HardwareError, AdditionalSense::WRITE_ERROR);
        assert_eq!(Status::of_sense(lost), Status(0x4280));
    }
}
