//! Stores changed checksums on all copies, in batches.
//!
//! A batch writes its leaves and flushes, and then writes their directory pages and flushes. A crash between the two leaves a
//! leaf one version ahead, which its directory accepts. So the directory pages of an earlier batch are written first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt, stream};
use pool_device::queue::{Place, Work, take_place};

use super::changes::Changes;
use super::format::{
    self, BLOCK_BYTES, DIRECTORY_COVERS_BYTES, ENTRIES, Identity, Link, PAGE_BYTES, Page, Sum,
    directory_of,
};
use super::table::{Leaf, Table};
use crate::mirror::plex_fan_out::{OperationKind, PlexFanOut};
use crate::mirror::regions::RegionTracker;
use crate::mirror::regions::copy::SyncError;
use crate::mirror::{Layout, Mirror};
use crate::translate::Area;

/// The reads or writes that one plex gets at a time. A hard disk must finish them well within the limit for a hang.
pub(super) const IN_FLIGHT: usize = 32;
/// The most pages of one read or write.
pub(super) const RUN_PAGES: usize = 64;

/// Writes to an area, each with its offset.
pub(super) type Runs = Vec<(u64, Bytes)>;

/// Encodes pages that are sorted by their offsets. Neighbours share a write.
fn runs<'a>(pages: impl Iterator<Item = (u64, Identity, &'a Page)>) -> Runs {
    let pages: Vec<_> = pages.collect();
    let runs = pages.chunk_by(|one, next| one.0 + PAGE_BYTES as u64 == next.0);
    let encoded = runs.flat_map(|run| run.chunks(RUN_PAGES)).map(|run| {
        let mut stored = aligned_buffer(run.len() * PAGE_BYTES);
        for ((_, identity, page), place) in run.iter().zip(stored.chunks_mut(PAGE_BYTES)) {
            page.encode(*identity, place);
        }
        (run[0].0, stored.freeze())
    });
    encoded.collect()
}

/// The writes of directory pages for one plex. The two copies of a page never share a write, which a disk could lose.
pub(super) fn directory_runs(
    plex: uuid::Uuid,
    attachment: u64,
    pages: &[(u64, Arc<Page>)],
) -> Runs {
    let of_copy = |copy| {
        runs(pages.iter().map(|(number, page)| {
            let identity = Identity::of_directory(plex, attachment, *number);
            (format::directory_offset(*number, copy), identity, &**page)
        }))
    };
    [0, 1].into_iter().flat_map(of_copy).collect()
}

/// The lowest sequence number for a directory page that is written now. It exceeds that of a copy which could not be read.
pub(super) fn lowest_sequence<D: BlockDevice>(tracker: &RegionTracker<D>) -> u64 {
    (tracker.sequence() << 20).max(1)
}

