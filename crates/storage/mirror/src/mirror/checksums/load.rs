//! Reads the pages that memory does not have. A page that some copy lacks is written again. Checksums that no copy has are
//! reported, and count as missing, so they never make data unreadable.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use bytes::BytesMut;
use futures_lite::future::or;
use pool_device::error::VolumeError;

use super::format::{
    self, BLOCK_BYTES, ENTRIES, Identity, LEAF_COVERS_BYTES, Link, Merged, PAGE_BYTES, Page,
    SECTOR_ENTRIES, SECTORS, Sum, directory_of,
};
use super::table::{Leaf, Table};
use super::{FindingKind, Sums};
use crate::mirror::{Layout, LayoutGuard, Mirror};
use crate::translate::Area;

/// How long a read waits for a plex to be detached. The only plex with some data never is.
const DETACH_PATIENCE: Duration = Duration::from_secs(2);

impl<D> Layout<D> {
    /// The plexes that have the present table, as indexes. A leaving plex misses write-backs.
    pub(super) fn table_plexes(&self) -> Vec<usize> {
        let stays = |index: &usize| {
            self.plexes[*index]
                .slot
                .as_ref()
                .is_none_or(|slot| !slot.is_leaving())
        };
        (0..self.plexes.len()).filter(stays).collect()
    }
}

/// Whether an error says nothing about what the device holds.
fn is_unreachable(error: &VolumeError) -> bool {
    error.is_outage() || error.is_hang()
}

impl<D: BlockDevice> Mirror<D> {
    /// The checksums of whole blocks. They are those of the data only while the caller has locked the range.
    ///
    /// # Errors
    /// A copy that may have them cannot be reached.
    pub(in crate::mirror) async fn sums(
        &self,
        table: &Table,
        bytes: &Range<u64>,
    ) -> Result<Sums, VolumeError> {
        let mut sums = Sums::from_elem(
            Sum::MISSING,
            ((bytes.end - bytes.start) / BLOCK_BYTES) as usize,
        );
        for (leaf, entries, places) in format::parts(bytes.start, sums.len()) {
            // The changes come first, because a write-back may move them into the leaf meanwhile.
            let changes = table.lock().changes.get(&leaf).map(|it| it.part(&entries));
            let (changes, sums) = (changes.unwrap_or_default(), &mut sums[places]);
            if !changes.covers(&entries) {
                self.leaf(table, leaf).await?.copy_to(entries.start, sums);
            }
            changes.apply(entries.start, sums);
        }
        Ok(sums)
    }

    /// The present layout, unless the table was retired. An older layout may have a copy that has missed write-backs.
    pub(super) fn layout_of(&self, table: &Table) -> Result<Option<LayoutGuard<D>>, VolumeError> {
        let layout = self.layout()?.counted();
        Ok((!table.is_retired()).then_some(layout))
    }

    /// Whether a page is read again after `error` from one of `plexes`. A plex that hangs answers next time, or is detached. For
    /// one that is away, this waits until it is detached, because the other plexes may lack a page without any fault while
    /// checksums are computed.
    async fn reads_again(&self, layout: &Layout<D>, plexes: &[usize], error: &VolumeError) -> bool {
        let Some(tracker) = layout.tracker.as_ref().filter(|_| plexes.len() > 1) else {
            return false;
        };
        let detached = async {
            loop {
                let changed = tracker.changed().listen();
                let is_gone = |index: &usize| !self.takes_part(layout.plexes[*index].uuid);
                if layout.table_plexes() != plexes || plexes.iter().any(is_gone) {
                    return;
                }
                or(changed, self.clock.pause()).await;
            }
        };
        error.is_hang()
            || error.is_outage()
                && self
                    .clock
                    .at_most(DETACH_PATIENCE, detached)
                    .await
                    .is_some()
    }

