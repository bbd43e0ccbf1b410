//! Reservation Register of NVMe. It differs from SCSI's REGISTER in what it does for a host that is, or is not, registered.

use super::register;
use super::transition::Transition;
use crate::command::{Action, HostAction, HostRegistration, Request, Topology};
use crate::reject::{Field, Reject};
use crate::state::{Key, Nexus};

/// Checks the keys by NVMe's rules, and then does what REGISTER AND IGNORE EXISTING KEY does.
pub(super) fn register(
    transition: &mut Transition<'_>,
    sender: &Nexus,
    topology: &Topology<'_>,
    out: &HostRegistration,
) -> Result<(), Reject> {
    let state = &transition.before.persistent;
    let registered = state.key_of(sender);
    let new_key = match out.action {
        // To SCSI initiators, the key zero means "not registered".
        HostAction::Register if out.new_key == 0 => return Err(Reject::Invalid(Field::ActionKey)),
        HostAction::Register if registered.is_some_and(|key| key != Key(out.new_key)) => {
            return Err(Reject::ReservationConflict);
        }
        HostAction::Register | HostAction::Replace => out.new_key,
        HostAction::Unregister => 0,
    };
    if let Some(key) = out
        .current_key
        .filter(|_| out.action != HostAction::Register)
    {
        transition.authenticate(sender, key)?;
    }
    let request = Request {
        action_key: new_key,
        aptpl: out.aptpl.unwrap_or(state.aptpl),
        ..Request::new(Action::RegisterAndIgnoreExistingKey)
    };
    register::register(transition, sender, topology, &request)?;
    if registered.is_none() && new_key == 0 {
        // SCSI ignores this command. NVMe counts every one that succeeds.
        transition.set_aptpl(request.aptpl);
        transition.count_generation();
    }
    Ok(())
}
