//! When the member registers its key.
//!
//! A member that registered while the network is split would start another race. The loser would reboot and do the same, without
//! end. So a member without a key first waits for every unfenced member that has one, until one of these is true:
//!
//! - There is a link to that member.
//! - The heartbeat in that member's slot has not changed for the join timeout. Its key may be left from a crash, or its guest may
//!   still be writing. Only a race settles that, and this member needs a key to start one.
//!
//! A member that already has a key waits for nobody. Its vote counts already, and all other members may be down.

use super::{Event, Node, Output};
use crate::slots::SlotSet;

#[derive(Clone, Debug)]
pub(super) struct Registration {
    key: Key,
    /// An [`Output::Register`] is outstanding.
    in_flight: bool,
    not_before_ms: u64,
    /// The version of the list of volumes for which the node has registered, or 0.
    directory_sequence: u64,
    waits_for: SlotSet,
}

/// The state of the key since the node started or was unfenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Key {
    Unregistered,
    /// Only a read with at least this ticket shows every member that registered before this one.
    Registered {
        first_ticket: u64,
    },
    /// Such a read has ended. So if two members start at the same time, at least one sees the other's key.
    Confirmed,
}

impl Registration {
    pub fn new(now_ms: u64) -> Self {
        Self {
            key: Key::Unregistered,
            in_flight: false,
            not_before_ms: now_ms,
            directory_sequence: 0,
            waits_for: SlotSet::EMPTY,
        }
    }

    pub fn is_confirmed(&self) -> bool {
        self.key == Key::Confirmed
    }

    /// Notes that a read of the mailbox has succeeded.
    pub fn note_read(&mut self, ticket: u64) {
        if matches!(self.key, Key::Registered { first_ticket } if ticket >= first_ticket) {
            self.key = Key::Confirmed;
        }
    }

    /// Forgets the key, which a fence has removed.
    pub fn start_over(&mut self, now_ms: u64) {
        self.key = Key::Unregistered;
        self.retry_at(now_ms);
    }

    fn retry_at(&mut self, at_ms: u64) {
        self.directory_sequence = 0;
        self.not_before_ms = at_ms;
    }
}

impl Node {
    /// Takes the result of an [`Output::Register`]. After a failure, the node tries again later.
    pub fn handle_registered(&mut self, now_ms: u64, succeeded: bool) {
        self.set_time(now_ms);
        let registration = &mut self.registration;
        registration.in_flight = false;
        if !succeeded {
            registration.retry_at(self.now_ms + 2 * self.settings.timeout_ms);
        } else if registration.key == Key::Unregistered {
            let first_ticket = self.mailbox.next_ticket();
            registration.key = Key::Registered { first_ticket };
        }
        self.advance();
    }

    /// The members for which this one waits before it registers its key.
    pub fn waits_for(&self) -> SlotSet {
        self.registration.waits_for
    }

    pub(super) fn register_if_due(&mut self, directory_sequence: u64) {
        if self.registration.in_flight
            || self.now_ms < self.registration.not_before_ms
            || self.registration.directory_sequence == directory_sequence
        {
            return;
        }
        let slots = self.members_to_wait_for();
        if self.registration.waits_for != slots {
            self.registration.waits_for = slots;
            self.log(Event::Waits { slots });
        }
        if slots.is_empty() {
            let all = self.registration.key == Key::Unregistered;
            self.registration.in_flight = true;
            self.registration.directory_sequence = directory_sequence;
            self.outputs.push_back(Output::Register { all });
        }
    }

    fn members_to_wait_for(&self) -> SlotSet {
        if self.registration.key != Key::Unregistered || self.has_key(self.slot()) {
            return SlotSet::EMPTY;
        }
        let limit_ms = self.settings.join_timeout_ms.max(self.settings.timeout_ms);
        let alive_without_link = self.peers_where(|slot, peer| {
            let since_ms = peer.silent_since_ms.unwrap_or(self.now_ms);
            self.has_key(slot) && !peer.linked && self.now_ms.saturating_sub(since_ms) < limit_ms
        });
        alive_without_link.and(self.unfenced())
    }
}
