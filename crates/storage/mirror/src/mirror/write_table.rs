//! The write table: which ranges of a volume are being read and written now.
//!
//! Overlapping writes exclude each other, so all plexes end up with the same one. Reads and overlapping writes also exclude
//! each other. Otherwise a read could return data that only one plex has, and a crash could bring back the other's. An
//! operation enters the table at once and waits only for earlier ones that overlap it, so none starves.
//!
//! One briefly held mutex is enough. The table has tens of entries, and an uncontended lock costs less than any way to avoid
//! it. A volume with one plex does not use the table, unless its device needs whole blocks.

use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

use parking_lot::Mutex;
use slab::Slab;

/// How an operation uses a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Reads it.
    Read,
    /// Writes it, or needs exclusive access.
    Write,
}

struct Entry {
    ticket: u64,
    range: Range<u64>,
    usage: Use,
    /// Set while the operation waits.
    waker: Option<Waker>,
}

#[derive(Default)]
struct Entries {
    next_ticket: u64,
    /// In no order.
    list: Slab<Entry>,
    /// The ranges of the entries, indexed by key, for a fast search. A vacant key has an empty range.
    ranges: Vec<Range<u64>>,
    /// Entries with a waker.
    waiting: usize,
}

/// The table of one volume.
#[derive(Default)]
pub(crate) struct WriteTable {
    entries: Mutex<Entries>,
}

/// A locked range. Dropping it unlocks the range.
pub(crate) struct RangeGuard<'a> {
    table: &'a WriteTable,
    key: usize,
}

impl Entries {
    #[inline]
    fn insert(&mut self, entry: Entry) -> usize {
        let range = entry.range.clone();
        let key = self.list.insert(entry);
        match self.ranges.get_mut(key) {
            Some(vacant) => *vacant = range,
            None => self.ranges.push(range), // a slab has no holes behind its last entry
        }
        key
    }

    #[inline]
    fn remove(&mut self, key: usize) -> Entry {
        self.ranges[key] = 0..0;
        self.list.remove(key)
    }

    /// Whether any entry overlaps the range.
    fn is_touched(&self, range: &Range<u64>) -> bool {
        // Checking all entries without a branch is faster than stopping early.
        self.ranges.iter().fold(false, |touched, other| {
            touched | ((other.start < range.end) & (range.start < other.end))
        })
    }

    /// Whether an entry with an earlier ticket conflicts with this one.
    fn is_blocked(&self, own: &Entry) -> bool {
        self.list
            .iter()
            .any(|(_, other)| other.ticket < own.ticket && conflict(other, own))
    }
}

fn conflict(a: &Entry, b: &Entry) -> bool {
    (a.usage == Use::Write || b.usage == Use::Write)
        && a.range.start < b.range.end
        && b.range.start < a.range.end
}

impl WriteTable {
    /// Locks the range, after waiting for earlier operations that conflict. An empty range conflicts with nothing.
    pub async fn take(&self, range: Range<u64>, usage: Use) -> RangeGuard<'_> {
        let (guard, free) = self.enter(range, usage);
        if !free {
            guard.wait().await;
        }
        guard
    }

    /// Locks the range if no operation conflicts.
    pub(crate) fn take_now(&self, range: Range<u64>, usage: Use) -> Option<RangeGuard<'_>> {
        let (guard, free) = self.enter(range, usage);
        free.then_some(guard)
    }

    /// The ranges of all writes, including those that wait.
    pub(crate) fn writes(&self) -> Vec<Range<u64>> {
        let entries = self.entries.lock();
        let writes = entries
            .list
            .iter()
            .filter(|(_, entry)| entry.usage == Use::Write);
        writes.map(|(_, entry)| entry.range.clone()).collect()
    }

    /// Adds an entry. The second value says whether it has the range without waiting.
    fn enter(&self, range: Range<u64>, usage: Use) -> (RangeGuard<'_>, bool) {
        let mut entries = self.entries.lock();
        let ticket = entries.next_ticket;
        entries.next_ticket += 1;
        let entry = Entry {
            ticket,
            range,
            usage,
            waker: None,
        };
        let free = !entries.is_touched(&entry.range) || !entries.is_blocked(&entry);
        let key = entries.insert(entry);
        (RangeGuard { table: self, key }, free)
    }
}

