//! Plain writes on the reactor's own thread, where the file system cannot say in advance whether a write would wait.
//!
//! A small write into the page cache takes two microseconds; handing it to another thread takes twice that on a busy
//! computer and twenty times that on an idle one (`docs/decisions/0002-data-plane.md`). What can make it wait: a page
//! that must be read first (excluded: whole pages only), and the kernel slowing down writers when too much is dirty.
//! The latter is noticed, and then writes go elsewhere for a while.

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::sys;

/// The longest write that is done inline, in bytes: some 50 microseconds of copying.
const MAX_INLINE_BYTES: usize = 256 * 1024;
/// What need not be read before it is written: a page. (Where pages are larger, a write that had to wait for a read
/// is noticed like any other.)
const PAGE_BYTES: u64 = 4096;
/// A write that takes longer has waited, if the thread has slept. Else somebody took the processor away (another thread,
/// the host of a virtual machine), and would take it from any other writer as well.
const SLOW: Duration = Duration::from_millis(2);
/// How long no write is done inline after a slow one, in times of what that took: waiting takes at most a ninth of the
/// reactor's time.
const PAUSE_TIMES: u32 = 8;

/// The beginning of the clock below.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

thread_local! {
    /// The millisecond in which this thread last asked for [`sys::sleeps`], and the answer.
    static SLEEPS: Cell<Option<(u64, Option<libc::c_long>)>> = const { Cell::new(None) };
}

/// [`sys::sleeps`] as it was earlier in this millisecond: a system call for each write would show.
fn recent_sleeps(now_ms: u64) -> Option<libc::c_long> {
    let known = SLEEPS.get().filter(|(at_ms, _)| *at_ms == now_ms);
    let recent = known.unwrap_or_else(|| (now_ms, sys::sleeps()));
    SLEEPS.set(Some(recent));
    recent.1
}

/// Whether inline writes are a good idea on a device now.
#[derive(Default)]
pub(super) struct InlineWrites {
    /// Not before this time, in milliseconds since `EPOCH`.
    not_before_ms: AtomicU64,
}

/// Whether a write of this place and length may be done inline.
pub(super) fn takes(offset_bytes: u64, length_bytes: usize) -> bool {
    (offset_bytes | length_bytes as u64).is_multiple_of(PAGE_BYTES)
        && length_bytes <= MAX_INLINE_BYTES
}

impl InlineWrites {
    /// Runs `write`, one or several writes that it [`takes`], when none has waited lately.
    pub(super) fn run<T>(&self, write: impl FnOnce() -> T) -> Option<T> {
        let start = Instant::now();
        let now_ms = milliseconds(start.saturating_duration_since(*EPOCH));
        if now_ms < self.not_before_ms.load(Ordering::Relaxed) {
            return None;
        }
        let before = recent_sleeps(now_ms);
        let outcome = write();
        self.note(now_ms, start.elapsed(), || {
            before.is_none() || sys::sleeps() != before
        });
        Some(outcome)
    }

    pub(super) fn note(&self, now_ms: u64, taken: Duration, has_slept: impl FnOnce() -> bool) {
        if taken > SLOW && has_slept() {
            let until = now_ms + milliseconds(taken.saturating_mul(1 + PAUSE_TIMES));
            self.not_before_ms.store(until, Ordering::Relaxed);
        }
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_writes_of_whole_pages() {
        assert!(takes(8192, 4096) && takes(0, MAX_INLINE_BYTES));
        assert!(!takes(0, MAX_INLINE_BYTES + 4096));
        assert!(!takes(512, 4096) && !takes(4096, 512));
    }

    #[test]
    fn a_write_that_sleeps_is_told_from_one_that_has_no_processor() {
        let pauses = |write: fn()| {
            let inline = InlineWrites::default();
            inline.run(write).unwrap();
            inline.not_before_ms.load(Ordering::Relaxed) > 0
        };
        let runnable = || {
            let start = Instant::now();
            while start.elapsed() < 2 * SLOW {
                std::thread::yield_now();
            }
        };
        // A page fault may sleep, and a short sleep may be over before it has begun: not each time.
        assert!((0..100).any(|_| !pauses(runnable)));
        assert!((0..100).any(|_| pauses(|| std::thread::sleep(2 * SLOW))));
    }

    #[test]
    fn the_pause_is_in_proportion_to_the_wait() {
        let inline = InlineWrites::default();
        inline.note(1000, Duration::from_millis(4), || true);
        assert_eq!(inline.not_before_ms.load(Ordering::Relaxed), 1036);
    }

    #[test]
    fn a_write_that_waited_stops_them_for_a_while() {
        let inline = InlineWrites::default();
        inline.note(0, SLOW, || true);
        assert!(inline.run(|| ()).is_some());
        let now_ms = milliseconds(EPOCH.elapsed());
        inline.note(now_ms, Duration::from_secs(3600), || true);
        assert!(inline.run(|| ()).is_none());
    }
}
