//! Tells the other servers which checksums are stored, and uses that knowledge after a failover. See [`block::WriteMemory`].
//!
//! A block is vouched for as of a moment only if each write before that moment has its checksum stored on the block's plex.
//! Storing a checksum flushes the plex, so the data is durable too. Any later checksum of the block is for the same data, unless
//! that plex is written or becomes stale.
//!
//! While few checksums are unstored, the sweep vouches for the whole volume without them. Otherwise each batch of leaves is
//! vouched for when it is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use block::{BlockDevice, Moment, Recalled, Statement, VOUCHED_RANGES_MAX};
use pool_device::device::Device;

use super::format::{self, BLOCK_BYTES, DIRECTORY_COVERS_BYTES, Sum};
use super::table::{State, Store, Table};
use crate::chunks::without;
use crate::damage::checksum_of_mark;
use crate::mirror::io::whole_blocks;
use crate::mirror::judge::Evidence;
use crate::mirror::regions::copy::CHUNK_BYTES;
use crate::mirror::regions::{Ranges, RegionTracker};
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;

/// So many changed blocks are listed exactly. Further changes count for their whole leaf, because guests wait for this look.
const EXACT_BLOCKS: usize = 8192;
/// The least time between two rounds. A volume that needs room in its log is swept much more often.
const REST: Duration = Duration::from_secs(1);

impl State {
    /// Whether more checksums are unstored than a statement about the whole volume lists exactly.
    pub(super) fn has_many_changes(&self) -> bool {
        self.changed_bytes > 8 * EXACT_BLOCKS
    }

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
                for at in run.clone().step_by(BLOCK_BYTES as usize) {
                    let it = &mut evidence[number(at)];
                    if !table.pins.prove(at, it.stored) {
                        it.binding.clear();
                    }
                }
                for (plex, recalled) in local.iter().map(|plex| (plex, self.recall(plex, &run))) {
                    for (bytes, recalled) in recalled {
                        for at in bytes.step_by(BLOCK_BYTES as usize) {
                            let it = &mut evidence[number(at)];
                            // A resync copies a damaged block as it is, so its lender remembers the damage as a write.
                            let sum = binding_sum(recalled, it.stored)
                                .filter(|_| !table.pins.prove(at, it.stored));
                            it.binding.extend(sum.map(|sum| (sum, Plexes::only(plex))));
                        }
                    }
                }
            }
        }
        evidence
    }

    /// What this server remembers of the blocks of a plex, from its time as a standby. The ranges are in order.
    pub(in crate::mirror) fn recall(
        &self,
        plex: usize,
        range: &Range<u64>,
    ) -> Vec<(Range<u64>, Recalled)> {
        let (plex, mut all) = (self.plexes[plex].position, Vec::new());
        let places =
            self.map
                .translate(Area::Public { plex }, range.start, range.end - range.start);
        for place in places.unwrap_or_default() {
            let (from, to) = (place.device_offset_bytes, place.area_offset_bytes);
            if let Ok(device) = self.device(&place)
                && (from | to).is_multiple_of(BLOCK_BYTES)
            {
                let recalled = device
                    .recall(&(from..from + place.length_bytes))
                    .into_iter();
                all.extend(
                    recalled.map(|(it, what)| (it.start - from + to..it.end - from + to, what)),
                );
            }
        }
        all
    }
}

impl Table {
    /// Keeps those of a lender's memories of a range that decide the checksums, whatever the stored ones are.
    pub(in crate::mirror) fn keep_adoptable(
        &self,
        range: &Range<u64>,
        all: &mut Vec<(Range<u64>, Recalled)>,
    ) {
        let (has_pins, mark) = (
            self.pins.touch(range),
            Recalled::Written(checksum_of_mark()),
        );
        all.retain(|(bytes, it)| *it != mark && !(has_pins && self.pins.touch(bytes)));
    }

