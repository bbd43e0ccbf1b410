//! The decisions of `ringfence node`: which members this one can reach, and when it claims against the others.
//!
//! [`Node`] uses no sockets, files, clocks or random numbers. Its *driver* passes in the time, heartbeats and the mailbox's
//! contents, and carries out the [`Output`]s. The same inputs always give the same outputs.
//!
//! This file has the member's states. Each other subject has a module, which keeps its fields private:
//!
//! | module | question |
//! | --- | --- |
//! | `mailbox` | What does the server say? Is that current, and does the storage still answer? |
//! | `links` | With which peers do heartbeats work in both directions? |
//! | `group` | Which members can all reach each other, and do they agree on that? |
//! | `registration` | May this member register its key, and has it done so? |
//! | `race` | Which members are missing? When does this one claim, and what was the verdict? |

mod clique;
mod group;
mod heartbeat;
mod links;
mod mailbox;
mod message;
mod race;
mod registration;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::mailbox::{ServerArea, SlotClaim, Status};
use crate::slots::SlotSet;

pub use clique::best_clique;
use group::Group;
pub use heartbeat::{Heartbeat, HeartbeatError, MAX_HEARTBEAT_BYTES};
use links::{Peer, Sender};
use mailbox::Mailbox;
pub use message::{Event, Hook, LostCause, MailboxRead, Output, Settings};
use race::Races;
use registration::Registration;

/// A member's node. All times are milliseconds of a clock that never goes back within a boot, and that counts suspends.
#[derive(Clone, Debug)]
pub struct Node {
    settings: Settings,
    now_ms: u64,
    outputs: VecDeque<Output>,
    state: State,
    mailbox: Mailbox,
    sender: Sender,
    peers: BTreeMap<u16, Peer>,
    group: Group,
    registration: Registration,
    races: Races,
}

/// The state of the member.
///
/// | from | to | when |
/// | --- | --- | --- |
/// | `Starting`, `Lost` | `Member` | it has a key and no member is missing, or its group wins a race |
/// | `Starting`, `Member`, `Lost` | `Racing` | it has a key, and a member has been missing for too long |
/// | `Racing` | `Member` | its claim wins |
/// | `Racing` | its state before the race | its claim is stale or refused |
/// | `Racing` | `Lost` | its claim loses |
/// | `Member`, `Racing` | `Lost` | the storage stops answering |
/// | all but `Left` | `Lost`, `Fenced` | the server has removed it, or has fenced it |
/// | `Fenced` | `Starting` | the server has unfenced it |
/// | all but `Fenced` | `Left` | the node is stopped |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Starting,
    Member,
    Racing {
        /// The claim stays in the member's slot until the server answers it.
        claim: SlotClaim,
        before: Before,
    },
    Lost,
    Fenced,
    Left,
}

/// The state from which a race began, and which the guest's software still assumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Starting,
    Member,
    Lost,
}

impl State {
    /// The state apart from an open claim.
    fn without_claim(self) -> Self {
        match self {
            Self::Racing { before, .. } => match before {
                Before::Starting => Self::Starting,
                Before::Member => Self::Member,
                Before::Lost => Self::Lost,
            },
            other => other,
        }
    }

    /// Whether the guest's software was allowed to use the volumes. A hook must tell it when that ends.
    fn is_active(self) -> bool {
        self.without_claim() == Self::Member
    }
}

impl Node {
    /// Starts a node.
    pub fn new(settings: Settings, now_ms: u64) -> Self {
        Self {
            now_ms,
            outputs: VecDeque::new(),
            state: State::Starting,
            mailbox: Mailbox::new(settings.slot, now_ms),
            sender: Sender::new(now_ms),
            peers: BTreeMap::new(),
            group: Group::new(settings.slot, now_ms),
            registration: Registration::new(now_ms),
            races: Races::new(now_ms),
            settings,
        }
    }

    /// Advances the time. The driver must call this at [`Node::next_ms`] at the latest.
    pub fn handle_tick(&mut self, now_ms: u64) {
        self.set_time(now_ms);
        self.advance();
    }

