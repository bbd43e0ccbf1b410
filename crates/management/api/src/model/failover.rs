//! Servers: computers that share a pool.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;

words! {
    /// The state of a server.
    #[schemars(rename = "HeadState")]
    pub enum FailoverState {
        /// It serves the pool.
        Active => "active",
        /// It is running, and takes over when the active server fails.
        Standby => "standby",
        /// It has sent no heartbeat for some time.
        Silent => "silent",
        /// Another server took over the pool from it, and it has sent no heartbeat since.
        Fenced => "fenced",
    }
}

/// A server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Head")]
pub struct ServerStatus {
    /// Its name.
    #[serde(rename = "head")]
    pub name: String,
    /// The state of the server.
    pub state: FailoverState,
    /// Milliseconds since its last heartbeat. Null if it has sent none since the pool was opened.
    pub seen_ms: Option<u64>,
    /// Its fence methods, in the order in which they are tried.
    pub methods: Vec<String>,
    /// Milliseconds since the server that would take over verified that the fence agents for this server work. Null if no agent
    /// is needed.
    #[serde(default)]
    pub tried_ms: Option<u64>,
    /// Whether it serves the pool.
    pub serving: bool,
    /// Whether it has proven in the last 5 s that it would take over and serve every volume. For the active server: whether
    /// another server has.
    pub automatic: bool,
    /// Its IP addresses.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The features of the pool format that its version understands. A feature is used only when every server understands it.
    #[serde(default)]
    pub features: Vec<String>,
    /// Its problems: what prevents it from taking over, and how it differs from the active server.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The worst of `problems`, for programs. Omitted if no cause applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ServerCause>,
    /// The devices that a standby cannot use, by name. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unusable_devices: Vec<String>,
    /// How far its maintenance has come. It is missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<MaintenanceState>,
    /// The guests that would lose their disks if it failed, in words. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guests_at_risk: Option<String>,
}

/// What keeps a server from serving guests. A later version may add causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "HeadCause")]
pub enum ServerCause {
    /// It is active, and has no interface in the network of a pool address.
    NoInterface,
    /// It is a standby, and reaches too few devices to open the pool.
    NoMajority,
    /// No other cause applies.
    #[serde(other)]
    Other,
}

words! {
    /// How far the maintenance of a server or of the witness has come.
    pub enum MaintenanceState {
        /// It is not in maintenance.
        None => "none",
        /// The pool waits until it can go, and then lets another server take over.
        Preparing => "preparing",
        /// It may be stopped. The maintenance ends when its daemon has started again.
        Ready => "ready",
    }
}

/// Whether a server or the witness can be stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Maintenance {
    /// Its name.
    pub server: String,
    /// The state of its maintenance.
    pub state: MaintenanceState,
    /// Whether every guest would keep its disks if it were shut down now.
    pub safe: bool,
    /// Why not.
    pub obstacles: Vec<String>,
    /// Waiting cannot help, because a volume has its only copy there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_operator: bool,
    /// Only the next Keep Alive of some NVMe hosts is missing. Ask again every second, or the check begins again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checking: bool,
}
