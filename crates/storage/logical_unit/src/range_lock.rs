//! Exclusion on ranges of logical blocks for COMPARE AND WRITE, ORWRITE and WRITE ATOMIC. Ordinary writes use it too, if they go
//! through the page cache and the logical unit has a registration.
//!
//! An exclusive command waits only for commands that overlap it, so every transfer must say where it works. Ordinary I/O stays
//! cheap because each nexus has its own list, a [`Transfers`], which usually only its own reactor touches.
//!
//! While no exclusive range exists, a transfer goes into the list of its nexus and never waits. Otherwise it joins the queue of
//! the logical unit. There, ranges are granted in order of arrival, so none starves. An exclusive range joins that queue too, and
//! then waits for the overlapping transfers in the lists of all nexuses.
//!
//! An exclusive range is counted before it locks a list, and a transfer reads the count while it holds the lock of its list. So
//! either the exclusive range finds the transfer in the list, or the transfer sees the count and joins the queue.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::ends::Ends;

#[derive(Clone, Copy, Default)]
struct Blocks {
    start: u64,
    end: u64,
}

impl Blocks {
    #[inline]
    fn new(start: u64, length: u64) -> Self {
        Self {
            start,
            end: start.saturating_add(length),
        }
    }

    fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

#[derive(Default)]
struct Slots {
    /// A free slot has an empty range at block 0, which overlaps nothing.
    ranges: Vec<Blocks>,
    free: Vec<usize>,
}

/// The transfers of one nexus that began while no exclusive range existed. It has its own cache lines.
#[derive(Default)]
#[repr(align(128))]
pub struct Transfers(Mutex<Slots>);

impl Transfers {
    fn overlaps(&self, blocks: Blocks) -> bool {
        let slots = self.0.lock();
        slots.ranges.iter().any(|range| range.overlaps(blocks))
    }
}

#[derive(Clone, Copy)]
struct Entry {
    id: u64,
    blocks: Blocks,
    is_exclusive: bool,
}

#[derive(Default)]
struct Queue {
    /// In order of arrival; an entry is granted when none before it conflicts.
    entries: Vec<Entry>,
    next_id: u64,
}

impl Queue {
    fn is_granted(&self, own: &Entry) -> bool {
        let mut earlier = self.entries.iter().take_while(|other| other.id != own.id);
        !earlier.any(|other| {
            (own.is_exclusive || other.is_exclusive) && own.blocks.overlaps(other.blocks)
        })
    }
}

/// The lock of one logical unit.
#[derive(Default)]
pub struct RangeLock {
    /// How many exclusive ranges are granted or waiting.
    exclusive: AtomicUsize,
    queue: Mutex<Queue>,
    nexuses: Mutex<Vec<Weak<Transfers>>>,
    released: Ends,
}

impl RangeLock {
    /// The list for a new nexus.
    pub fn attach(&self) -> Arc<Transfers> {
        let transfers = Arc::default();
        let mut nexuses = self.nexuses.lock();
        nexuses.retain(|other| other.strong_count() > 0);
        nexuses.push(Arc::downgrade(&transfers));
        transfers
    }

    /// Registers an ordinary transfer of `length` blocks at `start`. `None` means that it needs [`RangeLock::shared`].
    pub fn try_shared<'a>(
        &'a self,
        own: &'a Transfers,
        start: u64,
        length: u64,
    ) -> Option<LockedBlocks<'a>> {
        let mut slots = own.0.lock();
        if self.exclusive.load(SeqCst) > 0 {
            return None;
        }
        let slot = slots.free.pop().unwrap_or(slots.ranges.len());
        match slots.ranges.get_mut(slot) {
            Some(range) => *range = Blocks::new(start, length),
            None => slots.ranges.push(Blocks::new(start, length)),
        }
        Some(LockedBlocks {
            lock: self,
            place: Place::Listed(own, slot),
        })
    }

    /// Registers an ordinary transfer in the queue, and waits until no earlier exclusive range overlaps it.
    pub async fn shared(&self, start: u64, length: u64) -> LockedBlocks<'_> {
        self.enqueue(Blocks::new(start, length), false).await
    }

    /// Registers an exclusive range, and waits until it is alone.
    pub async fn exclusive(&self, start: u64, length: u64) -> LockedBlocks<'_> {
        let blocks = Blocks::new(start, length);
        let locked = self.enqueue(blocks, true).await;
        // No list grows from now on.
        let nexuses: Vec<_> = self
            .nexuses
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for transfers in nexuses {
            self.released.until(|| !transfers.overlaps(blocks)).await;
        }
        locked
    }

    async fn enqueue(&self, blocks: Blocks, is_exclusive: bool) -> LockedBlocks<'_> {
        if is_exclusive {
            self.exclusive.fetch_add(1, SeqCst);
        }
        let entry = {
            let mut queue = self.queue.lock();
            let id = queue.next_id;
            queue.next_id += 1;
            let entry = Entry {
                id,
                blocks,
                is_exclusive,
            };
            queue.entries.push(entry);
            entry
        };
        let locked = LockedBlocks {
            lock: self,
            place: Place::Queued {
                id: entry.id,
                is_exclusive,
            },
        };
        self.released
            .until(|| self.queue.lock().is_granted(&entry))
            .await;
        locked
    }
}

