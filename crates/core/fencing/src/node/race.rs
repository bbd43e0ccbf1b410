//! When the member claims, and what it does with the server's verdict.
//!
//! A member is *missing* if it has access and is not in this member's group. If it had joined the group, the node claims against
//! it once its link has timed out and the group has settled. If it never appeared, the node first waits for the join timeout.

use uuid::Uuid;

use super::{Before, Event, Hook, LostCause, Node, State};
use crate::mailbox::{AnswerVerdict, LastVerdict, ServerArea, SlotClaim};
use crate::slots::SlotSet;

/// The delay before the next claim, after a race that nobody won. It doubles with each such race.
const FIRST_BACKOFF_MS: u64 = 5_000;
const MAX_BACKOFF_MS: u64 = 60_000;

/// What the node remembers from one race to the next. The open claim is in [`State::Racing`].
#[derive(Clone, Debug)]
pub(super) struct Races {
    grace_since_ms: u64,
    claims_made: u64,
    not_before_ms: u64,
    backoff_ms: u64,
    /// Verdicts up to this epoch run no more hooks. `None` before the first read, whose verdict is older than the node.
    handled_epoch: Option<u64>,
}

impl Races {
    pub fn new(now_ms: u64) -> Self {
        Self {
            grace_since_ms: now_ms,
            claims_made: 0,
            not_before_ms: now_ms,
            backoff_ms: FIRST_BACKOFF_MS,
            handled_epoch: None,
        }
    }

    /// Gives all peers a full timeout to appear, because this node itself could not take part until now.
    pub fn restart_grace(&mut self, now_ms: u64) {
        self.grace_since_ms = now_ms;
    }

    pub fn reset_backoff(&mut self) {
        self.backoff_ms = FIRST_BACKOFF_MS;
    }

    /// Marks the server's last verdict as handled, unless its fences are still to be proven.
    pub fn mark_verdict_handled(&mut self, server: &ServerArea) {
        let epoch = match &server.verdict {
            None => 0,
            Some(verdict) if is_proven(server, verdict) => verdict.epoch,
            Some(verdict) => verdict.epoch.saturating_sub(1),
        };
        self.handled_epoch = self.handled_epoch.max(Some(epoch));
    }
}

/// Whether all fences of a verdict are proven.
fn is_proven(server: &ServerArea, verdict: &LastVerdict) -> bool {
    server.unproven().and(verdict.fenced).is_empty()
}

impl Node {
    /// The members that have access and are not in this member's group.
    pub fn missing(&self) -> SlotSet {
        self.peers_where(|_, peer| peer.claim_at_ms.is_some())
    }

    /// The claim that the server has not answered yet.
    pub fn claim(&self) -> Option<SlotClaim> {
        match self.state {
            State::Racing { claim, .. } => Some(claim),
            _ => None,
        }
    }

    pub(super) fn update_missing(&mut self) {
        let (group, unfenced) = (self.group(), self.unfenced());
        let with_key = self.peers_where(|slot, _| self.has_key(slot));
        let settings = &self.settings;
        let grace_ms = settings.timeout_ms + 2 * settings.interval_ms;
        for (&slot, peer) in &mut self.peers {
            // A peer that never had a key is only waiting to join. It needs no fence if it disappears.
            peer.has_joined |= group.contains(slot) && with_key.contains(slot);
            let may_write = with_key.contains(slot) || peer.has_joined && !peer.has_left;
            let is_missing = may_write && unfenced.contains(slot) && !group.contains(slot);
            let wait_ms = match (peer.has_joined, peer.linked) {
                // The link has already timed out.
                (true, false) => 0,
                // The peer lacks a link to another member, or has just restarted and does not report this link yet.
                (true, true) => settings.timeout_ms,
                (false, _) => settings.join_timeout_ms,
            };
            peer.claim_at_ms = is_missing.then(|| {
                let at_ms = peer.claim_at_ms.unwrap_or(self.now_ms + wait_ms);
                at_ms.max(self.races.grace_since_ms + grace_ms)
            });
        }
    }

