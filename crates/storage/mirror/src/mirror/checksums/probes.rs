//! What a simulation needs of the inside: it sees each verdict at the moment when it is made, and it can break a rule to show
//! that it would notice. Both apply to one thread, so they are in force before a pool is opened. No program has them.

use std::ops::Range;

use pool_config::VolumeRecord;
use uuid::Uuid;

use super::FindingKind;

pub use planted::Rule;
pub(in crate::mirror) use planted::keeps;

#[cfg(any(test, feature = "simulation"))]
pub(in crate::mirror) use active::show;
#[cfg(any(test, feature = "simulation"))]
pub use {
    active::{Watcher, watch},
    planted::break_rule,
};

/// What was decided about a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeVerdict {
    /// It was reported.
    Found(FindingKind),
    /// No copy is intact. A request fails, or a verification or a copy leaves it damaged.
    NoGoodCopy,
    /// It was counted as errors of the devices of this plex.
    Counted(Uuid),
    /// A write was refused, because too many checksums are not stored.
    Crowded,
    /// While damage was read, another copy has become readable, or the checksums were turned off. A request gets NOT READY.
    Raced,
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
    pub verdict: RangeVerdict,
}

#[cfg(not(any(test, feature = "simulation")))]
pub(in crate::mirror) fn show<D>(_: &crate::Mirror<D>, _: &Range<u64>, _: RangeVerdict) {}

#[cfg(any(test, feature = "simulation"))]
mod active {
    use std::cell::RefCell;
    use std::rc::Rc;
    use std::sync::Arc;

    use block::BlockDevice;

    use super::{Observation, Range, RangeVerdict};
    use crate::Mirror;
    use crate::mirror::checksums::ChecksumMemory;

    /// Sees the verdicts. It must not use a volume.
    pub type Watcher = Rc<dyn Fn(&Observation<'_>)>;

    thread_local! {
        static WATCHER: RefCell<Option<Watcher>> = const { RefCell::new(None) };
    }

    /// Sets the watcher of this thread, and returns the previous one.
    pub fn watch(watcher: Option<Watcher>) -> Option<Watcher> {
        WATCHER.replace(watcher)
    }

    pub(in crate::mirror) fn show<D: BlockDevice>(
        mirror: &Mirror<D>,
        range: &Range<u64>,
        verdict: RangeVerdict,
    ) {
        let Some(watcher) = WATCHER.with_borrow(Clone::clone) else {
            return;
        };
        let mut readable = Vec::new();
        if let Ok(tracked) = mirror.tracked() {
            let (layout, region) = (tracked.layout(), tracked.tracker().regions_of(range).start);
            readable.extend(
                layout
                    .readable(region)
                    .iter()
                    .map(|index| layout.plexes[index].uuid),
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
