//! Extents that are logged ahead of a sequential writer, so that it does not wait for the log.
//!
//! They count as unwritten, and leave the log like any other if no write comes.

use super::Image;
use super::active::{EXTENT_BYTES, Extent};

/// A writer counts as sequential behind this many extents that are written throughout.
const SEQUENTIAL_EXTENTS: u64 = 4;
/// The most extents that are marked ahead of it, and the most bytes.
const MOST_AHEAD: u64 = 64;
const MOST_AHEAD_BYTES: u64 = MOST_AHEAD * EXTENT_BYTES;

impl<D> Image<D> {
    /// How many extents just before this one are written throughout.
    fn run_before(&self, extent: Extent) -> u64 {
        let is_written = |back: &u64| {
            let start = extent.start.checked_sub(back << extent.shift);
            let entry =
                start.and_then(|start| self.active.entries.get(&Extent { start, ..extent }));
            entry.is_some_and(|entry| entry.written == u64::MAX)
        };
        (1..=MOST_AHEAD).take_while(is_written).count() as u64
    }

    /// Lets the log write for a new extent cover as much again as a sequential writer has written before it.
    pub(super) fn mark_ahead(&mut self, mut extent: Extent) {
        let run = self.run_before(extent);
        if run < SEQUENTIAL_EXTENTS {
            return;
        }
        for _ in 0..run.min(MOST_AHEAD_BYTES >> extent.shift) {
            extent.start = extent.bytes().end;
            if !self.active.has_room_ahead(extent) {
                return;
            }
            self.activate(extent, false);
        }
    }
}
