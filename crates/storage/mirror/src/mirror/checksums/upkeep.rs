//! What the pool does with a volume's checksums: it formats, starts, surveys and completes them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use futures_util::{StreamExt, stream};
use pool_config::{VolumeRecord, Writes};
use pool_device::error::VolumeError;

use super::format::{
    self, DIRECTORY_COVERS_BYTES, Identity, LEAF_COVERS_BYTES, Link, PAGE_BYTES, Page, SECTORS,
    Sum, directory_of,
};
use super::memory::Pressure;
use super::probes::{Rule, keeps};
use super::table::{Store, Table};
use super::write_back::{IN_FLIGHT, RUN_PAGES, directory_runs, lowest_sequence};
use super::{ChecksumStatus, Content};
use crate::mirror::regions::copy::{Pace, SyncError};
use crate::mirror::regions::{Devices, RegionTracker};
use crate::mirror::write_table::Use;
use crate::mirror::{HANG_LIMIT, Layout, Mirror};
use crate::translate::{Area, Map};

/// How often the checksums of regions that stay dirty are stored, and how many leaves each time. After a crash, they decide
/// between copies that differ.
const BUSY_EVERY: Duration = Duration::from_secs(30);
const BUSY_LEAVES: usize = 1024;

impl Content {
    fn sum(self) -> Sum {
        match self {
            Content::Zeroes => Sum::ZEROES,
            Content::Unused => Sum::UNUSED,
        }
    }
}

/// Writes the directory of a new volume's checksums, durably. It does nothing for a volume without checksums. Checksums that are
/// turned on later need no format.
///
/// # Errors
/// [`VolumeError`].
pub async fn format_checksums<D: BlockDevice>(
    record: &VolumeRecord,
    map: &Map,
    devices: &Devices<D>,
    content: Content,
) -> Result<(), VolumeError> {
    format_from(0, 1, record, map, devices, content).await
}

/// Writes the directory pages from `first` on to all attached plexes.
async fn format_from<D: BlockDevice>(
    first: u64,
    stamp: u64,
    record: &VolumeRecord,
    map: &Map,
    devices: &Devices<D>,
    content: Content,
) -> Result<(), VolumeError> {
    let link = Link::to_all(content.sum()).unwrap_or(Link::MISSING);
    let page = Arc::new(Page {
        stamp,
        ..Page::filled(link.0)
    });
    let numbers = first..map.size_bytes().div_ceil(DIRECTORY_COVERS_BYTES);
    let pages: &Vec<_> = &numbers.map(|number| (number, page.clone())).collect();
    let attached = record
        .plexes
        .iter()
        .enumerate()
        .filter(|(_, plex)| plex.is_attached());
    let areas = attached.filter_map(|(position, plex)| {
        Some((position, plex.uuid, plex.checksums.as_ref()?.attachment))
    });
    let formats = areas.map(|(plex, uuid, attachment)| {
        boxed(async move {
            let device_of = |uuid| {
                devices.get(&uuid).ok_or_else(|| VolumeError::NotServed {
                    volume: record.name.clone(),
                    reason: format!("a device of copy {plex} is missing"),
                })
            };
            let mut written = std::collections::BTreeSet::new();
            for (at, mut stored) in pages
                .chunks(16 * RUN_PAGES)
                .flat_map(|pages| directory_runs(uuid, attachment, pages))
            {
                for place in map.translate(Area::Checksums { plex }, at, stored.len() as u64)? {
                    let (device, part) = (
                        device_of(place.device)?,
                        stored.split_to(place.length_bytes as usize),
                    );
                    device
                        .in_time(
                            HANG_LIMIT,
                            "write",
                            device.write(place.device_offset_bytes, part),
                        )
                        .await??;
                    written.insert(place.device);
                }
            }
            for device in written {
                let device = device_of(device)?;
                device
                    .in_time(HANG_LIMIT, "flush", device.flush())
                    .await??;
            }
            Ok(())
        })
    });
    join_all(formats).await.into_iter().collect()
}

