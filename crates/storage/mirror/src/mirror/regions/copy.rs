//! Filling plexes, region by region, while clients use the volume.
//!
//! **Filling.** A region that is being filled is marked *copying* in the plexes that are stale there, so every write goes to
//! them too. It is copied in chunks. Each chunk locks its range in the write table, so a client waits for one chunk at most. An
//! earlier write is in the copied data, and a later one goes to the plex directly. When all chunks are copied,
//! [`Mirror::finish`] flushes the plexes and clears the bits. If a client's write fails on a plex that is being filled, the
//! copying mark is cleared and the region stays stale.
//!
//! Only the ranges that a plex may have missed are copied. A long hole is copied in one step, and a long range is
//! [compared](super::digests) first.
//!
//! With checksums, each block comes from a copy that passes. If none does, the block is copied as it is, and keeps failing.
//!
//! Filling does not wait for the keeper, because the keeper calls it. Settling and repairing do, like every write to valid
//! regions, so the keeper runs them concurrently with its other work.

pub use job_engine::Pace;
use std::cell::{Cell, RefCell};
use std::convert::identity;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_lite::future::zip;
use futures_util::{StreamExt, stream};
use job_engine::{InFlight, run_pieces};
use thiserror::Error;
use uuid::Uuid;

use super::DetachError;
use super::{Ranges, RegionTracker, Regions, Slot};
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::mirror::plex_fan_out::{Failure, OperationKind};
use crate::mirror::write::{Change, push_copies};
use crate::mirror::write_table::Use;
use crate::mirror::{Layout, LayoutGuard, Mirror};
use block::BlockDevice;
use block::join::boxed;
use pool_device::error::VolumeError;

/// The most bytes that are copied at once.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// The unit in which unreadable or differing data is located, in bytes.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// How many chunks of one region ask the pace for a permit at the same time.
const TOGETHER: usize = 8;
/// How often filled regions stay stale because a disk is late with their checksums. The keeper doubles its delay each time, so
/// that takes up to four minutes.
const LATE_CHECKSUM_COPIES: u64 = 8;

/// What was done for a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Synced {
    /// Bytes written as data.
    pub copied_bytes: u64,
    /// Bytes written as zeroes.
    pub zero_bytes: u64,
    /// The region is not done, because the job was stopped or the volume has grown.
    pub stopped: bool,
    /// The ranges that no plex could read. If there are any, the region is not done.
    pub unreadable: Vec<Range<u64>>,
}

/// Why a region could not be filled, settled or compared.
#[derive(Debug, Error)]
pub enum SyncError {
    /// The volume is not served, or has no region log.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// No plex has valid data there.
    #[error("no copy has valid data in region {0}")]
    NoCopy(u32),
    /// An abandoned write may still land on a plex that is to be filled.
    #[error("operations are still in flight on copy {0}")]
    Abandoned(Uuid),
    /// Plexes failed or hung; they are reported.
    #[error("copies failed: {}", failures(.0))]
    Failed(Vec<Failure>),
}

fn failures(failed: &[Failure]) -> String {
    let texts: Vec<String> = failed
        .iter()
        .map(|(plex, why)| format!("{plex}: {why}"))
        .collect();
    texts.join("; ")
}

impl<D: BlockDevice> Mirror<D> {
    /// The present layout and its tracker.
    pub fn tracked(&self) -> Result<Tracked<D>, SyncError> {
        let layout = self.layout()?;
        if layout.tracker.is_none() {
            return Err(SyncError::Volume(VolumeError::NotServed {
                volume: self.record().name.clone(),
                reason: "it has no region log".into(),
            }));
        }
        Ok(Tracked(layout))
    }

    /// The bytes that are copied to fill these stale regions.
    pub fn missed_bytes(&self, regions: &Regions) -> u64 {
        let (Some(tracker), size_bytes) = (self.tracker.load_full(), self.size_bytes()) else {
            return 0;
        };
        let missed = regions.iter().flat_map(|region| tracker.missed_in(region));
        missed
            .map(|it| it.end.min(size_bytes).saturating_sub(it.start))
            .sum()
    }

