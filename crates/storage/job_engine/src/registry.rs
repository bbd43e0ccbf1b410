//! The state of all jobs of a pool. The engine keeps it under one lock, and gives every call the time.

mod listing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use event_listener::Event;
use parking_lot::Mutex;
use pool_model::{JobName, PoolEvent};
use uuid::Uuid;

use crate::kind::{Priority, Rules};
use crate::model::{JobState, Settings, Spec, Stall, Status, Stopped, Subject};
use crate::pacer::{Limit, Pacer};
use crate::places::{Places, Ticket};

/// A job loses its place when it has had nothing in flight for this long, or must wait this long for its rate.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(1);
/// A job loses its place when none of its pieces has begun or ended for this long.
pub(crate) const HUNG_AFTER: Duration = Duration::from_secs(10);

/// The part of a job that its handles keep after it has left the registry.
pub(crate) struct Identity {
    pub(crate) id: Uuid,
    pub(crate) kind: JobName,
    pub(crate) volume: Uuid,
    pub(crate) ticket: Ticket,
    pub(crate) subject: Mutex<Arc<dyn Subject>>,
    /// Wakes the futures that wait for this job.
    pub(crate) changed: Event,
    pub(crate) is_announced: AtomicBool,
    pub(crate) has_ended: AtomicBool,
}

impl Identity {
    pub(crate) fn wake(&self) {
        self.changed.notify(usize::MAX);
    }

    /// What most events of a job have: the volume's name, the job's ID and its kind.
    pub(crate) fn named(&self) -> (String, Uuid, JobName) {
        (self.subject.lock().name(), self.id, self.kind)
    }
}

/// How far a stalled job is with an attempt that it was asked for. Its stall is listed only without one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    Asked,
    Running,
}

/// A registered job.
pub(crate) struct Entry {
    pub(crate) identity: Arc<Identity>,
    rate_group: Option<Uuid>,
    pub(crate) settings: Settings,
    pub(crate) pacer: Pacer,
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
    pub(crate) stall: Option<Stall>,
    /// The event of the stall was recorded.
    pub(crate) is_stall_reported: bool,
    pub(crate) retry: Option<Retry>,
    pub(crate) waits_for: Option<String>,
    pub(crate) is_cancelled: bool,
    /// Flushes and commits in progress.
    pub(crate) holds: u32,
    /// Futures that wait for a place.
    waiters: u32,
    has_run: bool,
    /// Its last request was one that never waits for a place.
    skips_queue: bool,
}

impl Entry {
    fn is_busy(&self) -> bool {
        self.pacer.in_flight() > 0 || self.holds > 0
    }

    fn patience(&self) -> Duration {
        match self.is_busy() {
            true => HUNG_AFTER,
            false => IDLE_AFTER,
        }
    }

    pub(crate) fn observe(&mut self, now: Duration) {
        let load = self.identity.subject.lock().load();
        self.pacer.observe(load, now);
    }
}

/// What a job asks for.
#[derive(Clone, Copy)]
pub(crate) enum Need {
    /// A place.
    Place,
    /// A place, and permission for a piece of this many bytes.
    Piece(u64),
    /// Permission for a piece, even if the job is paused or has no place.
    UnqueuedPiece(u64),
}

/// The answer to a [`Need`].
pub(crate) enum Answer {
    Granted,
    Stopped(Stopped),
    Paused,
    /// A piece must end first.
    Full,
    /// Ask again after this time.
    After(Duration),
    /// The job is queued. One queued job also keeps the timer for all: it asks again after this time.
    Queued(Option<Duration>),
}

pub(crate) struct Registry {
    pub(crate) places: Places,
    entries: BTreeMap<Ticket, Entry>,
    by_id: BTreeMap<Uuid, Ticket>,
    by_volume: BTreeMap<Uuid, Vec<Ticket>>,
    /// The jobs that have a future that waits for a place.
    waiting: BTreeSet<Ticket>,
    /// The one of them that keeps the timer.
    timekeeper: Option<Ticket>,
    /// The rates that jobs share, by group and rate.
    limits: BTreeMap<(Uuid, u64), Weak<Limit>>,
    is_closed: bool,
    /// Events to record when the lock is released.
    pub(crate) events: Vec<PoolEvent>,
}

impl Registry {
    pub(crate) fn new(limit: usize) -> Registry {
        Registry {
            places: Places::new(limit),
            entries: BTreeMap::new(),
            by_id: BTreeMap::new(),
            by_volume: BTreeMap::new(),
            waiting: BTreeSet::new(),
            timekeeper: None,
            limits: BTreeMap::new(),
            is_closed: false,
            events: Vec::new(),
        }
    }

