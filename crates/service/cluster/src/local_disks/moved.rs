//! Handles computers whose addresses have changed. The new addresses come from an operator, or from the moved computer itself.

use std::net::SocketAddr;

use api::failure::Failure;
use links::{Links, Peer};

use crate::local_disks::invitation::MOST_LINKS;
use crate::local_disks::probe::Probes;

/// Records the new addresses that an operator has given for the computer `name`.
pub fn name_address(links: &Links, name: &str, to: Vec<SocketAddr>) -> Result<(), Failure> {
    let peer = links.peer(name)?;
    if peer.fingerprint == links.fingerprint()? {
        return Err(Failure::usage(format!("{name} is this computer"))
            .advise("run the command on a server that does not reach it; 'ringfence serve --link' chooses where this one listens"));
    }
    if !(1..=MOST_LINKS).contains(&to.len()) {
        return Err(Failure::usage(format!("name 1 to {MOST_LINKS} addresses")));
    }
    links.note_move(&peer, to)
}

/// Handles the announcement that the computer `known` listens at `to`. The addresses are recorded if that computer has failed its
/// latest check, and all of them are new.
pub(crate) fn announced(links: &Links, probes: &Probes, known: &Peer, to: &[SocketAddr]) {
    let is_lost = probes.of(&known.name).is_some_and(|found| !found.answers());
    if is_lost && to.iter().all(|link| !known.links.contains(link)) {
        let to = to.iter().copied().take(MOST_LINKS).collect();
        if let Err(failure) = links.note_move(known, to) {
            tracing::debug!(%failure, "a server or witness does not answer where it says that it listens");
        }
    }
}
