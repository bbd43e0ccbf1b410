//! Counters that many threads write.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::{Counters, Figures};

/// How many threads have counters to themselves; more share theirs, which is slower and as right.
const SETS: usize = 64;

/// The number of the thread among those that count.
#[inline]
fn thread_number() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: usize = NEXT.fetch_add(1, Relaxed);
    }
    NUMBER.with(|number| *number)
}

/// Counters of something that several threads use, each its own.
#[derive(Debug)]
pub struct PerThread(Box<[Counters]>);

impl Default for PerThread {
    fn default() -> Self {
        Self((0..SETS).map(|_| Counters::default()).collect())
    }
}

impl PerThread {
    /// Those that this thread writes.
    #[inline]
    pub fn own(&self) -> &Counters {
        &self.0[thread_number() % SETS]
    }

    /// A part of [`PerThread::read`], for a caller that asks often.
    pub fn totals(&self) -> crate::Totals {
        let mut totals = crate::Totals::default();
        self.0.iter().for_each(|it| it.add_to(&mut totals));
        totals
    }

    /// What all of them say together.
    pub fn read(&self) -> Figures {
        let mut sum = Figures::default();
        for counters in &self.0 {
            sum += &counters.read();
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    #[test]
    fn nothing_is_lost_with_more_threads_than_counters() {
        let counters = PerThread::default();
        std::thread::scope(|scope| {
            for _ in 0..SETS + 8 {
                scope.spawn(|| (0..100).for_each(|_| counters.own().cached(Kind::Read, 1)));
            }
        });
        let expected = (SETS as u64 + 8) * 100;
        let read = *counters.read().of(Kind::Read);
        assert_eq!((read.bytes, read.count()), (expected, expected));
    }
}
