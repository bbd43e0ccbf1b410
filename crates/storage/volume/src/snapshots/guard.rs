//! What the writers of a volume and its saver share.
//!
//! A clone that is not filled yet has no snapshots, and uses the guard in the same way: its *filler* takes the place of the
//! saver, and a chunk counts as saved when it is filled.
//!
//! A writer takes the volume's layout first, and asks the guard then. Whoever closes the guard replaces the layout afterwards,
//! and waits until the old one is not in use. So a write is either waited for, or finds the guard closed.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use async_lock::OnceCell;
use bytes::Bytes;
use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

use super::bitmap::SavedChunks;
use super::index::Point;
use super::read::SnapshotReadError;
use super::store::Store;
use pool_config::VolumeRecord;

/// How many chunks one write asks for at a time, so that a long one does not keep the others waiting.
const ASKED_AT_ONCE: usize = 64;

/// Why the saver or the filler cannot do what was asked.
#[derive(Clone, Debug, Default)]
pub struct Refusal {
    /// Why, for people.
    pub reason: String,
    /// Asking again will not help.
    pub is_final: bool,
}

impl Refusal {
    /// A refusal that may pass.
    pub fn for_now(reason: impl ToString) -> Self {
        Refusal {
            reason: reason.to_string(),
            is_final: false,
        }
    }

    /// A refusal that is final.
    pub fn for_good(reason: impl ToString) -> Self {
        Refusal {
            reason: reason.to_string(),
            is_final: true,
        }
    }
}

impl From<SnapshotReadError> for Refusal {
    fn from(error: SnapshotReadError) -> Self {
        match error {
            SnapshotReadError::Lost(_) | SnapshotReadError::Damaged { .. } => {
                Refusal::for_good(error)
            }
            _ => Refusal::for_now(error),
        }
    }
}

/// A read of a view or clone that the keeper does from the snapshot.
pub struct OriginRead {
    /// The range of the snapshot.
    pub bytes: Range<u64>,
    /// Its data.
    pub result: OnceCell<Result<Bytes, Refusal>>,
}

/// A transfer lives only in memory, so that a crash or a failover ends it.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// Identifies the transfer.
    pub id: Uuid,
    /// When its client was last heard from.
    pub seen_at: Duration,
    /// How many of its requests are running.
    pub running: usize,
    /// It takes no further request.
    pub is_ending: bool,
    /// One of its writes has failed, so it cannot be completed.
    pub has_failed: bool,
}

/// The guard of one volume.
pub struct Guard<D> {
    /// False while the volume has nothing to do with snapshots. Every write looks at it.
    is_on: AtomicBool,
    /// False while reads go straight to the volume's own data. Every read looks at it.
    do_reads_ask: AtomicBool,
    /// The volume is being rolled back, or is filled from an image. Its data is not served.
    is_restoring: AtomicBool,
    /// `None` while all writes wait.
    saved: ArcSwapOption<SavedChunks>,
    state: Mutex<State<D>>,
    /// Waiting writers look again.
    progress: Event,
    /// The saver looks again.
    work: Event,
}

/// Everything that the atomics of the guard are derived from.
pub struct State<D> {
    /// The good snapshots of the record.
    recorded: Vec<Point>,
    is_recorded_as_restoring: bool,
    /// It is a view, or a clone that is not filled.
    has_origin: bool,
    /// Its snapshot was deleted by force.
    is_forced: bool,
    /// The command that creates the clone has not ended, and may still delete it.
    pub is_creating_clone: bool,
    /// The reads that wait for the snapshot of a view or clone.
    reads: VecDeque<Weak<OriginRead>>,
    /// The transfer that writes an image to the volume.
    pub transfer: Option<Transfer>,
    /// A snapshot is being taken, so the store is needed even without any.
    pub is_creating: bool,
    /// All writes wait for the instant of a snapshot.
    pub is_held: bool,
    /// A snapshot whose instant has passed, and whose commit has not ended.
    pub pending: Option<Point>,
    /// That commit begins a rollback.
    pub is_pending_rollback: bool,
    /// How many commands keep the data from clients while they check who is logged in, and prepare their change.
    pub(super) closers: usize,
    /// The store, once its table has been read.
    pub store: Option<Arc<Store<D>>>,
    /// Why the store cannot be used.
    pub trouble: Option<String>,
    /// The generations of the snapshots whose saved data fails its checksum, until they are recorded as lost.
    pub damaged: BTreeSet<u32>,
    /// Why the store cannot grow as it should.
    pub shortage: Option<String>,
    /// Why a rollback, or the filling of a clone, does not continue.
    pub stall: Option<String>,
    /// The part of a rollback that is done, in bytes of the volume.
    pub restored_bytes: u64,
    /// The chunks that are saved or filled.
    pub saved: Option<Arc<SavedChunks>>,
    /// The chunks that writers have asked for, in the order of their asking, and as a set.
    asked: (Vec<u32>, BTreeSet<u32>),
    waiting: usize,
    /// How often the waiting writes were refused, and the last reason.
    refusals: (u64, Refusal),
    /// How many SANITIZE commands are about to begin.
    pub sanitizers: usize,
}

