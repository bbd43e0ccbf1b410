//! Taking extents out of the log, lazily.
//!
//! An extent may leave when all its data is durable on every attached plex, and its [checksums](crate::checksums) are stored. The
//! sweep chooses extents without a write in flight, stores their checksums, and flushes all plexes. It then removes those in
//! which no write has begun meanwhile. Writes begin and extents leave under the image's mutex, so a later write logs its extent
//! again.
//!
//! An extent leaves in memory before it leaves on disk. An extra one in the log only costs time after a crash. The sweep does not
//! change the stale sets.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::RegionTracker;
use super::image::Chosen;
use crate::mirror::Mirror;
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::mirror::regions::copy::SyncError;
use block::BlockDevice;
use block::join::boxed;

impl<D> RegionTracker<D> {
    fn is_extent_settled(&self, bytes: Range<u64>) -> bool {
        !self.unsettled.any(self.regions_of(&bytes)) || self.is_settled(&bytes)
    }

    /// Notes an operation of a client, until it is dropped.
    pub(crate) fn load(&self) -> Load<'_, D> {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        Load(self)
    }
}

/// An operation of a client.
pub(crate) struct Load<'a, D>(&'a RegionTracker<D>);

impl<D> Drop for Load<'_, D> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether no region may become clean yet. The volume may have the checksums at rest of an earlier version, and only a dirty
    /// bit shows that those of a region are out of date.
    pub fn stays_dirty(&self) -> bool {
        self.stays_dirty.load(Ordering::SeqCst)
    }

    /// Ends [`Mirror::stays_dirty`].
    pub fn let_become_clean(&self) {
        self.stays_dirty.store(false, Ordering::SeqCst);
    }

    /// Takes idle extents out of the log, makes room in it, and stores checksums. Costs nothing when there is no such work.
    ///
    /// # Errors
    /// [`SyncError::Failed`]: plexes could not be flushed; they are reported.
    pub async fn sweep(&self) -> Result<(), SyncError> {
        let Ok(tracked) = self.tracked() else {
            return Ok(());
        };
        let (tracker, layout) = (tracked.tracker().clone(), tracked.layout());
        let has_standby = layout.active_checksums().is_some()
            && !self.record().is_computing_checksums()
            && !layout.remote.is_empty()
            && layout.remote != layout.all();
        drop(tracked);
        let now = self.clock.now();
        tracker
            .image
            .lock()
            .review_widening(self.uuid, now, has_standby);
        self.follow_wide_regions();
        tracker.wants_room.store(false, Ordering::SeqCst);
        // The volume may only seem idle, and the disks have no time to spare.
        let has_queued_writes = self.queues().is_some_and(|it| it.has_waiting_writes());
        let (chosen, is_awaited) =
            tracker
                .image
                .lock()
                .choose_idle(now, has_queued_writes, |bytes| {
                    tracker.is_extent_settled(bytes)
                });
        let result = self.clean(&tracker, &chosen).await;
        if is_awaited && (chosen.is_empty() || result.is_err()) {
            tracker.futile_sweeps.fetch_add(1, Ordering::SeqCst);
            tracker.notify();
        }
        if result.is_ok() && !self.stays_dirty() && tracker.image().has_more_to_narrow() {
            tracker.wants_room.store(true, Ordering::SeqCst);
        }
        result
    }

    async fn clean(
        &self,
        tracker: &Arc<RegionTracker<D>>,
        chosen: &Chosen,
    ) -> Result<(), SyncError> {
        let idle = Vec::from_iter(chosen.iter().map(|(_, extent)| extent.bytes()));
        // No layout is held meanwhile, because a change of the layout may wait for its end.
        self.sweep_checksums(&idle).await?;
        // Where writes are durable, the flush costs little, and keeps short what a plex would miss.
        let needs_flush = !idle.is_empty() || self.is_lent() && tracker.image().has_marks();
        let Some(tracked) = self
            .tracked()
            .ok()
            .filter(|_| needs_flush && !tracker.is_retired() && !self.stays_dirty())
        else {
            return Ok(());
        };
        let (layout, number) = (tracked.layout(), tracker.next_number());
        let mut flushes = self.flushes(layout, tracker, layout.all(), 0..0);
        flushes.is_patient = true;
        if keeps(Rule::FlushBeforeClean) {
            flushes.for_keeper().await.map_err(SyncError::Failed)?;
        }
        // Not while a grow writes the logs for another size.
        let _changing = self.changing.lock().await;
        // A closed volume does not return the failure of a flush.
        if !self.is_present(tracker) || self.is_closed() {
            return Ok(());
        }
        let is_settled = |bytes| tracker.is_extent_settled(bytes);
        tracker.image.lock().confirm(number, is_settled);
        if let Some(sequence) = tracker.change(|it| it.remove_unused(chosen, is_settled)) {
            self.logs(layout, tracker, 0..0, sequence)
                .for_keeper()
                .await
                .map_err(SyncError::Failed)?;
        }
        Ok(())
    }

    /// Clears all dirty regions before a clean stop, so that the next opening has nothing to settle. No client may use the
    /// volume any more.
    ///
    /// # Errors
    /// [`SyncError::Failed`]: plexes could not be flushed, or their logs could not be written.
    pub async fn close_clean(&self) -> Result<(), SyncError> {
        self.reports.active_budget.narrow(self.clock.now());
        let settled = boxed(self.settle_from_memory()).await;
        // The first sweep notes the last writes, and the second finds the volume idle.
        self.sweep().await?;
        self.sweep().await?;
        while self.wants_room() {
            self.sweep().await?;
        }
        settled
    }
}
