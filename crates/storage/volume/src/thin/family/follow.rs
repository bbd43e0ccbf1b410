//! How a family follows the configuration, and takes the entries of its slabs into its index.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use arc_swap::ArcSwap;
use block::BlockDevice;
use parking_lot::MutexGuard;
use thin_table::{Entry, Placed, Point};
use uuid::Uuid;

use super::committed::{Committed, Edit};
use super::{Family, Head, Link, Obstacle, State, Writing};
use crate::thin::flat::Flat;
use crate::thin::grace::Grace;
use crate::thin::slab::Slab;

/// What the pool has of a slab.
pub(in crate::thin) enum Supply<'a, D> {
    /// It is loaded, or its entries are being handed to the families.
    Table {
        slab: &'a Arc<Slab<D>>,
        is_complete: bool,
    },
    /// It is not loaded. A slab that is not just loading has a reason.
    Missing(Option<&'a str>),
}

impl<D> Supply<'_, D> {
    fn is(&self, other: &Arc<Slab<D>>) -> bool {
        matches!(self, Supply::Table { slab, .. } if Arc::ptr_eq(slab, other))
    }
}

impl<D: BlockDevice> Family<D> {
    /// Takes over what is committed, and which slabs are loaded. Returns the requests that may still use removed entries. The
    /// caller has the pool's lock.
    pub(in crate::thin) fn follow<'a>(
        &self,
        committed: Option<Committed>,
        supply: impl Fn(u16) -> Supply<'a, D>,
    ) -> Grace {
        let mut state = self.state.lock();
        if committed.as_ref() == Some(&state.committed) {
            return Grace::default();
        }
        let lost = self.remove_lost(&mut state, committed.as_ref(), &supply);
        if let Some(committed) = committed {
            state.committed = committed;
        }
        let grace = self.drop_links(&mut state, &lost, &supply);
        self.add_links(&mut state, &supply);
        state.follow_writers();
        state.follow_readers();
        self.announce(state);
        grace
    }

    /// [`Family::follow`] for one commit. A new volume or clone visits no other branch.
    pub(in crate::thin) fn follow_edit<'a>(
        &self,
        edit: Edit,
        supply: impl Fn(u16) -> Supply<'a, D>,
    ) -> Grace {
        let mut state = self.state.lock();
        if !state.committed.only_grows_by(&edit) {
            let mut committed = state.committed.clone();
            drop(state);
            self.signals
                .count_visits(committed.listed.len() + committed.written.len());
            committed.apply(edit);
            return self.follow(Some(committed), supply);
        }
        if !edit.branches.is_empty() {
            let new = Vec::from_iter(edit.branches.keys().copied());
            state.committed.apply(edit);
            new.into_iter().for_each(|branch| state.add_writer(branch));
            self.announce(state);
        }
        Grace::default()
    }

    fn announce(&self, mut state: MutexGuard<'_, State<D>>) {
        self.note_change(&mut state);
        drop(state);
        self.signals.wake_requests();
        self.signals.wake_keeper();
    }

    /// Removes the entries of slabs that were stopped, or that their branch does not list any more. Returns those branches.
    ///
    /// It lets the waiting requests have the lock after each page. The slabs count as missing meanwhile, so nobody relies on an
    /// index that has a part of their entries.
    fn remove_lost<'a>(
        &self,
        state: &mut MutexGuard<'_, State<D>>,
        next: Option<&Committed>,
        supply: &impl Fn(u16) -> Supply<'a, D>,
    ) -> Vec<u32> {
        let (known, mut lost) = (&mut **state, Vec::<(u32, Range<u32>)>::new());
        let listed = &next.unwrap_or(&known.committed).listed;
        for (number, link) in &mut known.links {
            let is_same = supply(*number).is(&link.slab);
            let leaves = |branch: &u32| {
                listed
                    .get(branch)
                    .is_some_and(|it| !(is_same && it.contains(number)))
            };
            for branch in link.branches.extract_if(.., leaves) {
                if link.slab.is_used_by(branch) {
                    let places = link.first_place..link.first_place + link.slab.geometry.entries();
                    lost.push((branch, places));
                    known.missing.insert((branch, *number), None);
                }
            }
        }
        let is_kept = |(entry, place): &Placed| {
            !lost
                .iter()
                .any(|(branch, places)| *branch == entry.point.branch && places.contains(place))
        };
        let (routes, mut from) = (self.routes.load(), 0);
        while let Some(page) = state.index.next_page(from).filter(|_| !lost.is_empty()) {
            state
                .index
                .retain_in(page, is_kept, |one, other| routes.wins(one, other));
            MutexGuard::bump(state);
            from = page + 1;
        }
        lost.into_iter().map(|(branch, _)| branch).collect()
    }

    /// Removes the entries of branches that are gone, the slabs that nobody lists, and the maps that show `lost` entries.
    fn drop_links<'a>(
        &self,
        state: &mut State<D>,
        lost: &[u32],
        supply: &impl Fn(u16) -> Supply<'a, D>,
    ) -> Grace {
        let (mut gone, mut unused) = (BTreeSet::new(), Vec::new());
        for (number, link) in &mut state.links {
            let listed = &state.committed.listed;
            gone.extend(
                link.branches
                    .extract_if(.., |branch| !listed.contains_key(branch)),
            );
            let stays = || {
                supply(*number).is(&link.slab)
                    && listed.values().any(|slabs| slabs.contains(number))
            };
            unused.extend((link.branches.is_empty() && !stays()).then_some(*number));
        }
        gone.iter()
            .for_each(|branch| state.index.remove_branch(*branch));
        if !lost.is_empty() {
            state.flat_pages.clear();
        }
        if gone.is_empty() && lost.is_empty() && unused.is_empty() {
            return Grace::default();
        }
        for link in unused
            .iter()
            .filter_map(|number| state.links.remove(number))
            .collect::<Vec<_>>()
        {
            let routes = self.routes.load().without(&link.slab);
            self.publish(state, routes);
        }
        let is_affected = |it: &Writing<D>| {
            lost.iter()
                .any(|branch| it.lineage.has(Point::first(*branch)))
        };
        state
            .writers
            .values()
            .filter(|it| is_affected(it))
            .for_each(|it| it.head.flat.clear());
        let grace = self.begin_grace(state);
        for writing in state.writers.values_mut().filter(|it| is_affected(it)) {
            (writing.outdated, writing.mapped) = (grace.clone(), None);
        }
        grace
    }

    /// The first place of a slab, which gets its places here if it has none.
    fn link(&self, state: &mut State<D>, slab: &Arc<Slab<D>>) -> Option<u32> {
        if let Some(link) = state.links.get(&slab.number) {
            return Arc::ptr_eq(&link.slab, slab).then_some(link.first_place);
        }
        let (routes, first_place) = self.routes.load().with(slab, state.older.is_over())?;
        self.publish(state, routes);
        let link = Link {
            slab: slab.clone(),
            first_place,
            branches: BTreeSet::new(),
        };
        state.links.insert(slab.number, link);
        Some(first_place)
    }

    /// Adds the slabs that are listed and loaded, and notes the others as missing.
    fn add_links<'a>(&self, state: &mut State<D>, supply: &impl Fn(u16) -> Supply<'a, D>) {
        let was_complete = std::mem::take(&mut state.missing).is_empty();
        let listed = state.committed.listed.iter();
        let pairs = listed.flat_map(|(branch, slabs)| slabs.iter().map(|slab| (*branch, *slab)));
        for (branch, number) in Vec::from_iter(pairs) {
            let reason = match supply(number) {
                Supply::Missing(reason) => reason,
                Supply::Table {
                    is_complete: false, ..
                } => None,
                Supply::Table { slab, .. } if state.takes(slab, branch) => continue,
                Supply::Table { slab, .. } => {
                    // A slab is listed before it is used. It has entries here only after the configuration was reverted.
                    let found = slab.look(|table| match table.count_of(branch) {
                        0 => Vec::new(),
                        _ => Vec::from_iter(
                            table.entries().filter(|(_, it)| it.point.branch == branch),
                        ),
                    });
                    if !found.is_empty() {
                        state.flat_pages.clear();
                        state.writers.values().for_each(|it| it.head.flat.clear());
                        let grace = self.begin_grace(state);
                        state
                            .writers
                            .values_mut()
                            .for_each(|it| it.outdated = grace.clone());
                    }
                    if self.absorb_locked(state, slab, &[branch], found) {
                        continue;
                    }
                    Some("the volumes that share chunks with it have too many slabs")
                }
            };
            state
                .missing
                .insert((branch, number), reason.map(str::to_owned));
        }
        if !was_complete && state.missing.is_empty() {
            state.sweep = Some(0);
        }
    }

    /// Takes some entries of a slab that is being loaded. They belong to `branches`, which have listed it from the start.
    /// `pool_lock` is released once the family is locked, so that other families can take their entries meanwhile.
    pub(in crate::thin) fn absorb(
        &self,
        slab: &Arc<Slab<D>>,
        branches: &[u32],
        entries: Vec<(u32, Entry)>,
        pool_lock: impl Sized,
    ) {
        let mut state = self.state.lock();
        drop(pool_lock);
        self.absorb_locked(&mut state, slab, branches, entries);
    }

    fn absorb_locked(
        &self,
        state: &mut State<D>,
        slab: &Arc<Slab<D>>,
        branches: &[u32],
        entries: Vec<(u32, Entry)>,
    ) -> bool {
        let Some(first_place) = self.link(state, slab) else {
            return false;
        };
        if let Some(link) = state.links.get_mut(&slab.number) {
            link.branches.extend(branches);
        }
        let placed = entries
            .into_iter()
            .map(|(position, entry)| (entry, first_place + position));
        let routes = self.routes.load();
        state
            .index
            .extend(&mut Vec::from_iter(placed), |one, other| {
                routes.wins(one, other)
            });
        true
    }

    /// The branches that list a slab.
    pub(in crate::thin) fn listing(&self, slab: u16) -> Vec<u32> {
        let state = self.state.lock();
        let listing = state
            .committed
            .listed
            .iter()
            .filter(|(_, slabs)| slabs.contains(&slab));
        listing.map(|(branch, _)| *branch).collect()
    }

    /// The slabs that a branch and its ancestors list.
    pub(in crate::thin) fn slabs_of(&self, branch: u32) -> Vec<u16> {
        let state = self.state.lock();
        let lineage = state.committed.tree.lineage(Point::live(branch));
        let lists = lineage
            .points()
            .iter()
            .filter_map(|it| state.committed.listed.get(&it.branch));
        lists.flatten().copied().collect()
    }

    pub(in crate::thin) fn lists(&self, branch: u32, slab: u16) -> bool {
        let state = self.state.lock();
        state
            .committed
            .listed
            .get(&branch)
            .is_some_and(|it| it.contains(&slab))
    }

    /// The slabs that each volume still waits for, and how many slabs it reads in all.
    pub(in crate::thin) fn awaited_slabs(&self) -> Vec<(usize, Vec<u16>)> {
        let state = self.state.lock();
        let awaited = |writing: &Writing<D>| {
            let missing = Vec::from_iter(state.missing_for(&writing.lineage).map(|(slab, _)| slab));
            (missing.len() + writing.head.slabs.load().len(), missing)
        };
        state.writers.values().map(awaited).collect()
    }

    /// Ends the generation that a volume writes. Its writes are held and have ended.
    pub(in crate::thin) fn begin_snapshot(
        &self,
        head: &Head<D>,
        snapshot: Uuid,
    ) -> Result<Option<Point>, Obstacle> {
        let mut state = self.state.lock();
        let point = self.writing(&state, head)?.point();
        // The highest generation stands for all of them.
        if point.generation >= u32::MAX - 1 {
            return Ok(None);
        }
        let lineage = state.committed.tree.lineage(point);
        state.pending.insert(snapshot, point);
        state.reader_ids.push(snapshot);
        state.readers.push(lineage);
        state.version += 1;
        head.generation.store(point.generation + 1, SeqCst);
        Ok(Some(point))
    }

    pub(in crate::thin) fn abort_snapshot(&self, snapshot: Uuid) {
        let mut state = self.state.lock();
        if state.pending.remove(&snapshot).is_some() {
            state.follow_readers();
            self.note_change(&mut state);
            self.signals.wake_keeper();
        }
    }
}

