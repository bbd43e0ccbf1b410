//! The order in which the links of another computer are tried.
//!
//! A link that drops large packets still completes the handshake, so it would be chosen every time. Links that have stalled are
//! therefore tried last. A stall is noticed by a disk connection that uses the link, or else when a standby's request on the link
//! times out.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;

use crate::identity::Fingerprint;

/// How many stalled links of one computer are remembered. A limit is needed, because each connection that a witness offers comes
/// from a new port, and so counts as another link.
const REMEMBERED: usize = 32;

/// For each computer, the links that have stalled. The latest is last.
#[derive(Default)]
pub(super) struct Stalled(Mutex<BTreeMap<Fingerprint, Vec<SocketAddr>>>);

impl Stalled {
    /// Records that `link` has stalled, so that it is tried last.
    pub(super) fn note(&self, computer: &Fingerprint, link: SocketAddr) {
        let mut all = self.0.lock();
        let stalled = all.entry(computer.clone()).or_default();
        stalled.retain(|it| *it != link);
        stalled.push(link);
        stalled.drain(..stalled.len().saturating_sub(REMEMBERED));
    }

    /// Whether `link` has stalled.
    pub(super) fn has(&self, computer: &Fingerprint, link: &SocketAddr) -> bool {
        self.0
            .lock()
            .get(computer)
            .is_some_and(|it| it.contains(link))
    }

    /// Forgets the stalls of `computer`, so that its links are tried in the operator's order again.
    pub(super) fn forget(&self, computer: &Fingerprint) {
        self.0.lock().remove(computer);
    }

    /// Moves the links that have stalled to the end.
    pub(super) fn last(
        &self,
        computer: &Fingerprint,
        mut links: Vec<SocketAddr>,
    ) -> Vec<SocketAddr> {
        if let Some(stalled) = self.0.lock().get(computer) {
            links.sort_by_key(|link| stalled.iter().position(|it| it == link));
        }
        links
    }
}