    /// Takes the checksums that a lender remembers, as far as they lie in `within`. It reads no leaf.
    pub(in crate::mirror) fn adopt(&self, within: &Range<u64>, all: &[(Range<u64>, Recalled)]) {
        let (state, mut written) = (&mut *self.lock(), Vec::new());
        for (bytes, recalled) in all {
            match recalled {
                Recalled::Unchanged => {}
                Recalled::Written(sum) => {
                    written.extend(format::parts(bytes.start, 1).map(|it| (it.0, it.1, Sum(*sum))))
                }
                Recalled::Zeroed => {
                    let bytes = bytes.start.max(within.start)..bytes.end.min(within.end);
                    self.put_all(state, &bytes, Sum::ZEROES, Store::WithRegion);
                }
            }
        }
        for of_leaf in written.chunk_by(|one, next| one.0 == next.0) {
            self.change(state, of_leaf[0].0, Store::WithRegion, |changes| {
                for (_, entry, sum) in of_leaf {
                    changes.fill(entry.clone(), *sum);
                }
            });
        }
    }
}

/// The checksum that a block must have, by what its lender remembers.
fn binding_sum(recalled: Recalled, stored: Sum) -> Option<Sum> {
    match recalled {
        Recalled::Unchanged => Some(stored).filter(|it| *it != Sum::MISSING),
        Recalled::Zeroed => Some(Sum::ZEROES),
        Recalled::Written(sum) if stored == Sum::DAMAGED && sum == checksum_of_mark() => {
            Some(stored)
        }
        Recalled::Written(sum) => Some(Sum(sum)),
    }
}

/// The beginning of a statement to the other servers.
pub(super) struct Vouching {
    /// The moment of each of their disks that has answered.
    moments: BTreeMap<uuid::Uuid, Moment>,
    /// The ranges with writes from before those moments whose checksums the table does not have yet.
    open: Vec<Range<u64>>,
    is_busy: bool,
}

impl<D: BlockDevice> Mirror<D> {
    /// Lets the limit for unstored checksums follow the wide regions of the pool.
    pub(in crate::mirror) fn follow_wide_regions(&self) {
        let wide_bytes = self.reports.active_budget.wide_bytes();
        self.reports.checksum_memory.follow_wide_regions(wide_bytes);
    }

    /// Vouches for the stored checksums of the whole volume, if there is news. A server that is not reached only knows less. Its
    /// plex gets a new layout when it returns, and that is news.
    pub(super) async fn vouch(&self, table: &Table) {
        {
            let (now, mut state) = (self.clock.now(), table.lock());
            let is_told_by_batches = state.is_introduced && state.has_many_changes();
            if state.is_vouched || now < state.vouch_due || is_told_by_batches {
                return;
            }
            (state.is_vouched, state.vouch_due) = (true, now + REST);
        }
        let Ok(Some(layout)) = self.layout_of(table) else {
            return;
        };
        let Some(vouching) = self.begin_vouching(&layout, table).await else {
            return;
        };
        let (whole, was_introduced, unstored) = {
            let mut state = table.lock();
            state.is_vouched &= !vouching.is_busy;
            let was_introduced = std::mem::replace(&mut state.is_introduced, true);
            if !was_introduced && state.has_many_changes() {
                state.untold_from = Some(0);
            }
            (0..layout.map.size_bytes(), was_introduced, state.unstored())
        };
        let unstored = Ranges::from_iter(unstored);
        let stored = without(whole.clone(), unstored.within(&whole).collect());
        if !self.end_vouching(&layout, table, vouching, stored).await {
            let mut state = table.lock();
            state.is_vouched = false;
            state.is_introduced &= was_introduced;
        }
    }

