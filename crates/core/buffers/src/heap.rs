//! Returning the memory of a burst to the system. glibc keeps freed buffers for as long as anything behind them is in use.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A period is busy if buffers of this total size came from the allocator.
const BUSY_BYTES: usize = 16 << 20;

static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counts a buffer that did not fit into the thread's pages.
pub(crate) fn note_allocation(bytes: usize) {
    if bytes > 0 {
        ALLOCATED_BYTES.fetch_add(bytes, Relaxed);
    }
}

/// Trims the heap after a burst. It does nothing during one, because the memory would be needed again at once.
#[derive(Default)]
pub struct Trimmer {
    untrimmed_bytes: usize,
}

impl Trimmer {
    /// Ends a period. Call it every few seconds, on a thread that may block.
    pub fn tick(&mut self) {
        if self.is_due(ALLOCATED_BYTES.swap(0, Relaxed)) {
            // musl returns large buffers when they are freed.
            #[cfg(target_env = "gnu")]
            malloc_trim(0);
        }
    }

    fn is_due(&mut self, allocated_bytes: usize) -> bool {
        self.untrimmed_bytes = self.untrimmed_bytes.saturating_add(allocated_bytes);
        let is_due = allocated_bytes < BUSY_BYTES && self.untrimmed_bytes >= BUSY_BYTES;
        if is_due {
            self.untrimmed_bytes = 0;
        }
        is_due
    }
}

// SAFETY: this is the signature in `malloc.h`. The function is thread-safe, and touches only free memory.
#[cfg(target_env = "gnu")]
unsafe extern "C" {
    safe fn malloc_trim(pad_bytes: usize) -> std::ffi::c_int;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_is_trimmed_once_after_a_burst() {
        let mut trimmer = Trimmer::default();
        let due = [0, BUSY_BYTES, BUSY_BYTES, 1, 0].map(|bytes| trimmer.is_due(bytes));
        assert_eq!(due, [false, false, false, true, false]);
    }
}
