//! Which jobs run. This is a pure state machine: every call is given the time.
//!
//! - A job *wants* a place while it has work that it could do. Of those jobs, the first `limit` by [`Ticket`] hold the places.
//!   So a more urgent job takes the place of a less urgent one at once.
//! - A holder that shows no activity for its *patience* no longer wants a place.
//! - While jobs are queued, one of them gets a short *turn* in each [`TURN_EVERY`]. The turns rotate through the priorities,
//!   and through the jobs of each priority. So every job makes progress, whatever the others do or wait for.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::kind::Priority;

/// The time between the starts of two turns.
pub(crate) const TURN_EVERY: Duration = Duration::from_secs(10);
/// The length of a turn.
pub(crate) const TURN: Duration = Duration::from_secs(2);

/// A job's rank: by priority, and then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) priority: Priority,
    pub(crate) number: u64,
}

#[derive(Clone, Copy, Debug)]
struct Want {
    /// When the job was last active or got its place, whichever is later.
    since: Duration,
    patience: Duration,
}

/// The places of a pool, and the jobs that want one.
#[derive(Debug)]
pub(crate) struct Places {
    limit: usize,
    /// Counts arrivals and turns.
    count: u64,
    /// The count at each job's last turn, or at its arrival.
    job_turns: BTreeMap<Ticket, u64>,
    /// The count at each priority's last turn.
    priority_turns: BTreeMap<Priority, u64>,
    wanting: BTreeMap<Ticket, Want>,
    holders: Vec<Ticket>,
    /// The job whose turn it is, and when the turn ends.
    turn: Option<(Ticket, Duration)>,
    /// `None` while no job is queued.
    next_turn_at: Option<Duration>,
    /// The jobs that got a place since [`Places::take_granted`].
    granted: Vec<Ticket>,
}

impl Places {
    pub(crate) fn new(limit: usize) -> Places {
        Places {
            limit: limit.max(1),
            count: 0,
            job_turns: BTreeMap::new(),
            priority_turns: BTreeMap::new(),
            wanting: BTreeMap::new(),
            holders: Vec::new(),
            turn: None,
            next_turn_at: None,
            granted: Vec::new(),
        }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn set_limit(&mut self, limit: usize, now: Duration) {
        self.limit = limit.max(1);
        self.advance(now);
    }

    /// Adds a job. It does not want a place yet.
    pub(crate) fn add(&mut self, priority: Priority) -> Ticket {
        self.count += 1;
        let ticket = Ticket {
            priority,
            number: self.count,
        };
        self.job_turns.insert(ticket, self.count);
        ticket
    }

    pub(crate) fn remove(&mut self, ticket: Ticket, now: Duration) {
        self.job_turns.remove(&ticket);
        self.release(ticket, now);
    }

    /// The job is active and wants a place. It keeps the place for `patience` without another call.
    pub(crate) fn want(&mut self, ticket: Ticket, patience: Duration, now: Duration) {
        let since = now;
        self.wanting.insert(ticket, Want { since, patience });
        self.advance(now);
    }

    /// The job gives up its place, or leaves the queue.
    pub(crate) fn release(&mut self, ticket: Ticket, now: Duration) {
        self.wanting.remove(&ticket);
        self.holders.retain(|holder| *holder != ticket);
        self.advance(now);
    }

    pub(crate) fn wants(&self, ticket: Ticket) -> bool {
        self.wanting.contains_key(&ticket)
    }

    pub(crate) fn holds(&self, ticket: Ticket) -> bool {
        self.holders.contains(&ticket)
    }

    pub(crate) fn holders(&self) -> &[Ticket] {
        &self.holders
    }

    /// Whether the job would be queued if it wanted a place.
    pub(crate) fn is_outranked(&self, ticket: Ticket) -> bool {
        self.wanting.range(..ticket).nth(self.limit - 1).is_some()
    }

    pub(crate) fn take_granted(&mut self) -> Vec<Ticket> {
        std::mem::take(&mut self.granted)
    }

    /// The next time at which the holders may change without a call.
    pub(crate) fn next_change_at(&self) -> Option<Duration> {
        let wants = self.holders.iter().filter_map(|it| self.wanting.get(it));
        wants
            .map(|want| want.since + want.patience)
            .chain(self.turn.map(|(_, until)| until))
            .chain(self.next_turn_at)
            .min()
    }

    /// Lets time pass. The cost depends on the limit and not on the length of the queue, except at the start of a turn.
    pub(crate) fn advance(&mut self, now: Duration) {
        let wanting = &mut self.wanting;
        self.holders.retain(|holder| {
            let want = wanting.get(holder);
            let is_active = want.is_some_and(|want| now < want.since + want.patience);
            if !is_active {
                wanting.remove(holder);
            }
            is_active
        });
        self.turn.take_if(|(_, until)| now >= *until);
        if self.wanting.len() <= self.limit {
            self.next_turn_at = None;
        } else if now >= *self.next_turn_at.get_or_insert(now + TURN_EVERY) {
            self.start_turn(now);
        }
        let turn = self.turn.map(|(ticket, _)| ticket);
        let turn = turn.filter(|ticket| self.wants(*ticket));
        let others = self.wanting.keys().copied().filter(|it| Some(*it) != turn);
        let holders: Vec<Ticket> = turn.into_iter().chain(others).take(self.limit).collect();
        for ticket in holders.iter().filter(|it| !self.holders.contains(it)) {
            self.wanting
                .entry(*ticket)
                .and_modify(|want| want.since = now);
            self.granted.push(*ticket);
        }
        self.holders = holders;
    }

    fn start_turn(&mut self, now: Duration) {
        self.next_turn_at = Some(now + TURN_EVERY);
        let queued = self.wanting.keys().copied().skip(self.limit);
        let next = queued.min_by_key(|ticket| {
            (
                self.priority_turns.get(&ticket.priority),
                ticket.priority,
                self.job_turns.get(ticket),
            )
        });
        if let Some(ticket) = next {
            self.count += 1;
            self.priority_turns.insert(ticket.priority, self.count);
            self.job_turns.insert(ticket, self.count);
            self.turn = Some((ticket, now + TURN));
        }
    }
}

#[cfg(test)]
mod tests;
