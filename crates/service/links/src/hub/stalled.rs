//! The order in which the links of another computer are tried.
//!
//! A link that drops large packets still completes the handshake, so it would win every time. The connection of a disk
//! notices the stall first, if it uses that link. Otherwise a standby's request times out.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;

use crate::identity::Fingerprint;

/// How many links of one computer are remembered. Each connection that a witness offers has a new address.
const REMEMBERED: usize = 32;

/// For each computer, the links that have stalled. The latest is last.
#[derive(Default)]
pub(super) struct Stalled(Mutex<BTreeMap<Fingerprint, Vec<SocketAddr>>>);

impl Stalled {
    /// `link` was silent while the computer answered on another one.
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

    /// Returns to the operator's order.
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
