//! The servers and the witness of a pool, as `ringfence server list` shows them. The client builds them from two replies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::Serialize;

use super::words::words;
use super::{Computer, ComputerRole, FailoverState, Link, Reachability, ServerStatus};

words! {
    /// The state of a server or a witness.
    pub enum ServerState {
        /// It serves the pool.
        Active => "active",
        /// It is running, and takes over when the active server fails.
        Standby => "standby",
        /// It has sent no heartbeat for some time.
        Silent => "silent",
        /// Another server took over the pool from it, and it has sent no heartbeat since.
        Fenced => "fenced",
        /// It does not answer on its links.
        Unreachable => "unreachable",
        /// It answers. It is a witness, or a server that has sent no heartbeat since it joined.
        Online => "online",
        /// It has not been checked.
        Unknown => "unknown",
    }
}

/// A server or a witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Server {
    /// Its name.
    pub name: String,
    /// Whether it is a server or a witness.
    pub role: ComputerRole,
    /// Its state.
    pub state: ServerState,
    /// `None` for a witness.
    pub failover: Option<Failover>,
    /// `None` in a pool on shared disks.
    pub local_disks: Option<LocalDisks>,
    /// How far its maintenance has come. It is missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<super::MaintenanceState>,
}

/// Whether a server would take over, and how it is fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Failover {
    /// See `automatic` in the schema `Head`.
    pub automatic: bool,
    /// See `problems` in the schema `Head`.
    pub problems: Vec<String>,
    /// See `seen_ms` in the schema `Head`.
    pub seen_ms: Option<u64>,
    /// See `methods` in the schema `Head`.
    pub methods: Vec<String>,
    /// See `tried_ms` in the schema `Head`.
    pub tried_ms: Option<u64>,
    /// See `addresses` in the schema `Head`.
    pub addresses: Vec<IpAddr>,
    /// See `features` in the schema `Head`.
    pub features: Vec<String>,
    /// See `guests_at_risk` in the schema `Head`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guests_at_risk: Option<String>,
}

/// What a server or a witness contributes to a pool of local disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct LocalDisks {
    /// See `reason` in the schema `Machine`.
    pub reason: Option<String>,
    /// See `votes` in the schema `Machine`.
    pub votes: bool,
    /// See `devices` in the schema `Machine`.
    pub devices: Vec<String>,
    /// See `links` in the schema `Machine`.
    pub links: Vec<Link>,
    /// See `encrypted` in the schema `Machine`.
    pub encrypted: bool,
    /// See `survives_loss` in the schema `Machine`.
    pub survives_loss: bool,
    /// See `at_risk` in the schema `Machine`.
    pub at_risk: Option<String>,
    /// See `resync_source` in the schema `Machine`.
    pub resync_source: bool,
}

impl Server {
    /// One entry for each name in either list, sorted by name.
    pub fn list(servers: &[ServerStatus], computers: &[Computer]) -> Vec<Self> {
        let mut both: BTreeMap<&str, (Option<&ServerStatus>, Option<&Computer>)> = BTreeMap::new();
        for server in servers {
            both.entry(&server.name).or_default().0 = Some(server);
        }
        for computer in computers {
            both.entry(&computer.name).or_default().1 = Some(computer);
        }
        let all = both.into_iter().map(|(name, (server, computer))| Self {
            name: name.to_owned(),
            role: computer.map_or(ComputerRole::Server, |it| it.role),
            state: state(server, computer),
            maintenance: server
                .and_then(|it| it.maintenance)
                .or(computer.and_then(|it| it.maintenance)),
            failover: server.cloned().map(Failover::from),
            local_disks: computer.cloned().map(LocalDisks::from),
        });
        all.collect()
    }
}

fn state(server: Option<&ServerStatus>, computer: Option<&Computer>) -> ServerState {
    match (server.map(|it| it.state), computer.map(|it| it.state)) {
        (_, Some(Reachability::Unreachable)) => ServerState::Unreachable,
        (Some(FailoverState::Active), _) => ServerState::Active,
        (Some(FailoverState::Standby), _) => ServerState::Standby,
        (Some(FailoverState::Silent), _) => ServerState::Silent,
        (Some(FailoverState::Fenced), _) => ServerState::Fenced,
        (None, _) if computer.is_some_and(|it| it.serving) => ServerState::Active,
        (None, Some(Reachability::Online)) => ServerState::Online,
        (None, Some(Reachability::Unknown) | None) => ServerState::Unknown,
    }
}

impl Failover {
    /// Whether its first problem is that some volumes would not be served. The others would be.
    pub fn would_serve_some(&self) -> bool {
        let first = self.problems.first();
        first.is_some_and(|it| it.starts_with("it would not serve volume"))
    }
}

impl From<ServerStatus> for Failover {
    fn from(server: ServerStatus) -> Self {
        Self {
            automatic: server.automatic,
            problems: server.problems,
            seen_ms: server.seen_ms,
            methods: server.methods,
            tried_ms: server.tried_ms,
            addresses: server.addresses,
            features: server.features,
            guests_at_risk: server.guests_at_risk,
        }
    }
}

impl From<Computer> for LocalDisks {
    fn from(computer: Computer) -> Self {
        Self {
            reason: computer.reason,
            votes: computer.votes,
            devices: computer.devices,
            links: computer.links,
            encrypted: computer.encrypted,
            survives_loss: computer.survives_loss,
            at_risk: computer.at_risk,
            resync_source: computer.resync_source,
        }
    }
}