impl<D: BlockDevice> Mirror<D> {
    /// Gives a layout the volume's table. `old` is the layout that it replaces, and is `None` when the volume is opened.
    pub(in crate::mirror) fn give_table(&self, layout: &mut Layout<D>, old: Option<&Layout<D>>) {
        let shape = |layout: &Layout<D>| {
            Vec::from_iter(layout.plexes.iter().map(|it| (it.uuid, it.attachment)))
        };
        let has_area = layout.map.area_bytes(Area::Checksums { plex: 0 }) > 0;
        layout.checksums = None;
        if let Some((old, table)) = old.and_then(|old| Some((old, old.checksums.as_ref()?))) {
            let (before, now) = (shape(old), shape(layout));
            if has_area && now.iter().any(|plex| before.contains(plex)) {
                layout.checksums = Some(table.clone());
                layout.is_reshaped = now.iter().any(|it| !before.contains(it))
                    || old.map.size_bytes() != layout.map.size_bytes();
            } else {
                // Before any write can bypass it.
                table.retire();
            }
        }
        if has_area && layout.checksums.is_none() {
            let table = Table::new(&self.reports.checksum_memory, old.is_none());
            table.adopt_damage(&self.record());
            if let Some(tracker) = layout.tracker.as_ref().filter(|_| old.is_none()) {
                table
                    .doubt
                    .begin(tracker.ranges_in_doubt(), &tracker.valid_at_opening);
                // A store does not know whether its owner is cached. No volume on lent disks is.
                let record = self.record();
                if !layout.is_lent() && (record.writes != Writes::Durable || record.store.is_some())
                {
                    table.doubt.note_seen(&(0..u64::MAX));
                }
            }
            layout.checksums = Some(table);
        }
        if let Some(tracker) = &layout.tracker {
            tracker.write_dirty_twice(has_area && keeps(Rule::DirtyPageTwice));
        }
    }

    /// Runs after a layout is published. New plexes get their directories from the next survey.
    pub(in crate::mirror) fn note_published(&self) {
        if let Ok(layout) = self.layout()
            && let Some(table) = layout.checksums.as_ref()
        {
            let mut state = table.lock();
            state.shapes += u64::from(layout.is_reshaped);
            (state.is_vouched, state.is_introduced) = (false, false);
        }
    }

    pub(in crate::mirror) fn checksum_table(&self) -> Option<Arc<Table>> {
        self.layout().ok()?.checksums.clone()
    }

    /// The state of its checksums. `None` if it has none, or is not served.
    pub fn checksum_status(&self) -> Option<ChecksumStatus> {
        let table = self.checksum_table()?;
        let state = table.lock();
        let is_known = table.is_active() && state.surveyed.is_some();
        Some(ChecksumStatus {
            missing_bytes: is_known.then(|| state.missing_bytes.values().sum()),
            damaged: state.damaged(),
        })
    }

    /// Whether [`Mirror::sweep`] has work for the checksums, even if no region is dirty.
    pub fn has_checksum_work(&self) -> bool {
        let has_remote = self.layout().is_ok_and(|layout| !layout.remote.is_empty());
        self.checksum_table().is_some_and(|table| {
            let state = table.lock();
            let is_stored =
                state.changes.is_empty() && state.staged.is_empty() && state.unwritten.is_empty();
            !table.is_active()
                || state.surveyed != Some(state.shapes)
                || !is_stored
                || has_remote && !state.is_vouched
        })
    }

    /// The sweep's part. When it returns, the checksums of the `idle` ranges are durable.
    pub(in crate::mirror) async fn sweep_checksums(
        &self,
        idle: &[Range<u64>],
    ) -> Result<(), SyncError> {
        let Some(table) = self.checksum_table() else {
            return Ok(());
        };
        if !table.is_active() && !self.generations.is_drained() {
            return Ok(());
        }
        self.end_doubt(&table);
        self.start(&table).await?;
        self.survey(&table).await?;
        for bytes in idle.iter().filter(|_| keeps(Rule::StoredBeforeClean)) {
            table.make_due(bytes);
        }
        table.make_untold_due(4 * BUSY_LEAVES);
        let (now, leaves) = (self.clock.now(), table.lock().changes.len());
        let busy_due = table.lock().busy_due.take().filter(|_| leaves > 0);
        match busy_due {
            Some(due) if due <= now => table.make_next_due(BUSY_LEAVES),
            due => table.lock().busy_due = (leaves > 0).then(|| due.unwrap_or(now + BUSY_EVERY)),
        }
        self.write_back(&table).await?;
        for _ in 0..leaves.div_ceil(BUSY_LEAVES) {
            if table.pressure() == Pressure::Low {
                break;
            }
            table.make_next_due(BUSY_LEAVES);
            self.write_back(&table).await?;
        }
        boxed(self.vouch(&table)).await;
        Ok(())
    }