    /// Stops the node cleanly. It tells its peers, so that they start no race. The driver then unregisters the keys.
    pub fn handle_stop(&mut self, now_ms: u64) {
        self.set_time(now_ms);
        if matches!(self.state, State::Fenced | State::Left) {
            return;
        }
        self.enter(State::Left);
        self.send_heartbeats();
        self.write_slot();
        self.advance();
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Node::handle_tick`] is due.
    pub fn next_ms(&self) -> u64 {
        let read_ms = self.mailbox.next_read_ms().unwrap_or(u64::MAX);
        self.sender.next_ms().min(read_ms)
    }

    /// The member's state, as its slot shows it.
    pub fn status(&self) -> Status {
        match self.state {
            State::Starting => Status::Starting,
            State::Member => Status::Member,
            State::Racing { .. } => Status::Racing,
            State::Lost => Status::Lost,
            State::Fenced => Status::Fenced,
            State::Left => Status::Left,
        }
    }

    /// The member's slot in the mailbox.
    pub fn slot(&self) -> u16 {
        self.settings.slot
    }

    /// Whether the member may use the volumes, as far as the node knows. The driver feeds the watchdog only while this is true.
    /// After a pause it is false until the mailbox has been read again.
    pub fn has_access(&self) -> bool {
        self.state.is_active() && self.mailbox.is_current()
    }

    /// Takes the time of an input. A jump means that the guest was paused, and it may have been fenced meanwhile.
    fn set_time(&mut self, now_ms: u64) {
        let jump_ms = now_ms.saturating_sub(self.now_ms);
        self.now_ms = self.now_ms.max(now_ms);
        if jump_ms > self.settings.timeout_ms / 2 {
            self.mailbox.expire(self.now_ms);
            self.races.restart_grace(self.now_ms);
            self.log(Event::Paused { jump_ms });
        }
    }

    /// Does everything that is due after an input.
    fn advance(&mut self) {
        if self.state == State::Left {
            self.sender.send_at(u64::MAX);
            self.mailbox.read_at(u64::MAX);
            return;
        }
        self.check_storage();
        self.read_if_due();
        let may_act = self.mailbox.is_current() && self.own_entry().is_some();
        if may_act && self.state != State::Fenced {
            self.update_links();
            self.update_group();
            self.update_view();
            self.update_missing();
            self.claim_if_due();
            self.join_if_ready();
        }
        if self.now_ms >= self.sender.next_ms() {
            if may_act {
                self.announce();
            }
            self.sender.send_at(self.now_ms + self.settings.interval_ms);
        }
    }

    /// Changes the state. A new status is announced at once.
    fn enter(&mut self, state: State) {
        let before = self.status();
        self.state = state;
        if self.status() != before {
            self.log(Event::Status(self.status()));
            self.sender.send_at(self.now_ms);
        }
    }

    /// Becomes a member without a race, when every member with access is in the group and the group has a view.
    fn join_if_ready(&mut self) {
        // A member whose fence is not proven may still be writing.
        let fences_are_proven = |server: &ServerArea| server.unproven().is_empty();
        let is_ready = matches!(self.state, State::Starting | State::Lost)
            && self.mailbox.storage_answers()
            && self.server_area().is_some_and(fences_are_proven)
            && self.missing().is_empty()
            && self.view().is_some_and(|view| view.members == self.group())
            && self.has_key(self.slot())
            && self.registration.is_confirmed();
        if !is_ready {
            return;
        }
        self.races.reset_backoff();
        if self.state == State::Lost {
            self.run_hook(Hook::Won {
                epoch: self.epoch(),
                fenced: SlotSet::EMPTY,
            });
        }
        self.enter(State::Member);
    }

    fn become_lost(&mut self, cause: LostCause) {
        self.log(Event::Lost(cause));
        if self.state.is_active() {
            let epoch = self.epoch();
            self.run_hook(Hook::Lost { cause, epoch });
        }
        self.enter(State::Lost);
    }

    fn become_fenced(&mut self, epoch: u64) {
        let hook = match self.state.without_claim() {
            State::Member if self.claim().is_some() => Some(Hook::Lost {
                cause: LostCause::Race,
                epoch,
            }),
            State::Member | State::Lost => Some(Hook::Fenced { epoch }),
            _ => None,
        };
        // A guest that has used the volumes may still have old writes queued. It must reboot before it asks for access.
        self.mailbox.ask_for_unfence(hook.is_none());
        if let Some(hook) = hook {
            self.run_hook(hook);
        }
        self.group.leave(self.settings.slot);
        for peer in self.peers.values_mut() {
            peer.linked = false;
            peer.has_joined = false;
            peer.claim_at_ms = None;
        }
        self.enter(State::Fenced);
    }

    fn become_unfenced(&mut self) {
        self.mailbox.ask_for_unfence(false);
        self.registration.start_over(self.now_ms);
        self.races.restart_grace(self.now_ms);
        self.enter(State::Starting);
    }

    fn log(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn run_hook(&mut self, hook: Hook) {
        self.outputs.push_back(Output::Hook(hook));
    }
}
