//! The events of heads: machines that share a pool.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;
use super::text::after;

/// What happened among the heads.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum HeadEvent {
    /// A head became a standby for the pool.
    #[display("head {head} is now a standby for the pool")]
    HeadJoined {
        /// The head.
        head: String,
    },
    /// A head is no longer a standby.
    #[display("head {head} is no longer a standby")]
    HeadLeft {
        /// The head.
        head: String,
    },
    /// An operator removed a head that is permanently gone.
    #[display(
        "head {head} was removed{}, by {by}",
        if *declared_dead { " and declared dead" } else { "" }
    )]
    HeadRemoved {
        /// The head.
        head: String,
        /// The operator declared that it is off, so it was not fenced.
        declared_dead: bool,
        /// Who removed it.
        by: Operator,
    },
    /// The serving head hands the pool over, because initiators cannot reach it at a pool address.
    #[display("head {head} hands the pool over to {to}: {reason}")]
    HeadHandsOver {
        /// This head.
        head: String,
        /// The head that takes over.
        to: String,
        /// What is wrong with the link.
        reason: String,
    },
    /// This head serves the pool now. The previous head was first blocked from the devices.
    #[display(
        "head {head} SERVES the pool now{}",
        after(" in the place of ", before)
    )]
    HeadServes {
        /// This head.
        head: String,
        /// The head that served before; null if it was this head.
        before: Option<String>,
    },
    /// This head has stopped serving and stands by.
    #[display("head {head} stands by: {reason}")]
    HeadStandsBy {
        /// This head.
        head: String,
        /// The reason.
        reason: String,
    },
    /// A fence agent powered a head off, so that another head can take over.
    #[display("head {head} is off: {proof}")]
    HeadFenced {
        /// The head.
        head: String,
        /// The proof.
        proof: String,
    },
    /// There is no proof that a head has stopped writing to the devices, so another head cannot take over.
    #[display("head {head} COULD NOT BE FENCED: {reason}")]
    HeadNotFenced {
        /// The head.
        head: String,
        /// The reason.
        reason: String,
    },
    /// An operator declared that a head is off.
    #[display("head {head} is off, says {by}")]
    HeadDeclaredDead {
        /// The head.
        head: String,
        /// Who declared it.
        by: Operator,
    },
    /// An operator chose how a head is fenced.
    #[display("head {head} is fenced by {} from now on, by {by}", methods.join(", "))]
    HeadMethodsSet {
        /// The head.
        head: String,
        /// The methods, without the options of agents.
        methods: Vec<String>,
        /// Who chose.
        by: Operator,
    },
    /// An operator created an invitation for a machine.
    #[display("an invitation for a {role} was created, by {by}")]
    MachineInvited {
        /// What the machine becomes: `server` or `witness`.
        role: String,
        /// Who created it.
        by: Operator,
    },
    /// A machine has joined the pool with an invitation.
    #[display("{machine} has joined the pool as a {role}")]
    MachineJoined {
        /// The machine.
        machine: String,
        /// What it is: `server` or `witness`.
        role: String,
    },
    /// An operator removed a server or a witness.
    #[display("machine {machine} was removed, by {by}")]
    MachineRemoved {
        /// The machine.
        machine: String,
        /// Who removed it.
        by: Operator,
    },
    /// A machine of the pool does not answer on any link.
    #[display("machine {machine} is UNREACHABLE: {reason}")]
    MachineUnreachable {
        /// The machine.
        machine: String,
        /// The reason.
        reason: String,
    },
    /// A machine that was unreachable answers again.
    #[display("machine {machine} answers again")]
    MachineBack {
        /// The machine.
        machine: String,
    },
    /// A machine does not answer on one of its links, but does on another.
    #[display("the link {address} to {machine} is DOWN")]
    LinkDown {
        /// The machine.
        machine: String,
        /// The link.
        address: String,
    },
    /// A link that was down works again.
    #[display("the link {address} to {machine} works again")]
    LinkUp {
        /// The machine.
        machine: String,
        /// The link.
        address: String,
    },
    /// A shutdown waits, because another server is copying data that only this one has.
    #[display("the shutdown of {machine} waits until the other copies are current")]
    ShutdownWaits {
        /// This machine.
        machine: String,
    },
    /// An operator requested a switch to another head.
    #[display("head {head} is to serve, by {by}")]
    HeadSwitched {
        /// The head that takes over.
        head: String,
        /// Who requested it.
        by: Operator,
    },
}
