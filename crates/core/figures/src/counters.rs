//! Counters as they are written.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::latency::bucket;
use crate::{BUCKETS, COUNTED, Figures, Kind, Latency, Operations};

/// Counters of operations of all kinds. A kind takes its memory with its first operation. They only ever grow.
#[derive(Debug, Default)]
pub struct Counters {
    kinds: [OnceLock<Box<OfKind>>; Kind::ALL.len()],
}

/// The sums that show how much work was done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// For each [`Kind`], the operations that had to wait.
    pub timed: [u64; Kind::ALL.len()],
    /// The sum of their times.
    pub took: Duration,
    /// The bytes that they have transferred.
    pub bytes: u64,
}

/// Counters of one kind, on cache lines that hold nothing else.
#[derive(Debug)]
#[repr(align(128))]
struct OfKind {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
    bytes: AtomicU64,
    cached: AtomicU64,
    cached_bytes: AtomicU64,
    conflicts: AtomicU64,
    errors: AtomicU64,
}

impl OfKind {
    fn new() -> Box<Self> {
        let zero = || AtomicU64::new(0);
        Box::new(Self {
            buckets: std::array::from_fn(|_| zero()),
            sum_ns: zero(),
            bytes: zero(),
            cached: zero(),
            cached_bytes: zero(),
            conflicts: zero(),
            errors: zero(),
        })
    }

    fn read(&self) -> Operations {
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        Operations {
            latency: Latency {
                buckets: std::array::from_fn(|index| get(&self.buckets[index])),
                sum_ns: get(&self.sum_ns),
            },
            cached: get(&self.cached),
            bytes: get(&self.bytes) + get(&self.cached_bytes),
            conflicts: get(&self.conflicts),
            errors: get(&self.errors),
        }
    }
}

impl Counters {
    /// Whether operations of this kind have transferred any data.
    pub fn has_transferred(&self, kind: Kind) -> bool {
        let counters = self.kinds[kind as usize].get();
        counters.is_some_and(|it| it.read().bytes > 0)
    }

    #[inline]
    fn of(&self, kind: Kind) -> &OfKind {
        self.kinds[kind as usize].get_or_init(OfKind::new)
    }

    /// An operation was carried out, however it ended.
    #[inline]
    pub fn done(&self, kind: Kind, bytes: u64, took: Duration) {
        let counters = self.of(kind);
        // 2^64 ns are 584 years.
        let took_ns = took.as_nanos() as u64;
        counters.buckets[bucket(took_ns)].fetch_add(1, Relaxed);
        counters.sum_ns.fetch_add(took_ns, Relaxed);
        counters.bytes.fetch_add(bytes, Relaxed);
    }

    /// An operation was carried out without any waiting.
    #[inline]
    pub fn cached(&self, kind: Kind, bytes: u64) {
        if !COUNTED {
            return;
        }
        let counters = self.of(kind);
        counters.cached.fetch_add(1, Relaxed);
        counters.cached_bytes.fetch_add(bytes, Relaxed);
    }

    /// An operation was refused because of a reservation.
    pub fn conflict(&self, kind: Kind) {
        self.of(kind).conflicts.fetch_add(1, Relaxed);
    }

    /// An operation ended with an error.
    pub fn error(&self, kind: Kind) {
        self.of(kind).errors.fetch_add(1, Relaxed);
    }

    /// Adds what they say now to `totals`.
    pub(crate) fn add_to(&self, totals: &mut Totals) {
        for (kind, counters) in self.kinds.iter().enumerate() {
            let Some(counters) = counters.get() else {
                continue;
            };
            for bucket in &counters.buckets {
                totals.timed[kind] += bucket.load(Relaxed);
            }
            totals.bytes += counters.bytes.load(Relaxed);
            totals.took += Duration::from_nanos(counters.sum_ns.load(Relaxed));
        }
    }

    /// What they say now.
    pub fn read(&self) -> Figures {
        let mut figures = Figures::default();
        for kind in Kind::ALL {
            if let Some(counters) = self.kinds[kind as usize].get() {
                *figures.of_mut(kind) = counters.read();
            }
        }
        figures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_page_cache_answers_is_no_work_of_the_disk() {
        let (counters, mut totals) = (Counters::default(), Totals::default());
        counters.done(Kind::Read, 4096, Duration::from_millis(200));
        counters.cached(Kind::Read, 1 << 30);
        counters.add_to(&mut totals);
        assert_eq!((totals.timed.iter().sum::<u64>(), totals.bytes), (1, 4096));
    }

    #[test]
    fn each_kind_counts_for_itself_and_what_was_added_is_the_difference() {
        let counters = Counters::default();
        assert_eq!(counters.read(), Figures::default());
        counters.done(Kind::Read, 4096, Duration::from_micros(5));
        let before = counters.read();
        counters.done(Kind::Read, 512, Duration::from_micros(3));
        counters.cached(Kind::Read, 1024);
        counters.conflict(Kind::Write);
        counters.error(Kind::Other);
        let added = counters.read().since(&before);
        let [read, write, flush, other] = Kind::ALL.map(|kind| added.of(kind));
        assert_eq!((read.count(), read.cached, read.bytes), (2, 1, 1536));
        assert_eq!((read.latency.count(), read.latency.sum_ns), (1, 3000));
        assert_eq!((write.conflicts, write.count()), (1, 0));
        assert_eq!((flush, other.errors), (&Operations::default(), 1));
        assert_eq!(counters.read().all().count(), 3);
        let mut sum = before;
        sum += &added;
        assert_eq!(sum, counters.read());
    }

    /// No two kinds, and nothing else, share a cache line; idle counters take next to nothing.
    #[test]
    fn they_take_little_memory() {
        assert_eq!(std::mem::size_of::<OfKind>(), 512);
        assert!(std::mem::size_of::<Counters>() <= 64);
    }
}
