//! `STATE/machines.json`: the machines of the pool. The pool has the original, and the serving server sends it to each machine.

use std::net::SocketAddr;

use host::state_file::StateFile;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::identity::Fingerprint;

pub(crate) const FILE: StateFile<Roster> = StateFile::new("machines.json").advice("it lists the servers and the witness of the pool, and is the same on each: copy it from another server");

/// The machines of a pool. Later versions add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The pool.
    pub pool: Uuid,
    /// Grows with each change.
    pub revision: u64,
    /// Whether the data of disks is encrypted. Everything else always is.
    pub encrypted: bool,
    /// The machines, by name.
    pub machines: Vec<Peer>,
}

/// A machine of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// Of its certificate.
    pub fingerprint: Fingerprint,
    /// Where it listens, the preferred link first.
    pub links: Vec<SocketAddr>,
    /// The operator has named these links, so each is expected to work. Otherwise they are all addresses of the machine.
    pub links_are_named: bool,
    /// It only votes, and never serves.
    pub is_witness: bool,
}

impl Roster {
    /// The machine with this name.
    pub fn named(&self, name: &str) -> Option<&Peer> {
        self.machines.iter().find(|peer| peer.name == name)
    }

    /// The machine with this certificate.
    pub fn with(&self, fingerprint: &Fingerprint) -> Option<&Peer> {
        self.machines
            .iter()
            .find(|peer| peer.fingerprint == *fingerprint)
    }

    /// Adds a machine, or replaces the one with its name.
    pub fn put(&mut self, peer: Peer) {
        self.machines.retain(|other| other.name != peer.name);
        self.machines.push(peer);
        self.machines.sort_by(|a, b| a.name.cmp(&b.name));
    }
}
