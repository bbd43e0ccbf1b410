//! The node's reads and writes of the mailbox.
//!
//! The server writes a heartbeat to its area. If that does not change for the storage timeout, the member has lost.
//! After a pause, the node does nothing until it has the result of a read that began after the pause.

use super::links::Peer;
use super::{Event, LostCause, MailboxRead, Node, Output, State};
use crate::mailbox::{MemberEntry, MemberSlot, ServerArea};
use crate::slots::SlotSet;

/// One of this many reads includes the slots of all peers.
const READS_PER_FULL_READ: u64 = 10;

/// The node's side of the mailbox.
#[derive(Clone, Debug)]
pub(super) struct Mailbox {
    /// The server's area as it was last read.
    server: Option<ServerArea>,
    freshness: Freshness,
    /// The start of the last read that showed a new heartbeat of the server.
    server_seen_ms: u64,
    storage_answers: bool,
    reads: Reads,
    /// The heartbeat in this member's slot.
    own_beat: u64,
    wants_unfence: bool,
}

/// Whether the node may act on what it has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freshness {
    Current,
    /// The node has just started, or was paused. Only a read with at least this ticket counts.
    Expired {
        first_ticket: u64,
    },
}

/// The schedule of reads.
#[derive(Clone, Debug)]
struct Reads {
    next_ticket: u64,
    next_ms: u64,
    in_flight: Option<Read>,
    last_ended_ms: u64,
    /// Every read includes these slots, until one returns them.
    wanted: SlotSet,
}

#[derive(Clone, Copy, Debug)]
struct Read {
    ticket: u64,
    began_ms: u64,
}

impl Mailbox {
    pub fn new(own: u16, now_ms: u64) -> Self {
        Self {
            server: None,
            freshness: Freshness::Expired { first_ticket: 0 },
            server_seen_ms: now_ms,
            storage_answers: true,
            reads: Reads {
                next_ticket: 0,
                next_ms: now_ms,
                in_flight: None,
                last_ended_ms: now_ms,
                wanted: SlotSet::one(own),
            },
            own_beat: 0,
            wants_unfence: false,
        }
    }

    /// The server's entry for the member in `slot`.
    pub fn entry(&self, slot: u16) -> Option<&MemberEntry> {
        self.server.as_ref()?.members.get(&slot)
    }

    pub fn is_current(&self) -> bool {
        self.freshness == Freshness::Current
    }

    pub fn storage_answers(&self) -> bool {
        self.storage_answers
    }

    pub fn next_ticket(&self) -> u64 {
        self.reads.next_ticket
    }

    /// When the next read is due. `None` while one is in flight.
    pub fn next_read_ms(&self) -> Option<u64> {
        self.reads.in_flight.is_none().then_some(self.reads.next_ms)
    }

    pub fn read_at(&mut self, at_ms: u64) {
        self.reads.next_ms = at_ms;
    }

    /// Reads a slot at once, unless it is already being asked for.
    pub fn want_slot(&mut self, slot: u16, now_ms: u64) {
        if self.reads.wanted.insert(slot) {
            self.read_at(now_ms);
        }
    }

    /// Stops trusting what was read before a pause. The pause does not count towards the storage timeout.
    pub fn expire(&mut self, now_ms: u64) {
        let first_ticket = self.next_ticket();
        self.freshness = Freshness::Expired { first_ticket };
        self.server_seen_ms = now_ms;
        self.read_at(now_ms);
    }

    pub fn ask_for_unfence(&mut self, wanted: bool) {
        self.wants_unfence = wanted;
    }

    fn end_read(&mut self, ticket: u64) -> Option<Read> {
        self.reads.in_flight.take_if(|read| read.ticket == ticket)
    }
}

