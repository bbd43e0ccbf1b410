//! A volume's checksums in memory.
//!
//! The checksum of a block is the first of these: its change, its leaf that is being written, and its stored leaf. A write-back
//! moves it along that line, and never changes its value. So whoever has locked the block may take it from any later place.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use block::Ranges;
use parking_lot::{Mutex, MutexGuard};
use pool_device::fresh_uuid::fresh_uuid;

use super::changes::Changes;
use super::doubt::Doubt;
use super::format::{self, BLOCK_BYTES, ENTRIES, Link, Page, Sum, directory_of};
use super::lost_writes::Disputes;
use super::memory::{ChecksumMemory, Key, Pressure};
use super::pinned::Pins;
use crate::damage::LISTED_RANGES;

/// When a change is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::mirror) enum Store {
    /// Before its region becomes clean.
    WithRegion,
    /// With the next write-back.
    Soon,
}

/// A leaf without its changes.
pub(super) enum Leaf {
    Alike(Sum),
    Stored(Arc<Page>),
}

impl Leaf {
    /// Fills `sums` with the entries from `first` on.
    pub(super) fn copy_to(&self, first: usize, sums: &mut [Sum]) {
        match self {
            Leaf::Alike(sum) => sums.fill(*sum),
            Leaf::Stored(page) => {
                for (sum, entry) in sums.iter_mut().zip(&page.entries[first..]) {
                    *sum = Sum(*entry);
                }
            }
        }
    }
}

#[derive(Default)]
pub(super) struct State {
    /// By leaf.
    pub(super) changes: BTreeMap<u64, Changes>,
    pub(super) changed_bytes: usize,
    /// The leaves that the next write-back stores. All of them have changes, which may be empty.
    pub(super) due: BTreeSet<u64>,
    /// The leaves that are being written, or whose write has failed.
    pub(super) staged: BTreeMap<u64, (Link, Option<Arc<Page>>)>,
    /// The directory pages of those leaves, and those that are about to be written.
    pub(super) held: BTreeMap<u64, Arc<Page>>,
    /// The directory pages that some copy lacks.
    pub(super) unwritten: BTreeSet<u64>,
    /// Rises before a page is overwritten on the devices. A reader that sees no rise has not met a write.
    pub(super) writes: u64,
    /// The version for the next leaves.
    pub(super) version: u32,
    /// By directory page: the bytes whose leaves lack checksums, if there are any.
    pub(super) missing_bytes: BTreeMap<u64, u64>,
    /// The blocks that no copy has intact.
    damaged: Ranges,
    damaged_bytes: u64,
    /// How often the copies or the size have changed, and up to which change all directories were read.
    pub(super) shapes: u64,
    pub(super) surveyed: Option<u64>,
    /// The next leaf of a busy region to store, and when that is due.
    pub(super) cursor: u64,
    pub(super) busy_due: Option<Duration>,
    /// The other servers were told of all checksums that are stored.
    pub(super) is_vouched: bool,
    pub(super) vouch_due: Duration,
    /// They were told of the whole volume since the layout was published.
    pub(super) is_introduced: bool,
    /// They were not told of the changed leaves from this one on, and may know too little about them. So these are stored soon.
    pub(super) untold_from: Option<u64>,
}

/// The checksums of a volume. All its layouts share them, until they are turned off.
pub(in crate::mirror) struct Table {
    number: u64,
    pub(super) memory: Arc<ChecksumMemory>,
    /// No write can bypass the table any more.
    is_started: AtomicBool,
    /// Writes may bypass the table again.
    is_retired: AtomicBool,
    /// The writes from before the table are durable.
    pub(super) is_flushed: AtomicBool,
    /// The last write-back has failed.
    pub(super) is_failing: AtomicBool,
    state: Mutex<State>,
    pub(in crate::mirror) pins: Pins,
    pub(in crate::mirror) doubt: Doubt,
    pub(in crate::mirror) disputes: Disputes,
    /// Held during a write-back.
    pub(super) turn: async_lock::Mutex<()>,
}

impl Table {
    pub(in crate::mirror) fn new(memory: &Arc<ChecksumMemory>, is_started: bool) -> Arc<Table> {
        Arc::new(Table {
            number: memory.next_table(),
            memory: memory.clone(),
            is_started: AtomicBool::new(is_started),
            is_retired: AtomicBool::new(false),
            is_flushed: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            // A crash can leave leaves whose version no directory has. A random start keeps those versions from being used again.
            state: Mutex::new(State {
                version: fresh_uuid().as_fields().0,
                ..State::default()
            }),
            pins: Pins::default(),
            doubt: Doubt::default(),
            disputes: Disputes::default(),
            turn: async_lock::Mutex::new(()),
        })
    }

    /// Whether every write updates it. A reader checks this again before it calls a block damaged.
    #[inline]
    pub(in crate::mirror) fn is_active(&self) -> bool {
        self.is_started.load(SeqCst) && !self.is_retired()
    }

