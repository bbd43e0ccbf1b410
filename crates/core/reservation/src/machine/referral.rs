//! Which commands a fence domain with `--fence-on-preempt` decides (decision 33).

use std::collections::{BTreeMap, BTreeSet};

use super::Step;
use crate::command::{Action, Command, Request};
use crate::effects::Fact;
use crate::reject::{Field, Reject};
use crate::state::{Key, Nexus, State};

/// A PREEMPT AND ABORT that the volume does not carry out itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Referral {
    /// The member that the domain is to fence.
    pub member: String,
    /// The commands that have the rest of the preempt's effect, after the fence.
    pub afterwards: Vec<Command>,
}

/// Returns the referral if `step`, the result of `command`, is one member's PREEMPT AND ABORT of another member. The caller then
/// discards the step. `members` has the member of each initiator.
///
/// # Errors
/// The fence of one member would not have the command's effect, because members share a key.
pub fn referral(
    before: &State,
    members: &BTreeMap<String, String>,
    sender: &Nexus,
    command: &Command,
    step: &Step,
) -> Result<Option<Referral>, Reject> {
    let member_of = |nexus: &Nexus| members.get(&*nexus.initiator.name);
    let (Command::Request(out), Some(own)) = (command, member_of(sender)) else {
        return Ok(None);
    };
    let losers = BTreeSet::from_iter(step.effects.facts.iter().filter_map(|fact| match fact {
        Fact::Unregistered { nexus, .. } => Some(member_of(nexus)),
        _ => None,
    }));
    let other = losers.iter().flatten().find(|it| **it != own);
    let (Action::PreemptAndAbort, Some(&member)) = (out.action, other) else {
        return Ok(None);
    };
    let kind = |state: &State| state.reservation.as_ref().map(|it| it.kind);
    let changes_type = kind(before) != kind(&step.state.persistent);
    let own_key = Key(out.reservation_key);
    let with_own_key = before.registrants.values().filter(|it| it.key == own_key);
    if losers.iter().flatten().count() > 1 || changes_type && with_own_key.count() > 1 {
        return Err(Reject::Invalid(Field::ActionKey));
    }
    // The sender holds the reservation after the fence, and a holder changes the type by preempting itself. The key of a
    // reservation for all registrants is 0.
    let retype = Command::Request(Request {
        action: Action::Preempt,
        action_key: if out.action_key == 0 { 0 } else { own_key.0 },
        ..out.clone()
    });
    // An initiator that is no member has the key too, as after a reinstallation with another name. The fence leaves it its key.
    let again = losers.contains(&None).then(|| command.clone());
    // With the key 0, that command changes the type too.
    let changes_type = changes_type && (again.is_none() || out.action_key != 0);
    Ok(Some(Referral {
        member: member.clone(),
        afterwards: again
            .into_iter()
            .chain(changes_type.then_some(retype))
            .collect(),
    }))
}
