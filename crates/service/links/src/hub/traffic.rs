//! Which links the disk connections use, and the packet loss and latency of those links.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use diagnosis::packets::{Meter, Quality, Sample};
use parking_lot::Mutex;

use super::Links;
use crate::remote::Remote;
use crate::roster::Peer;

/// The connections to the disks of other computers, and their statistics, by computer name.
#[derive(Default)]
pub(super) struct Traffic {
    disks: Mutex<Vec<(String, Weak<Remote>)>>,
    /// The statistics of each link of each computer. They are kept after a connection has ended.
    meters: Mutex<BTreeMap<(String, SocketAddr), Meter>>,
}

/// The use and the quality of one link of a computer.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkUse {
    /// Whether any disk connection uses the link.
    pub is_in_use: bool,
    /// The recent packet loss and latency of the connections over the link.
    pub quality: Quality,
}

impl Traffic {
    pub(super) fn add(&self, computer: &str, remote: &Arc<Remote>) {
        let mut disks = self.disks.lock();
        disks.retain(|(_, it)| it.strong_count() > 0);
        disks.push((computer.to_owned(), Arc::downgrade(remote)));
    }

    pub(super) fn note(&self, computer: &str, link: SocketAddr, sample: Sample) {
        let (mut meters, now) = (self.meters.lock(), reactor::now());
        meters.retain(|_, it| !it.is_empty(now));
        meters
            .entry((computer.to_owned(), link))
            .or_default()
            .note(sample, now);
    }

    fn disks_of(&self, computer: &str) -> Vec<Arc<Remote>> {
        let disks = self.disks.lock();
        let own = disks.iter().filter(|it| it.0 == computer);
        own.filter_map(|it| it.1.upgrade()).collect()
    }

    fn links_in_use(&self, computer: &str) -> Vec<SocketAddr> {
        Vec::from_iter(self.disks_of(computer).iter().filter_map(|it| it.link()))
    }

    fn quality(&self, computer: &str, counts: impl Fn(&SocketAddr) -> bool) -> Quality {
        let (meters, now) = (self.meters.lock(), reactor::now());
        let own = meters
            .iter()
            .filter(|((name, link), _)| name == computer && counts(link));
        own.map(|(_, it)| it.quality(now))
            .fold(Quality::default(), Quality::worst)
    }
}

impl Links {
    /// The worst quality among the links that the disk connections to `computer` use. If they use none, all measured links count.
    pub fn quality(&self, computer: &str) -> Quality {
        let used = self.traffic.links_in_use(computer);
        self.traffic
            .quality(computer, |link| used.is_empty() || used.contains(link))
    }

    /// The [quality](Links::quality) of the links to each other computer, by its name. It is empty without local disks.
    pub fn qualities(&self) -> BTreeMap<String, Quality> {
        let (me, roster) = (self.me(), self.roster());
        let computers = roster.into_iter().flat_map(|it| it.computers);
        let others = computers.filter(|it| Some(it) != me.as_ref());
        others
            .map(|it| (it.name.clone(), self.quality(&it.name)))
            .collect()
    }

    /// The use and the quality of one link of `peer`.
    pub fn link_use(&self, peer: &Peer, link: &SocketAddr) -> LinkUse {
        // A connection that a witness has opened does not come from the port at which the witness listens. So such a connection
        // is matched to `link` by its IP address alone.
        let is_it =
            |it: &SocketAddr| it == link || it.ip() == link.ip() && !peer.links.contains(it);
        LinkUse {
            is_in_use: self.traffic.links_in_use(&peer.name).iter().any(is_it),
            quality: self.traffic.quality(&peer.name, is_it),
        }
    }

    /// Moves the connections of a computer's disks to this link, and tries it first from now on.
    pub fn use_link(&self, peer: &Peer, link: SocketAddr) {
        tracing::info!(server = peer.name, %link, "the connections of its disks move to this link");
        self.stalled.forget(&peer.fingerprint);
        self.unanswered.forget(&peer.fingerprint);
        for other in peer.links.iter().take_while(|it| **it != link) {
            self.stalled.note(&peer.fingerprint, *other);
        }
        for disk in self.traffic.disks_of(&peer.name) {
            if disk.link().is_some_and(|it| it != link) {
                disk.change_link();
            }
        }
    }
}
