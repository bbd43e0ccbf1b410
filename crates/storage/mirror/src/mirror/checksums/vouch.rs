//! Tells the other servers which checksums are stored, and uses that knowledge after a failover. See [`block::WriteMemory`].
//!
//! A block is vouched for as of a moment only if each write before that moment has its checksum stored on the block's plex.
//! Storing a checksum flushes the plex, so the data is durable too. Any later checksum of the block is for the same data, unless
//! that plex is written or becomes stale.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use block::{BlockDevice, Moment, Recalled, VOUCHED_RANGES_MAX};

use super::format::{self, BLOCK_BYTES, DIRECTORY_COVERS_BYTES, Sum};
use super::table::{State, Table};
use crate::chunks::without;
use crate::damage::checksum_of_mark;
use crate::mirror::examine::offsets;
use crate::mirror::io::whole_blocks;
use crate::mirror::judge::Evidence;
use crate::mirror::layout::PlexView;
use crate::mirror::regions::copy::CHUNK_BYTES;
use crate::mirror::regions::{Ranges, RegionTracker};
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;

/// So many changed blocks are listed exactly. Further changes count for their whole leaf, because guests wait for this look.
const EXACT_BLOCKS: usize = 8192;
/// The least time between two rounds. A volume that needs room in its log is swept much more often.
const REST: Duration = Duration::from_secs(1);

impl State {
    /// The bytes whose checksums some plex may lack.
    fn unstored(&self) -> Vec<Range<u64>> {
        let of_leaf = |leaf: &u64| format::bytes_of(*leaf, u64::MAX);
        let mut ranges = Vec::from_iter(self.staged.keys().map(of_leaf));
        let starts = self
            .unwritten
            .iter()
            .map(|number| number * DIRECTORY_COVERS_BYTES);
        ranges.extend(starts.map(|start| start..start + DIRECTORY_COVERS_BYTES));
        for (leaf, changes) in &self.changes {
            let bytes = of_leaf(leaf);
            match changes.entries().filter(|_| ranges.len() < EXACT_BLOCKS) {
                Some(entries) => ranges.extend(
                    entries.map(|entry| whole_blocks(bytes.start + entry * BLOCK_BYTES, 1)),
                ),
                None => ranges.push(bytes),
            }
        }
        ranges
    }
}

impl<D: BlockDevice> Layout<D> {
    /// What is known about the locked blocks from `start` on, which have these `stored` checksums.
    pub(in crate::mirror) fn evidence(
        &self,
        tracker: &RegionTracker<D>,
        table: Option<&Table>,
        start: u64,
        stored: &[Sum],
    ) -> Vec<Evidence> {
        let all = self.all();
        let mut evidence = Vec::from_iter(stored.iter().map(|sum| Evidence::certain(*sum, all)));
        let Some(table) = table else {
            return evidence;
        };
        let (end, number) = (start + stored.len() as u64 * BLOCK_BYTES, |at: u64| {
            ((at - start) / BLOCK_BYTES) as usize
        });
        for chunk in start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES) {
            let part = start.max(chunk * CHUNK_BYTES)..end.min((chunk + 1) * CHUNK_BYTES);
            if !tracker.is_in_doubt(&part) {
                continue;
            }
            let local = self.readable(tracker.regions_of(&part).start) - self.remote;
            for run in table.doubt.without_rewritten(&part) {
                let recalled =
                    Vec::from_iter(local.iter().map(|plex| (plex, self.recall(plex, &run))));
                for (index, at) in offsets(&run).enumerate() {
                    let it = &mut evidence[number(at)];
                    // A resync copies a damaged block as it is, so its lender remembers the damage as a write.
                    if !table.pins.prove(at, it.stored) {
                        let known = recalled.iter().filter_map(|(plex, all)| {
                            Some((binding_sum(all[index], it.stored)?, Plexes::only(*plex)))
                        });
                        it.binding = known.collect();
                    }
                }
            }
        }
        evidence
    }

    /// What this server remembers of the blocks of a plex, from its time as a standby.
    fn recall(&self, plex: usize, range: &Range<u64>) -> Vec<Recalled> {
        let length_bytes = range.end - range.start;
        let mut all = vec![Recalled::Nothing; (length_bytes / BLOCK_BYTES) as usize];
        let area = Area::Public {
            plex: self.plexes[plex].position,
        };
        for place in self
            .map
            .translate(area, range.start, length_bytes)
            .unwrap_or_default()
        {
            if let Ok(device) = self.device(&place)
                && (place.area_offset_bytes | place.device_offset_bytes).is_multiple_of(BLOCK_BYTES)
            {
                let blocks =
                    &mut all[((place.area_offset_bytes - range.start) / BLOCK_BYTES) as usize..];
                device.recall(
                    place.device_offset_bytes,
                    &mut blocks[..(place.length_bytes / BLOCK_BYTES) as usize],
                );
            }
        }
        all
    }
}

