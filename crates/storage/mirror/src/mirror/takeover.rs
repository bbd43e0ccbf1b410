//! Settles a volume from what this server has learned as a standby, before it is served. That takes no I/O.
//!
//! The lender remembers the [checksums](block::WriteMemory) of its copy, and may have a [list](block::Announced) of the ranges in
//! which the other copies differ. Only the chunks that these leave open remain for [settling](super::regions).

use std::ops::Range;

use block::{BlockDevice, Ranges};
use futures_lite::future::yield_now;

use super::checksums::Table;
use super::regions::{RegionTracker, whole_chunks};
use super::{Layout, Mirror};
use crate::chunks::without;

/// The most bytes whose checksums are copied from the lender at a time.
const PIECE_BYTES: u64 = 4 << 30;

impl<D: BlockDevice> Mirror<D> {
    /// Uses the knowledge of this server's lender. It is called once, just after the opening, while no request runs.
    pub async fn settle_from_standby(&self) {
        let Ok(tracked) = self.tracked() else {
            return;
        };
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        // The list is taken in any case, because this server's own writes will outdate it.
        let mut devices = (layout.plexes.iter()).flat_map(|it| layout.devices_of(it.position));
        let announced = devices.find_map(|device| device.take_announced(self.uuid));
        let Some(table) = layout.active_checksums().filter(|_| layout.is_lent()) else {
            return;
        };
        // Until the checksums are in use, the other server's log can have dirty regions that this one lacks.
        let is_trusted = layout.remote != layout.all() && !self.record().is_computing_checksums();
        let announced = announced.filter(|_| is_trusted);
        // The one local plex that can be read in a region, and the ranges in which another readable plex may differ.
        let source = |region: u32| {
            let (readable, mut differing) = (layout.readable(region), None);
            if readable.len() > 1 {
                differing = Some(
                    announced
                        .as_ref()
                        .filter(|_| !tracker.is_any_stale(region))?,
                );
            }
            let local = readable - layout.remote;
            Some((local.first().filter(|_| local.len() == 1)?, differing))
        };
        let size_bytes = layout.map.size_bytes();
        for range in tracker.ranges_in_doubt() {
            let regions = Vec::from_iter(tracker.regions_of(&range));
            let kind = |region: &u32| source(*region).map(|it| (it.0, it.1.is_some()));
            for alike in regions.chunk_by(|one, next| kind(one) == kind(next)) {
                let Some((plex, differing)) = source(alike[0]) else {
                    continue;
                };
                let start = range
                    .start
                    .max(tracker.bytes_of(alike[0], size_bytes).start);
                let end = range
                    .end
                    .min(tracker.bytes_of(alike[alike.len() - 1], size_bytes).end);
                for at in (start..end).step_by(PIECE_BYTES as usize) {
                    let piece = at..end.min(at + PIECE_BYTES);
                    layout.settle_remembered(tracker, table, plex, piece, differing);
                    yield_now().await;
                }
            }
        }
        if let Some(mut differing) = announced {
            // Settling may accept rot there, and only a resync then makes the other copies equal.
            differing.extend(tracker.ranges_in_doubt());
            tracker.adopt_announced(&differing);
        }
        table
            .doubt
            .begin(tracker.ranges_in_doubt(), &tracker.valid_at_opening);
        self.follow_wide_regions();
    }
}

impl<D: BlockDevice> Layout<D> {
    /// Settles those chunks of `piece` of which the lender of `plex` knows every block, and that have nothing `differing`.
    fn settle_remembered(
        &self,
        tracker: &RegionTracker<D>,
        table: &Table,
        plex: usize,
        piece: Range<u64>,
        differing: Option<&Ranges>,
    ) {
        let mut recalled = self.recall(plex, &piece);
        table.keep_adoptable(&piece, &mut recalled);
        let unknown = without(
            piece.clone(),
            recalled.iter().map(|it| it.0.clone()).collect(),
        );
        let open = unknown
            .into_iter()
            .chain(differing.into_iter().flat_map(|it| it.within(&piece)));
        let open = Ranges::from_iter(open.map(|it| whole_chunks(&it)));
        for settled in without(piece.clone(), open.within(&piece).collect()) {
            let first = recalled.partition_point(|it| it.0.end <= settled.start);
            let end = recalled.partition_point(|it| it.0.start < settled.end);
            table.adopt(&settled, &recalled[first..end]);
            tracker.note_settled(&settled, Vec::new());
        }
    }
}
