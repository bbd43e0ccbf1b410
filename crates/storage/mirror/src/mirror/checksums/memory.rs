//! The memory that all volumes of a pool use for checksums: a cache of stored pages, and the changes that are not stored yet.

use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, UnitWeighter};

use super::format::{Link, PAGE_BYTES, Page};

/// The default sizes of the cache in bytes. The smallest covers 250 GiB of data.
const DEFAULT_CACHE_BYTES: std::ops::RangeInclusive<u64> = 256 << 20..=8 << 30;
/// The smallest cache in bytes.
pub const MIN_CACHE_BYTES: u64 = 256 << 10;
/// The limit for changed checksums in bytes, without wide regions.
pub const DEFAULT_CHANGED_BYTES: usize = 128 << 20;
/// A volume whose changes take less than this is never delayed for the others.
const OWN_BYTES: usize = 8 << 10;
/// The leaves that all volumes write at a time, and the most and the least for one volume.
const WRITING_LEAVES: usize = 2048;
const BATCH_LEAVES: std::ops::RangeInclusive<usize> = 4..=1024;
/// The cache is searched for the pages of closed tables when there is one such table for this many pages. So closing many
/// volumes takes few searches.
const PAGES_PER_CLOSED_TABLE: usize = 1024;

/// A stored page of the table with some number.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Directory(u64, u64),
    /// One version of a leaf. It never changes.
    Leaf(u64, u64, Link),
}

/// How much of the memory for changes is in use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    Low,
    /// A quarter. The checksums of busy regions are stored too.
    Store,
    /// Three quarters. Writes are delayed.
    Delay,
    /// All, or half for a volume that cannot store its checksums. Writes are refused.
    Refuse,
}

/// The memory of a pool's checksums.
pub struct ChecksumMemory {
    pub(super) pages: Cache<Key, Arc<Page>, UnitWeighter, BuildHasherDefault<DefaultHasher>>,
    pub(super) changed_bytes: AtomicUsize,
    changed_limit_bytes: AtomicUsize,
    /// What that limit has grown by for wide regions.
    wide_limit_bytes: AtomicUsize,
    server_bytes: AtomicU64,
    writing_leaves: AtomicUsize,
    pub(super) pages_read: AtomicU64,
    tables: AtomicU64,
    /// The tables that are gone, and may still have pages in the cache.
    closed: Mutex<BTreeSet<u64>>,
}

/// What a [`ChecksumMemory`] holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// The stored checksums in the cache, in bytes.
    pub cached_bytes: u64,
    /// The size of the cache in bytes.
    pub cache_limit_bytes: u64,
    /// The checksums that are not stored yet, in bytes.
    pub changed_bytes: u64,
    /// How many pages were read because the cache did not have them.
    pub pages_read: u64,
}

/// The right to write some leaves at once.
pub(super) struct Batch<'a> {
    memory: &'a ChecksumMemory,
    pub(super) leaves: usize,
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        self.memory.writing_leaves.fetch_sub(self.leaves, Relaxed);
    }
}

impl Default for ChecksumMemory {
    fn default() -> Self {
        let pages = DEFAULT_CACHE_BYTES.start() / PAGE_BYTES as u64;
        let mut options = OptionsBuilder::new();
        options
            .shards(8)
            .estimated_items_capacity(pages as usize)
            .weight_capacity(pages);
        let Ok(options) = options.build() else {
            unreachable!("both capacities are set")
        };
        ChecksumMemory {
            // The hasher has no random seed, so that a simulation can be repeated.
            pages: Cache::with_options(
                options,
                UnitWeighter,
                BuildHasherDefault::new(),
                DefaultLifecycle::default(),
            ),
            changed_bytes: AtomicUsize::new(0),
            changed_limit_bytes: AtomicUsize::new(DEFAULT_CHANGED_BYTES),
            wide_limit_bytes: AtomicUsize::new(0),
            server_bytes: AtomicU64::new(0),
            writing_leaves: AtomicUsize::new(0),
            pages_read: AtomicU64::new(0),
            tables: AtomicU64::new(0),
            closed: Mutex::default(),
        }
    }
}

impl ChecksumMemory {
    /// Notes how much memory the server has.
    pub fn set_server_memory(&self, bytes: u64) {
        self.server_bytes.store(bytes, Relaxed);
    }