    /// Claims if a member has been missing for long enough. An open claim is replaced if the group has changed.
    pub(super) fn claim_if_due(&mut self) {
        if !self.mailbox.storage_answers() || !self.has_key(self.slot()) {
            return;
        }
        let deadlines = self.peers.values().filter_map(|peer| peer.claim_at_ms);
        let overdue_ms = deadlines.min().and_then(|ms| self.now_ms.checked_sub(ms));
        let is_needed = match self.claim() {
            None => overdue_ms.is_some() && self.now_ms >= self.races.not_before_ms,
            Some(claim) => claim.group != self.group(),
        };
        // The group gets half a timeout to agree. If it keeps changing, that delays the claim by one timeout at most.
        let timeout_ms = self.settings.timeout_ms;
        let has_settled = self.group_agrees()
            || self.now_ms.saturating_sub(self.group.changed_ms()) >= timeout_ms / 2
            || overdue_ms.is_some_and(|overdue_ms| overdue_ms >= timeout_ms);
        if !is_needed || !has_settled {
            return;
        }
        self.races.claims_made += 1;
        let seed = self.settings.claim_seed.as_u128();
        let claim = SlotClaim {
            id: Uuid::from_u128(seed.wrapping_add(self.races.claims_made.into())),
            epoch: self.epoch(),
            group: self.group(),
        };
        self.log(Event::Claimed(claim));
        let before = match self.state.without_claim() {
            State::Member => Before::Member,
            State::Lost => Before::Lost,
            _ => Before::Starting,
        };
        self.enter(State::Racing { claim, before });
        self.sender.send_at(self.now_ms);
    }

    /// Acts once on each race that this member's group has won, even if another member made the claim.
    pub(super) fn apply_verdict(&mut self, server: &ServerArea) {
        let Some(verdict) = &server.verdict else {
            return;
        };
        let handled = self.races.handled_epoch;
        // A member that still waits to register can be in the winning group. It has no key, so it has won no access.
        let has_joined = self.state.is_active() || self.has_key(self.slot());
        if handled.is_some_and(|handled| verdict.epoch > handled)
            && has_joined
            && is_proven(server, verdict)
            && verdict.winners.contains(self.slot())
            && !verdict.fenced.is_empty()
        {
            self.report_win(verdict.epoch, verdict.fenced);
            match &mut self.state {
                State::Racing { before, .. } => *before = Before::Member,
                _ => self.enter(State::Member),
            }
        }
    }

    /// Ends the race if the server has answered this member's claim.
    pub(super) fn apply_answer(&mut self, server: &ServerArea) {
        let State::Racing { claim, before } = self.state else {
            return;
        };
        let answer = server.answers.get(&self.slot());
        let Some(answer) = answer.filter(|answer| answer.claim == claim.id) else {
            return;
        };
        self.log(Event::Answered(answer.clone()));
        // The next claim waits for at least one interval, so that it takes this answer into account.
        let delay_ms = match answer.verdict {
            AnswerVerdict::Won | AnswerVerdict::Stale => self.settings.interval_ms,
            AnswerVerdict::Refused => 2 * self.settings.timeout_ms,
            AnswerVerdict::Lost => self.races.backoff_ms,
        };
        self.races.not_before_ms = self.now_ms + delay_ms;
        match answer.verdict {
            AnswerVerdict::Won => {
                // An absent peer without a key is no reason for another race.
                let with_key = self.peers_where(|slot, _| self.has_key(slot));
                for (&slot, peer) in &mut self.peers {
                    peer.has_joined &= with_key.contains(slot) || claim.group.contains(slot);
                }
                let is_new = Some(answer.epoch) > self.races.handled_epoch;
                if before != Before::Member || is_new && !answer.fenced.is_empty() {
                    self.report_win(answer.epoch, answer.fenced);
                }
                self.enter(State::Member);
            }
            AnswerVerdict::Lost => {
                self.races.backoff_ms = (self.races.backoff_ms * 2).min(MAX_BACKOFF_MS);
                self.become_lost(LostCause::Race);
            }
            AnswerVerdict::Stale | AnswerVerdict::Refused => self.enter(self.state.without_claim()),
        }
    }

    fn report_win(&mut self, epoch: u64, fenced: SlotSet) {
        self.races.handled_epoch = self.races.handled_epoch.max(Some(epoch));
        self.races.reset_backoff();
        self.run_hook(Hook::Won { epoch, fenced });
    }
}
