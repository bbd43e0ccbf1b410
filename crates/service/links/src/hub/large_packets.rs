//! Finds links that drop large packets, so that a handshake passes but data does not. A stall alone does not prove that, because
//! the other end may be busy.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{CONNECT, Links};
use crate::channel::{Channel, Hello};
use crate::roster::Peer;

/// Enough padding to fill a jumbo frame.
const LARGE_BYTES: usize = 9216;
/// How many times in a row a link must lose a large request and deliver a small one before it is reported.
const LOSSES: u32 = 3;

impl Links {
    /// Returns the links of `peer` that drop large packets. Only links that the operator has named, or that have stalled, are
    /// tested. Each bad link takes about 10 s to confirm.
    pub fn dropping_large_packets(&self, peer: &Peer) -> Vec<SocketAddr> {
        let mut links = peer.links.clone();
        links.retain(|link| peer.links_are_named || self.stalled.has(&peer.fingerprint, link));
        links.retain(|link| drops_large(|bytes| self.carries(peer, *link, bytes)));
        links
    }

    /// Whether a request with `bytes` of padding is answered on `link`. `None` if no connection could be made.
    pub(crate) fn carries(&self, peer: &Peer, link: SocketAddr, bytes: usize) -> Option<bool> {
        let (identity, hello) = (&self.started.get()?.identity, Hello::Roster(self.roster()?));
        let mut channel = Channel::dial(
            identity,
            &[link],
            &Arc::default(),
            &peer.fingerprint,
            CONNECT,
        )
        .ok()?;
        channel.pad(bytes).ok()?;
        Some(channel.ask::<()>(&peer.name, &hello).is_ok())
    }
}

fn drops_large(mut carries: impl FnMut(usize) -> Option<bool>) -> bool {
    (0..LOSSES).all(|_| carries(LARGE_BYTES) == Some(false) && carries(0) == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_or_dead_computer_is_not_mistaken_for_a_wrong_mtu() {
        assert!(drops_large(|bytes| Some(bytes < 1500)));
        for answer in [None, Some(false), Some(true)] {
            assert!(!drops_large(|_| answer));
        }
        let mut busy = [false, true, false, true, true].into_iter();
        assert!(!drops_large(|_| busy.next()));
    }
}