    /// The default size of the cache: a 32nd of the server's memory, rounded down to a power of two.
    pub fn default_cache_bytes(&self) -> u64 {
        let (least, most) = DEFAULT_CACHE_BYTES.into_inner();
        1 << (self.server_bytes.load(Relaxed) / 32)
            .clamp(least, most)
            .ilog2()
    }

    /// Sets the size of the cache, to at least [`MIN_CACHE_BYTES`].
    pub fn set_cache_bytes(&self, bytes: u64) {
        self.pages
            .set_capacity(bytes.max(MIN_CACHE_BYTES) / PAGE_BYTES as u64);
    }

    /// Sets the limit for the checksums that are not stored yet.
    pub fn set_changed_bytes(&self, bytes: usize) {
        self.changed_limit_bytes.store(bytes, Relaxed);
    }

    /// Raises that limit by 256 MiB for each TiB of wide regions, and by at most twice the size of the cache. Changes are stored
    /// from a quarter of the limit on, so that each page then takes about 30 scattered writes along.
    pub(super) fn follow_wide_regions(&self, wide_bytes: u64) {
        let bytes = (wide_bytes >> 12).min(2 * self.pages.capacity() * PAGE_BYTES as u64);
        self.wide_limit_bytes.store(bytes as usize, Relaxed);
    }

    pub(super) fn changed_limit_bytes(&self) -> usize {
        self.changed_limit_bytes.load(Relaxed) + self.wide_limit_bytes.load(Relaxed)
    }

    /// Empties the cache, so that the next reads find what the devices have.
    pub fn empty_cache(&self) {
        self.pages.clear();
    }

    /// What it holds now.
    pub fn usage(&self) -> MemoryUse {
        MemoryUse {
            cached_bytes: self.pages.weight() * PAGE_BYTES as u64,
            cache_limit_bytes: self.pages.capacity() * PAGE_BYTES as u64,
            changed_bytes: self.changed_bytes.load(Relaxed) as u64,
            pages_read: self.pages_read.load(Relaxed),
        }
    }

    pub(super) fn next_table(&self) -> u64 {
        self.tables.fetch_add(1, Relaxed)
    }

    /// Frees the cached pages of a table that is gone.
    pub(super) fn close_table(&self, number: u64) {
        let mut closed = self.closed.lock();
        closed.insert(number);
        if closed.len() * PAGES_PER_CLOSED_TABLE >= self.pages.len() {
            self.pages
                .retain(|(Key::Directory(table, _) | Key::Leaf(table, ..)), _| {
                    !closed.contains(table)
                });
            closed.clear();
        }
    }

    /// The pressure on a volume. `own_bytes` is asked for its changes only if the pool has many.
    pub(super) fn pressure(&self, is_failing: bool, own_bytes: impl FnOnce() -> usize) -> Pressure {
        let limit = self.changed_limit_bytes();
        match self.changed_bytes.load(Relaxed) {
            all if all < limit / 4 || own_bytes() < OWN_BYTES.min(limit / 4) => Pressure::Low,
            all if is_failing && all >= limit / 2 => Pressure::Refuse,
            all if all < limit / 4 * 3 => Pressure::Store,
            all if all < limit => Pressure::Delay,
            _ => Pressure::Refuse,
        }
    }

    /// Never waits, so that a disk that hangs does not stop the volumes on other disks.
    pub(super) fn batch(&self, wanted: usize) -> Batch<'_> {
        let free = WRITING_LEAVES.saturating_sub(self.writing_leaves.load(Relaxed));
        let leaves = wanted.min(free.clamp(*BATCH_LEAVES.start(), *BATCH_LEAVES.end()));
        self.writing_leaves.fetch_add(leaves, Relaxed);
        Batch {
            memory: self,
            leaves,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_cache_follows_the_memory_within_bounds() {
        for (memory_gib, cache_mib) in [(0, 256), (15, 256), (16, 512), (62, 1024), (4096, 8192)] {
            let memory = ChecksumMemory::default();
            memory.set_server_memory(memory_gib << 30);
            assert_eq!(memory.default_cache_bytes(), cache_mib << 20);
        }
    }
}