    /// Lets writes update a table that was just turned on. No older layout is in use.
    async fn start(&self, table: &Table) -> Result<(), SyncError> {
        if table.is_active() || table.is_retired() {
            return Ok(());
        }
        // Not while a grow writes the logs for another size.
        let _changing = self.changing.lock().await;
        let tracked = self.tracked()?;
        // On two servers, only the local log may have the regions that are dirty now.
        let sequence = tracked.tracker().touch_all();
        let logs = self.logs(tracked.layout(), tracked.tracker(), 0..0, sequence);
        logs.for_keeper().await.map_err(SyncError::Failed)?;
        table.start();
        Ok(())
    }

    /// Makes the table ready to get the checksums of data that is on the devices already. `None` without checksums.
    pub(in crate::mirror) async fn table_for_old_data(
        &self,
    ) -> Result<Option<Arc<Table>>, SyncError> {
        let Some(table) = self.checksum_table() else {
            return Ok(None);
        };
        if !table.is_active() {
            self.drained().await;
            self.start(&table).await?;
        }
        if !table.is_flushed.load(SeqCst) {
            // A power cut must not take data whose checksum is stored, and no log has the writes from before the table.
            self.mirror_flush(self.layout()?.counted()).await?;
            table.is_flushed.store(true, SeqCst);
        }
        Ok(Some(table))
    }

    /// Reads all directory pages once after the volume is opened, and after its copies or its size have changed. That counts the
    /// missing checksums, and gives every plex the pages that it lacks.
    async fn survey(&self, table: &Table) -> Result<(), SyncError> {
        let shapes = {
            let state = table.lock();
            if state.surveyed == Some(state.shapes) {
                return Ok(());
            }
            state.shapes
        };
        let size_bytes = self.layout()?.map.size_bytes();
        let count = size_bytes.div_ceil(DIRECTORY_COVERS_BYTES);
        table.lock().missing_bytes.split_off(&count);
        for first in (0..count).step_by(RUN_PAGES) {
            let numbers = stream::iter(first..count.min(first + RUN_PAGES as u64));
            let checks = numbers.map(|number| self.check_directory(table, number));
            let checked: Vec<_> = checks.buffered(IN_FLIGHT / 4).collect().await;
            checked.into_iter().collect::<Result<(), _>>()?;
            self.write_back(table).await?;
        }
        table.lock().surveyed = Some(shapes);
        self.mark_changed();
        Ok(())
    }

    /// Has a directory page written again unless all plexes have it.
    async fn check_directory(&self, table: &Table, number: u64) -> Result<(), VolumeError> {
        if table.directory_now(&table.lock(), number).is_none() {
            return self.directory(table, number).await.map(drop);
        }
        let Some(layout) = self.layout_of(table)? else {
            return Ok(());
        };
        let stored = self.read_directory(&layout, number).await?;
        let mut state = table.lock();
        let page = table.directory_now(&state, number);
        if !stored.is_uniform
            || page
                .as_ref()
                .is_some_and(|page| page.entries != stored.page.entries)
        {
            state.unwritten.insert(number);
            // The page in memory may be the only intact one, so the cache must not drop it.
            state.held.extend(page.clone().map(|page| (number, page)));
        }
        if let Some(page) = page {
            state.count_missing(number, &page, layout.map.size_bytes());
        }
        Ok(())
    }

    /// Has the pages that begin in a range written again, unless all plexes have them.
    pub(in crate::mirror) async fn check_pages(
        &self,
        table: &Table,
        bytes: &Range<u64>,
    ) -> Result<(), VolumeError> {
        let (mut first, end) = (
            bytes.start.div_ceil(LEAF_COVERS_BYTES),
            bytes.end.div_ceil(LEAF_COVERS_BYTES),
        );
        while first < end {
            let all = format::leaves_of(directory_of(first), u64::MAX);
            if first == all.start {
                self.check_directory(table, directory_of(first)).await?;
            }
            let leaves = first..end.min(all.end).min(first + RUN_PAGES as u64);
            first = leaves.end;
            self.check_leaves(table, leaves).await?;
        }
        Ok(())
    }

