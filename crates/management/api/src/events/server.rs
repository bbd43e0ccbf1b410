//! The events of servers: computers that share a pool.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;
use super::text::after;

/// What happened among the servers.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ServerEvent {
    /// A server became a standby for the pool.
    #[display("server {server} is now a standby for the pool")]
    #[serde(rename = "head-joined")]
    ServerJoined {
        /// The server.
        #[serde(rename = "head")]
        server: String,
    },
    /// A server is no longer a standby.
    #[display("server {server} is no longer a standby")]
    #[serde(rename = "head-left")]
    ServerLeft {
        /// The server.
        #[serde(rename = "head")]
        server: String,
    },
    /// An operator removed a server that is permanently gone.
    #[display(
        "server {server} was removed{}, by {by}",
        if *declared_dead { " and declared dead" } else { "" }
    )]
    #[serde(rename = "head-removed")]
    ServerRemoved {
        /// The server.
        #[serde(rename = "head")]
        server: String,
        /// The operator declared that it is off, so it was not fenced.
        declared_dead: bool,
        /// Who removed it.
        by: Operator,
    },
    /// The active server hands the pool over, because initiators cannot reach it at a pool address.
    #[display("server {server} hands the pool over to {to}: {reason}")]
    #[serde(rename = "head-hands-over")]
    ServerHandsOver {
        /// This server.
        #[serde(rename = "head")]
        server: String,
        /// The server that takes over.
        to: String,
        /// What is wrong with the link.
        reason: String,
    },
    /// This server serves the pool now. The previous server was first blocked from the devices.
    #[display("server {server} is ACTIVE now{}", after(" in the place of ", before))]
    #[serde(rename = "head-serves")]
    ServerServes {
        /// This server.
        #[serde(rename = "head")]
        server: String,
        /// The server that served before; null if it was this server.
        before: Option<String>,
    },
    /// This server has stopped serving and stands by.
    #[display("server {server} stands by: {reason}")]
    #[serde(rename = "head-stands-by")]
    ServerStandsBy {
        /// This server.
        #[serde(rename = "head")]
        server: String,
        /// The reason.
        reason: String,
    },
    /// A fence agent powered a server off, so that another server can take over.
    #[display("server {server} is off: {proof}")]
    #[serde(rename = "head-fenced")]
    ServerFenced {
        /// The server.
        #[serde(rename = "head")]
        server: String,
        /// The proof.
        proof: String,
    },
    /// There is no proof that a server has stopped writing to the devices, so another server cannot take over.
    #[display("server {server} COULD NOT BE FENCED: {reason}")]
    #[serde(rename = "head-not-fenced")]
    ServerNotFenced {
        /// The server.
        #[serde(rename = "head")]
        server: String,
        /// The reason.
        reason: String,
    },
    /// An operator declared that a server is off.
    #[display("server {server} is off, says {by}")]
    #[serde(rename = "head-declared-dead")]
    ServerDeclaredDead {
        /// The server.
        #[serde(rename = "head")]
        server: String,
        /// Who declared it.
        by: Operator,
    },
    /// An operator chose how a server is fenced.
    #[display("server {server} is fenced by {} from now on, by {by}", methods.join(", "))]
    #[serde(rename = "head-methods-set")]
    ServerMethodsSet {
        /// The server.
        #[serde(rename = "head")]
        server: String,
        /// The methods, without the options of agents.
        methods: Vec<String>,
        /// Who chose.
        by: Operator,
    },
    /// An operator created an invitation for a server or a witness.
    #[display("an invitation for a {role} was created, by {by}")]
    #[serde(rename = "machine-invited")]
    ComputerInvited {
        /// What the invited computer becomes: `server` or `witness`.
        role: String,
        /// Who created it.
        by: Operator,
    },
    /// A server or a witness has joined the pool with an invitation.
    #[display("{computer} has joined the pool as a {role}")]
    #[serde(rename = "machine-joined")]
    ComputerJoined {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// What it is: `server` or `witness`.
        role: String,
    },
    /// An operator removed a server or a witness.
    #[display("{computer} was removed from the pool, by {by}")]
    #[serde(rename = "machine-removed")]
    ComputerRemoved {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// Who removed it.
        by: Operator,
    },
    /// A server or witness of the pool does not answer on any link.
    #[display("{computer} is UNREACHABLE: {reason}")]
    #[serde(rename = "machine-unreachable")]
    ComputerUnreachable {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// The reason.
        reason: String,
    },
    /// A server or witness that was unreachable answers again.
    #[display("{computer} answers again")]
    #[serde(rename = "machine-back")]
    ComputerBack {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
    },
    /// A server or witness does not answer on one of its links, but does on another.
    #[display("the link {address} to {computer} is DOWN")]
    LinkDown {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// The link.
        address: String,
    },
    /// A link that was down works again.
    #[display("the link {address} to {computer} works again")]
    LinkUp {
        /// The server or the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// The link.
        address: String,
    },
    /// A shutdown waits, because another server is copying data that only this one has.
    #[display("the shutdown of {computer} waits until the other copies are current")]
    ShutdownWaits {
        /// This server.
        #[serde(rename = "machine")]
        computer: String,
    },
    /// An operator wants to stop a server or the witness.
    #[display("{server} is being prepared for maintenance, by {by}")]
    MaintenanceBegun {
        /// The server or the witness.
        server: String,
        /// Who requested it.
        by: Operator,
    },
    /// A server or the witness can be stopped.
    #[display("{server} is ready for maintenance")]
    MaintenanceReady {
        /// The server or the witness.
        server: String,
    },
    /// A server or the witness is back, or an operator has cancelled its maintenance.
    #[display("the maintenance of {server} has ended{}", by.as_ref().map_or_else(String::new, |by| format!(", by {by}")))]
    MaintenanceEnded {
        /// The server or the witness.
        server: String,
        /// Who cancelled it. Missing if it has ended by itself.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        by: Option<Operator>,
    },
    /// An operator requested a switch to another server.
    #[display("server {server} is to become active, by {by}")]
    #[serde(rename = "head-switched")]
    ServerSwitched {
        /// The server that takes over.
        #[serde(rename = "head")]
        server: String,
        /// Who requested it.
        by: Operator,
    },
}
