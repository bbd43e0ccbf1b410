//! HTTPS and the agent port under the pool's own CA, and what a client needs for them.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use crate::defaults::{DEFAULT_API_PORT, DEFAULT_HTTP_PORT};

/// Where the servers of a pool serve HTTPS and the agent port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HttpsOptions {
    /// The TCP port of the web UI and the API.
    pub port: u16,
    /// The TCP port for fence agents. Only the active server opens it.
    pub agent_port: u16,
    /// Further host names and addresses that each server's certificate covers.
    pub names: Vec<String>,
    /// A server listens only at its addresses in these networks, and at the pool addresses. Empty means all its addresses.
    pub networks: Vec<String>,
}

impl Default for HttpsOptions {
    fn default() -> Self {
        Self {
            port: DEFAULT_HTTP_PORT,
            agent_port: DEFAULT_API_PORT,
            names: Vec::new(),
            networks: Vec::new(),
        }
    }
}

impl HttpsOptions {
    /// The command that turns HTTPS on with these options.
    pub fn command(&self) -> advice::Command {
        advice::command!("pool https on --port {}", self.port)
            .with_option("--agent-port {}", [self.agent_port])
            .with_option("--name {}", &self.names)
            .with_option("--network {}", &self.networks)
    }
}

/// HTTPS and the agent port, with certificates from the pool's own CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Https {
    /// Whether they are turned on.
    pub on: bool,
    /// Their options, which stay while they are turned off.
    pub options: HttpsOptions,
    /// The certificate of the CA in PEM form. Null if they were never turned on.
    pub ca: Option<String>,
    /// The servers, the active one first. Empty while they are turned off.
    pub servers: Vec<HttpsServer>,
}

/// What one server serves under the pool's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HttpsServer {
    /// Its name.
    pub server: String,
    /// Where it listens for HTTPS. A pool address answers only on the active server.
    pub addresses: Vec<IpAddr>,
    /// What does not work there.
    pub problems: Vec<String>,
}

words! {
    /// A program that uses the pool from another computer.
    pub enum ClientKind {
        /// The storage plugin of a Proxmox VE cluster.
        Proxmox => "proxmox",
        /// The CSI driver of a Kubernetes cluster.
        Kubernetes => "kubernetes",
        /// The fence agent on one node of a Pacemaker cluster.
        Pacemaker => "pacemaker",
    }
}

/// What a new client needs. Only this reply has its token or its private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientSetup {
    /// Shell commands that set the client up, with a comment that says where to run them.
    pub commands: String,
    /// For Pacemaker, the command to run once when all nodes have their certificates. Otherwise null.
    pub afterwards: Option<String>,
    /// The addresses or host names that the client connects to.
    pub addresses: Vec<String>,
    /// The certificate of the pool's CA in PEM form.
    pub ca: String,
    /// The token, with the role `volumes`. Null for Pacemaker.
    pub token: Option<String>,
    /// For Pacemaker, the node's certificate in PEM form. Otherwise null.
    pub certificate: Option<String>,
    /// The private key of that certificate in PEM form.
    pub key: Option<String>,
}