impl<D: BlockDevice> State<D> {
    fn follow_writers(&mut self) {
        let written = &self.committed.written;
        for (_, gone) in self
            .writers
            .extract_if(.., |branch, _| !written.contains_key(branch))
        {
            gone.head.is_retired.store(true, SeqCst);
            gone.head.slabs.store(Arc::default());
        }
        for branch in Vec::from_iter(written.keys().copied()) {
            self.follow_writer(branch);
        }
    }

    /// Takes over the volume of a new branch, if it has one.
    fn add_writer(&mut self, branch: u32) {
        self.follow_writer(branch);
        if let Some(writing) = self.writers.get(&branch) {
            self.reader_ids.push(writing.volume);
            self.readers.push(writing.lineage.clone());
        }
        self.version += 1;
    }

    fn follow_writer(&mut self, branch: u32) {
        let Committed {
            tree,
            listed,
            written,
            ..
        } = &self.committed;
        let Some((volume, thin)) = written.get(&branch) else {
            return;
        };
        let lineage = tree.lineage(Point::live(branch));
        let lists = lineage
            .points()
            .iter()
            .filter_map(|it| listed.get(&it.branch));
        let numbers = BTreeSet::from_iter(lists.flatten());
        let links = numbers.iter().filter_map(|number| self.links.get(number));
        let slabs = Vec::from_iter(links.map(|link| link.slab.clone()));
        let is_stopped = self.fault(&lineage).is_some();
        // Entries show a higher generation than the record after a snapshot that was not committed.
        let newest = self.index.newest_generation(branch).unwrap_or(0);
        let forked = tree
            .parent(branch)
            .map_or(0, |it| it.generation.saturating_add(1));
        let mapped = match tree.parent(branch) {
            _ if numbers.is_empty() => Some(0),
            Some(parent) if listed.get(&branch).is_none_or(BTreeSet::is_empty) => {
                self.measured.mapped_at.get(&parent).copied()
            }
            _ => None,
        };
        let writing = self.writers.entry(branch).or_insert_with(|| Writing {
            head: Arc::new(Head {
                branch,
                flat: Flat::new(),
                generation: AtomicU32::new(0),
                is_retired: AtomicBool::new(false),
                is_stopped: AtomicBool::new(false),
                answers_now: AtomicBool::new(false),
                slabs: ArcSwap::default(),
            }),
            volume: *volume,
            group: thin.group,
            lineage: lineage.clone(),
            outdated: Grace::default(),
            last_slot: None,
            waiting: 0,
            least_need: None,
            is_replaying: false,
            mapped,
            mapped_since: 0,
        });
        (writing.volume, writing.group, writing.lineage) = (*volume, thin.group, lineage);
        let head = &writing.head;
        head.generation
            .fetch_max(thin.generation.max(newest).max(forked), SeqCst);
        head.is_stopped.store(is_stopped, SeqCst);
        if !slabs
            .iter()
            .map(Arc::as_ptr)
            .eq(head.slabs.load().iter().map(Arc::as_ptr))
        {
            let answers_now = slabs.iter().any(|it| it.volume.load().answers_now());
            head.answers_now.store(answers_now, SeqCst);
            head.slabs.store(Arc::new(slabs));
        }
    }

    fn follow_readers(&mut self) {
        let Committed {
            tree,
            listed,
            written,
            snapshots,
        } = &self.committed;
        // After a rollback or a deletion, no commit of the snapshot can follow.
        self.pending.retain(|uuid, point| {
            !snapshots.contains_key(uuid) && written.contains_key(&point.branch)
        });
        let frozen = snapshots
            .iter()
            .chain(&self.pending)
            .map(|(uuid, point)| (*uuid, *point));
        let live = written
            .iter()
            .map(|(branch, (uuid, _))| (*uuid, Point::live(*branch)));
        let all = frozen
            .chain(live)
            .filter(|(_, point)| listed.contains_key(&point.branch));
        let (ids, readers): (Vec<_>, Vec<_>) =
            all.map(|(uuid, point)| (uuid, tree.lineage(point))).unzip();
        let points = BTreeSet::from_iter(readers.iter().map(|it| it.point()));
        if self.readers.iter().any(|it| !points.contains(&it.point())) {
            self.sweep = Some(0);
        }
        (self.reader_ids, self.readers) = (ids, readers);
        self.version += 1;
    }
}
