//! The member's group, and the numbered view on which the group agrees.
//!
//! The group is the [`best_clique`] that includes this member. Peers that are fenced, have left or have lost their storage are
//! not in it. Its *master* is the member with the lowest slot. When all of its members report the same group, the master
//! publishes it as a view with the next number, and the others adopt that view.

use super::{Event, Heartbeat, Node, best_clique};
use crate::domain::MAX_MEMBERS;
use crate::mailbox::View;
use crate::slots::SlotSet;

/// A restarted node skips this many view numbers. It may have published views that never reached its slot.
const NUMBERS_SKIPPED: u64 = 100;

#[derive(Clone, Debug)]
pub(super) struct Group {
    members: SlotSet,
    changed_ms: u64,
    view: Option<View>,
    /// The last view, even from before a fence or a reboot. It stays in the slot, so that its number is not used again.
    last_view: Option<View>,
    /// The highest view number that the node has seen.
    highest_number: u64,
}

impl Group {
    pub fn new(own: u16, now_ms: u64) -> Self {
        Self {
            members: SlotSet::one(own),
            changed_ms: now_ms,
            view: None,
            last_view: None,
            highest_number: 0,
        }
    }

    pub fn changed_ms(&self) -> u64 {
        self.changed_ms
    }

    pub fn last_view(&self) -> Option<View> {
        self.last_view
    }

    /// Notes that the number of a view is taken.
    pub fn note_view(&mut self, view: Option<View>) {
        if let Some(view) = view {
            self.highest_number = self.highest_number.max(view.number);
        }
    }

    /// Continues after the view that an earlier run of the node left in its slot.
    pub fn continue_after(&mut self, view: Option<View>) {
        self.highest_number = self.highest_number.saturating_add(NUMBERS_SKIPPED);
        self.last_view = view;
    }

    /// Leaves the member alone in its group, and without a view.
    pub fn leave(&mut self, own: u16) {
        self.members = SlotSet::one(own);
        self.view = None;
    }
}

impl Node {
    /// The member's group, including itself.
    pub fn group(&self) -> SlotSet {
        self.group.members
    }

    /// The view that the node has adopted.
    pub fn view(&self) -> Option<View> {
        self.group.view
    }

    pub(super) fn update_group(&mut self) {
        let (own, unfenced) = (self.slot(), self.unfenced());
        let mut links = [SlotSet::EMPTY; MAX_MEMBERS];
        for (&slot, peer) in &self.peers {
            let Some(last) = peer.last_heartbeat() else {
                continue;
            };
            if peer.linked && !peer.has_left && last.storage && unfenced.contains(slot) {
                links[usize::from(own)].insert(slot);
                links[usize::from(slot)] = last.links;
            }
        }
        // Votes count first, and then the number of keys. So a member without a key never displaces one that has a key.
        let weight = |slot| {
            let entry = self.mailbox.entry(slot).filter(|entry| entry.registered);
            entry.map_or(0, |entry| u64::from(entry.votes) << 8 | 1)
        };
        let members = best_clique(own, &links, weight);
        if members != self.group.members {
            self.group.members = members;
            self.group.changed_ms = self.now_ms;
            self.announce_soon();
        }
    }

    /// Whether all other members of the group report the same group.
    pub(super) fn group_agrees(&self) -> bool {
        let others = self.group().minus(SlotSet::one(self.slot()));
        let group_of = |slot| self.last_heartbeat_of(slot).map(|last| last.group);
        others
            .iter()
            .all(|slot| group_of(slot) == Some(self.group()))
    }

    pub(super) fn update_view(&mut self) {
        let next = match self.group().first() {
            Some(master) if master != self.slot() => self.view_to_adopt(master),
            _ => self.view_to_publish(),
        };
        if let Some(view) = next {
            self.group.view = next;
            self.group.last_view = next;
            self.group.note_view(next);
            self.log(Event::View(view));
            self.announce_soon();
        }
    }

    fn view_to_adopt(&self, master: u16) -> Option<View> {
        self.last_heartbeat_of(master)?.view.filter(|view| {
            let is_newer = self.view().is_none_or(|own| view.number > own.number);
            is_newer && view.master == master && view.members == self.group()
        })
    }

    fn view_to_publish(&self) -> Option<View> {
        let (master, members) = (self.slot(), self.group());
        let is_current = self.view().is_some_and(|view| {
            let is_superseded = members
                .iter()
                .filter_map(|slot| self.last_heartbeat_of(slot)?.view)
                .any(|other| other.number >= view.number && other != view);
            view.master == master && view.members == members && !is_superseded
        });
        let is_due = !is_current && self.registration.is_confirmed() && self.group_agrees();
        is_due.then(|| View {
            number: self.group.highest_number.saturating_add(1),
            master,
            members,
        })
    }

    fn last_heartbeat_of(&self, slot: u16) -> Option<&Heartbeat> {
        self.peers.get(&slot)?.last_heartbeat()
    }
}
