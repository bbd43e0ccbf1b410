//! Changing who is one registrant, with the registrations that there are.

use std::collections::BTreeMap;

use super::transition::Transition;
use super::{LuReservations, Step};
use crate::effects::Narrowed;
use crate::state::Identity;
use crate::state::{Nexus, Registrant};

/// Why the registrations that there are cannot be kept. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguous {
    /// Sessions of one initiator have registered different keys.
    #[error("{0} is registered with different keys through its sessions")]
    Keys(String),
    /// An initiator is registered, or has reserved the logical unit, and nobody knows which of its sessions to leave it to.
    #[error("{0} is registered with all of its sessions, or has reserved the volume")]
    Sessions(String),
    /// Some registrations were recovered, and whose they are is for their initiators to say.
    #[error("reservation information was lost, and its registrants have not all registered again")]
    Lost,
}

/// Makes `identity` what counts as one registrant.
///
/// The registrations of an initiator become one where they all have the same key; the reservation stays with it. That takes
/// nothing away from anybody. The other way there must be none.
///
/// # Errors
/// [`Ambiguous`].
pub fn identify(before: &LuReservations, identity: Identity) -> Result<Step, Ambiguous> {
    let state = &before.persistent;
    let mut transition = Transition::new(before, None);
    if state.identity != identity {
        if state.lost.is_some() {
            return Err(Ambiguous::Lost);
        }
        let named = state.registrants.keys().chain(&before.scsi2);
        let mut named = named.filter(|nexus| !nexus.is_host());
        if identity == Identity::Session
            && let Some(one) = named.next()
        {
            return Err(Ambiguous::Sessions(one.initiator.name.to_string()));
        }
        let mut merged: BTreeMap<Nexus, Registrant> = BTreeMap::new();
        for (nexus, registrant) in &state.registrants {
            let registrant = Registrant {
                all_target_ports: true,
                ..*registrant
            };
            let whole = identity.registrant_of(nexus).into_owned();
            let other = merged.insert(whole, registrant);
            if other.is_some_and(|other| other.key != registrant.key) {
                return Err(Ambiguous::Keys(nexus.initiator.name.to_string()));
            }
        }
        let after = &mut transition.after;
        let whole = |nexus: &mut Nexus| *nexus = identity.registrant_of(nexus).into_owned();
        after.scsi2.iter_mut().for_each(whole);
        let reservation = after.persistent.reservation.as_mut();
        let holder = reservation.and_then(|reservation| reservation.holder.as_mut());
        holder.into_iter().for_each(whole);
        after.persistent.identity = identity;
        after.persistent.registrants = merged;
        if state.registrants.keys().any(|nexus| !nexus.is_host()) {
            transition.count_generation();
        }
    }
    let mut step = transition.finish();
    // The nexuses that the state before names are there no more by these names, and have lost nothing.
    step.effects.narrowed = Narrowed::default();
    Ok(step)
}