    #[inline]
    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(SeqCst)
    }

    pub(super) fn start(&self) {
        self.is_started.store(true, SeqCst);
    }

    pub(super) fn retire(&self) {
        self.is_retired.store(true, SeqCst);
    }

    #[inline]
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn pressure(&self) -> Pressure {
        self.memory
            .pressure(self.is_failing.load(Relaxed), || self.lock().changed_bytes)
    }

    // ---- pages

    pub(super) fn directory_key(&self, number: u64) -> Key {
        Key::Directory(self.number, number)
    }

    pub(super) fn leaf_key(&self, leaf: u64, link: Link) -> Key {
        Key::Leaf(self.number, leaf, link)
    }

    pub(super) fn directory_now(&self, state: &State, number: u64) -> Option<Arc<Page>> {
        let held = state.held.get(&number).cloned();
        held.or_else(|| self.memory.pages.get(&self.directory_key(number)))
    }

    /// The version of a leaf that a link names, if it needs no read.
    pub(super) fn linked_now(&self, leaf: u64, link: Link) -> Option<Leaf> {
        match link.all() {
            Some(sum) => Some(Leaf::Alike(sum)),
            None => self
                .memory
                .pages
                .get(&self.leaf_key(leaf, link))
                .map(Leaf::Stored),
        }
    }

    pub(super) fn leaf_now(&self, state: &State, leaf: u64) -> Option<Leaf> {
        match state.staged.get(&leaf) {
            Some((_, Some(page))) => Some(Leaf::Stored(page.clone())),
            Some((link, None)) => self.linked_now(leaf, *link),
            None => self.linked_now(
                leaf,
                self.directory_now(state, directory_of(leaf))?.link(leaf),
            ),
        }
    }

    /// Fills `sums` for the blocks from the byte `start` on, if all are in memory.
    pub(in crate::mirror) fn sums_now(&self, start: u64, sums: &mut [Sum]) -> bool {
        let state = self.lock();
        for (leaf, entries, places) in format::parts(start, sums.len()) {
            let (sums, changes) = (&mut sums[places], state.changes.get(&leaf));
            if !changes.is_some_and(|changes| changes.covers(&entries)) {
                match self.leaf_now(&state, leaf) {
                    Some(leaf) => leaf.copy_to(entries.start, sums),
                    None => return false,
                }
            }
            if let Some(changes) = changes {
                changes.apply(entries.start, sums);
            }
        }
        true
    }

    // ---- changes

    /// Sets the checksums of the blocks from the byte `start` on. The caller has locked them.
    pub(in crate::mirror) fn set(&self, start: u64, sums: &[Sum], store: Store) {
        let mut state = self.lock();
        self.put(&mut state, start, sums, store);
        let bytes = start..start + sums.len() as u64 * BLOCK_BYTES;
        state.forget_damage(&bytes);
        self.doubt.note_write(&bytes);
    }

    /// [`Table::set`] for blocks that were in doubt, and had the checksums `old`. Damage stays known where those stay.
    pub(in crate::mirror) fn settle(&self, start: u64, old: &[Sum], new: &[Sum]) {
        let mut state = self.lock();
        self.put(&mut state, start, new, Store::WithRegion);
        for (at, (old, new)) in (start..)
            .step_by(BLOCK_BYTES as usize)
            .zip(old.iter().zip(new))
        {
            if old != new {
                state.forget_damage(&(at..at + BLOCK_BYTES));
            }
        }
    }

    /// [`Table::set`] for blocks whose data has not changed. Their damage stays known.
    pub(super) fn replace(&self, start: u64, sums: &[Sum]) {
        self.put(&mut self.lock(), start, sums, Store::Soon);
    }

    fn put(&self, state: &mut State, start: u64, sums: &[Sum], store: Store) {
        for (leaf, entries, places) in format::parts(start, sums.len()) {
            let sums = sums[places].iter().copied();
            self.change(state, leaf, store, |changes| changes.set(entries, sums));
        }
    }

    /// [`Table::set`] with one value for all blocks.
    pub(in crate::mirror) fn fill(&self, bytes: &Range<u64>, sum: Sum, store: Store) {
        let mut state = self.lock();
        self.put_all(&mut state, bytes, sum, store);
        state.forget_damage(bytes);
    }

    /// Removes the checksums of blocks that a write has changed only in part. Their damage stays known, because a bad
    /// sector may remain.
    pub(super) fn note_partial_write(&self, bytes: &Range<u64>) {
        self.put_all(&mut self.lock(), bytes, Sum::MISSING, Store::WithRegion);
    }

    pub(super) fn put_all(&self, state: &mut State, bytes: &Range<u64>, sum: Sum, store: Store) {
        let blocks = ((bytes.end - bytes.start) / BLOCK_BYTES) as usize;
        for (leaf, entries, _) in format::parts(bytes.start, blocks) {
            self.change(state, leaf, store, |changes| changes.fill(entries, sum));
        }
        self.doubt.note_write(bytes);
    }

    /// Forgets the damage in a range that was just verified, except for what is still `damaged`.
    pub(in crate::mirror) fn keep_damage(&self, bytes: &Range<u64>, damaged: &[Range<u64>]) {
        let (mut state, mut at) = (self.lock(), bytes.start);
        for range in damaged {
            state.forget_damage(&(at..range.start));
            at = range.end;
        }
        state.forget_damage(&(at..bytes.end));
    }

    /// Has a leaf written to all copies again.
    pub(super) fn rewrite(&self, state: &mut State, leaf: u64) {
        self.change(state, leaf, Store::Soon, |_| {});
    }

    pub(super) fn change(
        &self,
        state: &mut State,
        leaf: u64,
        store: Store,
        change: impl FnOnce(&mut Changes),
    ) {
        let mut is_new = false;
        let changes = state.changes.entry(leaf).or_insert_with(|| {
            is_new = true;
            Changes::default()
        });
        let before = if is_new { 0 } else { changes.memory_bytes() };
        change(changes);
        let after = changes.memory_bytes();
        self.account(state, before, after);
        if store == Store::Soon {
            state.due.insert(leaf);
        }
    }

    fn account(&self, state: &mut State, before: usize, after: usize) {
        if before != after {
            state.changed_bytes = state.changed_bytes + after - before;
            // The sum wraps around, and so subtracts.
            self.memory
                .changed_bytes
                .fetch_add(after.wrapping_sub(before), Relaxed);
        }
    }

    pub(super) fn take_changes(&self, state: &mut State, leaf: u64) -> Option<Changes> {
        state.due.remove(&leaf);
        let changes = state.changes.remove(&leaf)?;
        self.account(state, changes.memory_bytes(), 0);
        Some(changes)
    }

    /// Has the next write-back store the changes of a range.
    pub(in crate::mirror) fn make_due(&self, bytes: &Range<u64>) {
        let state = &mut *self.lock();
        let leaves = state.changes.range(format::leaves_in(bytes));
        state.due.extend(leaves.map(|(leaf, _)| *leaf));
    }

    /// Has the next write-back store the changes of some more leaves, in rotation.
    pub(super) fn make_next_due(&self, leaves: usize) {
        let state = &mut *self.lock();
        let next = state
            .changes
            .range(state.cursor..)
            .chain(state.changes.range(..state.cursor));
        for (leaf, _) in next.take(leaves) {
            state.due.insert(*leaf);
            state.cursor = leaf + 1;
        }
    }

    /// Has the next write-back store some more of the leaves from [`State::untold_from`] on.
    pub(super) fn make_untold_due(&self, leaves: usize) {
        let state = &mut *self.lock();
        if let Some(first) = state.untold_from {
            let mut untold = state.changes.range(first..).map(|(leaf, _)| *leaf);
            state.due.extend(untold.by_ref().take(leaves));
            state.untold_from = untold.next();
        }
    }

    /// Forgets the directory pages from this one on, with their leaves. The volume has shrunk below them.
    pub(super) fn forget_from(&self, state: &mut State, directory: u64) {
        let first = directory * ENTRIES as u64;
        while let Some((&leaf, _)) = state.changes.range(first..).next() {
            self.take_changes(state, leaf);
        }
        state.staged.split_off(&first);
        state.held.split_off(&directory);
        state.unwritten.split_off(&directory);
        state.missing_bytes.split_off(&directory);
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        let own_bytes = self.state.get_mut().changed_bytes;
        self.memory.changed_bytes.fetch_sub(own_bytes, Relaxed);
        self.memory.close_table(self.number);
    }
}

