//! Whether a disk has anything to flush.
//!
//! A flush that follows only durable writes needs no round trip.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// Counts the changes that were made through one handle of a disk.
pub(crate) struct Unflushed {
    /// The number of changes that have ended or were cancelled without being durable.
    changes: AtomicU64,
    /// How many of `changes` a flush has made durable since.
    flushed: AtomicU64,
}

/// A change in flight. Dropping it counts it as unflushed, unless `is_durable` is set.
pub(crate) struct Change<'a> {
    unflushed: &'a Unflushed,
    pub(crate) is_durable: bool,
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if !self.is_durable {
            self.unflushed.changes.fetch_add(1, SeqCst);
        }
    }
}

impl Unflushed {
    /// Starts with one unflushed change. Others may have written to the disk before, so the first flush must not be skipped.
    pub(crate) fn new() -> Self {
        Self {
            changes: AtomicU64::new(1),
            flushed: AtomicU64::new(0),
        }
    }

    pub(crate) fn begin_change(&self) -> Change<'_> {
        Change {
            unflushed: self,
            is_durable: false,
        }
    }

    /// Runs `flush`, unless all changes that have ended are durable. `abandoned` returns the number of operations that were
    /// cancelled but still run. Such an operation may reach the disk after this flush, so the next flush is not skipped either.
    pub(crate) async fn flush<E>(
        &self,
        abandoned: impl FnOnce() -> u64,
        flush: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let changes = self.changes.load(SeqCst);
        if self.flushed.load(SeqCst) >= changes {
            return Ok(());
        }
        let covers_all = abandoned() == 0;
        flush.await?;
        if covers_all {
            self.flushed.fetch_max(changes, SeqCst);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_lite::future::block_on;

    use super::*;

    /// Calls [`Unflushed::flush`], and returns whether it really flushed the disk. `during` runs as the flush.
    fn flushes(
        unflushed: &Unflushed,
        abandoned: u64,
        during: impl FnOnce() -> Result<(), ()>,
    ) -> bool {
        let asked = Cell::new(false);
        let _ = block_on(unflushed.flush(|| abandoned, async {
            asked.set(true);
            during()
        }));
        asked.get()
    }

    #[test]
    fn a_flush_is_left_out_only_when_every_change_is_durable() {
        let unflushed = Unflushed::new();
        let flush = || flushes(&unflushed, 0, || Ok(()));
        assert!(flush() && !flush());
        unflushed.begin_change().is_durable = true;
        assert!(!flush());

        let running = unflushed.begin_change();
        drop(unflushed.begin_change());
        assert!(flushes(&unflushed, 0, || {
            drop(running);
            Ok(())
        }));
        assert!(flush(), "a change has ended during the last flush");

        drop(unflushed.begin_change());
        assert!(flushes(&unflushed, 0, || Err(())));
        assert!(
            flushes(&unflushed, 1, || Ok(())),
            "the last flush has failed"
        );
        assert!(flush(), "a change that was given up has landed since");
        assert!(!flush());
    }
}