    /// Fills a region in all attached plexes that are stale there. It stays stale until [`Mirror::finish`].
    ///
    /// # Errors
    /// [`SyncError`]. The region stays stale.
    pub async fn sync_region<P: Pace>(&self, region: u32, pace: &P) -> Result<Synced, SyncError> {
        if self.settle_region(region, pace).await?.stopped
            || !boxed(self.review(region, pace)).await?
        {
            return Ok(Synced {
                stopped: true,
                ..Synced::default()
            });
        }
        boxed(self.confirm_stale(region)).await?;
        let mut synced = Synced::default();
        let (tracker, targets) = self.begin_copying(region)?;
        if targets.is_empty() {
            return Ok(synced);
        }
        let result = self
            .fill(&tracker, region, &targets, pace, &mut synced)
            .await;
        if result.is_err() || synced.stopped || !synced.unreadable.is_empty() {
            for slot in &targets {
                slot.copying.clear(region);
            }
        }
        result.map(|()| synced)
    }

    /// Makes a region durably stale again after a [`Mirror::finish`] that failed. A write of the next filling may be abandoned,
    /// and must not land in a region that a log calls valid.
    async fn confirm_stale(&self, region: u32) -> Result<(), SyncError> {
        let tracked = self.tracked()?;
        let slots = tracked.layout().plexes.iter().flat_map(|it| &it.slot);
        let plexes = Vec::from_iter(
            slots
                .filter(|it| it.maybe_valid.get(region))
                .map(|it| it.uuid),
        );
        let count = tracked.tracker().geometry.count;
        drop(tracked);
        for plex in plexes {
            let mut regions = Regions::new(count, false);
            regions.set(region);
            self.mark_stale(plex, &regions)
                .await
                .map_err(|error| match error {
                    DetachError::LastCopy { .. } => SyncError::NoCopy(region),
                    DetachError::Logs(failed) => SyncError::Failed(failed),
                })?;
        }
        Ok(())
    }

    /// Lets writes to a region go to the plexes that are to be filled there.
    fn begin_copying(&self, region: u32) -> Result<Copying<D>, SyncError> {
        let tracked = self.tracked()?;
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let mut targets = Vec::new();
        for plex in &layout.plexes {
            let Some(slot) = &plex.slot else { continue };
            if slot.is_valid(region) || slot.is_leaving() || tracker.is_joining(plex.uuid) {
                continue;
            }
            if layout.abandoned(plex.position) > 0 {
                return Err(SyncError::Abandoned(plex.uuid));
            }
            targets.push(slot.clone());
        }
        for slot in &targets {
            // Set before the first chunk is locked, so every write that enters the table later sees it.
            slot.copying.set(region);
        }
        Ok((tracker.clone(), targets))
    }

    /// Copies a region with several chunks in flight. None is in flight when it returns.
    async fn fill<P: Pace>(
        &self,
        tracker: &Arc<RegionTracker<D>>,
        region: u32,
        targets: &[Arc<Slot>],
        pace: &P,
        synced: &mut Synced,
    ) -> Result<(), SyncError> {
        let chunk_bytes =
            || pace.chunk_bytes().clamp(BLOCK_BYTES, CHUNK_BYTES) / BLOCK_BYTES * BLOCK_BYTES;
        let missed = tracker.to_fill(region, self.tracked()?.layout().map.size_bytes());
        let filling = Filling {
            tracker,
            region,
            targets,
            left: RefCell::new(missed.iter().cloned().collect()),
            data_until: Cell::new(0),
            synced: RefCell::default(),
        };
        for range in missed {
            boxed(self.fill_long_holes(&filling, range, pace)).await?;
        }
        let (filling, has_ended) = (&filling, &Cell::new(false));
        let chunks = std::iter::from_fn(|| {
            let next = filling.left.borrow().iter().next()?;
            let chunk = next.start..next.end.min(next.start + chunk_bytes());
            filling.left.borrow_mut().remove(&chunk);
            Some(chunk)
        });
        let pieces = stream::iter(chunks).map(|chunk| async move {
            // No layout is held during this wait, because a change of the layout may wait for its end.
            let permit = pace.permit(chunk.end - chunk.start).await;
            let copied = match permit.is_some() && !has_ended.get() {
                true => self.fill_chunk(filling, &chunk).await,
                false => Ok(false),
            };
            match copied {
                Ok(true) => pace.done(region, chunk.end - chunk.start),
                // The chunks that wait for a permit must not go to a plex that has just failed.
                _ => has_ended.set(true),
            }
            copied
        });
        let is_complete =
            run_pieces(InFlight::AnyOrder(TOGETHER), pieces.map(boxed), identity).await?;
        *synced = filling.synced.take();
        synced.stopped = !is_complete;
        synced.unreadable.sort_by_key(|range| range.start);
        Ok(())
    }