impl<D> State<D> {
    /// The snapshots that old data is saved for, oldest first.
    pub fn points(&self) -> Vec<Point> {
        let pending = self
            .pending
            .filter(|pending| self.recorded.last() != Some(pending));
        self.recorded.iter().copied().chain(pending).collect()
    }

    fn newest(&self) -> Option<Point> {
        self.pending.or(self.recorded.last().copied())
    }

    /// Whether the volume needs its store.
    pub fn needs_store(&self) -> bool {
        self.is_creating || self.newest().is_some()
    }

    /// Whether a write is waiting.
    pub fn has_waiters(&self) -> bool {
        self.waiting > 0
    }

    /// Makes the writes that are waiting now fail.
    pub fn refuse_waiters(&mut self, reason: Refusal) {
        self.refusals = (self.refusals.0 + 1, reason);
    }
}

impl<D> Guard<D> {
    pub(crate) fn of(record: &VolumeRecord) -> Self {
        let guard = Guard {
            is_on: AtomicBool::new(false),
            do_reads_ask: AtomicBool::new(false),
            is_restoring: AtomicBool::new(false),
            saved: ArcSwapOption::empty(),
            state: Mutex::new(State {
                recorded: Vec::new(),
                is_recorded_as_restoring: false,
                has_origin: false,
                is_forced: false,
                is_creating_clone: false,
                reads: VecDeque::new(),
                transfer: None,
                is_creating: false,
                is_held: false,
                pending: None,
                is_pending_rollback: false,
                closers: 0,
                store: None,
                trouble: None,
                shortage: None,
                damaged: BTreeSet::new(),
                stall: None,
                restored_bytes: 0,
                saved: None,
                asked: Default::default(),
                waiting: 0,
                refusals: Default::default(),
                sanitizers: 0,
            }),
            progress: Event::new(),
            work: Event::new(),
        };
        guard.follow(record);
        guard
    }

    /// Takes over what a committed record says.
    pub(crate) fn follow(&self, record: &VolumeRecord) {
        self.change(|state| {
            state.recorded = record.good_snapshots().map(Point::from).collect();
            state.is_recorded_as_restoring = record.restoring.is_some() || record.incomplete;
            let is_forced = record
                .origin
                .as_ref()
                .is_some_and(|origin| origin.source.is_none());
            if is_forced && !state.is_forced {
                // The snapshot that it was waiting for is gone.
                state.stall = None;
            }
            (state.has_origin, state.is_forced) = (record.origin.is_some(), is_forced);
        });
    }

    /// Looks at the state.
    pub fn look<T>(&self, look: impl FnOnce(&State<D>) -> T) -> T {
        look(&self.state.lock())
    }

    /// Changes the state, and tells the writers and the saver.
    pub fn change<T>(&self, change: impl FnOnce(&mut State<D>) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        if !state.needs_store() {
            (state.store, state.trouble, state.shortage) = (None, None, None);
        }
        if !state.damaged.is_empty() {
            let points = state.points();
            state
                .damaged
                .retain(|generation| points.iter().any(|point| point.generation == *generation));
        }
        // What is saved for a snapshot is saved for all older ones too.
        let (newest, has_origin) = (state.newest(), state.has_origin);
        state.saved = state.saved.take().filter(|saved| {
            has_origin || newest.is_some_and(|it| saved.generation >= it.generation)
        });
        let is_restoring =
            state.is_recorded_as_restoring || state.is_pending_rollback || state.closers > 0;
        self.is_restoring.store(is_restoring, SeqCst);
        self.saved
            .store(state.saved.clone().filter(|_| !state.is_held));
        self.is_on.store(
            state.is_held || is_restoring || has_origin || newest.is_some(),
            SeqCst,
        );
        self.do_reads_ask.store(is_restoring || has_origin, SeqCst);
        drop(state);
        self.wake_writers();
        self.wake_saver();
        result
    }

    /// Whether writes have to ask.
    pub fn is_on(&self) -> bool {
        self.is_on.load(SeqCst)
    }

    /// Whether reads have to ask.
    pub(crate) fn do_reads_ask(&self) -> bool {
        self.do_reads_ask.load(SeqCst)
    }

