//! Moving entries to other slabs.
//!
//! The copy of an entry has the same key. It is durable before the old entry is erased, and the chunk does not change in between.
//! So a crash leaves twins with the same data.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use pool_device::error::VolumeError;
use thin_table::{Placed, page_of};
use uuid::Uuid;

use super::collect::STEP_PAGES;
use super::{ChunkLock, Family, Obstacle, State, chunks_in};
use crate::damage::{MarksDamage, Salvaged};
use crate::thin::flat::{FlatPage, OWNED};
use crate::thin::routes::Routes;
use crate::thin::slab::slots::Reserved;
use crate::thin::slab::{Blocks, Slab, all, write_to};
use crate::{Layer, Writer};

/// One step moves at most this much, because writes to its chunks wait for it.
const STEP_BYTES: u64 = 8 << 20;

/// How long a step waits for the writes that are in flight, before it lets the waiting ones pass.
const WRITES_PATIENCE: Duration = Duration::from_secs(1);

/// Which entries of a family are moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// Those in this slab, which must be sealed if it is of the group that they go to.
    OutOf(u16),
    /// Those in the slabs of all other groups.
    ToGroup(Uuid),
}

impl Move {
    fn empties<D>(self, slab: &Slab<D>) -> bool {
        match self {
            Move::OutOf(number) => slab.number == number,
            Move::ToGroup(group) => slab.group != group,
        }
    }
}

/// What one step of a move has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// The data that it has copied.
    pub bytes: u64,
    /// The chunk at which the next step begins. `None` at the end of the family.
    pub next: Option<u32>,
    /// This branch lists no slab of the group that has room for its entries.
    pub lacks_slot: Option<u32>,
    /// Nothing has moved, because this slab has fewer good copies than the entries have now.
    pub lacks_copies: Option<u16>,
}

/// What the caller asks of a step.
pub(in crate::thin) struct Step {
    pub(in crate::thin) what: Move,
    pub(in crate::thin) group: Uuid,
    pub(in crate::thin) from: u32,
    pub(in crate::thin) most_bytes: u64,
    pub(in crate::thin) keep: Keep,
}

/// What a move must not give up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keep {
    /// The free slots that are left to the guests.
    pub spare_slots: u64,
    /// The copies that the operator wants. No entry loses a good copy unless it still has so many.
    pub copies: usize,
}

/// An entry, and where it goes.
struct Passage<D> {
    old: Placed,
    target: Reserved<D>,
    place: u32,
}

/// The entries of one step, whose chunks are locked.
struct Batch<'a, D> {
    passages: Vec<Passage<D>>,
    /// The cells that were owned.
    disowned: Vec<(Arc<FlatPage>, u32)>,
    lock: ChunkLock<'a, D>,
}

impl<D: BlockDevice> Family<D> {
    /// Zero entries count like data here.
    pub(in crate::thin) fn bytes_to_move(&self, what: Move) -> u64 {
        let state = self.state.lock();
        let links = state.links.values().filter(|it| what.empties(&it.slab));
        let counts = links.map(|link| {
            link.slab.look(|table| {
                link.branches
                    .iter()
                    .map(|it| u64::from(table.count_of(*it)))
                    .sum::<u64>()
            })
        });
        counts.sum::<u64>() * self.chunk_bytes
    }

    /// The next entries to move. They lie in one page, and are sorted by chunk. Otherwise, where the search continues.
    fn next_to_move(&self, step: &Step) -> Result<Vec<Placed>, Option<u32>> {
        let mut from = step.from;
        for _ in 0..STEP_PAGES {
            let state = self.state.lock();
            let (page, routes) = (
                state.index.next_page(page_of(from)).ok_or(None)?,
                self.routes.load(),
            );
            let is_moved = |(entry, place): &Placed| {
                entry.chunk >= from
                    && routes
                        .find(*place)
                        .is_some_and(|(slab, _)| step.what.empties(slab))
            };
            let mut found = Vec::from_iter(state.index.entries(page).filter(is_moved));
            if !found.is_empty() {
                found.sort_unstable_by_key(|(entry, _)| (entry.chunk, entry.point));
                found
                    .truncate((step.most_bytes.min(STEP_BYTES) / self.chunk_bytes).max(1) as usize);
                return Ok(found);
            }
            from = chunks_in(page).end;
        }
        Err(Some(from))
    }

