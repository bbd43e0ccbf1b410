//! The peers, and the heartbeats that show which of them this member can reach.
//!
//! A heartbeat carries the sender's clock, and echoes the last clock that the sender received from each peer. A link is up while
//! the peer has echoed a clock that is younger than the timeout. So a link must work in both directions, and a replayed datagram
//! cannot keep it up.

use std::net::SocketAddr;

use uuid::Uuid;

use super::{Event, Heartbeat, Node, Output, State};
use crate::mailbox::{MemberSlot, Status};
use crate::slots::SlotSet;

/// What the node knows about another member.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// The boot that wrote the peer's slot. Heartbeats of any other boot are ignored.
    incarnation: Option<Uuid>,
    /// The heartbeat in the peer's slot.
    slot_beat: u64,
    addresses: Vec<SocketAddr>,
    /// The last accepted heartbeat, and when it arrived.
    last: Option<(Heartbeat, u64)>,
    /// The newest of this node's counters that the peer has echoed.
    echoed: Option<u64>,
    /// The link was up when the links were last updated.
    pub linked: bool,
    /// The peer has been in this member's group with a key, so its absence is a failure.
    pub has_joined: bool,
    /// The peer has stopped cleanly.
    pub has_left: bool,
    /// While the peer is missing: when the node may claim against it.
    pub claim_at_ms: Option<u64>,
    /// Since when the node has watched the peer have neither a link nor a new heartbeat in its slot.
    pub silent_since_ms: Option<u64>,
}

impl Peer {
    pub fn last_heartbeat(&self) -> Option<&Heartbeat> {
        self.last.as_ref().map(|(heartbeat, _)| heartbeat)
    }

    pub fn slot_was_read(&self) -> bool {
        self.incarnation.is_some()
    }

    pub fn apply_slot(&mut self, now_ms: u64, written: MemberSlot) {
        let is_new_boot = self.incarnation != Some(written.incarnation);
        if is_new_boot || self.slot_beat != written.beat {
            self.silent_since_ms = Some(now_ms);
        }
        if is_new_boot {
            self.incarnation = Some(written.incarnation);
            self.last = None;
            self.echoed = None;
            self.has_left = false;
        }
        self.slot_beat = written.beat;
        self.addresses = written.addresses;
        if written.status == Status::Left {
            self.has_left = true;
            self.has_joined = false;
        }
    }

    /// Drops the link to a peer that has left or was fenced. Its absence is no failure.
    pub fn disconnect(&mut self) {
        self.has_joined = false;
        self.echoed = None;
    }

    fn has_recent_echo(&self, now_ms: u64, timeout_ms: u64) -> bool {
        self.echoed
            .is_some_and(|echoed| now_ms.saturating_sub(echoed) < timeout_ms)
    }

    fn counter_to_echo(&self, now_ms: u64, timeout_ms: u64) -> Option<u64> {
        let (heartbeat, arrived_ms) = self.last.as_ref()?;
        (now_ms.saturating_sub(*arrived_ms) < timeout_ms).then_some(heartbeat.counter)
    }
}

/// When the node announces itself, with a heartbeat to each peer and a write of its slot.
#[derive(Clone, Debug)]
pub(super) struct Sender {
    /// The counter of the last heartbeat.
    counter: u64,
    last_ms: u64,
    next_ms: u64,
}

impl Sender {
    pub fn new(now_ms: u64) -> Self {
        Self {
            counter: now_ms,
            last_ms: 0,
            next_ms: now_ms,
        }
    }

    pub fn next_ms(&self) -> u64 {
        self.next_ms
    }

    pub fn send_at(&mut self, at_ms: u64) {
        self.next_ms = at_ms;
    }
}

