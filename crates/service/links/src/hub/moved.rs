//! `STATE/new-addresses.json`: the new addresses of computers that no longer answer at their links in the roster.
//!
//! Only the active server changes the roster, and no server is active while the computers cannot find each other. So each
//! computer stores these addresses itself, until the roster has new links for the computer that moved. A wrong address does no
//! harm, because the certificate of the other end is checked.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use api::failure::Failure;
use host::state_file::StateFile;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::{CONNECT, Links};
use crate::channel::{Channel, unreachable};
use crate::identity::Fingerprint;
use crate::roster::{Peer, Roster};

pub(super) const NAME: &str = "new-addresses.json";
const FILE: StateFile<Vec<Move>> =
    StateFile::new(NAME).advice("'ringfence server address' names the addresses again");

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Move {
    fingerprint: Fingerprint,
    /// The computer's links in the roster at the time of the move.
    from: Vec<SocketAddr>,
    to: Vec<SocketAddr>,
}

/// The content of the file.
pub(super) struct Moved {
    state: PathBuf,
    moves: RwLock<Vec<Move>>,
    /// Held while the file is written. It is a separate lock, so that new connections can read `moves` meanwhile.
    writing: Mutex<()>,
}

impl Moved {
    pub(super) fn load(state: &Path) -> Self {
        Self {
            state: state.to_owned(),
            moves: RwLock::new(FILE.load_or_ignore(state).unwrap_or_default()),
            writing: Mutex::default(),
        }
    }

    /// `links`, followed by the new addresses of a computer.
    pub(super) fn after(&self, links: &[SocketAddr], computer: &Fingerprint) -> Vec<SocketAddr> {
        let moves = self.moves.read();
        let own = moves.iter().filter(|it| it.fingerprint == *computer);
        let new = own.flat_map(|it| &it.to).filter(|it| !links.contains(it));
        links.iter().chain(new).copied().collect()
    }

    /// Forgets the new addresses of each computer whose links in `roster` have changed, or that is no longer in `roster`.
    pub(super) fn follow(&self, roster: &Roster) {
        let is_needed = |it: &Move| {
            roster
                .with(&it.fingerprint)
                .is_some_and(|peer| peer.links == it.from)
        };
        if let Err(failure) = self.change(|moves| moves.retain(is_needed)) {
            tracing::warn!(%failure, "old addresses of servers are still tried");
        }
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Move>)) -> Result<(), Failure> {
        let _writing = self.writing.lock();
        let mut moves = self.moves.read().clone();
        change(&mut moves);
        if moves != *self.moves.read() {
            FILE.store(&self.state, &moves)?;
            *self.moves.write() = moves;
        }
        Ok(())
    }
}

impl Links {
    /// Looks for `peer` at the addresses `to` from now on, also after a restart.
    ///
    /// # Errors
    /// `peer` answers at none of the addresses. Nothing is changed then.
    pub fn note_move(&self, peer: &Peer, to: Vec<SocketAddr>) -> Result<(), Failure> {
        Channel::dial(
            &self.started()?.identity,
            &to,
            &Default::default(),
            &peer.fingerprint,
            CONNECT,
        )
        .map_err(|error| unreachable(&peer.name, &error))?;
        self.moved.change(|moves| {
            moves.retain(|it| it.fingerprint != peer.fingerprint);
            moves.push(Move {
                fingerprint: peer.fingerprint.clone(),
                from: peer.links.clone(),
                to,
            });
        })
    }
}