/// The checksum that a block must have, by what its lender remembers.
fn binding_sum(recalled: Recalled, stored: Sum) -> Option<Sum> {
    match recalled {
        Recalled::Nothing => None,
        Recalled::Unchanged => Some(stored).filter(|it| *it != Sum::MISSING),
        Recalled::Zeroed => Some(Sum::ZEROES),
        Recalled::Written(sum) if stored == Sum::DAMAGED && sum == checksum_of_mark() => {
            Some(stored)
        }
        Recalled::Written(sum) => Some(Sum(sum)),
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Vouches for the stored checksums of all plexes on other servers, if there is news. A server that is not reached only knows
    /// less. Its plex gets a new layout when it returns, and that is news.
    pub(super) async fn vouch(&self, table: &Table) {
        {
            let (now, mut state) = (self.clock.now(), table.lock());
            if state.is_vouched || now < state.vouch_due {
                return;
            }
            (state.is_vouched, state.vouch_due) = (true, now + REST);
        }
        let Ok(Some(layout)) = self.layout_of(table) else {
            return;
        };
        for (index, plex) in layout.plexes.iter().enumerate() {
            if let Some(tracker) = layout.tracker.as_ref().filter(|_| layout.remote.has(index)) {
                let vouching = self.vouch_for(&layout, tracker, table, plex);
                if let Some(Err(error)) = self.ask_plex(&layout, plex.position, vouching).await {
                    tracing::debug!(volume = self.record().name, %error, "a server was not told which checksums are stored");
                }
            }
        }
    }

    async fn vouch_for(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        plex: &PlexView,
    ) -> std::io::Result<()> {
        let whole = 0..layout.map.size_bytes();
        let mut devices = BTreeMap::new();
        for place in layout.map.places(plex.position, &whole) {
            if let Ok(device) = layout.device(&place) {
                devices.insert(place.device, (device, Moment::default(), Vec::new()));
            }
        }
        for (device, moment, _) in devices.values_mut() {
            *moment = device.vouch(*moment, &[]).await?;
        }
        // A write before those moments is in the write table, or has left its checksum or an unsettled range. Settling leaves
        // checksums too. So none is missed in this order.
        let mut open = self.table.writes();
        let is_busy = !open.is_empty();
        open.extend(tracker.unsettled_in(&whole));
        let is_current = {
            let mut state = table.lock();
            open.extend(state.unstored());
            let is_current =
                state.surveyed == Some(state.shapes) && layout.abandoned(plex.position) == 0;
            state.is_vouched &= is_current && !is_busy;
            is_current
        };
        // A plex misses write-backs from the moment when it is leaving. It stops leaving only after a new layout is published.
        let stays = plex.slot.as_ref().is_some_and(|slot| !slot.is_leaving())
            && self.layout().is_ok_and(|now| {
                now.plex(plex.uuid)
                    .is_some_and(|it| it.attachment == plex.attachment)
            });
        if !is_current || !stays || tracker.is_retired() || !table.is_active() {
            return Ok(());
        }
        let open = Ranges::from_iter(open);
        for stored in without(whole.clone(), open.within(&whole).collect()) {
            for place in layout.map.places(plex.position, &stored) {
                if let Some((.., ranges)) = devices.get_mut(&place.device) {
                    ranges.push(
                        place.device_offset_bytes..place.device_offset_bytes + place.length_bytes,
                    );
                }
            }
        }
        for (device, moment, ranges) in devices.into_values() {
            for ranges in ranges.chunks(VOUCHED_RANGES_MAX) {
                device.vouch(moment, ranges).await?;
            }
        }
        Ok(())
    }
}