enum Place<'a> {
    /// A slot in the list of a nexus.
    Listed(&'a Transfers, usize),
    Queued {
        id: u64,
        is_exclusive: bool,
    },
}

/// A registered range; dropping it lets the next ones in.
pub struct LockedBlocks<'a> {
    lock: &'a RangeLock,
    place: Place<'a>,
}

impl Drop for LockedBlocks<'_> {
    fn drop(&mut self) {
        match self.place {
            Place::Listed(transfers, slot) => {
                let mut slots = transfers.0.lock();
                slots.ranges[slot] = Blocks::default();
                slots.free.push(slot);
            }
            Place::Queued { id, is_exclusive } => {
                self.lock
                    .queue
                    .lock()
                    .entries
                    .retain(|entry| entry.id != id);
                if is_exclusive {
                    self.lock.exclusive.fetch_sub(1, SeqCst);
                }
            }
        }
        self.lock.released.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};
    use std::pin::pin;

    #[test]
    fn an_exclusive_range_waits_only_for_the_listed_transfers_that_overlap_it() {
        block_on(async {
            let lock = RangeLock::default();
            let (a, b) = (lock.attach(), lock.attach());
            let _elsewhere = lock.try_shared(&a, 0, 8).unwrap();
            let overlapping = lock.try_shared(&b, 15, 8).unwrap();
            assert!(poll_once(lock.exclusive(8, 7)).await.is_some());
            let mut exclusive = pin!(lock.exclusive(8, 8));
            assert!(poll_once(&mut exclusive).await.is_none());
            assert!(lock.try_shared(&lock.attach(), 8, 1).is_none());
            drop(overlapping);
            assert!(poll_once(&mut exclusive).await.is_some());
            assert!(lock.try_shared(&a, 8, 1).is_some(), "I/O is cheap again");
        });
    }

    #[test]
    fn exclusive_excludes_overlap_only() {
        block_on(async {
            let lock = RangeLock::default();
            let held = lock.exclusive(8, 8).await;
            let _before = lock.shared(0, 8).await;
            let _after = lock.exclusive(16, 8).await;
            let mut inside = pin!(lock.shared(15, 1));
            assert!(poll_once(&mut inside).await.is_none());
            drop(held);
            assert!(poll_once(&mut inside).await.is_some());
        });
    }

    #[test]
    fn shared_ranges_overlap_and_an_exclusive_one_is_not_overtaken() {
        block_on(async {
            let lock = RangeLock::default();
            let a = lock.shared(0, 8).await;
            let b = lock.shared(4, 8).await;
            let mut exclusive = pin!(lock.exclusive(6, 1));
            assert!(poll_once(&mut exclusive).await.is_none());
            let mut late = pin!(lock.shared(6, 1));
            assert!(poll_once(&mut late).await.is_none(), "queued behind");
            drop(a);
            assert!(poll_once(&mut exclusive).await.is_none());
            drop(b);
            let held = poll_once(&mut exclusive).await.unwrap();
            assert!(poll_once(&mut late).await.is_none());
            drop(held);
            assert!(poll_once(&mut late).await.is_some());
        });
    }

    #[test]
    fn a_waiter_that_gives_up_leaves_no_trace() {
        block_on(async {
            let lock = RangeLock::default();
            let own = lock.attach();
            let _held = lock.try_shared(&own, 0, 8).unwrap();
            assert!(poll_once(lock.exclusive(0, 8)).await.is_none());
            assert!(lock.try_shared(&own, 0, 8).is_some());
            assert!(poll_once(lock.shared(0, 8)).await.is_some());
        });
    }

    /// The oracle counts who is inside each block. An exclusive range counts as 1,000.
    #[test]
    fn no_thread_is_ever_inside_an_exclusive_range_of_another() {
        let (lock, inside) = (RangeLock::default(), [const { AtomicUsize::new(0) }; 2]);
        let work = |thread: usize| {
            let mut own = lock.attach();
            for round in 0..20_000 {
                if round % 100 == 0 {
                    own = lock.attach();
                }
                let (block, is_exclusive) = (round / 3 % 2, (round + thread).is_multiple_of(17));
                let start = block as u64;
                let _range = match is_exclusive {
                    true => block_on(lock.exclusive(start, 1)),
                    false => lock
                        .try_shared(&own, start, 1)
                        .unwrap_or_else(|| block_on(lock.shared(start, 1))),
                };
                let (weight, others_max) = if is_exclusive { (1000, 0) } else { (1, 999) };
                let before = inside[block].fetch_add(weight, SeqCst);
                (0..50).for_each(|_| std::hint::spin_loop());
                let after = inside[block].fetch_sub(weight, SeqCst) - weight;
                assert!(before.max(after) <= others_max);
            }
        };
        std::thread::scope(|scope| {
            for thread in 0..4 {
                scope.spawn(move || work(thread));
            }
        });
    }
}