impl Node {
    /// Takes a heartbeat that the driver has authenticated.
    pub fn handle_heartbeat(&mut self, now_ms: u64, heartbeat: Heartbeat) {
        self.set_time(now_ms);
        let (own, epoch) = (self.slot(), self.epoch());
        let Some(peer) = self.peers.get_mut(&heartbeat.from) else {
            return;
        };
        if heartbeat.domain != self.settings.domain {
            return;
        }
        if peer.incarnation != Some(heartbeat.incarnation) {
            // The peer may have rebooted. Its slot says which boot is current.
            return self.mailbox.want_slot(heartbeat.from, self.now_ms);
        }
        if peer
            .last_heartbeat()
            .is_some_and(|last| last.counter >= heartbeat.counter)
        {
            return;
        }
        if let Some((_, echo)) = heartbeat.echoes.iter().find(|(slot, _)| *slot == own)
            && *echo <= self.sender.counter
        {
            peer.echoed = peer.echoed.max(Some(*echo));
        }
        let report = |sent: &Heartbeat| (sent.links, sent.group, sent.view, sent.storage);
        let has_changed = peer.last_heartbeat().map(report) != Some(report(&heartbeat))
            || peer.has_left != heartbeat.leaving
            || peer.linked != peer.has_recent_echo(self.now_ms, self.settings.timeout_ms);
        peer.has_left = heartbeat.leaving;
        if heartbeat.leaving {
            peer.disconnect();
        }
        self.group.note_view(heartbeat.view);
        if heartbeat.epoch > epoch {
            self.mailbox.read_at(self.now_ms);
        }
        peer.last = Some((heartbeat, self.now_ms));
        if has_changed {
            self.advance();
        }
    }

    /// The peers to which a link is up.
    pub fn links(&self) -> SlotSet {
        self.peers_where(|_, peer| peer.linked)
    }

    /// The addresses at which a member receives heartbeats, according to its slot.
    pub fn addresses(&self, slot: u16) -> &[SocketAddr] {
        self.peers
            .get(&slot)
            .map_or(&[], |peer| peer.addresses.as_slice())
    }

    pub(super) fn peers_where(&self, test: impl Fn(u16, &Peer) -> bool) -> SlotSet {
        let peers = self.peers.iter().filter(|(slot, peer)| test(**slot, peer));
        peers.map(|(slot, _)| *slot).collect()
    }

    pub(super) fn update_links(&mut self) {
        let mut changes = Vec::new();
        for (&slot, peer) in &mut self.peers {
            let linked = peer.has_recent_echo(self.now_ms, self.settings.timeout_ms);
            if linked == peer.linked {
                continue;
            }
            peer.linked = linked;
            changes.push(match linked {
                true => Event::LinkUp { slot },
                false => Event::LinkDown {
                    slot,
                    left: peer.has_left,
                    silent_ms: peer.echoed.map_or(0, |ms| self.now_ms.saturating_sub(ms)),
                },
            });
        }
        for change in changes {
            self.log(change);
            self.announce_soon();
        }
    }

    /// Brings the next announcement forward. Changes within a fifth of an interval share one announcement.
    pub(super) fn announce_soon(&mut self) {
        let soon_ms = self.sender.last_ms + self.settings.interval_ms / 5;
        self.sender.next_ms = self.sender.next_ms.min(soon_ms.max(self.now_ms));
    }

    /// Sends heartbeats and writes the slot. A fenced member only writes its slot, where it can ask to be unfenced.
    pub(super) fn announce(&mut self) {
        if self.state != State::Fenced {
            self.send_heartbeats();
        }
        self.write_slot();
        self.sender.last_ms = self.now_ms;
    }

    /// Sends a heartbeat to each peer that is not fenced.
    pub(super) fn send_heartbeats(&mut self) {
        let settings = &self.settings;
        self.sender.counter = self.now_ms.max(self.sender.counter + 1);
        let echoes = self.peers.iter().filter_map(|(slot, peer)| {
            let counter = peer.counter_to_echo(self.now_ms, settings.timeout_ms)?;
            Some((*slot, counter))
        });
        let heartbeat = Heartbeat {
            domain: settings.domain,
            from: settings.slot,
            incarnation: settings.incarnation,
            counter: self.sender.counter,
            epoch: self.epoch(),
            storage: self.mailbox.storage_answers(),
            leaving: self.state == State::Left,
            links: self.links(),
            group: self.group(),
            view: self.view(),
            echoes: echoes.collect(),
        };
        let unfenced = self.unfenced();
        for &to in self.peers.keys().filter(|slot| unfenced.contains(**slot)) {
            let heartbeat = heartbeat.clone();
            self.outputs.push_back(Output::Send { to, heartbeat });
        }
    }
}