    /// Copies the long holes of a range. Each counts as one chunk for the pace, because it moves no data.
    async fn fill_long_holes<P: Pace>(
        &self,
        filling: &Filling<'_, D>,
        mut range: Range<u64>,
        pace: &P,
    ) -> Result<(), SyncError> {
        loop {
            let tracked = self.tracked()?;
            if !Arc::ptr_eq(tracked.tracker(), filling.tracker) {
                return Ok(());
            }
            let Some(hole) = self
                .next_long_hole(tracked.layout(), filling.region, range.clone())
                .await
            else {
                return Ok(());
            };
            drop(tracked);
            let Some(_permit) = pace.permit(CHUNK_BYTES).await else {
                return Ok(());
            };
            if self.fill_chunk(filling, &hole).await? {
                filling.left.borrow_mut().remove(&hole);
                pace.done(filling.region, hole.end - hole.start);
            }
            range.start = hole.end;
        }
    }

    /// Locks a chunk or a long hole against guests' writes, and copies it. Returns false if the region can no longer be filled,
    /// or if the hole has data now.
    async fn fill_chunk(
        &self,
        filling: &Filling<'_, D>,
        chunk: &Range<u64>,
    ) -> Result<bool, SyncError> {
        let (tracker, region) = (filling.tracker, filling.region);
        let tracked = self.tracked()?;
        let layout = tracked.layout();
        let _locked = self.table.take(chunk.clone(), Use::Write).await;
        // A write that failed on a target has taken it out of copying.
        let targets = layout.select_slots(|slot| {
            filling.targets.iter().any(|it| std::ptr::eq(&**it, slot)) && slot.copying.get(region)
        });
        let end = tracker.bytes_of(region, layout.map.size_bytes()).end;
        if targets.is_empty()
            || chunk.end > end
            || tracker.is_retired()
            || !Arc::ptr_eq(tracked.tracker(), tracker)
        {
            return Ok(false);
        }
        for (index, plex) in layout.plexes.iter().enumerate() {
            // Check again under the lock. A write may have been abandoned while it held the range.
            if targets.has(index) && layout.abandoned(plex.position) > 0 {
                return Err(SyncError::Abandoned(plex.uuid));
            }
        }
        let sources = layout.readable(region) - targets;
        let source = sources.first().ok_or(SyncError::NoCopy(region))?;
        let (length_bytes, table) = (chunk.end - chunk.start, layout.active_checksums());
        let may_be_hole = match table {
            Some(table) => {
                let run = self.verify_hole(table, chunk.start, length_bytes).await?;
                !run.allocated && run.length_bytes == length_bytes
            }
            None => true,
        };
        let is_hole = may_be_hole
            && chunk.start >= filling.data_until.get()
            && match self.first_data(layout, source, chunk, end).await {
                Some(data) => {
                    filling.data_until.set(data.end);
                    false
                }
                None => true,
            };
        let changes = if is_hole {
            let zeroes = Change::Zeroes {
                length_bytes,
                deallocate: true,
            };
            vec![(chunk.clone(), zeroes)]
        } else if length_bytes > CHUNK_BYTES {
            return Ok(false);
        } else {
            let comparing = boxed(self.digests_of_target(layout, tracker, targets, chunk));
            let (mut found, digests) = zip(self.read_any(layout, sources, chunk), comparing).await;
            if let Some(table) = table.filter(|_| keeps(Rule::VerifiedSource)) {
                self.correct_found(layout, tracker, table, &mut found)
                    .await?;
            }
            let unreadable = match table
                .filter(|_| !found.unreadable.is_empty() && !tracker.is_settling_in(chunk))
            {
                Some(table) => boxed(self.give_up_unreadable(table, &found)).await?,
                None => found.unreadable.clone(),
            };
            filling.synced.borrow_mut().unreadable.extend(unreadable);
            match digests.filter(|_| found.unreadable.is_empty()) {
                Some(digests) => found.changes_from(&digests, tracker),
                None => found.changes(),
            }
        };
        // A plex that is replaced shares places with the one that is filled. Guests write there, whichever plex was read.
        let having = layout.valid(region) - targets;
        let mut fan_out = self.fan_out(layout, tracker, OperationKind::Write, region..region + 1);
        for (part, change) in changes {
            let mut synced = filling.synced.borrow_mut();
            match change {
                Change::Data(_) | Change::Durable(_) => {
                    synced.copied_bytes += part.end - part.start
                }
                Change::Zeroes { .. } => synced.zero_bytes += part.end - part.start,
            }
            let change = match change {
                Change::Data(data) => Change::of(data, self.least_wanted()),
                other => other,
            };
            push_copies(&mut fan_out, layout, having, targets, &part, &change)?;
        }
        fan_out.for_keeper().await.map_err(SyncError::Failed)?;
        Ok(true)
    }

