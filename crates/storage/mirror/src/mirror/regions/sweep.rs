//! Taking extents out of the log, lazily.
//!
//! An extent may leave when all its data is durable on every attached plex, and its [checksums](crate::checksums) are stored. The
//! sweep chooses extents without a write in flight, stores their checksums, and flushes all plexes. It then removes those in
//! which no write has begun meanwhile. Writes begin and extents leave under the image's mutex, so a later write logs its extent
//! again.
//!
//! An extent leaves in memory before it leaves on disk. An extra one in the log only costs time after a crash. The sweep does not
//! change the stale sets.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::RegionTracker;
use super::active::{Active, Extent};
use crate::mirror::Mirror;
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::mirror::regions::copy::SyncError;
use block::BlockDevice;

/// How long a busy volume keeps an extent that is not written.
const GREATEST_AGE: Duration = Duration::from_secs(60);

/// Extents that are to leave the log, each after the number of its last use.
type Chosen = Vec<(u64, Extent)>;

impl<D> RegionTracker<D> {
    fn is_extent_settled(&self, active: &Active, extent: Extent) -> bool {
        !self.unsettled.get(active.region_of(extent)) || self.is_settled(&extent.bytes())
    }

    /// Chooses all extents of an idle volume, and the old ones of a busy volume. If room is needed, it chooses at least the
    /// quarter that was used least recently. Also returns whether waiting writes depend on this choice, and not on the end of
    /// other writes.
    fn choose(&self, now: Duration) -> (Chosen, bool) {
        let mut image = self.image.lock();
        let active = &mut image.active;
        let is_tight = active.is_tight();
        active.wanted_bytes = 0;
        let swept_uses = std::mem::replace(&mut active.swept_uses, active.uses);
        for entry in active
            .entries
            .values_mut()
            .filter(|it| it.used > swept_uses)
        {
            entry.idle_since = now;
        }
        let (mut chosen, mut kept) = (Chosen::new(), Chosen::new());
        for (extent, entry) in &active.entries {
            if entry.writers > 0 || !self.is_extent_settled(active, *extent) {
                continue;
            }
            let may_stay = active.uses > swept_uses
                && entry.used > 0
                && entry.held_bytes > 0
                && now < entry.idle_since + GREATEST_AGE;
            match entry.used > swept_uses || may_stay {
                true => kept.push((entry.used, *extent)),
                false => chosen.push((entry.used, *extent)),
            }
        }
        if is_tight {
            kept.sort_unstable();
            kept.truncate(
                active
                    .entries
                    .len()
                    .div_ceil(4)
                    .saturating_sub(chosen.len()),
            );
            chosen.append(&mut kept);
        }
        let awaits_writes = chosen.is_empty() && active.entries.values().any(|it| it.writers > 0);
        (chosen, is_tight && !awaits_writes)
    }

    /// Removes the extents that were not used since they were chosen, after a flush of all plexes. Returns the change, if any.
    fn remove_unused(&self, chosen: &Chosen) -> Option<u64> {
        let mut image = self.image.lock();
        let unused = chosen.iter().filter(|(used, extent)| {
            image
                .active
                .entries
                .get(extent)
                .is_some_and(|entry| entry.used == *used)
                && self.is_extent_settled(&image.active, *extent)
        });
        let unused = Vec::from_iter(unused.map(|(_, extent)| *extent));
        if unused.is_empty() {
            return None;
        }
        image.remove_extents(&unused);
        Some(image.sequence)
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
        let Ok(tracker) = self.tracked().map(|tracked| tracked.tracker().clone()) else {
            return Ok(());
        };
        tracker.wants_room.store(false, Ordering::SeqCst);
        let (chosen, is_awaited) = tracker.choose(self.clock.now());
        let result = self.clean(&tracker, &chosen).await;
        if is_awaited && (chosen.is_empty() || result.is_err()) {
            tracker.futile_sweeps.fetch_add(1, Ordering::SeqCst);
            tracker.notify();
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
        let Some(tracked) = self
            .tracked()
            .ok()
            .filter(|_| !idle.is_empty() && !tracker.is_retired() && !self.stays_dirty())
        else {
            return Ok(());
        };
        let layout = tracked.layout();
        let mut flushes = self.flushes(layout, tracker, u8::MAX, 0..0);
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
        if let Some(sequence) = tracker.remove_unused(chosen) {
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
        // The first sweep notes the last writes, and the second finds the volume idle.
        self.sweep().await?;
        self.sweep().await
    }
}