    /// Locks the chunks of some entries, reserves their new positions, and sends further writes to the path that takes the lock.
    fn begin_move(
        &self,
        step: &Step,
        found: &[Placed],
        moved: &mut Moved,
    ) -> Result<Batch<'_, D>, Obstacle> {
        let mut state = self.state.lock();
        let end = found.iter().map(|(entry, _)| entry.chunks().end).max();
        let chunks: Range<u32> = found[0].0.chunk..end.unwrap_or(0);
        let page = page_of(chunks.start);
        self.check_unlocked(&state, None, &chunks)?;
        if !state.index.twins(page).is_empty() {
            return Err(Obstacle::Twins(page));
        }
        // An UNMAP may have erased some of them since they were found.
        let mut entries = Vec::from_iter(
            state
                .index
                .entries(page)
                .filter(|it| chunks.contains(&it.0.chunk) && found.contains(it)),
        );
        entries.sort_unstable();
        let (mut passages, mut last) = (Vec::new(), state.last_moved);
        for old in entries {
            let branch = old.0.point.branch;
            let spare = (!old.0.is_data()).then(|| state.reserve_spare(branch, step.group));
            let target = spare.flatten().or_else(|| {
                let has_room = state.room(branch, step.group).0 > step.keep.spare_slots;
                let (slot, place) = has_room.then(|| state.reserve(branch, step.group, last))??;
                last = Some((slot.slab.number, slot.position));
                Some((slot, place))
            });
            match target {
                Some((target, place)) => passages.push(Passage { old, target, place }),
                None => moved.lacks_slot = Some(branch),
            }
        }
        state.last_moved = last;
        let mut disowned = Vec::new();
        for own in state.own_pages(page) {
            for chunk in chunks.clone().filter(|chunk| own.get(*chunk) & OWNED != 0) {
                own.set(chunk, own.get(chunk) & !OWNED);
                disowned.push((own.clone(), chunk));
            }
        }
        let lock = self.lock(&mut state, None, chunks);
        Ok(Batch {
            passages,
            disowned,
            lock,
        })
    }

    /// Waits until the writes have ended that found their chunks owned. If they do not, the chunks are owned again.
    async fn await_writes(&self, batch: &Batch<'_, D>) -> bool {
        let clock = &self.signals.clock;
        let (grace, deadline) = (
            self.begin_grace(&mut self.state.lock()),
            clock.now() + WRITES_PATIENCE,
        );
        while !grace.is_over() {
            if clock.now() >= deadline {
                let _locked = self.state.lock();
                batch
                    .disowned
                    .iter()
                    .for_each(|(page, chunk)| page.set(*chunk, page.get(*chunk) | OWNED));
                return false;
            }
            clock.sleep(Duration::from_micros(500)).await;
        }
        true
    }

    /// Copies the data of some entries whose old and new slots are both consecutive, durably.
    async fn copy(&self, routes: &Routes<D>, run: &[Passage<D>]) -> Result<(), VolumeError> {
        let (target, first) = (&run[0].target.slab, run[0].target.position);
        let (volume, bytes) = (
            target.volume.load_full(),
            target.bytes_of(first..first + run.len() as u32),
        );
        let (source, position) = routes
            .find(run[0].old.1)
            .ok_or_else(|| volume.mirror().not_served())?;
        let (from, at) = (
            source.volume.load_full(),
            source.geometry.slot_offset(position),
        );
        let buf = buffers::to_fill((bytes.end - bytes.start) as usize);
        let Salvaged { data, damaged, .. } =
            match from.mirror().read(at, buf, Writer::Patient).await {
                (Err(VolumeError::Damaged { .. }), buf) => {
                    let old =
                        boxed(Salvaged::read(from.mirror(), at..at + buf.len() as u64)).await?;
                    old.for_copy(&from.record().name, at)?
                }
                (read, buf) => read.map(|()| buf.into())?,
            };
        let written = async {
            write_to(&volume, bytes.start, data.freeze()).await?;
            volume
                .mirror()
                .mark_all_damaged(bytes.start, &damaged)
                .await
        }
        .await;
        written.inspect_err(|error| target.note_failure(bytes, error))?;
        target.flush_writes_to(&volume).await
    }

    /// One step of a move. It does nothing while a table of the family is missing.
    pub(in crate::thin) async fn move_entries(&self, step: &Step) -> Result<Moved, VolumeError> {
        let _keeping = self.keeping.lock().await;
        let mut moved = Moved::default();
        let found = match self.next_to_move(step) {
            Ok(found) => found,
            Err(next) => return Ok(Moved { next, ..moved }),
        };
        moved.next = Some(found[0].0.chunk);
        let mut batch = match self.begin_move(step, &found, &mut moved) {
            Ok(batch) => batch,
            Err(Obstacle::Twins(page)) => {
                return self.erase_twins(page, None).await.map(|()| moved);
            }
            Err(_) => {
                self.signals.clock.sleep(Duration::from_millis(1)).await;
                return Ok(moved);
            }
        };
        if !self.await_writes(&batch).await {
            return Ok(moved);
        }
        let routes = self.routes.load_full();
        let mut slabs = Vec::from_iter(
            batch
                .passages
                .iter()
                .filter_map(|it| Some((routes.find(it.old.1)?.0, it.target.slab.clone()))),
        );
        slabs.dedup_by_key(|(source, target)| (source.number, target.number));
        let weaker_slab = || {
            let weaker = slabs.iter().find(|(source, target)| {
                let needed = source
                    .volume
                    .load()
                    .mirror()
                    .attached_copies()
                    .min(step.keep.copies);
                target.volume.load().mirror().complete_copies() < needed
            });
            weaker.map(|(_, target)| target.number)
        };
        moved.lacks_copies = weaker_slab();
        if moved.lacks_copies.is_some() {
            return Ok(moved);
        }
        batch
            .passages
            .iter_mut()
            .for_each(|it| it.target.is_zeroed = false);
        let are_neighbours = |one: &Passage<D>, next: &Passage<D>| {
            one.old.0.is_data()
                && next.old.0.is_data()
                && (one.old.1 + 1, one.place + 1) == (next.old.1, next.place)
        };
        let runs = batch
            .passages
            .chunk_by(are_neighbours)
            .filter(|run| run[0].old.0.is_data());
        all(runs.map(|run| self.copy(&routes, run))).await?;
        let (mut blocks, mut entered) = (Blocks::default(), Vec::new());
        for Passage { old, target, place } in batch.passages {
            blocks.add(&target.slab, target.position);
            target.enter(old.0);
            entered.push((old, place));
            moved.bytes += u64::from(old.0.is_data()) * self.chunk_bytes;
        }
        let written = blocks.write_durably().await;
        // These writes succeed even if they have cost the slab a copy.
        moved.lacks_copies = weaker_slab();
        self.enter_moved(
            &routes,
            &mut entered,
            written.is_ok() && moved.lacks_copies.is_none(),
        );
        written?;
        if moved.lacks_copies.is_some() {
            return Ok(Moved { bytes: 0, ..moved });
        }
        self.erase(&routes, entered.iter().map(|(old, _)| *old).collect())
            .await?;
        drop(batch.lock);
        if moved.lacks_slot.is_none() {
            moved.next = found.last().map(|(entry, _)| entry.chunk);
        }
        Ok(moved)
    }

    /// Puts the copies of entries into the index. They are read if they are durable, and are twins otherwise.
    fn enter_moved(&self, routes: &Routes<D>, entered: &mut Vec<(Placed, u32)>, are_durable: bool) {
        let mut state = self.state.lock();
        entered.retain(|((entry, _), place)| {
            routes
                .find(*place)
                .is_some_and(|(slab, _)| state.takes(slab, entry.point.branch))
        });
        let Some(page) = entered.first().map(|((entry, _), _)| page_of(entry.chunk)) else {
            return;
        };
        for ((entry, _), place) in entered.iter() {
            state.index.insert(*entry, *place, |_, _| are_durable);
        }
        state.unexamined.insert(page);
        self.note_change(&mut state);
        state.unshare(page, |_| true);
        for head in state
            .writers
            .values()
            .map(|it| &it.head)
            .filter(|_| are_durable)
        {
            match head.flat.full(page) {
                Some(own) if head.owns(&own) => {
                    let shown = entered
                        .iter()
                        .filter(|((entry, old), _)| own.get(entry.chunk) == *old);
                    shown.for_each(|((entry, _), place)| own.set(entry.chunk, *place));
                }
                Some(_) => head.flat.set(page, None),
                None => {}
            }
        }
    }
}

impl<D> State<D> {
    /// The versions of a page in which volumes own chunks.
    fn own_pages(&self, page: u32) -> impl Iterator<Item = Arc<FlatPage>> {
        let heads = self.writers.values().map(|it| &it.head);
        heads.filter_map(move |head| head.flat.full(page).filter(|it| head.owns(it)))
    }
}