    /// A leaf without its changes.
    pub(super) async fn leaf(&self, table: &Table, leaf: u64) -> Result<Leaf, VolumeError> {
        let mut is_first_read = true;
        loop {
            let writes = {
                let state = table.lock();
                if let Some(leaf) = table.leaf_now(&state, leaf) {
                    return Ok(leaf);
                }
                state.writes
            };
            let link = boxed(self.directory(table, directory_of(leaf)))
                .await?
                .link(leaf);
            if let Some(leaf) = table.linked_now(leaf, link) {
                return Ok(leaf);
            }
            let Some(layout) = self.layout_of(table)? else {
                return Ok(Leaf::Alike(Sum::MISSING));
            };
            let plexes = layout.table_plexes();
            let (page, lost, is_current) = match self.read_leaf(&layout, leaf, link).await {
                Err(error) if boxed(self.reads_again(&layout, &plexes, &error)).await => continue,
                read => read?,
            };
            table.memory.pages_read.fetch_add(1, Relaxed);
            // It may have been damaged on its way.
            if !lost.is_empty() && std::mem::take(&mut is_first_read) {
                continue;
            }
            let page = Arc::new(page);
            if !is_current {
                let mut state = table.lock();
                if state.writes == writes {
                    table.rewrite(&mut state, leaf);
                    drop(state);
                    self.mark_changed();
                    self.report_lost(&layout, &lost, leaf * LEAF_COVERS_BYTES, BLOCK_BYTES);
                } else if !lost.is_empty() {
                    continue;
                }
            }
            table
                .memory
                .pages
                .insert(table.leaf_key(leaf, link), page.clone());
            return Ok(Leaf::Stored(page));
        }
    }

    /// Reads a leaf from one copy after the other, until it has every sector. Also returns the sectors that no copy has, and
    /// whether the first copy had all in the linked version.
    async fn read_leaf(
        &self,
        layout: &Layout<D>,
        leaf: u64,
        link: Link,
    ) -> Result<(Page, Vec<usize>, bool), VolumeError> {
        let identity = Identity::of_leaf(self.uuid, leaf);
        let mut order = layout.table_plexes();
        // A plex that is being filled gets the leaf with the data.
        let region = layout.tracker.as_ref().map(|it| {
            it.regions_of(&format::bytes_of(leaf, layout.map.size_bytes()))
                .start
        });
        let valid = region.map_or(layout.all(), |region| layout.valid(region));
        let late = self.late_plexes(layout);
        order.sort_by_key(|index| {
            (
                !valid.has(*index),
                late.has(*index),
                layout.remote.has(*index),
                (leaf + *index as u64) % 2,
            )
        });
        let (mut page, mut lost) = (Page::filled(Sum::MISSING.0), Vec::from_iter(0..SECTORS));
        // Like a read of data, it waits for the last plex that is valid.
        let last_valid = order.iter().copied().rfind(|index| valid.has(*index));
        let (mut unreachable, mut is_current) = (order.is_empty().then(|| self.no_copy()), true);
        for index in order {
            let is_patient = last_valid == Some(index);
            match self
                .read_pages(layout, index, format::leaf_offset(leaf), 1, is_patient)
                .await
            {
                Ok(stored) => lost.retain(|number| {
                    let sector = identity
                        .sector(&stored, *number)
                        .filter(|it| link.accepts(it.stamp));
                    is_current &= sector.is_some_and(|it| it.stamp as u32 == link.0);
                    sector.map(|sector| page.take(*number, sector)).is_none()
                }),
                Err(error) if is_unreachable(&error) => unreachable = Some(error),
                Err(_) => {}
            }
            if lost.is_empty() {
                return Ok((page, lost, is_current));
            }
            is_current = false;
        }
        unreachable.map_or(Ok((page, lost, false)), Err)
    }

    /// A directory page.
    pub(super) async fn directory(
        &self,
        table: &Table,
        number: u64,
    ) -> Result<Arc<Page>, VolumeError> {
        loop {
            let writes = {
                let state = table.lock();
                if let Some(page) = table.directory_now(&state, number) {
                    return Ok(page);
                }
                state.writes
            };
            let Some(layout) = self.layout_of(table)? else {
                return Ok(Arc::new(Page::filled(Link::MISSING.0)));
            };
            let plexes = layout.table_plexes();
            let merged = match self.read_directory(&layout, number).await {
                Err(error) if boxed(self.reads_again(&layout, &plexes, &error)).await => continue,
                merged => merged?,
            };
            table.memory.pages_read.fetch_add(1, Relaxed);
            let mut state = table.lock();
            if let Some(page) = table.directory_now(&state, number) {
                return Ok(page);
            }
            if state.writes != writes {
                continue;
            }
            let page = Arc::new(merged.page);
            table
                .memory
                .pages
                .insert(table.directory_key(number), page.clone());
            state.count_missing(number, &page, layout.map.size_bytes());
            if !merged.is_uniform {
                state.unwritten.insert(number);
                drop(state);
                self.mark_changed();
                // Checksums that were just turned on have no directory yet. They may also have been turned off during the read.
                let record = self.record.load();
                if record.checksums.is_some()
                    && !record.is_computing_checksums()
                    && !table.is_retired()
                {
                    let start = number * ENTRIES as u64 * LEAF_COVERS_BYTES;
                    self.report_lost(&layout, &merged.lost, start, LEAF_COVERS_BYTES);
                }
            }
            return Ok(page);
        }
    }

