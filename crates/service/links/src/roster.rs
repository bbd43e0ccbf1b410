//! `STATE/machines.json`: the computers of the pool. The original is in the pool's configuration, and the active server sends a
//! copy to each computer.

use std::net::SocketAddr;

use host::state_file::StateFile;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::identity::Fingerprint;

pub(crate) const FILE: StateFile<Roster> = StateFile::new("machines.json").advice("it lists the servers and the witness of the pool, and is the same on each: copy it from another server");

/// The computers of a pool. Later versions add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The pool.
    pub pool: Uuid,
    /// Grows with each change.
    pub revision: u64,
    /// Whether the connections that carry disk I/O are encrypted. All other connections between the computers always are.
    pub encrypted: bool,
    /// The computers, by name.
    #[serde(rename = "machines")]
    pub computers: Vec<Peer>,
}

/// A computer of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// The fingerprint of its certificate.
    pub fingerprint: Fingerprint,
    /// Where it listens, the preferred link first.
    pub links: Vec<SocketAddr>,
    /// Whether the operator has named these links, so that each is expected to work. If not, `links` lists every address of the
    /// computer.
    pub links_are_named: bool,
    /// It only votes, and never serves.
    pub is_witness: bool,
}

impl Roster {
    /// The computer with this name.
    pub fn named(&self, name: &str) -> Option<&Peer> {
        self.computers.iter().find(|peer| peer.name == name)
    }

    /// The computer with this certificate.
    pub fn with(&self, fingerprint: &Fingerprint) -> Option<&Peer> {
        self.computers
            .iter()
            .find(|peer| peer.fingerprint == *fingerprint)
    }

    /// Adds a computer, or replaces the one with its name.
    pub fn put(&mut self, peer: Peer) {
        self.computers.retain(|other| other.name != peer.name);
        self.computers.push(peer);
        self.computers.sort_by(|a, b| a.name.cmp(&b.name));
    }
}