    pub(crate) fn entry(&mut self, ticket: Ticket) -> Option<&mut Entry> {
        self.entries.get_mut(&ticket)
    }

    pub(crate) fn find(&self, id: Uuid) -> Option<&Arc<Identity>> {
        Some(&self.entries.get(self.by_id.get(&id)?)?.identity)
    }

    /// All jobs, in the order in which they get places.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Identity>> {
        self.entries.values().map(|entry| &entry.identity)
    }

    /// The jobs of a volume, oldest first.
    pub(crate) fn of_volume(&self, volume: Uuid) -> impl Iterator<Item = &Arc<Identity>> {
        let tickets = self.by_volume.get(&volume).into_iter().flatten();
        tickets.filter_map(|ticket| Some(&self.entries.get(ticket)?.identity))
    }

    pub(crate) fn register(&mut self, spec: Spec, now: Duration) -> Arc<Identity> {
        if let Some(identity) = self.find(spec.id) {
            // The volume may have been opened again.
            *identity.subject.lock() = spec.subject;
            return identity.clone();
        }
        let ticket = self.places.add(match spec.restores_redundancy {
            true => Priority::Redundancy,
            false => Rules::of(spec.kind).priority,
        });
        let identity = Arc::new(Identity {
            id: spec.id,
            kind: spec.kind,
            volume: spec.volume,
            ticket,
            subject: Mutex::new(spec.subject),
            changed: Event::new(),
            is_announced: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
        });
        let entry = Entry {
            identity: identity.clone(),
            rate_group: spec.rate_group,
            settings: Settings::default(),
            pacer: Pacer::new(),
            done_bytes: 0,
            total_bytes: 0,
            stall: None,
            is_stall_reported: false,
            retry: None,
            waits_for: None,
            is_cancelled: false,
            holds: 0,
            waiters: 0,
            has_run: false,
            skips_queue: false,
        };
        self.entries.insert(ticket, entry);
        self.by_id.insert(spec.id, ticket);
        self.by_volume.entry(spec.volume).or_default().push(ticket);
        self.configure(ticket, spec.settings, now);
        identity
    }

    pub(crate) fn remove(&mut self, ticket: Ticket, now: Duration) {
        let Some(Entry { identity, .. }) = self.entries.remove(&ticket) else {
            return;
        };
        self.by_id.remove(&identity.id);
        let others = self.by_volume.entry(identity.volume).or_default();
        others.retain(|other| *other != ticket);
        if others.is_empty() {
            self.by_volume.remove(&identity.volume);
        }
        self.waiting.remove(&ticket);
        self.places.remove(ticket, now);
        identity.wake();
    }

    pub(crate) fn set_closed(&mut self, is_closed: bool) {
        self.is_closed = is_closed;
        self.all().for_each(|identity| identity.wake());
    }

    pub(crate) fn configure(&mut self, ticket: Ticket, settings: Settings, now: Duration) {
        let Some(entry) = self.entries.get_mut(&ticket) else {
            return;
        };
        let before = std::mem::replace(&mut entry.settings, settings);
        if before == settings {
            return;
        }
        if before.rate != settings.rate {
            entry.pacer.limit = settings.rate.map(|rate| {
                let Some(group) = entry.rate_group else {
                    return Limit::new(rate);
                };
                self.limits.retain(|_, limit| limit.strong_count() > 0);
                let shared = self.limits.entry((group, rate)).or_default();
                let limit = shared.upgrade().unwrap_or_else(|| Limit::new(rate));
                *shared = Arc::downgrade(&limit);
                limit
            });
        }
        if settings.paused {
            self.places.release(ticket, now);
        }
        entry.identity.wake();
    }

    pub(crate) fn check(&self, ticket: Ticket) -> Result<(), Stopped> {
        match self.entries.get(&ticket) {
            Some(entry) if entry.is_cancelled => Err(Stopped::Cancelled),
            Some(_) if !self.is_closed => Ok(()),
            _ => Err(Stopped::Ended),
        }
    }

    pub(crate) fn ask(&mut self, ticket: Ticket, need: Need, now: Duration) -> Answer {
        if let Err(stopped) = self.check(ticket) {
            return Answer::Stopped(stopped);
        }
        let Some(entry) = self.entries.get_mut(&ticket) else {
            return Answer::Stopped(Stopped::Ended);
        };
        let (needs_place, bytes) = match need {
            Need::Place => (true, None),
            Need::Piece(bytes) => (true, Some(bytes)),
            Need::UnqueuedPiece(bytes) => (false, Some(bytes)),
        };
        entry.skips_queue = !needs_place;
        if needs_place && entry.settings.paused {
            return Answer::Paused;
        }
        entry.observe(now);
        // This comes before the place, so that a job whose pieces hang does not count as active.
        if bytes.is_some() && entry.pacer.is_full(now) {
            return Answer::Full;
        }
        let wait = entry.pacer.wait(now);
        if wait >= IDLE_AFTER {
            if !entry.is_busy() {
                self.places.release(ticket, now);
            }
            return Answer::After(wait);
        }
        if needs_place {
            self.places.want(ticket, entry.patience(), now);
            if !self.places.holds(ticket) {
                // A deadline that is set from now on is at least `IDLE_AFTER` away.
                let next = self.places.next_change_at();
                let next = next.map_or(IDLE_AFTER, |at| at.saturating_sub(now).min(IDLE_AFTER));
                return Answer::Queued((self.timekeeper == Some(ticket)).then_some(next));
            }
            entry.has_run = true;
        }
        if let Some(bytes) = bytes {
            if !wait.is_zero() {
                return Answer::After(wait);
            }
            entry.pacer.begin(bytes, now);
            self.note_activity(ticket, now);
        }
        Answer::Granted
    }

    /// A piece, flush or commit has begun or ended.
    pub(crate) fn note_activity(&mut self, ticket: Ticket, now: Duration) {
        let Some(entry) = self.entries.get(&ticket) else {
            return;
        };
        if entry.stall.is_some() && !entry.is_busy() && entry.waiters == 0 {
            self.places.release(ticket, now);
        } else if self.places.wants(ticket) {
            self.places.want(ticket, entry.patience(), now);
        }
    }

    /// A future begins to wait for a place.
    pub(crate) fn join_queue(&mut self, ticket: Ticket) {
        if let Some(entry) = self.entries.get_mut(&ticket) {
            entry.waiters += 1;
            self.waiting.insert(ticket);
        }
    }

    /// A future no longer waits for a place.
    pub(crate) fn leave_queue(&mut self, ticket: Ticket, now: Duration) {
        let Some(entry) = self.entries.get_mut(&ticket) else {
            return;
        };
        entry.waiters -= 1;
        if entry.waiters == 0 {
            self.waiting.remove(&ticket);
            if !self.places.holds(ticket) {
                self.places.release(ticket, now);
            }
        }
    }

    /// Wakes the jobs that got a place, and a new timekeeper.
    pub(crate) fn wake_affected(&mut self) {
        let mut queued = self.waiting.iter().copied();
        let timekeeper = queued.find(|ticket| !self.places.holds(*ticket));
        let before = std::mem::replace(&mut self.timekeeper, timekeeper);
        let new_timekeeper = timekeeper.filter(|_| before != timekeeper);
        for ticket in self.places.take_granted().into_iter().chain(new_timekeeper) {
            if let Some(entry) = self.entries.get(&ticket) {
                entry.identity.wake();
            }
        }
    }

    pub(crate) fn status(&self, ticket: Ticket) -> Option<Status> {
        let entry = self.entries.get(&ticket)?;
        let places = &self.places;
        let is_queued = !places.holds(ticket)
            && (places.wants(ticket) || !entry.has_run && places.is_outranked(ticket));
        let state = if entry.settings.paused {
            JobState::Paused
        } else if let Some(Stall { reason, ranges }) =
            entry.stall.clone().filter(|_| entry.retry.is_none())
        {
            JobState::Stalled { reason, ranges }
        } else if let Some(waits_for) = entry.waits_for.clone() {
            JobState::Queued { waits_for }
        } else if is_queued {
            JobState::Queued {
                waits_for: self.describe(self.kinds_of_holders()),
            }
        } else {
            JobState::Running
        };
        Some(Status {
            state,
            done_bytes: entry.done_bytes.min(entry.total_bytes),
            total_bytes: entry.total_bytes,
            settings: entry.settings,
        })
    }

    fn kinds_of_holders(&self) -> impl Iterator<Item = JobName> {
        let holders = self.places.holders().iter();
        holders.filter_map(|ticket| Some(self.entries.get(ticket)?.identity.kind))
    }

    /// For example, "a place (limit 4; running: 1 resync, 3 migrate)".
    fn describe(&self, running: impl IntoIterator<Item = JobName>) -> String {
        let mut counts: Vec<(JobName, usize)> = Vec::new();
        for kind in running {
            match counts.iter_mut().find(|(other, _)| *other == kind) {
                Some((_, count)) => *count += 1,
                None => counts.push((kind, 1)),
            }
        }
        let counts = counts
            .iter()
            .map(|(kind, count)| format!("{count} {}", kind.word()));
        format!(
            "a place (limit {}; running: {})",
            self.places.limit(),
            counts.collect::<Vec<_>>().join(", ")
        )
    }
}
