//! The servers and the witness of a pool, as `ringfence server list` shows them. The client builds them from two replies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::Serialize;

use super::words::words;
use super::{FailoverState, Link, Machine, MachineRole, Reachability, ServerStatus};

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
    pub role: MachineRole,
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
    /// See [`ServerStatus::automatic`].
    pub automatic: bool,
    /// See [`ServerStatus::problems`].
    pub problems: Vec<String>,
    /// See [`ServerStatus::seen_ms`].
    pub seen_ms: Option<u64>,
    /// See [`ServerStatus::methods`].
    pub methods: Vec<String>,
    /// See [`ServerStatus::tried_ms`].
    pub tried_ms: Option<u64>,
    /// See [`ServerStatus::addresses`].
    pub addresses: Vec<IpAddr>,
    /// See [`ServerStatus::features`].
    pub features: Vec<String>,
    /// See [`ServerStatus::guests_at_risk`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guests_at_risk: Option<String>,
}

/// What a server or a witness contributes to a pool of local disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct LocalDisks {
    /// See [`Machine::reason`].
    pub reason: Option<String>,
    /// See [`Machine::votes`].
    pub votes: bool,
    /// See [`Machine::devices`].
    pub devices: Vec<String>,
    /// See [`Machine::links`].
    pub links: Vec<Link>,
    /// See [`Machine::encrypted`].
    pub encrypted: bool,
    /// See [`Machine::survives_loss`].
    pub survives_loss: bool,
    /// See [`Machine::at_risk`].
    pub at_risk: Option<String>,
    /// See [`Machine::resync_source`].
    pub resync_source: bool,
}

impl Server {
    /// One entry for each name in either list, sorted by name.
    pub fn list(servers: &[ServerStatus], machines: &[Machine]) -> Vec<Self> {
        let mut both: BTreeMap<&str, (Option<&ServerStatus>, Option<&Machine>)> = BTreeMap::new();
        for server in servers {
            both.entry(&server.name).or_default().0 = Some(server);
        }
        for machine in machines {
            both.entry(&machine.name).or_default().1 = Some(machine);
        }
        let all = both.into_iter().map(|(name, (server, machine))| Self {
            name: name.to_owned(),
            role: machine.map_or(MachineRole::Server, |it| it.role),
            state: state(server, machine),
            maintenance: server
                .and_then(|it| it.maintenance)
                .or(machine.and_then(|it| it.maintenance)),
            failover: server.cloned().map(Failover::from),
            local_disks: machine.cloned().map(LocalDisks::from),
        });
        all.collect()
    }
}

fn state(server: Option<&ServerStatus>, machine: Option<&Machine>) -> ServerState {
    match (server.map(|it| it.state), machine.map(|it| it.state)) {
        (_, Some(Reachability::Unreachable)) => ServerState::Unreachable,
        (Some(FailoverState::Active), _) => ServerState::Active,
        (Some(FailoverState::Standby), _) => ServerState::Standby,
        (Some(FailoverState::Silent), _) => ServerState::Silent,
        (Some(FailoverState::Fenced), _) => ServerState::Fenced,
        (None, _) if machine.is_some_and(|it| it.serving) => ServerState::Active,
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

impl From<Machine> for LocalDisks {
    fn from(machine: Machine) -> Self {
        Self {
            reason: machine.reason,
            votes: machine.votes,
            devices: machine.devices,
            links: machine.links,
            encrypted: machine.encrypted,
            survives_loss: machine.survives_loss,
            at_risk: machine.at_risk,
            resync_source: machine.resync_source,
        }
    }
}