    /// Reads both copies of a directory page from every plex, because any of them may have lost the last write.
    pub(super) async fn read_directory(
        &self,
        layout: &Layout<D>,
        number: u64,
    ) -> Result<Merged, VolumeError> {
        let plexes = layout.table_plexes();
        let is_alone = plexes.len() == 1;
        let reads = plexes
            .iter()
            .flat_map(|index| [(*index, 0), (*index, 1)])
            .map(|(index, copy)| {
                boxed(async move {
                    let (plex, at) = (
                        &layout.plexes[index],
                        format::directory_offset(number, copy),
                    );
                    let stored = self.read_pages(layout, index, at, 1, is_alone).await;
                    (
                        Identity::of_directory(plex.uuid, plex.attachment, number),
                        stored,
                    )
                })
            });
        let copies = join_all(reads).await;
        let pages = copies
            .iter()
            .map(|(identity, stored)| (*identity, stored.as_deref().unwrap_or_default()));
        let pages = Vec::from_iter(pages);
        let merged = format::merge(&pages);
        let table = layout.checksums.as_ref();
        if let Some(table) = table.filter(|_| !merged.is_uniform && self.is_settling()) {
            // The directory is about to be written again, and settling must still know which plex had an older one.
            let size_bytes = layout.map.size_bytes();
            let own = Vec::from_iter(pages.chunks(2).map(|it| format::merge(it).page));
            // Older versions wrote odd numbers too, but to all plexes alike.
            let has_even = own.iter().any(|it| it.stamp != 0 && !it.was_outdated());
            for (index, own) in plexes.iter().zip(&own) {
                let (plex, was_outdated) =
                    (layout.plexes[*index].uuid, has_even && own.was_outdated());
                format::leaves_of(number, size_bytes)
                    .filter(|leaf| was_outdated || own.link(*leaf) != merged.page.link(*leaf))
                    .map(|leaf| format::bytes_of(leaf, size_bytes))
                    .for_each(|bytes| table.disputes.note_outdated(plex, bytes));
            }
        }
        let mut errors = copies.into_iter().filter_map(|(_, stored)| stored.err());
        match errors.find(is_unreachable) {
            _ if plexes.is_empty() => Err(self.no_copy()),
            Some(error) if !merged.lost.is_empty() => Err(error),
            _ => Ok(merged),
        }
    }

    /// Reads pages of one plex. Only the last plex is awaited when it is late.
    pub(super) async fn read_pages(
        &self,
        layout: &Layout<D>,
        index: usize,
        offset_bytes: u64,
        pages: usize,
        is_last: bool,
    ) -> Result<BytesMut, VolumeError> {
        let plex = layout.plexes[index].position;
        let range = offset_bytes..offset_bytes + (pages * PAGE_BYTES) as u64;
        self.read_area(layout, (index, Area::Checksums { plex }), range, is_last)
            .await
    }

    /// Reports the lost sectors of the page that begins at the byte `start`. Each of its entries covers `entry_bytes`.
    fn report_lost(&self, layout: &Layout<D>, sectors: &[usize], start: u64, entry_bytes: u64) {
        let at = |sector: usize| {
            (start + (sector * SECTOR_ENTRIES) as u64 * entry_bytes).min(layout.map.size_bytes())
        };
        for range in sectors.iter().map(|sector| at(*sector)..at(sector + 1)) {
            self.report_finding(range, FindingKind::Unprotected);
        }
    }
}
