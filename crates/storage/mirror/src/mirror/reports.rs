//! Reports about failing plexes and damaged data, from the data path to the keeper.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

use super::checksums::ChecksumMemory;
use super::regions::Ranges;
use super::write_cache::WriteCaches;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use pool_config::change_marks::ChangeMarks;

/// The most findings that wait for the keeper. Further ones are only counted.
const FINDINGS: usize = 1024;

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Data could not be written, and why.
    WriteFailed(String),
    /// A flush failed, and why.
    FlushFailed(String),
    /// The region log, an intent or checksums could not be written, and why.
    LogFailed(String),
    /// An operation is waiting for this plex, after it failed on another with this error and no plex has completed it. The
    /// keeper has nothing to decide, because neither plex is better.
    Awaited(String),
    /// An operation did not end in time.
    Hung {
        /// How long it was waited for.
        seconds: u64,
    },
}

/// A plex that failed an operation, to be dealt with by the pool's keeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The volume.
    pub volume: Uuid,
    /// The plex.
    pub plex: Uuid,
    /// The device that failed, where it is known.
    pub device: Option<Uuid>,
    /// The regions of the operation; empty if it has none.
    pub regions: Range<u32>,
    /// What happened.
    pub what: Trouble,
}

/// What a read has found out about a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FindingKind {
    /// A plex failed its checksums or had a bad sector, and was rewritten from another one.
    Repaired {
        /// The plex.
        plex: Uuid,
        /// The device with the first damaged block.
        device: Uuid,
    },
    /// A plex fails its checksums, and another one supplied the data. A verification can repair it.
    NotRepaired {
        /// The plex.
        plex: Uuid,
        /// The device with the first damaged block.
        device: Uuid,
    },
    /// A plex returned damaged data once, and intact data when it was read again.
    Transient {
        /// The plex.
        plex: Uuid,
        /// The device with the first damaged block.
        device: Uuid,
    },
    /// No plex passes the checksums.
    Damaged,
    /// No plex has the checksums any more. The range is not verified until they are computed again.
    Unprotected,
}

/// Damaged data or lost checksums, which a guest's read or a copy has met. A verification returns its own findings instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The volume. It may be a store or a slab.
    pub volume: Uuid,
    /// The bytes of that volume.
    pub range: Range<u64>,
    /// What was found.
    pub kind: FindingKind,
}

/// What settling could not verify in a volume. Writes shortly before a crash cause this, and so does damage near them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unverified {
    /// The bytes that failed their stored checksums, and were accepted.
    pub accepted_bytes: u64,
    /// The bytes in which the plexes differed.
    pub differing_bytes: u64,
    /// The first ranges of both.
    pub ranges: Ranges,
    /// The files that have the blocks which a version with the old checksum has replaced.
    pub saved: Vec<String>,
}

impl Unverified {
    /// The most ranges that are kept.
    const RANGES: usize = 64;
}

/// Returned plexes win in at most so many readable blocks after an opening of the pool. A disk that passes the old checksums
/// in more disputed blocks may have lost writes.
pub(crate) const FEW_BLOCKS: usize = 16;

/// Stores a block outside the pool, durably. It gets the volume, the offset and the data, and returns the path of the file.
/// It returns `None` if guest data must not be stored there.
pub type SaveBlock = Box<
    dyn Fn(Uuid, u64, Bytes) -> LocalBoxFuture<'static, io::Result<Option<String>>> + Send + Sync,
>;

/// The queue of reports for the keeper. All volumes of a pool share one.
///
/// A report is queued before listeners are notified. So a keeper that listens, then takes, and then waits misses none.
#[derive(Default)]
pub struct Reports {
    queue: Mutex<VecDeque<Report>>,
    /// The findings, and the number of those that had no room.
    findings: Mutex<(Vec<Finding>, u64)>,
    /// The stores whose maps were repaired, each with a device that had the damage.
    map_repairs: Mutex<BTreeSet<(Uuid, Uuid)>>,
    /// By volume.
    unverified: Mutex<BTreeMap<Uuid, Unverified>>,
    pushed: Event,
    /// The blocks in which returned plexes have looked better.
    better_blocks: AtomicUsize,
    /// For each device, the blocks in which settling has found that it lacks a write.
    lacking_writes: Mutex<BTreeMap<Uuid, usize>>,
    pub(super) write_caches: WriteCaches,
    /// The daemon sets it before the keeper starts. A simulation has no files, and saves nothing.
    pub save_block: OnceLock<SaveBlock>,
    /// The memory for the checksums of all volumes.
    pub checksum_memory: Arc<ChecksumMemory>,
    /// The limit for the active extents of all volumes.
    pub active_budget: Arc<super::regions::ActiveBudget>,
    /// The volumes that have changed without a failure.
    pub change_marks: Arc<ChangeMarks>,
}