impl State {
    /// Notes which leaves of a directory page lack checksums.
    pub(super) fn count_missing(&mut self, number: u64, page: &Page, size_bytes: u64) {
        let leaves =
            format::leaves_of(number, size_bytes).filter(|leaf| page.link(*leaf).has_missing());
        let bytes = leaves.map(|leaf| format::bytes_of(leaf, size_bytes));
        match bytes.map(|bytes| bytes.end - bytes.start).sum() {
            0 => self.missing_bytes.remove(&number),
            bytes => self.missing_bytes.insert(number, bytes),
        };
    }

    /// Whether the list of damage takes another block, if it may have `most_bytes`.
    pub(super) fn has_room_for_damage(&self, most_bytes: u64) -> bool {
        self.damaged_bytes < most_bytes && self.damaged.len() < LISTED_RANGES
    }

    /// Notes that no copy has a block intact. Returns whether that is news.
    pub(super) fn note_damage(&mut self, offset_bytes: u64) -> bool {
        let is_new = self
            .damaged
            .insert(offset_bytes..offset_bytes + BLOCK_BYTES);
        self.damaged_bytes += u64::from(is_new) * BLOCK_BYTES;
        is_new
    }

    /// Forgets the damaged blocks that begin in a range.
    pub(super) fn forget_damage(&mut self, bytes: &Range<u64>) {
        if self.damaged_bytes == 0 {
            return;
        }
        let next_block = |at: u64| at.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX);
        let blocks = next_block(bytes.start)..next_block(bytes.end);
        self.damaged_bytes -= self
            .damaged
            .within(&blocks)
            .map(|it| it.end - it.start)
            .sum::<u64>();
        self.damaged.remove(&blocks);
    }

    pub(super) fn damaged(&self) -> Vec<Range<u64>> {
        self.damaged.iter().collect()
    }
}