    /// Asks the other servers for their moments, before the caller looks at the table. `None` if no plex is on another server.
    pub(super) async fn begin_vouching(
        &self,
        layout: &Layout<D>,
        table: &Table,
    ) -> Option<Vouching> {
        let tracker = layout
            .tracker
            .as_ref()
            .filter(|_| !layout.remote.is_empty())?;
        let (whole, mut moments) = (0..layout.map.size_bytes(), BTreeMap::new());
        for plex in layout
            .remote
            .iter()
            .map(|index| layout.plexes[index].position)
        {
            for device in layout.devices_of(plex) {
                let asking = self.tell(layout, table, (plex, device), Moment::default(), &[]);
                moments.extend(asking.await.map(|it| (device.uuid(), it)));
            }
        }
        // A write before those moments is in the write table, or has left its checksum or an unsettled range. Settling leaves
        // checksums too. So none is missed in this order.
        let mut open = self.table.writes();
        let is_busy = !open.is_empty();
        open.extend(tracker.unsettled_in(&whole));
        Some(Vouching {
            moments,
            open,
            is_busy,
        })
    }

    /// Vouches for a batch of leaves that was stored after [`Mirror::begin_vouching`].
    pub(super) async fn vouch_for_leaves(
        &self,
        layout: &Layout<D>,
        table: &Table,
        vouching: Vouching,
        leaves: &BTreeSet<u64>,
    ) {
        let bytes = leaves
            .iter()
            .map(|it| format::bytes_of(*it, layout.map.size_bytes()));
        let stored = Ranges::from_iter(bytes).iter().collect();
        self.end_vouching(layout, table, vouching, stored).await;
    }

    /// Vouches for ranges whose checksums were stored at some time since [`Mirror::begin_vouching`]. Returns false if a plex may
    /// lack some of the stored pages, so that its server was not told.
    async fn end_vouching(
        &self,
        layout: &Layout<D>,
        table: &Table,
        vouching: Vouching,
        stored: Vec<Range<u64>>,
    ) -> bool {
        let is_surveyed = {
            let state = table.lock();
            state.surveyed == Some(state.shapes)
        };
        let is_in_use = table.is_active() && layout.tracker.iter().all(|it| !it.is_retired());
        let (open, mut is_told) = (Ranges::from_iter(vouching.open), is_surveyed);
        let stored = stored.into_iter();
        let stored =
            Vec::from_iter(stored.flat_map(|it| without(it.clone(), open.within(&it).collect())));
        for plex in layout.remote.iter().map(|index| &layout.plexes[index]) {
            // A plex misses write-backs from the moment when it is leaving. Only a new layout ends that.
            let stays = plex.slot.as_ref().is_some_and(|slot| !slot.is_leaving())
                && self.layout().is_ok_and(|now| {
                    now.plex(plex.uuid)
                        .is_some_and(|it| it.attachment == plex.attachment)
                });
            let is_current = is_surveyed && layout.abandoned(plex.position) == 0;
            is_told &= is_current;
            if !(is_current && stays && is_in_use) {
                continue;
            }
            let places = Vec::from_iter(
                stored
                    .iter()
                    .flat_map(|it| layout.map.places(plex.position, it)),
            );
            for device in layout.devices_of(plex.position) {
                let Some(&since) = vouching.moments.get(&device.uuid()) else {
                    continue;
                };
                let own = places.iter().filter(|it| it.device == device.uuid());
                let ranges =
                    Vec::from_iter(own.map(|it| {
                        it.device_offset_bytes..it.device_offset_bytes + it.length_bytes
                    }));
                for ranges in ranges.chunks(VOUCHED_RANGES_MAX) {
                    self.tell(layout, table, (plex.position, device), since, ranges)
                        .await;
                }
            }
        }
        is_told
    }

    /// Sends a statement about a disk of the plex at a position of the map. Returns the present moment.
    async fn tell(
        &self,
        layout: &Layout<D>,
        table: &Table,
        (plex, device): (usize, &Device<D>),
        since: Moment,
        ranges: &[Range<u64>],
    ) -> Option<Moment> {
        let statement = Statement {
            since,
            ranges,
            // It also keeps the checksums that are being stored.
            memory_bytes: 2 * table.memory.changed_limit_bytes() as u64,
        };
        let answer = self.ask_plex(layout, plex, device.vouch(statement)).await?;
        answer
            .inspect_err(|error| tracing::debug!(volume = self.record().name, %error, "a server was not told which checksums are stored"))
            .ok()
    }
}