impl Reports {
    /// Adds a report, unless the same one is waiting.
    pub fn push(&self, report: Report) {
        let mut queue = self.queue.lock();
        if queue.contains(&report) {
            return;
        }
        queue.push_back(report);
        drop(queue);
        self.pushed.notify(usize::MAX);
    }

    /// Takes all reports, oldest first.
    pub fn take(&self) -> Vec<Report> {
        self.queue.lock().drain(..).collect()
    }

    pub(super) fn add_finding(&self, new: Finding) {
        let (findings, dropped) = &mut *self.findings.lock();
        let is_full = findings.len() >= FINDINGS;
        let continues = |it: &&mut Finding| {
            (it.volume, it.kind, it.range.end) == (new.volume, new.kind, new.range.start)
        };
        match findings.iter_mut().rev().take(8).find(continues) {
            Some(earlier) => earlier.range.end = new.range.end,
            None if is_full => *dropped += 1,
            None => findings.push(new),
        }
        self.pushed.notify(usize::MAX);
    }

    /// Takes all findings, oldest first, and the number of those that were dropped because too many waited.
    pub fn take_findings(&self) -> (Vec<Finding>, u64) {
        std::mem::take(&mut *self.findings.lock())
    }

    pub(super) fn add_unverified(
        &self,
        volume: Uuid,
        accepted: &[Range<u64>],
        differing: &[Range<u64>],
        saved: Vec<String>,
    ) {
        if accepted.is_empty() && differing.is_empty() {
            return;
        }
        let length_of =
            |ranges: &[Range<u64>]| ranges.iter().map(|it| it.end - it.start).sum::<u64>();
        let mut all = self.unverified.lock();
        let known = all.entry(volume).or_default();
        known.saved.extend(saved);
        known.accepted_bytes += length_of(accepted);
        known.differing_bytes += length_of(differing);
        let room = Unverified::RANGES.saturating_sub(known.ranges.len());
        known
            .ranges
            .extend(differing.iter().chain(accepted).take(room).cloned());
    }

    /// Counts more blocks in which a returned plex looks better, and returns whether all of them together are few.
    pub(super) fn are_still_few(&self, blocks: usize) -> bool {
        self.better_blocks.fetch_add(blocks, Ordering::Relaxed) + blocks <= FEW_BLOCKS
    }

    pub(super) fn count_lacking_write(&self, device: Uuid) {
        *self.lacking_writes.lock().entry(device).or_default() += 1;
    }

    pub(super) fn lacking_writes(&self, device: Uuid) -> usize {
        let counts = self.lacking_writes.lock();
        counts.get(&device).copied().unwrap_or(0)
    }

    pub(super) async fn save_displaced(
        &self,
        volume: Uuid,
        at: u64,
        data: Bytes,
    ) -> io::Result<Option<String>> {
        match self.save_block.get() {
            Some(save) => save(volume, at, data).await,
            None => Ok(None),
        }
    }

    /// The volumes for which [`Reports::take_unverified`] has something.
    pub fn with_unverified(&self) -> Vec<Uuid> {
        self.unverified.lock().keys().copied().collect()
    }

    /// Takes what settling has found in a volume so far.
    pub fn take_unverified(&self, volume: Uuid) -> Option<Unverified> {
        self.unverified.lock().remove(&volume)
    }

    pub(super) fn add_map_repair(&self, store: Uuid, device: Uuid) {
        self.map_repairs.lock().insert((store, device));
        self.pushed.notify(usize::MAX);
    }

    /// Takes the stores whose maps were repaired, each with a device that had the damage.
    pub fn take_map_repairs(&self) -> BTreeSet<(Uuid, Uuid)> {
        std::mem::take(&mut *self.map_repairs.lock())
    }

    pub(super) fn wake_keeper(&self) {
        self.pushed.notify(usize::MAX);
    }

    /// Resolves after the next report or finding, or when a volume wants room in its log.
    pub fn listen(&self) -> EventListener {
        self.pushed.listen()
    }
}
