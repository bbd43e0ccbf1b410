//! The computers of a pool that is made of local disks.

use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;

words! {
    /// Whether a computer of the pool is a server or a witness.
    #[schemars(rename = "MachineRole")]
    pub enum ComputerRole {
        /// It is a server, and may have disks.
        Server => "server",
        /// It only votes. It holds the configuration and keys, no data, and never serves.
        Witness => "witness",
    }
}

words! {
    /// Whether a server, a witness or a link can be reached from the active server.
    pub enum Reachability {
        /// It answers.
        Online => "online",
        /// It does not answer.
        Unreachable => "unreachable",
        /// It has not been checked. A link is checked only if it was named with `--link`.
        Unknown => "unknown",
    }
}

/// A server or a witness of a pool of local disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Machine")]
pub struct Computer {
    /// Its name.
    pub name: String,
    /// What it does for the pool.
    pub role: ComputerRole,
    /// Whether it answers.
    pub state: Reachability,
    /// Why it is unreachable.
    pub reason: Option<String>,
    /// Whether it serves the pool.
    pub serving: bool,
    /// Whether it has a vote.
    pub votes: bool,
    /// Its devices, by name.
    pub devices: Vec<String>,
    /// Where it listens for the other servers, the preferred link first.
    pub links: Vec<Link>,
    /// Whether the data that it sends and receives is encrypted.
    pub encrypted: bool,
    /// Whether every volume would still be served if it failed now.
    pub survives_loss: bool,
    /// What its failure would stop. Null if nothing.
    pub at_risk: Option<String>,
    /// The cause of `at_risk`, for programs. Omitted if nothing is at risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub risk_cause: Option<RiskCause>,
    /// Whether another server is copying data that only this one has. A shutdown waits for that.
    pub resync_source: bool,
    /// How far its maintenance has come. It is missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<super::MaintenanceState>,
}

/// Why the failure of a server or a witness would stop guests. A later version may add causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RiskCause {
    /// The pool has no other server.
    OnlyServer,
    /// Too few votes would remain.
    NoMajority,
    /// A volume would lose its only current copy, or the majority of its keys.
    OnlyCopy,
    /// No other server would take over.
    NoStandby,
    /// The volumes would be served, but some guests are logged in only at this server's own address.
    GuestsAtOwnAddress,
    /// The volumes would be served, but some guests could not log in again.
    GuestsLockedOut,
    /// No other cause applies.
    #[serde(other)]
    Other,
}

/// An address at which a server or a witness listens for the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Link {
    /// The address and port.
    pub address: SocketAddr,
    /// Whether it answers there.
    pub state: Reachability,
    /// Whether the computer that answers uses this link for the disks of that one.
    #[serde(default)]
    pub in_use: bool,
    /// Whether the link keeps losing packets.
    #[serde(default)]
    pub loses_packets: bool,
    /// Whether a round trip to that server takes 0.1 s or more.
    #[serde(default)]
    pub slow: bool,
}

/// Lets one server or witness join the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The text for `server join --invitation`. It is a secret, and works once.
    pub invitation: String,
    /// What the invited computer becomes.
    pub role: ComputerRole,
    /// When it expires.
    pub expires: Timestamp,
}

/// What the recovery of a pool on one of its servers does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServerRecovery {
    /// The pool's identity.
    pub pool: String,
    /// The server that continues.
    pub server: String,
    /// The servers and witnesses that are removed.
    pub lost: Vec<String>,
    /// False for a dry run.
    pub recovered: bool,
    /// The number of the server's latest configuration. Of two servers, the one with the higher number knows more.
    pub sequence: u64,
    /// Whether the server has a majority of the votes, so that its configuration and keys are certainly the latest.
    pub has_majority: bool,
    /// The server's devices that are used.
    pub devices: Vec<String>,
    /// The server's own devices that were not found, or have failed.
    pub devices_missing: Vec<String>,
    /// The devices of the lost servers. They leave the pool.
    pub devices_lost: Vec<String>,
    /// The addresses of the pool, which stay.
    pub addresses: Vec<IpAddr>,
    /// The volumes, by name.
    pub volumes: Vec<pool_model::recovery::SurvivingVolume>,
}