/// A leaf with its changes. `blocks` of its entries lie within the volume.
fn changed(
    leaf: &Leaf,
    changes: &Changes,
    blocks: usize,
    version: u32,
    previous: Link,
) -> (Link, Option<Arc<Page>>) {
    if let Some(link) = changes.all().and_then(Link::to_all) {
        return (link, None);
    }
    let mut sums = [Sum::MISSING; ENTRIES];
    leaf.copy_to(0, &mut sums);
    changes.apply(0, &mut sums);
    let is_alike = sums[..blocks].iter().all(|sum| *sum == sums[0]);
    // The entries beyond the end of the volume are set when it grows. One that has changed shows that it has grown meanwhile.
    let is_unset = |at: usize| sums[at] == Sum::MISSING && !changes.covers(&(at..at + 1));
    let is_end_alike = (blocks..ENTRIES).all(|at| sums[at] == sums[0] || is_unset(at));
    match Link::to_all(sums[0]).filter(|_| is_alike && is_end_alike) {
        Some(link) => (link, None),
        None if blocks == 0 => (Link::MISSING, None),
        None => {
            let link = Link::to_version(version, sums[..blocks].contains(&Sum::MISSING));
            let page = Page {
                entries: sums.map(|sum| sum.0),
                stamp: link.stamp_after(previous),
            };
            (link, Some(Arc::new(page)))
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Stores all changes that are due, durably. The future may be dropped.
    ///
    /// # Errors
    /// [`SyncError`]. The changes stay in memory, and a plex that has failed is reported.
    pub(in crate::mirror) async fn write_back(&self, table: &Table) -> Result<(), SyncError> {
        let result = self.write_back_within(table, 0..u64::MAX).await;
        table.is_failing.store(result.is_err(), Relaxed);
        result
    }

    /// [`Mirror::write_back`] for some leaves. It waits for at most a few batches of the others.
    pub(super) async fn write_back_within(
        &self,
        table: &Table,
        wanted: Range<u64>,
    ) -> Result<(), SyncError> {
        let mut from = wanted.start;
        loop {
            let _turn = table.turn.lock().await;
            let (mut leaves, _batch) = {
                let state = table.lock();
                if state.staged.is_empty()
                    && state.unwritten.is_empty()
                    && state.due.range(from..wanted.end).next().is_none()
                {
                    return Ok(());
                }
                let batch = table.memory.batch(state.due.len());
                let leaves: BTreeSet<u64> = state
                    .due
                    .range(from..wanted.end)
                    .take(batch.leaves)
                    .copied()
                    .collect();
                from = leaves.last().map_or(from, |last| last + 1);
                (leaves, batch)
            };
            let shapes = table.lock().shapes;
            // It is taken after the leaves are chosen, so it is large enough for all that guests have written.
            let Some(layout) = self.layout_of(table)? else {
                return Ok(());
            };
            let directories = layout.map.size_bytes().div_ceil(DIRECTORY_COVERS_BYTES);
            leaves.extend(table.lock().staged.keys());
            if leaves
                .last()
                .is_some_and(|last| directory_of(*last) >= directories)
            {
                table.forget_from(&mut table.lock(), directories);
                leaves.retain(|leaf| directory_of(*leaf) < directories);
            }
            table.lock().unwritten.split_off(&directories);
            self.write_directories(&layout, table, shapes).await?;
            if !leaves.is_empty() {
                let vouching = match table.lock().has_many_changes() {
                    true => Some(boxed(self.begin_vouching(&layout, table))),
                    false => None,
                };
                let vouching = OptionFuture::from(vouching).await.flatten();
                self.stage(&layout, table, &leaves).await?;
                self.write_leaves(&layout, table).await?;
                self.write_directories(&layout, table, shapes).await?;
                if let Some(vouching) = vouching {
                    boxed(self.vouch_for_leaves(&layout, table, vouching, &leaves)).await;
                }
            }
            let mut state = table.lock();
            state.is_vouched = false;
            for (number, page) in std::mem::take(&mut state.held) {
                table.memory.pages.insert(table.directory_key(number), page);
            }
        }
    }

    /// Keeps directory pages in memory, so that nobody reads them while they are written.
    async fn hold(&self, table: &Table, numbers: BTreeSet<u64>) -> Result<(), SyncError> {
        let load = |number| async move { (number, self.directory(table, number).await) };
        let mut pages = stream::iter(numbers).map(load).buffered(IN_FLIGHT / 2);
        let mut result = Ok(());
        while let Some((number, page)) = pages.next().await {
            match page {
                Ok(page) => _ = table.lock().held.insert(number, page),
                Err(error) => result = Err(error.into()),
            }
        }
        table.lock().writes += 1;
        result
    }

    /// Turns the changes of these leaves into new versions.
    async fn stage(
        &self,
        layout: &Layout<D>,
        table: &Table,
        leaves: &BTreeSet<u64>,
    ) -> Result<(), SyncError> {
        self.hold(
            table,
            leaves.iter().map(|leaf| directory_of(*leaf)).collect(),
        )
        .await?;
        let load = |leaf: u64| async move {
            let is_covered = table
                .lock()
                .changes
                .get(&leaf)
                .is_some_and(|it| it.covers(&(0..ENTRIES)));
            match is_covered {
                true => Ok((leaf, Leaf::Alike(Sum::MISSING))),
                false => {
                    let is_cached = table.leaf_now(&table.lock(), leaf).is_some();
                    let _place = if is_cached {
                        None
                    } else {
                        self.place_for_pages(1).await?
                    };
                    Ok((leaf, self.leaf(table, leaf).await?))
                }
            }
        };
        let loaded: Vec<_> = stream::iter(leaves.iter().copied())
            .map(load)
            .buffered(IN_FLIGHT)
            .collect()
            .await;
        let loaded = loaded.into_iter().collect::<Result<Vec<_>, SyncError>>()?;
        let version = {
            let mut state = table.lock();
            state.version = state.version.wrapping_add(1);
            state.version
        };
        for (leaf, old) in loaded {
            let bytes = format::bytes_of(leaf, layout.map.size_bytes());
            let blocks = ((bytes.end - bytes.start) / BLOCK_BYTES) as usize;
            // One leaf at a time, so that guests do not wait for the whole batch.
            let mut state = table.lock();
            let changes = table.take_changes(&mut state, leaf).unwrap_or_default();
            let previous = state
                .held
                .get(&directory_of(leaf))
                .map_or(Link::MISSING, |it| it.link(leaf));
            state
                .staged
                .insert(leaf, changed(&old, &changes, blocks, version, previous));
        }
        table.lock().writes += 1;
        Ok(())
    }

    /// Writes the staged leaves durably, and then links them in memory.
    async fn write_leaves(&self, layout: &Layout<D>, table: &Table) -> Result<(), SyncError> {
        let staged = table.lock().staged.clone();
        let pages = staged.iter().filter_map(|(leaf, (_, page))| {
            Some((
                format::leaf_offset(*leaf),
                Identity::of_leaf(self.uuid, *leaf),
                page.as_deref()?,
            ))
        });
        let runs = runs(pages);
        if !runs.is_empty() {
            self.write_durably(layout, |_| runs.clone()).await?;
        }
        let mut directories = BTreeMap::new();
        let held = table.lock().held.clone();
        for (leaf, (link, page)) in staged {
            let number = directory_of(leaf);
            let Some(old) = held.get(&number) else {
                unreachable!("the directory page of a staged leaf is held")
            };
            directories
                .entry(number)
                .or_insert_with(|| Page::clone(old))
                .set_link(leaf, link);
            table
                .memory
                .pages
                .remove(&table.leaf_key(leaf, old.link(leaf)));
            if let Some(page) = page {
                table.memory.pages.insert(table.leaf_key(leaf, link), page);
            }
        }
        let mut state = table.lock();
        for (number, page) in directories {
            state.count_missing(number, &page, layout.map.size_bytes());
            state.held.insert(number, Arc::new(page));
            state.unwritten.insert(number);
        }
        state.staged.clear();
        Ok(())
    }

    /// Writes the directory pages that some copy lacks, durably. `shapes` is the count from before the layout was taken.
    async fn write_directories(
        &self,
        layout: &Layout<D>,
        table: &Table,
        shapes: u64,
    ) -> Result<(), SyncError> {
        let numbers = table.lock().unwritten.clone();
        let Some(tracker) = layout.tracker.as_ref().filter(|_| !numbers.is_empty()) else {
            return Ok(());
        };
        self.hold(table, numbers.clone()).await?;
        let floor = lowest_sequence(tracker);
        let mut pages = Vec::new();
        for (number, page) in table
            .lock()
            .held
            .iter_mut()
            .filter(|(number, _)| numbers.contains(number))
        {
            // The odd number below it is for an outdated plex.
            let stamp = (floor.max(page.stamp + 1) + 1).next_multiple_of(2);
            Arc::make_mut(page).stamp = stamp;
            pages.push((*number, page.clone()));
        }
        let of_plex = |index: usize| {
            let (plex, mut pages) = (&layout.plexes[index], pages.clone());
            for (number, page) in &mut pages {
                let bytes =
                    *number * DIRECTORY_COVERS_BYTES..(*number + 1) * DIRECTORY_COVERS_BYTES;
                if table.disputes.is_outdated_in(plex.uuid, &bytes, tracker) {
                    Arc::make_mut(page).stamp -= 1;
                }
            }
            directory_runs(plex.uuid, plex.attachment, &pages)
        };
        self.write_durably(layout, of_plex).await?;
        let mut state = table.lock();
        // A plex that has joined meanwhile may still lack them.
        if state.shapes == shapes {
            state.unwritten.retain(|number| !numbers.contains(number));
        }
        Ok(())
    }

    /// Writes to the checksums of all plexes, and flushes them. Each plex gets the same number of writes.
    async fn write_durably(
        &self,
        layout: &Layout<D>,
        runs_of: impl Fn(usize) -> Runs,
    ) -> Result<(), SyncError> {
        let plexes = layout.table_plexes();
        let Some(tracker) = layout.tracker.as_ref().filter(|_| !plexes.is_empty()) else {
            return Err(self.no_copy().into());
        };
        let mut runs = Vec::new();
        for index in &plexes {
            let plex = &layout.plexes[*index];
            // An abandoned write of a page could land after this one.
            if layout.abandoned(plex.position) > 0 {
                return Err(SyncError::Abandoned(plex.uuid));
            }
            runs.push((*index, runs_of(*index).into_iter()));
        }
        while let Some(left @ 1..) = runs.iter().map(|(_, runs)| runs.len()).max() {
            let _place = self.place_for_pages(left).await?;
            let mut fan_out = self.fan_out(layout, tracker, OperationKind::Checksums, 0..0);
            for (index, runs) in &mut runs {
                let area = Area::Checksums {
                    plex: layout.plexes[*index].position,
                };
                for (at, stored) in runs.take(IN_FLIGHT) {
                    let device = layout.map.translate(area, at, PAGE_BYTES as u64)?[0].device;
                    fan_out.push(*index, device, layout.write(area, at, stored));
                }
            }
            self.patiently(fan_out).await?;
        }
        self.patiently(self.flushes(layout, tracker, plexes.into_iter().collect(), 0..0))
            .await
    }

    /// Waits until the disks have room for the next of these reads or writes. Many volumes store checksums at once.
    async fn place_for_pages(&self, count: usize) -> Result<Option<Place>, SyncError> {
        take_place(
            || self.queues(),
            Work::Checksums,
            self.uuid,
            count.min(IN_FLIGHT) as u64,
            || Ok(self.layout().map(drop)?),
        )
        .await
    }

    async fn patiently(&self, mut fan_out: PlexFanOut<'_, D>) -> Result<(), SyncError> {
        fan_out.is_patient = true;
        fan_out.for_keeper().await.map_err(SyncError::Failed)?;
        // The failures of a closed volume are not returned.
        Ok(self.layout().map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_to_new_space_does_not_get_the_checksum_of_zeroes() {
        let mut changes = Changes::default();
        changes.fill(20..21, Sum::MISSING);
        let (_, page) = changed(&Leaf::Alike(Sum::ZEROES), &changes, 10, 1, Link::MISSING);
        assert_eq!(page.unwrap().entries[20], Sum::MISSING.0);
    }
}
