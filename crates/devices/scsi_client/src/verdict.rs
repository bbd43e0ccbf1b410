//! What the end of a command means for who asked for it.

use std::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;

use scsi::sense::{AdditionalSense, SenseKey};
use scsi::{Sense, Status};

/// How often a command that the disk aborts by itself is tried.
const MOST_ABORTS: u32 = 20;

/// What is done now.
#[derive(Debug)]
pub enum StatusVerdict {
    /// It has succeeded.
    Done,
    /// The reason passes: once more, after this time.
    Again(Duration),
    /// The disk says no.
    Failed(io::Error),
}

/// The sense data of a command that has failed, as the cause of an [`io::Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal(pub Sense);

impl Refusal {
    /// The sense data behind an error, if the disk sent any.
    pub fn sense_of(error: &io::Error) -> Option<Sense> {
        Some(error.get_ref()?.downcast_ref::<Refusal>()?.0)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {}", self.0.key, self.0.additional)
    }
}

impl std::error::Error for Refusal {}

/// Judges a SCSI status and its sense data. `refusals` is how often the command was refused before.
pub fn judge(status: u8, sense: &[u8], refusals: u32) -> StatusVerdict {
    match Status::from_code(status) {
        Some(Status::Good) => StatusVerdict::Done,
        Some(Status::Busy | Status::TaskSetFull) => StatusVerdict::Again(Duration::from_millis(20)),
        Some(Status::TaskAborted) => StatusVerdict::Again(Duration::ZERO),
        Some(Status::ReservationConflict) => StatusVerdict::Failed(block::Taken.into()),
        Some(Status::CheckCondition) => match Sense::parse(sense) {
            Ok(sense) => by_sense(&sense, refusals),
            Err(error) => failed(
                ErrorKind::Other,
                &format!("the sense data of an error cannot be parsed: {error}"),
            ),
        },
        _ => failed(ErrorKind::Other, &format!("SCSI status {status:02x}h")),
    }
}

fn by_sense(sense: &Sense, refusals: u32) -> StatusVerdict {
    let refused = |kind| StatusVerdict::Failed(io::Error::new(kind, Refusal(*sense)));
    match sense.key {
        SenseKey::RecoveredError if !sense.deferred => StatusVerdict::Done,
        SenseKey::UnitAttention => StatusVerdict::Again(Duration::ZERO),
        // 04h: it becomes ready, or somebody has to do something there. 3Ah and others do not pass.
        SenseKey::NotReady if sense.additional.code == 0x04 => {
            StatusVerdict::Again(Duration::from_millis(250))
        }
        // Neither NO SENSE nor the report about an earlier command says that this one was carried out.
        SenseKey::AbortedCommand | SenseKey::NoSense | SenseKey::RecoveredError
            if refusals < MOST_ABORTS =>
        {
            StatusVerdict::Again(Duration::from_millis(10))
        }
        SenseKey::DataProtect
            if sense.additional == AdditionalSense::SPACE_ALLOCATION_FAILED_WRITE_PROTECT =>
        {
            refused(ErrorKind::StorageFull)
        }
        SenseKey::DataProtect => refused(ErrorKind::PermissionDenied),
        SenseKey::IllegalRequest => refused(ErrorKind::Unsupported),
        SenseKey::MediumError => refused(ErrorKind::InvalidData),
        _ => refused(ErrorKind::Other),
    }
}

fn failed(kind: ErrorKind, why: &str) -> StatusVerdict {
    StatusVerdict::Failed(io::Error::new(kind, why.to_owned()))
}

#[cfg(test)]
mod tests {
    use scsi::sense::SenseFormat;

    use super::*;

    fn said(status: Status, sense: Option<Sense>, refusals: u32) -> String {
        let sense = sense.map_or_else(Vec::new, |sense| sense.encode(SenseFormat::Fixed));
        match judge(status.code(), &sense, refusals) {
            StatusVerdict::Done => "done".into(),
            StatusVerdict::Again(after) => format!("again after {} ms", after.as_millis()),
            StatusVerdict::Failed(error) => format!("{:?}", error.kind()),
        }
    }

    #[test]
    fn what_passes_is_tried_again_and_what_does_not_is_an_error() {
        let sense = |key, additional| Some(Sense::new(key, additional));
        use AdditionalSense as A;
        use SenseKey as K;
        for (status, sense, refusals, want) in [
            (Status::Good, None, 0, "done"),
            (Status::Busy, None, 0, "again after 20 ms"),
            (Status::TaskSetFull, None, 1000, "again after 20 ms"),
            (Status::TaskAborted, None, 0, "again after 0 ms"),
            (Status::ReservationConflict, None, 0, "PermissionDenied"),
            (Status::CheckCondition, None, 0, "Other"),
            (
                Status::CheckCondition,
                sense(K::RecoveredError, A::WRITE_ERROR),
                0,
                "done",
            ),
            (
                Status::CheckCondition,
                sense(K::RecoveredError, A::WRITE_ERROR).map(|sense| Sense {
                    deferred: true,
                    ..sense
                }),
                0,
                "again after 10 ms",
            ),
            (
                Status::CheckCondition,
                sense(K::NoSense, A::WRITE_ERROR),
                20,
                "Other",
            ),
            (
                Status::CheckCondition,
                sense(K::UnitAttention, A::POWER_ON_OCCURRED),
                0,
                "again after 0 ms",
            ),
            (
                Status::CheckCondition,
                sense(K::NotReady, A::BECOMING_READY),
                99,
                "again after 250 ms",
            ),
            (
                Status::CheckCondition,
                sense(K::NotReady, A::MEDIUM_NOT_PRESENT),
                0,
                "Other",
            ),
            (
                Status::CheckCondition,
                sense(K::AbortedCommand, A::DATA_PHASE_ERROR),
                0,
                "again after 10 ms",
            ),
            (
                Status::CheckCondition,
                sense(K::AbortedCommand, A::DATA_PHASE_ERROR),
                20,
                "Other",
            ),
            (
                Status::CheckCondition,
                sense(K::MediumError, A::UNRECOVERED_READ_ERROR),
                0,
                "InvalidData",
            ),
            (
                Status::CheckCondition,
                sense(K::DataProtect, A::WRITE_PROTECTED),
                0,
                "PermissionDenied",
            ),
            (
                Status::CheckCondition,
                sense(K::DataProtect, A::SPACE_ALLOCATION_FAILED_WRITE_PROTECT),
                0,
                "StorageFull",
            ),
            (
                Status::CheckCondition,
                sense(K::IllegalRequest, A::INVALID_COMMAND_OPERATION_CODE),
                0,
                "Unsupported",
            ),
        ] {
            assert_eq!(said(status, sense, refusals), want, "{status:?} {sense:?}");
        }
    }
}
