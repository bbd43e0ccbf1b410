//! Between NVMe's reservation commands (NVMe Base 2.1, 7.5 to 7.8) and the state machine of [`reservation`].

use reservation::{
    Action, Field, HostAction, HostId, HostRegistration, Nexus, Request, ReservationType, State,
};
use scsi::cdb::{Cdb, PersistentReserveOut, PersistentReserveOutAction as OutAction};
use sha2::{Digest, Sha256};

use crate::command::{Command, opcode};
use crate::status::Status;
use crate::wire::{array, put, u64_at};

const KEYS_BYTES: usize = 16;
const ENTRY_BYTES: usize = 64;

/// The type with NVMe's code, 1 to 6.
fn type_of(code: u8) -> Option<ReservationType> {
    ReservationType::ALL
        .get(usize::from(code).checked_sub(1)?)
        .copied()
}

fn code_of(kind: ReservationType) -> u8 {
    (1..=6)
        .find(|code| type_of(*code) == Some(kind))
        .unwrap_or(0)
}

/// The change that Reservation Register, Acquire or Release asks for. `data` has its keys.
///
/// # Errors
/// [`Status::INVALID_FIELD`].
pub fn change(command: &Command, data: &[u8]) -> Result<reservation::Command, Status> {
    let key = |at: usize| data.get(at..at + 8).map_or(0, |bytes| u64_at(bytes, 0));
    let [first, kind, _, last] = command.dword(10).to_le_bytes();
    let (action, ignores_key) = (first & 7, first & 8 != 0);
    if command.opcode() == opcode::RESERVATION_REGISTER {
        let actions = [
            HostAction::Register,
            HostAction::Unregister,
            HostAction::Replace,
        ];
        return Ok(reservation::Command::RegisterHost(HostRegistration {
            action: *actions
                .get(usize::from(action))
                .ok_or(Status::INVALID_FIELD)?,
            current_key: (!ignores_key).then(|| key(0)),
            new_key: key(8),
            aptpl: match last >> 6 {
                0 => None,
                1 => return Err(Status::INVALID_FIELD),
                set => Some(set == 3),
            },
        }));
    }
    let action = match (command.opcode(), action) {
        _ if ignores_key => return Err(Status::INVALID_FIELD),
        (opcode::RESERVATION_ACQUIRE, 0) => Action::Reserve,
        (opcode::RESERVATION_ACQUIRE, 1) => Action::Preempt,
        (opcode::RESERVATION_ACQUIRE, 2) => Action::PreemptAndAbort,
        (opcode::RESERVATION_RELEASE, 0) => Action::Release,
        (opcode::RESERVATION_RELEASE, 1) => Action::Clear,
        _ => return Err(Status::INVALID_FIELD),
    };
    Ok(reservation::Command::Request(Request {
        kind: type_of(kind).ok_or(Field::Kind),
        reservation_key: key(0),
        action_key: key(8),
        ..Request::new(action)
    }))
}

/// Checks all of a reservation command but its keys. Returns the CDB that has the same rights.
pub(crate) fn cdb(command: &Command) -> Result<Cdb, Status> {
    // Release has one key, but Linux sends room for two.
    let has_one_key = command.opcode() == opcode::RESERVATION_RELEASE && command.data_bytes() == 8;
    command.check_data(if has_one_key { 8 } else { KEYS_BYTES })?;
    Ok(cdb_of(&change(command, &[])?))
}

/// The PERSISTENT RESERVE OUT that has the same row in the access table as a change.
pub fn cdb_of(change: &reservation::Command) -> Cdb {
    let action = match change {
        reservation::Command::Request(request) => match request.action {
            Action::Reserve => OutAction::Reserve,
            Action::Release => OutAction::Release,
            Action::Clear => OutAction::Clear,
            Action::Preempt => OutAction::Preempt,
            Action::PreemptAndAbort => OutAction::PreemptAndAbort,
            _ => OutAction::Register,
        },
        _ => OutAction::Register,
    };
    Cdb::PersistentReserveOut(PersistentReserveOut {
        action,
        scope: 0,
        kind: 0,
        parameter_list_length: 0,
    })
}

/// The host identifier in a report. A SCSI registrant gets a hash of its name, ISID and target port.
fn host_id(nexus: &Nexus) -> HostId {
    nexus.initiator.host.unwrap_or_else(|| {
        let hash = Sha256::new()
            .chain_update(nexus.initiator.name.as_bytes())
            .chain_update(nexus.initiator.isid)
            .chain_update(nexus.target_port.to_le_bytes());
        array(&hash.finalize(), 0)
    })
}

/// The extended Reservation Status, cut or padded to `length_bytes`. The count of registrants is always complete.
pub fn report(state: &State, length_bytes: usize) -> Vec<u8> {
    let mut data = vec![0; ENTRY_BYTES * (1 + state.registrants.len())];
    put(&mut data, 0, state.generation.to_le_bytes());
    data[4] = state
        .reservation
        .as_ref()
        .map_or(0, |held| code_of(held.kind));
    put(
        &mut data,
        5,
        u16::try_from(state.registrants.len())
            .unwrap_or(u16::MAX)
            .to_le_bytes(),
    );
    data[9] = state.aptpl.into();
    let entries = data.chunks_exact_mut(ENTRY_BYTES).skip(1);
    for (entry, (nexus, registrant)) in entries.zip(&state.registrants) {
        put(entry, 0, crate::fabrics::ANY_CONTROLLER.to_le_bytes());
        entry[2] = state.is_holder(nexus).into();
        put(entry, 8, registrant.key.0.to_le_bytes());
        put(entry, 16, host_id(nexus));
    }
    data.resize(length_bytes, 0);
    data
}