    /// Whether a client may read a range from the volume's own data.
    pub(crate) fn may_read(&self, offset_bytes: u64, length_bytes: usize) -> bool {
        !self.do_reads_ask()
            || self.is_saved(offset_bytes..offset_bytes.saturating_add(length_bytes as u64))
                && !self.is_restoring()
    }

    /// Asks the keeper for a range of the snapshot of a view or clone. It is not read if the result is dropped before its turn.
    pub(super) fn ask_to_read(&self, bytes: Range<u64>) -> Arc<OriginRead> {
        let read = Arc::new(OriginRead {
            bytes,
            result: OnceCell::new(),
        });
        let mut state = self.state.lock();
        while state
            .reads
            .back()
            .is_some_and(|last| last.strong_count() == 0)
        {
            state.reads.pop_back();
        }
        state.reads.push_back(Arc::downgrade(&read));
        drop(state);
        self.wake_saver();
        read
    }

    /// The read that has waited longest.
    pub fn take_read(&self) -> Option<Arc<OriginRead>> {
        let mut state = self.state.lock();
        std::iter::from_fn(|| state.reads.pop_front()).find_map(|read| read.upgrade())
    }

    /// Whether the volume is being rolled back, or is filled from an image.
    pub fn is_restoring(&self) -> bool {
        self.is_restoring.load(SeqCst)
    }

    /// Whether the old content of a range is saved.
    pub(super) fn is_saved(&self, bytes: Range<u64>) -> bool {
        let saved = self.saved.load();
        saved
            .as_ref()
            .is_some_and(|saved| saved.missing(bytes).next().is_none())
    }

    /// Counts a write as waiting, until the result is dropped.
    pub(super) fn begin_waiting(&self) -> Waiting<'_, D> {
        let mut state = self.state.lock();
        state.waiting += 1;
        Waiting {
            guard: self,
            refusals: state.refusals.0,
        }
    }

    /// Takes up to `most` of the chunks that were asked for. The writers ask again for the others.
    pub fn take_asked(&self, most: usize) -> Vec<u32> {
        let mut asked = std::mem::take(&mut self.state.lock().asked).0;
        asked.truncate(most);
        asked
    }

    /// Has the waiting writers look again.
    pub fn wake_writers(&self) {
        self.progress.notify(usize::MAX);
    }

    /// Has the saver look again.
    pub fn wake_saver(&self) {
        self.work.notify(usize::MAX);
    }

    /// Ends at the next change of the state, or when a batch is saved.
    pub fn next_progress(&self) -> EventListener {
        self.progress.listen()
    }

    /// Ends at the next change of the state, or when a write asks for a chunk.
    pub fn next_work(&self) -> EventListener {
        self.work.listen()
    }

    /// See [`Volume::sanitize_turn`](crate::Volume::sanitize_turn).
    pub(super) fn sanitize_turn(&self) -> Option<SanitizeTurn<'_, D>> {
        let mut state = self.state.lock();
        if state.needs_store() || state.has_origin || state.is_recorded_as_restoring {
            return None;
        }
        state.sanitizers += 1;
        Some(SanitizeTurn(self))
    }
}

/// A write that waits for its old data to be saved.
pub(super) struct Waiting<'a, D> {
    guard: &'a Guard<D>,
    refusals: u64,
}

impl<D> Waiting<'_, D> {
    /// Asks for the next chunks of a range.
    ///
    /// # Errors
    /// The reason why the write is refused.
    pub(super) fn ask(&self, bytes: Range<u64>) -> Result<(), Refusal> {
        let mut state = self.guard.state.lock();
        if state.refusals.0 != self.refusals {
            return Err(state.refusals.1.clone());
        }
        let State {
            saved,
            asked: (order, set),
            ..
        } = &mut *state;
        let missing = saved.iter().flat_map(|saved| saved.missing(bytes.clone()));
        order.extend(
            missing
                .take(ASKED_AT_ONCE)
                .filter(|chunk| set.insert(*chunk)),
        );
        drop(state);
        self.guard.wake_saver();
        Ok(())
    }
}

impl<D> Drop for Waiting<'_, D> {
    fn drop(&mut self) {
        let mut state = self.guard.state.lock();
        state.waiting -= 1;
        if state.waiting == 0 {
            state.asked = Default::default();
        }
    }
}

/// While it lives, no snapshot of the volume is taken.
pub struct SanitizeTurn<'a, D>(&'a Guard<D>);

impl<D> Drop for SanitizeTurn<'_, D> {
    fn drop(&mut self) {
        self.0.state.lock().sanitizers -= 1;
    }
}
