//! Compares a chunk with a returning plex before it is copied, so that only the blocks that differ cross the link.
//!
//! After a crash of all servers, whole wide regions count as missed, although few blocks differ. Nothing records which ranges
//! are like that. So every long range is compared, as long as that saves writes.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use block::BlockDevice;

use super::RegionTracker;
use super::copy::BLOCK_BYTES;
use super::found::Found;
use crate::mirror::examine::offsets;
use crate::mirror::write::Change;
use crate::mirror::{HANG_LIMIT, Layout, Mirror, Plexes};
use crate::translate::Area;

/// A shorter range has usually been missed as a whole.
const LEAST_BYTES: u64 = 256 << 10;
/// A shorter run of equal blocks is written too, which saves a request.
const GAP_BYTES: u64 = 64 << 10;
/// After a chunk that has mostly differed, so many are copied without a comparison.
const REST_CHUNKS: u64 = 32;

impl<D: BlockDevice> Mirror<D> {
    /// The digests of a locked chunk on the plex that is being filled, if they are worth a read.
    pub(super) async fn digests_of_target(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        targets: Plexes,
        chunk: &Range<u64>,
    ) -> Option<Vec<u64>> {
        let index = (targets & layout.remote).first()?;
        let plex = &layout.plexes[index];
        let is_fresh = self
            .record()
            .job
            .iter()
            .any(|it| it.fresh.contains(&plex.uuid));
        let rest = &tracker.uncompared_chunks;
        if targets.len() > 1
            || is_fresh
            || layout.shares
            || chunk.end - chunk.start < LEAST_BYTES
            || rest
                .fetch_update(Relaxed, Relaxed, |it| it.checked_sub(1))
                .is_ok()
        {
            return None;
        }
        let digests = self.digests_of(layout, index, chunk).await;
        if digests.is_none() {
            // The disk may have bad sectors, which only a write heals. Or its server runs an older version.
            rest.store(u64::MAX, Relaxed);
        }
        digests
    }

    /// Whether a locked chunk is known to be equal on a plex of another server and on `source`. Only digests cross the link.
    pub(in crate::mirror) async fn has_equal_digests(
        &self,
        layout: &Layout<D>,
        [source, remote]: [usize; 2],
        chunk: &Range<u64>,
    ) -> bool {
        let Some(digests) = self.digests_of(layout, remote, chunk).await else {
            return false;
        };
        let plex = layout.plexes[source].position;
        let read = self.read_area(
            layout,
            (source, Area::Public { plex }),
            chunk.clone(),
            false,
        );
        read.await
            .is_ok_and(|data| block::digests(&data).eq(digests))
    }

    async fn digests_of(
        &self,
        layout: &Layout<D>,
        index: usize,
        chunk: &Range<u64>,
    ) -> Option<Vec<u64>> {
        let plex = layout
            .remote
            .has(index)
            .then(|| layout.plexes[index].position)?;
        let places =
            layout
                .map
                .translate(Area::Public { plex }, chunk.start, chunk.end - chunk.start);
        let mut digests = Vec::new();
        for place in places.ok()? {
            let start = place.device_offset_bytes;
            let (device, bytes) = (
                layout.device(&place).ok()?,
                start..start + place.length_bytes,
            );
            digests.extend(device.digests(bytes, HANG_LIMIT).await?);
        }
        Some(digests).filter(|it| it.len() == offsets(chunk).count())
    }
}

impl Found {
    /// The [changes](Found::changes) for a plex whose blocks have these digests.
    pub(super) fn changes_from<D>(
        &self,
        digests: &[u64],
        tracker: &RegionTracker<D>,
    ) -> Vec<(Range<u64>, Change)> {
        let (mut runs, mut changes) = (Vec::<Range<u64>>::new(), Vec::new());
        let pairs = offsets(&self.range).zip(block::digests(&self.data).zip(digests));
        for (at, _) in pairs.filter(|(_, (own, theirs))| own != *theirs) {
            let end = self.range.end.min(at + BLOCK_BYTES);
            match runs.last_mut() {
                Some(run) if at - run.end < GAP_BYTES => run.end = end,
                _ => runs.push(at..end),
            }
        }
        if 2 * runs.iter().map(|it| it.end - it.start).sum::<u64>() > self.data.len() as u64 {
            tracker.uncompared_chunks.fetch_max(REST_CHUNKS, Relaxed);
        }
        runs.into_iter()
            .for_each(|run| self.push_changes(run, &mut changes));
        changes
    }
}