    /// Makes filled regions valid: it flushes the plexes and durably clears the stale bits. Returns those of `regions` that are
    /// now valid on every attached plex.
    ///
    /// # Errors
    /// [`SyncError`]; nothing became valid.
    pub async fn finish(&self, regions: &[u32]) -> Result<Vec<u32>, SyncError> {
        boxed(self.wait_for_pins(regions)).await;
        let tracked = self.tracked()?;
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        let targets =
            layout.select_slots(|slot| regions.iter().any(|region| slot.copying.get(*region)));
        if !targets.is_empty() {
            if let Err(error) = self.copy_checksums(tracker, regions).await {
                // A disk that still works on an operation may only be slow, so the regions wait for another attempt. But it may
                // also refuse each attempt slowly.
                if layout.has_abandoned()
                    && tracker.late_checksum_copies.fetch_add(1, Relaxed) < LATE_CHECKSUM_COPIES
                {
                    return Err(error);
                }
                // Data is rescued from a failing disk even if its checksums cannot be.
                tracing::warn!(volume = self.record().name, %error, "a copy was filled without its checksums");
            } else {
                tracker.late_checksum_copies.store(0, Relaxed);
            }
            // Flush the sources too. A write from before the volume had a log is in no log. If a crash lost it on the source
            // but not in the copy, the plexes would differ unnoticed.
            let mut flushes = self.flushes(layout, tracker, layout.all(), 0..0);
            flushes.is_patient = true;
            flushes.for_keeper().await.map_err(SyncError::Failed)?;
            // Not while a grow writes the logs for another size.
            let _changing = self.changing.lock().await;
            if !self.is_present(tracker) {
                return Ok(Vec::new());
            }
            // A closed volume does not return the failure of a flush.
            self.layout()?;
            let (cleared, sequence) = tracker.change(|it| it.clear_stale(regions));
            if !cleared.is_empty() {
                let logged = self
                    .logs(layout, tracker, 0..0, sequence)
                    .for_keeper()
                    .await;
                if let Err(failed) = logged {
                    tracker.change(|it| it.restore_stale(&cleared));
                    return Err(SyncError::Failed(failed));
                }
                tracker.change(|it| it.show_valid(&cleared));
            }
        }
        let valid = |region: &u32| {
            layout
                .plexes
                .iter()
                .all(|plex| plex.slot.as_ref().is_none_or(|slot| slot.is_valid(*region)))
        };
        Ok(regions.iter().copied().filter(valid).collect())
    }
}

impl<D> RegionTracker<D> {
    /// What filling a region copies, in a volume of `size_bytes`. The region must be marked as copying already.
    pub(crate) fn to_fill(&self, region: u32, size_bytes: u64) -> Vec<Range<u64>> {
        let missed = self.missed_in(region).into_iter();
        missed
            .map(|it| it.start..it.end.min(size_bytes))
            .filter(|it| !it.is_empty())
            .collect()
    }
}

/// A tracker, and the plexes that are being filled.
type Copying<D> = (Arc<RegionTracker<D>>, Vec<Arc<Slot>>);

/// What the chunks of a region share while it is filled.
struct Filling<'a, D> {
    tracker: &'a Arc<RegionTracker<D>>,
    region: u32,
    targets: &'a [Arc<Slot>],
    /// What is still to be copied, without the chunks in flight.
    left: RefCell<Ranges>,
    /// The source is not asked for holes before this offset. That needs no lock, because a hole that counts as data is only read.
    data_until: Cell<u64>,
    synced: RefCell<Synced>,
}

/// A layout that has a tracker.
pub struct Tracked<D>(LayoutGuard<D>);

impl<D> Tracked<D> {
    pub(crate) fn layout(&self) -> &Layout<D> {
        &self.0
    }

    /// The state of its regions.
    pub fn tracker(&self) -> &Arc<RegionTracker<D>> {
        match &self.0.tracker {
            Some(tracker) => tracker,
            // `Mirror::tracked`, the only constructor, checked it.
            None => unreachable!("a layout without a tracker"),
        }
    }
}

impl Regions {
    /// The regions as a list.
    pub fn to_vec(&self) -> Vec<u32> {
        self.iter().collect()
    }
}
