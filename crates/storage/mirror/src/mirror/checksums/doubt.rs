//! What has happened to the blocks that were in doubt when the volume was opened.
//!
//! A block that is written has a certain checksum again. A block that was settled with only one copy has a *provisional* one,
//! until the [review](super::review) has compared it with another copy. All this is only in memory. After another crash, the copy
//! that was there wins.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use block::{BlockDevice, Ranges};
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::format::{BLOCK_BYTES, Sum};
use super::table::Table;
use crate::chunks::{push_range, without};
use crate::mirror::io::whole_blocks;
use crate::mirror::{Layout, Mirror};

/// The most old checksums of a volume, which take about 6 MiB. Without its old checksum, a block is only reported if it differs.
const OLD_SUMS: usize = 1 << 18;
/// The most runs in all sets together, which take about 40 MiB. Beyond that, everything is forgotten, as after another crash.
const RUNS: usize = 1 << 20;

#[derive(Default)]
pub(in crate::mirror) struct Doubt {
    /// Every read and write loads this.
    is_open: AtomicBool,
    state: Mutex<State>,
    /// Held during the review.
    pub(super) turn: async_lock::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// What was in doubt at the opening.
    all: Ranges,
    /// The parts of it that were written since.
    rewritten: Ranges,
    /// The parts of it that nobody has read or written since, so that another copy may still replace them.
    unseen: Ranges,
    /// The plexes that had all acknowledged writes at the opening, and where.
    valid: Vec<(Uuid, Ranges)>,
    provisional: Ranges,
    /// The checksums that provisional ones have replaced.
    old: BTreeMap<u64, Sum>,
}

impl Doubt {
    pub(in crate::mirror) fn begin(&self, in_doubt: Vec<Range<u64>>, valid: &[(Uuid, Ranges)]) {
        let all = Ranges::from_iter(in_doubt);
        self.is_open.store(!all.is_empty(), SeqCst);
        *self.state.lock() = State {
            unseen: all.clone(),
            all,
            valid: valid.to_vec(),
            ..State::default()
        };
    }

    #[inline]
    fn open(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.is_open.load(SeqCst).then(|| self.state.lock())?;
        if state.rewritten.len() + state.unseen.len() + state.provisional.len() > RUNS {
            *state = State::default();
        }
        Some(state)
    }

    #[inline]
    pub(super) fn note_seen(&self, bytes: &Range<u64>) {
        if let Some(mut state) = self.open() {
            state.unseen.remove(bytes);
        }
    }

    /// Notes that the table has got certain checksums: those of a write, or of blocks that a read has found equal.
    #[inline]
    pub(in crate::mirror) fn note_write(&self, bytes: &Range<u64>) {
        if let Some(state) = self.open().as_deref_mut() {
            state.rewritten.extend(state.all.within(bytes));
            state.unseen.remove(bytes);
            state.provisional.remove(bytes);
        }
    }

    /// Notes the replay of an atomic write, which bypasses the table and the absent plexes.
    pub(in crate::mirror) fn note_replay(&self, bytes: &Range<u64>) {
        let (mut state, blocks) = (
            self.state.lock(),
            whole_blocks(bytes.start, bytes.end - bytes.start),
        );
        state.rewritten.remove(&blocks);
        state.unseen.remove(&blocks);
    }

    /// The parts of a range that were not written since the opening.
    pub(super) fn without_rewritten(&self, bytes: &Range<u64>) -> Vec<Range<u64>> {
        without(
            bytes.clone(),
            self.state.lock().rewritten.within(bytes).collect(),
        )
    }

    /// Notes blocks that were settled with one copy: each offset, with the old and the new checksum.
    pub(in crate::mirror) fn note_provisional(
        &self,
        blocks: impl Iterator<Item = (u64, Sum, Sum)>,
    ) {
        let Some(mut state) = self.open().filter(|it| it.valid.len() > 1) else {
            return;
        };
        let mut runs = Vec::new();
        for (at, old, new) in blocks {
            push_range(&mut runs, at..at + BLOCK_BYTES);
            if old != new && state.old.len() < OLD_SUMS {
                state.old.insert(at, old);
            }
        }
        state.provisional.extend(runs);
    }

    /// The provisional parts of a range in which a plex was valid at the opening.
    pub(super) fn to_compare(&self, plex: Uuid, bytes: &Range<u64>) -> Ranges {
        let Some(state) = self.open() else {
            return Ranges::default();
        };
        let valid = state.valid.iter().filter(|(uuid, _)| *uuid == plex);
        valid
            .flat_map(|(_, it)| it.within(bytes))
            .flat_map(|it| state.provisional.within(&it))
            .collect()
    }

    pub(super) fn old_sum(&self, at: u64) -> Option<Sum> {
        self.state.lock().old.get(&at).copied()
    }

    pub(super) fn is_unseen(&self, bytes: &Range<u64>) -> bool {
        self.state.lock().unseen.covers(bytes)
    }

    /// Makes provisional checksums final.
    pub(super) fn confirm(&self, ranges: &Ranges) {
        let mut state = self.state.lock();
        for range in ranges.iter() {
            state.provisional.remove(&range);
        }
    }
}

impl<D> Layout<D> {
    /// Notes that somebody has learned the content of these bytes.
    pub(in crate::mirror) fn note_seen(&self, bytes: &Range<u64>) {
        if let Some(table) = &self.checksums {
            table.doubt.note_seen(bytes);
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Frees the memory when settling has ended, and no plex can bring another version any more.
    pub(super) fn end_doubt(&self, table: &Table) {
        if table.doubt.open().is_none() || !self.in_doubt().is_empty() {
            return;
        }
        let record = self.record();
        let mut away = record
            .plexes
            .iter()
            .filter(|it| !it.is_attached() || self.stale_count(it.uuid) > 0);
        if away.all(|it| table.doubt.to_compare(it.uuid, &(0..u64::MAX)).is_empty()) {
            table.doubt.begin(Vec::new(), &[]);
        }
    }
}
