//! Translating between SCSI and the state machine in [`reservation`]: commands, status, sense data, unit attentions and
//! parameter data. The rights of commands are in [`crate::access`].

use reservation::{
    Action, Command, Field, Identity, InitiatorPort, Move, Nexus, Notice, Reject, ReservationType,
    State, report,
};
use scsi::Sense;
use scsi::cdb::{
    PersistentReserveInAction, PersistentReserveOut, PersistentReserveOutAction as OutAction,
};
use scsi::pr::{
    Capabilities, FullStatus, LU_SCOPE, OutParameters, ReservationDescriptor, TransportId,
    encode_full_status, encode_keys, encode_reservation,
};
use scsi::sense::{AdditionalSense, SenseKey};
use scsi::unit_attention::UnitAttention;

use crate::response::Failure;

/// ALLOW COMMANDS 100b: TEST UNIT READY and RECEIVE COPY RESULTS pass Write Exclusive and Exclusive Access; MODE
/// SENSE, READ ATTRIBUTE, READ BUFFER, RECEIVE DIAGNOSTIC RESULTS, REPORT SUPPORTED OPERATION CODES, REPORT SUPPORTED
/// TASK MANAGEMENT FUNCTIONS and READ DEFECT DATA pass Write Exclusive. The tests hold this against the access table.
pub(crate) const ALLOW_COMMANDS: u8 = 0b100;

/// Translates a PERSISTENT RESERVE OUT and its parameter list. `identity` says what counts as one registrant.
pub(crate) fn command(
    cdb: &PersistentReserveOut,
    parameters: OutParameters,
    identity: Identity,
) -> Result<Command, Failure> {
    let basic = match parameters {
        OutParameters::Basic(basic) => basic,
        OutParameters::RegisterAndMove(list) => {
            return Ok(Command::Move(Move {
                reservation_key: list.reservation_key,
                action_key: list.service_action_reservation_key,
                unregister: list.unregister,
                aptpl: list.aptpl,
                destination: Nexus {
                    initiator: initiator_port(&list.transport_id, 24, identity)?,
                    target_port: list.relative_target_port,
                },
            }));
        }
    };
    let action = match cdb.action {
        OutAction::Register => Action::Register,
        OutAction::Reserve => Action::Reserve,
        OutAction::Release => Action::Release,
        OutAction::Clear => Action::Clear,
        OutAction::Preempt => Action::Preempt,
        OutAction::PreemptAndAbort => Action::PreemptAndAbort,
        OutAction::RegisterAndIgnoreExistingKey => Action::RegisterAndIgnoreExistingKey,
        OutAction::ReplaceLostReservation => Action::ReplaceLostReservation,
        // Its parameter list is of the other form.
        OutAction::RegisterAndMove => return Err(Sense::parameter_list_length_error().into()),
    };
    let kind = match cdb.scope {
        LU_SCOPE => ReservationType::from_code(cdb.kind).ok_or(Field::Kind),
        _ => Err(Field::Scope),
    };
    let ports = || {
        let ids = basic.transport_ids.iter();
        ids.map(|id| initiator_port(id, 28, identity)).collect()
    };
    Ok(Command::Request(reservation::Request {
        action,
        kind,
        reservation_key: basic.reservation_key,
        action_key: basic.service_action_reservation_key,
        all_target_ports: basic.all_tg_pt,
        aptpl: basic.aptpl,
        specified_initiator_ports: basic.spec_i_pt.then(ports).transpose()?,
    }))
}

/// The initiator port that a TransportID names; `offset` is where its list begins, for the field pointer.
fn initiator_port(
    id: &TransportId,
    offset: u16,
    identity: Identity,
) -> Result<InitiatorPort, Failure> {
    // Without ISID it names a device, not a port (SPC-4 7.6.4.6, TPID FORMAT 00b).
    let isid = match (id.isid, identity) {
        (Some(isid), _) => isid,
        (None, Identity::Initiator) => [0; 6],
        (None, Identity::Session) => {
            return Err(Sense::invalid_field_in_parameter_list(offset, None).into());
        }
    };
    Ok(InitiatorPort {
        name: id.name.as_str().into(),
        isid,
        host: None,
    })
}

impl From<Reject> for Failure {
    fn from(reject: Reject) -> Self {
        let sense = match reject {
            Reject::ReservationConflict => return Self::Conflict,
            Reject::Invalid(field) => invalid(field),
            Reject::InvalidRelease => Sense::invalid_release(),
            Reject::InsufficientRegistrationResources => {
                Sense::insufficient_registration_resources()
            }
            Reject::ReservationInformationLost => Sense::new(
                SenseKey::DataProtect,
                AdditionalSense::PERSISTENT_RESERVATION_INFORMATION_LOST,
            ),
        };
        Self::Check(sense)
    }
}

/// Points to a field of PERSISTENT RESERVE OUT: in the CDB, in the basic parameter list, or in that of REGISTER AND MOVE.
fn invalid(field: Field) -> Sense {
    let in_list = Sense::invalid_field_in_parameter_list;
    match field {
        Field::Action => Sense::invalid_field_in_cdb(1, Some(4)),
        Field::Scope => Sense::invalid_field_in_cdb(2, Some(7)),
        Field::Kind => Sense::invalid_field_in_cdb(2, Some(3)),
        Field::ReservationKey => in_list(0, None),
        Field::ActionKey => in_list(8, None),
        Field::SpecifiedInitiatorPorts => in_list(20, Some(3)),
        Field::AllTargetPorts => in_list(20, Some(2)),
        Field::SpecifiedInitiatorPort => in_list(28, None),
        Field::DestinationTargetPort => in_list(18, None),
        Field::DestinationInitiatorPort => in_list(24, None),
    }
}