    /// The leaves have one directory page.
    async fn check_leaves(&self, table: &Table, leaves: Range<u64>) -> Result<(), VolumeError> {
        let directory = self.directory(table, directory_of(leaves.start)).await?;
        let stored: Vec<u64> = leaves
            .filter(|leaf| directory.link(*leaf).all().is_none())
            .collect();
        let (Some(&first), Some(&last), Some(layout)) =
            (stored.first(), stored.last(), self.layout_of(table)?)
        else {
            return Ok(());
        };
        let plexes = layout.table_plexes();
        for index in &plexes {
            let (at, count) = (format::leaf_offset(first), (last + 1 - first) as usize);
            let pages = self
                .read_pages(&layout, *index, at, count, plexes.len() == 1)
                .await
                .unwrap_or_default();
            for leaf in &stored {
                let page = pages
                    .chunks(PAGE_BYTES)
                    .nth((leaf - first) as usize)
                    .unwrap_or_default();
                let (identity, link) = (Identity::of_leaf(self.uuid, *leaf), directory.link(*leaf));
                if !(0..SECTORS).all(|number| {
                    identity
                        .sector(page, number)
                        .is_some_and(|it| link.accepts(it.stamp))
                }) {
                    table.rewrite(&mut table.lock(), *leaf);
                    self.mark_changed();
                }
            }
        }
        Ok(())
    }

    /// Gives the plexes that were filled in these regions their checksums too.
    pub(in crate::mirror) async fn copy_checksums(
        &self,
        tracker: &RegionTracker<D>,
        regions: &[u32],
    ) -> Result<(), SyncError> {
        let Some(table) = self.checksum_table() else {
            return Ok(());
        };
        self.survey(&table).await?;
        // Their lenders have seen the filling as writes.
        table.lock().is_vouched = false;
        let size_bytes = self.size_bytes();
        // The checksums of a write that they have got may have been stored while they were away.
        let of_region = |it: &u32| format::leaves_in(&tracker.bytes_of(*it, size_bytes));
        let mut unchecked = block::Ranges::from_iter(regions.iter().map(of_region));
        for filled in regions
            .iter()
            .flat_map(|it| tracker.to_fill(*it, size_bytes))
        {
            for leaf in format::leaves_in(&filled) {
                let directory = self.directory(&table, directory_of(leaf)).await?;
                if directory.link(leaf).all().is_none() {
                    table.rewrite(&mut table.lock(), leaf);
                }
                unchecked.remove(&(leaf..leaf + 1));
            }
        }
        for leaves in unchecked.iter() {
            let bytes = leaves.start * LEAF_COVERS_BYTES..leaves.end * LEAF_COVERS_BYTES;
            self.check_pages(&table, &bytes).await?;
        }
        self.write_back(&table).await
    }