impl Node {
    /// Takes the result of an [`Output::Read`].
    pub fn handle_mailbox(&mut self, now_ms: u64, ticket: u64, contents: MailboxRead) {
        self.set_time(now_ms);
        let Some(read) = self.mailbox.end_read(ticket) else {
            return;
        };
        let gap_ms = self.now_ms - self.mailbox.reads.last_ended_ms;
        self.mailbox.reads.last_ended_ms = self.now_ms;
        let began_before_pause = match self.mailbox.freshness {
            Freshness::Current => false,
            Freshness::Expired { first_ticket } => ticket < first_ticket,
        };
        if began_before_pause || self.state == State::Left {
            self.mailbox.read_at(self.now_ms);
            return self.advance();
        }
        self.note_server_beat(&contents.server, read.began_ms);
        // A peer counts as silent only for the time in which this node was reading the mailbox regularly.
        let was_watching = self.mailbox.is_current() && gap_ms <= self.settings.timeout_ms;
        if !self.mailbox.is_current() {
            self.mailbox.freshness = Freshness::Current;
            self.races.restart_grace(self.now_ms);
            self.sender.send_at(self.now_ms);
        }
        if self.mailbox.server.is_none() {
            // The first read asked for this member's slot. If the slot is not in the result, it has no valid contents.
            self.mailbox.reads.wanted.remove(self.settings.slot);
        }
        for (slot, written) in contents.slots {
            self.apply_slot(slot, written);
        }
        self.registration.note_read(ticket);
        self.apply_server_area(&contents.server, was_watching);
        self.advance();
    }

    /// Notes that an [`Output::Read`] failed.
    pub fn handle_read_failed(&mut self, now_ms: u64, ticket: u64) {
        self.set_time(now_ms);
        self.mailbox.end_read(ticket);
        self.advance();
    }

    /// The server's area as it was last read.
    pub fn server_area(&self) -> Option<&ServerArea> {
        self.mailbox.server.as_ref()
    }