/// The unit attention condition for a notice.
pub(crate) const fn attention(notice: Notice) -> UnitAttention {
    match notice {
        Notice::ReservationsPreempted => UnitAttention::ReservationsPreempted,
        Notice::ReservationsReleased => UnitAttention::ReservationsReleased,
        Notice::RegistrationsPreempted => UnitAttention::RegistrationsPreempted,
    }
}

/// The notice that a unit attention condition stands for, if it is about reservations.
pub(crate) const fn notice(attention: UnitAttention) -> Option<Notice> {
    match attention {
        UnitAttention::ReservationsPreempted => Some(Notice::ReservationsPreempted),
        UnitAttention::ReservationsReleased => Some(Notice::ReservationsReleased),
        UnitAttention::RegistrationsPreempted => Some(Notice::RegistrationsPreempted),
        _ => None,
    }
}

/// Parameter data of PERSISTENT RESERVE IN, of a logical unit that is reached through these target ports.
pub(crate) fn parameter_data(
    action: PersistentReserveInAction,
    state: &State,
    target_ports: &[u16],
) -> Vec<u8> {
    match action {
        PersistentReserveInAction::ReadKeys => {
            let keys = report::read_keys(state);
            let list: Vec<u64> = keys.keys.iter().map(|key| key.0).collect();
            encode_keys(keys.generation, &list)
        }
        PersistentReserveInAction::ReadReservation => {
            let held = report::read_reservation(state);
            let descriptor = held.reservation.map(|(kind, key)| ReservationDescriptor {
                key: key.0,
                scope: LU_SCOPE,
                kind: kind.code(),
            });
            encode_reservation(held.generation, descriptor)
        }
        PersistentReserveInAction::ReportCapabilities => {
            let mut types = [false; 9];
            for kind in ReservationType::ALL {
                types[usize::from(kind.code())] = true;
            }
            Capabilities {
                replace_lost_reservation: true,
                compatible_reservation_handling: true,
                specify_initiator_ports: true,
                all_target_ports: true,
                persist_through_power_loss: true,
                allow_commands: ALLOW_COMMANDS,
                persist_through_power_loss_active: state.aptpl,
                types,
            }
            .encode()
        }
        PersistentReserveInAction::ReadFullStatus => {
            let status = report::read_full_status(state, target_ports);
            let list: Vec<FullStatus> = status.descriptors.iter().map(full_status).collect();
            encode_full_status(status.generation, &list)
        }
    }
}

fn full_status(descriptor: &report::FullStatus) -> FullStatus {
    FullStatus {
        key: descriptor.key.0,
        all_tg_pt: descriptor.target_port.is_none(),
        holder: descriptor.holds.map(|kind| (LU_SCOPE, kind.code())),
        relative_target_port: descriptor.target_port.unwrap_or(0),
        transport_id: TransportId {
            name: descriptor.name.to_string(),
            isid: descriptor.isid,
        },
    }
}

#[cfg(test)]
mod tests {
    use scsi::sense::SenseFormat;

    use super::*;

    /// Initiators depend on these bytes, so they must not change.
    #[test]
    fn each_refusal_keeps_its_status_and_sense_data() {
        let illegal = |asc, ascq, pointer: [u8; 3]| {
            let [flags, high, low] = pointer;
            let head = [0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0];
            [&head[..], &[asc, ascq, 0, flags, high, low]].concat()
        };
        for (reject, wanted) in [
            (
                Reject::Invalid(Field::Action),
                illegal(0x24, 0, [0xcc, 0, 1]),
            ),
            (
                Reject::Invalid(Field::Scope),
                illegal(0x24, 0, [0xcf, 0, 2]),
            ),
            (Reject::Invalid(Field::Kind), illegal(0x24, 0, [0xcb, 0, 2])),
            (
                Reject::Invalid(Field::ReservationKey),
                illegal(0x26, 0, [0x80, 0, 0]),
            ),
            (
                Reject::Invalid(Field::ActionKey),
                illegal(0x26, 0, [0x80, 0, 8]),
            ),
            (
                Reject::Invalid(Field::SpecifiedInitiatorPorts),
                illegal(0x26, 0, [0x8b, 0, 20]),
            ),
            (
                Reject::Invalid(Field::AllTargetPorts),
                illegal(0x26, 0, [0x8a, 0, 20]),
            ),
            (
                Reject::Invalid(Field::SpecifiedInitiatorPort),
                illegal(0x26, 0, [0x80, 0, 28]),
            ),
            (
                Reject::Invalid(Field::DestinationTargetPort),
                illegal(0x26, 0, [0x80, 0, 18]),
            ),
            (
                Reject::Invalid(Field::DestinationInitiatorPort),
                illegal(0x26, 0, [0x80, 0, 24]),
            ),
            (Reject::InvalidRelease, illegal(0x26, 4, [0; 3])),
            (
                Reject::InsufficientRegistrationResources,
                illegal(0x55, 4, [0; 3]),
            ),
        ] {
            let Failure::Check(sense) = reject.into() else {
                panic!("{reject}");
            };
            assert_eq!(sense.encode(SenseFormat::Fixed), wanted, "{reject}");
        }
        assert_eq!(
            Failure::from(Reject::ReservationConflict),
            Failure::Conflict
        );
        let Failure::Check(lost) = Reject::ReservationInformationLost.into() else {
            panic!();
        };
        let (key, additional) = (lost.key, lost.additional);
        assert_eq!(
            (key, additional.code, additional.qualifier),
            (SenseKey::DataProtect, 0x44, 1)
        );
    }
}