    /// Makes sure that every attached copy has all checksums. A job calls this before it removes copies, because a new copy that
    /// keeps extents of an old one is not filled there. It reads a thousandth of the written data. Returns false if it was
    /// stopped.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn complete_checksums<P: Pace>(&self, pace: &P) -> Result<bool, SyncError> {
        const STEP_BYTES: u64 = DIRECTORY_COVERS_BYTES;
        let Some(table) = self.checksum_table() else {
            return Ok(true);
        };
        let mut at = 0;
        while at < self.size_bytes() {
            let bytes = at..self.size_bytes().min(at + STEP_BYTES);
            let Some(_permit) = pace.permit((bytes.end - at) / 1024).await else {
                return Ok(false);
            };
            self.check_pages(&table, &bytes).await?;
            self.write_back(&table).await?;
            at = bytes.end;
        }
        Ok(true)
    }

    /// Stores the checksums that a verification has computed, so that [`Mirror::checksum_status`] is current.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn store_checksums(&self) -> Result<(), SyncError> {
        let Some(table) = self.table_for_old_data().await? else {
            return Ok(());
        };
        self.survey(&table).await?;
        self.write_back(&table).await
    }

    /// The next range from `from_bytes` on in which checksums are missing. Verifying it computes them.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn next_without_checksums(
        &self,
        from_bytes: u64,
    ) -> Result<Option<Range<u64>>, SyncError> {
        let Some(table) = self.checksum_table() else {
            return Ok(None);
        };
        self.survey(&table).await?;
        let (size_bytes, mut from) = (self.size_bytes(), from_bytes / DIRECTORY_COVERS_BYTES);
        loop {
            let Some(number) = table
                .lock()
                .missing_bytes
                .range(from..)
                .next()
                .map(|(number, _)| *number)
            else {
                return Ok(None);
            };
            let directory = self.directory(&table, number).await?;
            let has_missing = |leaf: &u64| directory.link(*leaf).has_missing();
            let leaves = format::leaves_of(number, size_bytes)
                .filter(|leaf| format::bytes_of(*leaf, size_bytes).end > from_bytes);
            let mut run = leaves
                .skip_while(|leaf| !has_missing(leaf))
                .take_while(has_missing);
            if let Some(first) = run.next() {
                let end = format::bytes_of(run.last().unwrap_or(first), size_bytes).end;
                return Ok(Some((first * LEAF_COVERS_BYTES).max(from_bytes)..end));
            }
            from = number + 1;
        }
    }

    /// Notes that the blocks of a range which have no checksum need none, because nobody reads them before they are written.
    ///
    /// # Errors
    /// [`SyncError`].
    pub async fn mark_unused(&self, bytes: Range<u64>) -> Result<(), SyncError> {
        let Some(table) = self.table_for_old_data().await? else {
            return Ok(());
        };
        let bytes = bytes.start.next_multiple_of(format::BLOCK_BYTES)
            ..bytes.end / format::BLOCK_BYTES * format::BLOCK_BYTES;
        for leaf in format::leaves_in(&bytes) {
            let all = format::bytes_of(leaf, self.size_bytes());
            let part = all.start.max(bytes.start)..all.end.min(bytes.end);
            if !part.is_empty() {
                let _locked = self.table.take(part.clone(), Use::Write).await;
                let sums = self.sums(&table, &part).await?;
                self.fill_missing(&table, part.start, &sums, |_| Sum::UNUSED);
            }
        }
        Ok(())
    }

    /// Gives the blocks that have no checksum in `sums` the value `new` of their number. The caller has locked them.
    pub(in crate::mirror) fn fill_missing(
        &self,
        table: &Table,
        start: u64,
        sums: &[Sum],
        new: impl Fn(usize) -> Sum,
    ) {
        let mut first = 0;
        for run in sums.chunk_by(|one, next| (*one == Sum::MISSING) == (*next == Sum::MISSING)) {
            if run[0] == Sum::MISSING {
                let run: Vec<Sum> = (first..first + run.len()).map(&new).collect();
                table.replace(start + first as u64 * format::BLOCK_BYTES, &run);
                self.mark_changed();
            }
            first += run.len();
        }
    }

    /// Prepares the commit of a larger record: it gives the new bytes their checksums, durably. It blocks no request, and changes
    /// nothing within the present size. The future may be dropped.
    ///
    /// # Errors
    /// [`SyncError`]. The volume must not grow then.
    pub async fn grow_checksums(
        &self,
        next: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
        content: Content,
    ) -> Result<(), SyncError> {
        let Some(table) = self.checksum_table() else {
            return Ok(());
        };
        if !table.is_active() {
            // No write to the new bytes may bypass their checksums.
            self.table_for_old_data().await?;
        }
        let size_bytes = self.size_bytes();
        let first = size_bytes.div_ceil(DIRECTORY_COVERS_BYTES);
        {
            let _turn = table.turn.lock().await;
            table.forget_from(&mut table.lock(), first);
            for number in first..map.size_bytes().div_ceil(DIRECTORY_COVERS_BYTES) {
                table.memory.pages.remove(&table.directory_key(number));
            }
        }
        let end = map
            .size_bytes()
            .next_multiple_of(LEAF_COVERS_BYTES)
            .min(first * DIRECTORY_COVERS_BYTES);
        table.fill(
            &(size_bytes..end.max(size_bytes)),
            content.sum(),
            Store::Soon,
        );
        self.write_back(&table).await?;
        let stamp = lowest_sequence(self.tracked()?.tracker());
        Ok(format_from(first, stamp, next, map, devices, content).await?)
    }
}