    /// The time since the node last saw the server's heartbeat change.
    pub fn storage_silent_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.mailbox.server_seen_ms)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.server_area().map_or(0, |server| server.epoch)
    }

    /// The server's entry for this member. `None` if the slot is free, or belongs to another member now.
    pub(super) fn own_entry(&self) -> Option<&MemberEntry> {
        let entry = self.mailbox.entry(self.slot());
        entry.filter(|entry| entry.name == self.settings.name)
    }

    /// Whether the server says that the member in `slot` has a key on a volume.
    pub(super) fn has_key(&self, slot: u16) -> bool {
        self.mailbox
            .entry(slot)
            .is_some_and(|entry| entry.registered)
    }

    /// The members that the server has not fenced.
    pub(super) fn unfenced(&self) -> SlotSet {
        self.server_area()
            .map_or(SlotSet::EMPTY, ServerArea::unfenced)
    }

    pub(super) fn check_storage(&mut self) {
        let silent_ms = self.storage_silent_ms();
        if self.mailbox.storage_answers && silent_ms >= self.settings.storage_timeout_ms {
            self.mailbox.storage_answers = false;
            self.log(Event::StorageLost { silent_ms });
            if matches!(self.state, State::Member | State::Racing { .. }) {
                self.become_lost(LostCause::Storage);
            }
        }
    }

    pub(super) fn read_if_due(&mut self) {
        if self
            .mailbox
            .next_read_ms()
            .is_none_or(|due_ms| self.now_ms < due_ms)
        {
            return;
        }
        let ticket = self.mailbox.next_ticket();
        let is_full = ticket.is_multiple_of(READS_PER_FULL_READ);
        let peers = self.peers_where(|_, peer| is_full || !peer.linked);
        let reads = &mut self.mailbox.reads;
        let slots = reads.wanted.or(peers);
        let began_ms = self.now_ms;
        reads.next_ticket += 1;
        reads.in_flight = Some(Read { ticket, began_ms });
        reads.next_ms = began_ms + self.settings.interval_ms;
        self.outputs.push_back(Output::Read { ticket, slots });
    }

    pub(super) fn write_slot(&mut self) {
        self.mailbox.own_beat += 1;
        let slot = MemberSlot {
            member: self.settings.name.clone(),
            incarnation: self.settings.incarnation,
            beat: self.mailbox.own_beat,
            status: self.status(),
            addresses: self.settings.addresses.clone(),
            heard: self.links(),
            view: self.group.last_view(),
            claim: self.claim(),
            wants_unfence: self.mailbox.wants_unfence,
        };
        self.outputs.push_back(Output::Write(Box::new(slot)));
    }

    fn note_server_beat(&mut self, server: &ServerArea, read_began_ms: u64) {
        let beat = |server: &ServerArea| (server.incarnation, server.beat);
        if self.server_area().map(beat) == Some(beat(server)) {
            return;
        }
        self.mailbox.server_seen_ms = self.mailbox.server_seen_ms.max(read_began_ms);
        if !self.mailbox.storage_answers {
            self.mailbox.storage_answers = true;
            self.races.restart_grace(self.now_ms);
            self.log(Event::StorageBack);
        }
    }

    fn apply_slot(&mut self, slot: u16, written: MemberSlot) {
        self.mailbox.reads.wanted.remove(slot);
        self.group.note_view(written.view);
        if slot == self.slot() {
            self.mailbox.own_beat = self.mailbox.own_beat.max(written.beat);
            if self.mailbox.server.is_none() {
                self.group.continue_after(written.view);
            }
        } else if let Some(peer) = self.peers.get_mut(&slot) {
            peer.apply_slot(self.now_ms, written);
        }
    }

    fn apply_server_area(&mut self, server: &ServerArea, was_watching: bool) {
        let previous = self.mailbox.server.replace(server.clone());
        let Some(&MemberEntry {
            fenced, registered, ..
        }) = self.own_entry()
        else {
            if self.state != State::Lost {
                self.become_lost(LostCause::Removed);
            }
            return;
        };
        self.update_peers(server, previous.as_ref(), was_watching);
        // A fence and an unfence can both fall between two reads. Then the key is gone, and two epochs have passed.
        let missed_a_fence = previous.is_some_and(|previous| {
            let entry = previous.members.get(&self.slot());
            let had_key = entry.is_some_and(|entry| entry.registered);
            had_key && !registered && server.epoch >= previous.epoch.saturating_add(2)
        });
        match (self.state, fenced) {
            (State::Fenced, Some(_)) => {}
            (State::Fenced, None) => self.become_unfenced(),
            (_, Some(epoch)) => self.become_fenced(epoch),
            (_, None) if missed_a_fence => self.become_fenced(server.epoch),
            (_, None) => {}
        }
        if fenced.is_none() {
            self.apply_verdict(server);
            self.apply_answer(server);
            self.register_if_due(server.directory_sequence);
        }
        self.races.mark_verdict_handled(server);
        if self.state == State::Starting && !self.registration.is_confirmed() {
            self.races.restart_grace(self.now_ms);
        }
    }

    /// Makes the peers match the server's list of members.
    fn update_peers(
        &mut self,
        server: &ServerArea,
        previous: Option<&ServerArea>,
        was_watching: bool,
    ) {
        let own = self.slot();
        self.peers
            .retain(|slot, _| server.members.contains_key(slot));
        for (slot, entry) in server.members.iter().filter(|(slot, _)| **slot != own) {
            let before = previous.and_then(|previous| previous.members.get(slot));
            let peer = self.peers.entry(*slot).or_default();
            if before.is_some_and(|before| before.name != entry.name) {
                *peer = Peer::default();
            }
            if entry.fenced.is_some() {
                peer.disconnect();
            }
            if !peer.slot_was_read() {
                self.mailbox.reads.wanted.insert(*slot);
            }
            if peer.linked || !was_watching || peer.silent_since_ms.is_none() {
                peer.silent_since_ms = Some(self.now_ms);
            }
        }
    }
}