impl RangeGuard<'_> {
    async fn wait(&self) {
        poll_fn(|context| {
            let mut entries = self.table.entries.lock();
            let entries = &mut *entries;
            // The entry is there as long as the guard.
            if !entries.is_blocked(&entries.list[self.key]) {
                return Poll::Ready(());
            }
            match &mut entries.list[self.key].waker {
                Some(waker) => waker.clone_from(context.waker()),
                none => {
                    *none = Some(context.waker().clone());
                    entries.waiting += 1;
                }
            }
            Poll::Pending
        })
        .await;
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut wakers = smallvec::SmallVec::<[Waker; 4]>::new();
        let mut entries = self.table.entries.lock();
        let gone = entries.remove(self.key);
        entries.waiting -= usize::from(gone.waker.is_some());
        if entries.waiting > 0 {
            for (_, later) in &mut entries.list {
                if later.ticket > gone.ticket && conflict(&gone, later) {
                    wakers.extend(later.waker.take());
                }
            }
            entries.waiting -= wakers.len();
        }
        drop(entries);
        for waker in wakers {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::SeqCst;
    use std::task::{Context, Wake};

    use futures_lite::future::{block_on, poll_once};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    #[test]
    fn writes_wait_for_what_overlaps_and_reads_for_writes() {
        block_on(async {
            let table = WriteTable::default();
            let first = table.take(0..10, Use::Write).await;
            let _apart = table.take(10..20, Use::Write).await;
            let mut write = Box::pin(table.take(9..10, Use::Write));
            let mut read = Box::pin(table.take(0..5, Use::Read));
            assert!(poll_once(&mut write).await.is_none());
            assert!(poll_once(&mut read).await.is_none());
            drop(first);
            let write = poll_once(&mut write).await.unwrap();
            let read = poll_once(&mut read).await.unwrap();
            let _beside = poll_once(Box::pin(table.take(0..9, Use::Read)))
                .await
                .unwrap();
            let mut later = Box::pin(table.take(0..1, Use::Write));
            assert!(
                poll_once(&mut later).await.is_none(),
                "a write waits for reads"
            );
            drop((write, read));
            assert!(poll_once(&mut later).await.is_none());
        });
    }

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, SeqCst);
        }
    }

    proptest! {
        /// The model is a list in order of arrival. An operation has its range when no earlier one conflicts, and a waiting
        /// operation is woken then.
        #[test]
        fn as_a_list_in_order(steps in vec((any::<bool>(), 0..40u64, 1..12u64, any::<bool>(), any::<Index>()), 1..80)) {
            let table = WriteTable::default();
            let mut list = Vec::new();
            for (comes, start, length, writes, who) in steps {
                if comes || list.is_empty() {
                    let usage = if writes { Use::Write } else { Use::Read };
                    let range = start..start + length;
                    let woken = Arc::new(Woken(AtomicBool::new(true)));
                    let taking = Box::pin(table.take(range.clone(), usage));
                    list.push((range, usage, Some(taking), None, woken));
                } else {
                    let gone = list.remove(who.index(list.len()));
                    drop(gone);
                }
                for at in 0..list.len() {
                    let (before, rest) = list.split_at_mut(at);
                    let (range, usage, taking, guard, woken) = &mut rest[0];
                    let Some(future) = taking else { continue };
                    let free = !before.iter().any(|(other, other_usage, ..)| {
                        (*usage == Use::Write || *other_usage == Use::Write)
                            && range.start < other.end
                            && other.start < range.end
                    });
                    let was_woken = woken.0.swap(false, SeqCst);
                    let waker = Waker::from(woken.clone());
                    let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
                    prop_assert_eq!(polled.is_ready(), free);
                    prop_assert!(was_woken || !free, "not woken");
                    if let Poll::Ready(taken) = polled {
                        (*taking, *guard) = (None, Some(taken));
                    }
                }
            }
            drop(list);
            prop_assert!(table.entries.lock().list.is_empty());
            prop_assert_eq!(table.entries.lock().waiting, 0);
        }
    }

    #[test]
    fn ranges_are_granted_in_order_and_a_dropped_waiter_blocks_nothing() {
        block_on(async {
            let table = WriteTable::default();
            let read = table.take(0..10, Use::Read).await;
            let mut write = Box::pin(table.take(0..10, Use::Write));
            assert!(poll_once(&mut write).await.is_none());
            let mut late = Box::pin(table.take(5..6, Use::Read));
            assert!(poll_once(&mut late).await.is_none(), "not past the write");
            drop(write);
            assert!(poll_once(&mut late).await.is_some());
            drop(read);
            assert!(table.entries.lock().list.is_empty());
        });
    }
}
