//! What a simulation needs of the inside: it sees each verdict at the moment when it is made, and it can break a rule to show
//! that it would notice. Both apply to one thread, so they are in force before a pool is opened. No program has them.

use std::ops::Range;

use pool_config::VolumeRecord;
use uuid::Uuid;

use super::FindingKind;

#[cfg(any(test, feature = "simulation"))]
pub use active::{Watcher, break_rule, watch};
#[cfg(any(test, feature = "simulation"))]
pub(in crate::mirror) use active::{keeps, show};

/// The rules that a simulation can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A read holds its lock until it has verified its data.
    LockedRead,
    /// A region is dirty in the log before it is written.
    DirtyBeforeWrite,
    /// It is dirty in the logs of both servers.
    DirtyOnBothServers,
    /// Both copies of the dirty page are written.
    DirtyPageTwice,
    /// A region becomes clean only after its checksums are stored.
    StoredBeforeClean,
    /// The dirty regions are in doubt after a crash.
    DoubtAfterCrash,
    /// A leaf counts only in the version that its directory names.
    LeafVersion,
    /// A guest's read is verified.
    VerifiedRead,
    /// The rest of a block is verified before a part of it is written.
    VerifiedRest,
    /// The source of a new or returning copy is verified.
    VerifiedSource,
    /// Data is read twice before it gets a checksum, or a verification calls it damaged.
    SecondRead,
}

/// What was decided about a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It was reported.
    Found(FindingKind),
    /// No copy is intact. A request fails, or a verification or a copy leaves it damaged.
    NoGoodCopy,
    /// It was counted as errors of the devices of this plex.
    Counted(Uuid),
    /// A write was refused, because too many checksums are not stored.
    Crowded,
}

/// A verdict, while its range is still locked.
pub struct Observation<'a> {
    /// The volume, store or slab.
    pub record: &'a VolumeRecord,
    /// Its bytes.
    pub range: Range<u64>,
    /// The plexes that may be read at the start of the range.
    pub readable: Vec<Uuid>,
    /// What was decided.
    pub verdict: Verdict,
}

#[cfg(not(any(test, feature = "simulation")))]
pub(in crate::mirror) fn keeps(_: Rule) -> bool {
    true
}

#[cfg(not(any(test, feature = "simulation")))]
pub(in crate::mirror) fn show<D>(_: &crate::Mirror<D>, _: &Range<u64>, _: Verdict) {}

#[cfg(any(test, feature = "simulation"))]
mod active {
    use std::cell::{Cell, RefCell};
    use std::rc::Rc;
    use std::sync::Arc;

    use block::BlockDevice;

    use super::{Observation, Range, Rule, Verdict};
    use crate::Mirror;
    use crate::mirror::checksums::ChecksumMemory;

    /// Sees the verdicts. It must not use a volume.
    pub type Watcher = Rc<dyn Fn(&Observation<'_>)>;

    thread_local! {
        static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
        static WATCHER: RefCell<Option<Watcher>> = const { RefCell::new(None) };
    }

    /// Makes all volumes ignore a rule on this thread.
    pub fn break_rule(rule: Option<Rule>) {
        BROKEN.set(rule);
    }

    /// Sets the watcher of this thread, and returns the previous one.
    pub fn watch(watcher: Option<Watcher>) -> Option<Watcher> {
        WATCHER.replace(watcher)
    }

    pub(in crate::mirror) fn keeps(rule: Rule) -> bool {
        BROKEN.get() != Some(rule)
    }

    pub(in crate::mirror) fn show<D: BlockDevice>(
        mirror: &Mirror<D>,
        range: &Range<u64>,
        verdict: Verdict,
    ) {
        let Some(watcher) = WATCHER.with_borrow(Clone::clone) else {
            return;
        };
        let mut readable = Vec::new();
        if let Ok(tracked) = mirror.tracked() {
            let mask = tracked
                .layout()
                .readable(tracked.tracker().regions_of(range).start);
            let plexes = tracked.layout().plexes.iter().enumerate();
            readable.extend(
                plexes
                    .filter(|(index, _)| mask >> index & 1 == 1)
                    .map(|(_, plex)| plex.uuid),
            );
        }
        watcher(&Observation {
            record: &mirror.record(),
            range: range.clone(),
            readable,
            verdict,
        });
    }

    impl<D: BlockDevice> Mirror<D> {
        /// Whether a copy that has returned may still lack the directory of the checksums. The next sweep writes it.
        pub fn lacks_directory(&self) -> bool {
            self.checksum_table().is_some_and(|table| {
                let state = table.lock();
                state.surveyed != Some(state.shapes)
            })
        }
    }

    impl<D> Mirror<D> {
        /// The memory of the pool's checksums.
        pub fn checksum_memory(&self) -> &Arc<ChecksumMemory> {
            &self.reports.checksum_memory
        }
    }
}
