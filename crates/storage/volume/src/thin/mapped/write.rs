//! Writes. An owned chunk is overwritten in place. Any other chunk gets a slot, and then an entry.
//!
//! | chunk | slot | what happens |
//! | --- | --- | --- |
//! | a hole | zeroed | the data and the entry are written together, because any part of both is a legal outcome |
//! | a hole | not zeroed | the whole slot is made durable, and then the entry |
//! | a hole that gets only zeroes as data | none | it stays a hole |
//! | shared | any | the same, with the old data around the new |

use std::ops::Range;
use std::sync::Arc;

use block::join::boxed;
use block::{BlockDevice, Written, aligned_buffer, is_zero};
use bytes::Bytes;
use futures_lite::future::{yield_now, zip};
use planted::{Rule, keeps};
use pool_device::error::VolumeError;
use thin_table::Entry;

use super::{Mapped, Patience};
use crate::Volume;
use crate::checksums::BLOCK_BYTES;
use crate::chunks::without;
use crate::damage::{MarksDamage, Salvaged, damage_error};
use crate::layer::{Admission, Layer, Writer};
use crate::thin::family::plan::{Entered, Fresh, WritePlan};
use crate::thin::family::{Family, Obstacle};
use crate::thin::routes::Routes;
use crate::thin::slab::{Blocks, Slab, all, write_as};
use crate::thin::view::{Run, Runs, View};

/// Zeroes are written in pieces of this many chunks, so that a long run needs neither all its slots nor all its chunks at once.
const ZEROED_CHUNKS: u64 = 256;

/// What a change puts into its bytes.
#[derive(Clone)]
pub(super) enum Content {
    Data(Bytes),
    Zeroes,
    /// Whole blocks that are marked as damaged.
    Damaged,
    /// Nothing. The chunks only become the volume's own.
    Unchanged,
}

/// A change of some bytes of a volume.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) bytes: Range<u64>,
    pub(super) content: Content,
    /// How far its data and entries are asked to come.
    pub(super) wanted: Written,
}

impl Change {
    #[inline]
    fn data_of(&self, data: &Bytes, part: &Range<u64>) -> Bytes {
        data.slice((part.start - self.bytes.start) as usize..(part.end - self.bytes.start) as usize)
    }

    /// Writes a part of it to a slab.
    async fn put<D: BlockDevice>(
        &self,
        slab: &Slab<D>,
        volume: &Arc<Volume<D>>,
        part: &Range<u64>,
        at: u64,
    ) -> Result<Written, VolumeError> {
        let (mirror, length_bytes) = (volume.mirror(), part.end - part.start);
        let cached = |()| Written::Cached;
        let written = match &self.content {
            Content::Data(data) => {
                write_as(volume, at, self.data_of(data, part), self.wanted).await
            }
            Content::Zeroes => boxed(mirror.zero(at, length_bytes, Writer::Patient))
                .await
                .map(cached),
            Content::Damaged => boxed(mirror.mark_damaged(at..at + length_bytes))
                .await
                .map(cached),
            Content::Unchanged => return Ok(Written::Cached),
        };
        // A slab that was opened again meanwhile may have other copies.
        let written =
            written.map(|it| Written::durable_if(it.is_durable() && slab.is_present(volume)));
        if !matches!(written, Ok(Written::Durable)) {
            slab.note_change();
        }
        written.inspect_err(|error| slab.note_failure(at..at + length_bytes, error))
    }

    async fn put_run<D: BlockDevice>(&self, run: &Run<'_, D>) -> Result<(), VolumeError> {
        let Some((slab, at)) = run.at else {
            return Ok(());
        };
        self.put(slab, &slab.volume.load_full(), &run.bytes, at)
            .await?;
        match slab.is_settled() {
            true => Ok(()),
            false => boxed(slab.settle()).await,
        }
    }

    /// Writes it to slots that have their entries, or read as zeroes.
    pub(super) async fn put_runs<D: BlockDevice>(
        &self,
        runs: &[Run<'_, D>],
    ) -> Result<(), VolumeError> {
        match runs {
            [run] => self.put_run(run).await,
            runs => boxed(all(runs.iter().map(|run| self.put_run(run)))).await,
        }
    }

    /// The chunks for which its data is all zeroes. [`Content::Zeroes`] has none, because it is how a guest takes space ahead.
    fn zeroed_chunks<D>(&self, family: &Family<D>) -> Vec<u32> {
        let Content::Data(data) = &self.content else {
            return Vec::new();
        };
        let is_zeroed =
            |chunk: &u32| is_zero(&self.data_of(data, &family.part_of(&self.bytes, *chunk)));
        family.chunks_of(&self.bytes).filter(is_zeroed).collect()
    }

    fn covers<D>(&self, family: &Family<D>, chunk: u32) -> bool {
        let part = family.part_of(&self.bytes, chunk);
        part.end - part.start == family.chunk_bytes && !matches!(self.content, Content::Unchanged)
    }

    /// The whole new content of a chunk that it covers in part. A damaged block stays so, unless it is overwritten wholly.
    async fn merged<D: BlockDevice>(
        &self,
        family: &Family<D>,
        routes: &Routes<D>,
        fresh: &Fresh<D>,
    ) -> Result<Salvaged, VolumeError> {
        let length = family.chunk_bytes as usize;
        let (mut damaged, mut source) = (Vec::new(), (String::new(), 0));
        let mut may_return = false;
        let mut buf = match fresh.source {
            None => aligned_buffer(length),
            Some((_, place)) => {
                let unknown = || fresh.slot.slab.volume.load().mirror().not_served();
                let (slab, slot) = routes.find(place).ok_or_else(unknown)?;
                let (volume, at, mut buf) = (
                    slab.volume.load_full(),
                    slab.geometry.slot_offset(slot),
                    buffers::to_fill(length),
                );
                if !volume.mirror().read_now(at, &mut buf) {
                    let read;
                    (read, buf) = volume.mirror().read(at, buf, Writer::Patient).await;
                    match read {
                        Err(VolumeError::Damaged { .. }) => {
                            let old =
                                boxed(Salvaged::read(volume.mirror(), at..at + family.chunk_bytes))
                                    .await?;
                            may_return = old.may_return;
                            (buf, damaged, source) =
                                (old.data, old.damaged, (volume.record().name.clone(), at));
                        }
                        read => read?,
                    }
                }
                buf
            }
        };
        let part = family.part_of(&self.bytes, fresh.chunk);
        let start = part.start % family.chunk_bytes;
        let changed = start..start + (part.end - part.start);
        let within = &mut buf[changed.start as usize..changed.end as usize];
        match &self.content {
            Content::Data(data) => within.copy_from_slice(&self.data_of(data, &part)),
            Content::Zeroes => within.fill(0),
            Content::Damaged => damaged.push(changed.clone()),
            Content::Unchanged => {}
        }
        if matches!(self.content, Content::Data(_) | Content::Zeroes) && !damaged.is_empty() {
            let is_cut = |edge: &u64| {
                !edge.is_multiple_of(BLOCK_BYTES) && damaged.iter().any(|it| it.contains(edge))
            };
            if let Some(edge) = [changed.start, changed.end].into_iter().find(is_cut) {
                let at = source.1 + edge / BLOCK_BYTES * BLOCK_BYTES;
                return Err(damage_error(source.0, at..at + BLOCK_BYTES, may_return));
            }
            let rest = |it: Range<u64>| {
                let healed =
                    changed.start.clamp(it.start, it.end)..changed.end.clamp(it.start, it.end);
                without(it, Vec::from([healed]))
            };
            damaged = damaged.into_iter().flat_map(rest).collect();
        }
        Salvaged {
            data: buf,
            damaged,
            may_return,
        }
        .for_copy(&source.0, source.1)
    }

    /// Gives consecutive slots without entries their whole content, durably.
    async fn fill<D: BlockDevice>(
        &self,
        family: &Family<D>,
        routes: &Routes<D>,
        run: &[Fresh<D>],
    ) -> Result<(), VolumeError> {
        let (first, slab) = (&run[0], &run[0].slot.slab);
        let bytes = family.bytes_of(first.chunk..first.chunk + run.len() as u32);
        let (content, damaged) = match self.covers(family, first.chunk) {
            true => (None, Vec::new()),
            false => {
                let merged = self.merged(family, routes, first).await?;
                (Some(Content::Data(merged.data.freeze())), merged.damaged)
            }
        };
        let whole = Change {
            bytes: if content.is_some() {
                bytes.clone()
            } else {
                self.bytes.clone()
            },
            content: content.unwrap_or_else(|| self.content.clone()),
            wanted: self.wanted,
        };
        let volume = slab.volume.load_full();
        let at = slab.geometry.slot_offset(first.slot.position);
        let written = whole.put(slab, &volume, &bytes, at).await?;
        let marked = volume.mirror().mark_all_damaged(at, &damaged).await;
        marked.inspect_err(|error| slab.note_failure(at..at + family.chunk_bytes, error))?;
        let is_durable = written.is_durable() && damaged.is_empty();
        match !is_durable && keeps(Rule::SlotBeforeEntry) {
            true => slab.flush_writes_to(&volume).await,
            false => Ok(()),
        }
    }
}

/// [`Change::fill`] for all slots that need it. It owns what it uses, so that it can outlive its request.
async fn fill_all<D: BlockDevice>(
    family: Arc<Family<D>>,
    routes: Arc<Routes<D>>,
    change: Change,
    fresh: Vec<Fresh<D>>,
) -> Result<Vec<Fresh<D>>, VolumeError> {
    let are_neighbours = |one: &Fresh<D>, next: &Fresh<D>| {
        (one.chunk + 1, one.place + 1) == (next.chunk, next.place)
            && change.covers(&family, one.chunk)
            && change.covers(&family, next.chunk)
    };
    all(fresh
        .chunk_by(are_neighbours)
        .map(|run| change.fill(&family, &routes, run)))
    .await?;
    Ok(fresh)
}

impl<D: BlockDevice> Mapped<'_, D> {
    pub(super) async fn change(
        &self,
        bytes: Range<u64>,
        content: Content,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let (change, mut patience) = (
            Change {
                bytes,
                content,
                wanted: admission.wanted().max(self.own.least_wanted()),
            },
            Patience::default(),
        );
        loop {
            let layout = self.admit(&change.bytes, admission).await?;
            {
                let routes = self.view.family.routes.load_full();
                if let Ok(Some(runs)) = self.view.runs(&routes, &change.bytes, true) {
                    for run in &runs {
                        if let Some((slab, at)) = run.at {
                            let (volume, end) = (
                                slab.volume.load_full(),
                                at + (run.bytes.end - run.bytes.start),
                            );
                            volume.mirror().room_for(at..end, admission).await?;
                        }
                    }
                    return change.put_runs(&runs).await;
                }
            }
            // Boxed, so that a write to an owned chunk needs no room for it.
            let slowly = boxed(async {
                let zeroed = change.zeroed_chunks(&self.view.family);
                match self.plan_write(&change.bytes, &zeroed) {
                    Ok(mut plan) => Some(self.carry_out(&change, &mut plan, admission).await),
                    Err(obstacle) => {
                        drop(layout);
                        self.overcome(obstacle, &mut patience, admission)
                            .await
                            .err()
                            .map(Err)
                    }
                }
            });
            if let Some(result) = slowly.await {
                return result;
            }
        }
    }

    pub(super) fn plan_write(
        &self,
        bytes: &Range<u64>,
        zeroed: &[u32],
    ) -> Result<WritePlan<'_, D>, Obstacle> {
        let View { family, head } = &*self.view;
        match bytes.is_empty() {
            // Only a branch that is gone gets here with nothing to write.
            true => Err(Obstacle::Retired),
            false => family.plan_write(head, family.chunks_of(bytes), zeroed),
        }
    }

    /// Writes the blocks of the volume's tables again whose write has failed. Otherwise an entry that is erased only in memory
    /// could come back after kill -9, and win over a new one.
    pub(super) async fn settle(&self) -> Result<(), VolumeError> {
        let slabs = self.view.head.slabs.load_full();
        all(slabs
            .iter()
            .filter(|it| !it.is_settled())
            .map(|it| it.settle()))
        .await
    }

    /// The runs of a change in those of its chunks that are at these places.
    pub(super) fn runs_at<'r>(
        &self,
        routes: &'r Routes<D>,
        bytes: &Range<u64>,
        places: &mut [(u32, u32)],
    ) -> Result<Runs<'r, D>, VolumeError> {
        let (family, mut runs) = (&self.view.family, Runs::new());
        places.sort_unstable();
        for (chunk, place) in places {
            let pushed = family.push_run(&mut runs, routes, family.part_of(bytes, *chunk), *place);
            pushed.ok_or_else(|| self.own.not_served())?;
        }
        Ok(runs)
    }

    /// Makes the change. Afterwards the volume owns all its chunks that are not holes, and the plan lists them so.
    pub(super) async fn carry_out(
        &self,
        change: &Change,
        plan: &mut WritePlan<'_, D>,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let View { family, head } = &*self.view;
        self.settle().await?;
        let mut fresh = std::mem::take(&mut plan.fresh);
        let is_ready = |it: &Fresh<D>| it.source.is_none() && it.slot.is_zeroed;
        let mut unready = Vec::from_iter(fresh.extract_if(.., |it| !is_ready(it)));
        let mut in_place = plan.owned.clone();
        if !matches!(change.content, Content::Zeroes) {
            in_place.extend(fresh.iter().map(|it| (it.chunk, it.place)));
        }
        if !unready.is_empty() {
            unready.iter_mut().for_each(|it| it.slot.is_zeroed = false);
            let filling = fill_all(family.clone(), plan.routes.clone(), change.clone(), unready);
            fresh.extend(self.unless_withdrawn(filling, admission).await??);
            admission.check()?;
        }
        let runs = self.runs_at(&plan.routes, &change.bytes, &mut in_place)?;
        let (mut blocks, mut entered) = (Blocks::default(), Vec::new());
        for Fresh {
            chunk,
            slot,
            place,
            source,
        } in fresh
        {
            let entry = Entry::data(plan.point, chunk);
            blocks.add(&slot.slab, slot.position);
            slot.enter(entry);
            entered.push(Entered {
                placed: (entry, place),
                source,
            });
            plan.owned.push((chunk, place));
        }
        if change.wanted.is_durable() && !entered.is_empty() {
            // The other writes that this reactor has received add their entries first. The data waits too, so that it shares a
            // flush with the entries.
            yield_now().await;
        }
        let writing_entries =
            blocks.write_change(head.branch, family.chunks_of(&change.bytes), change.wanted);
        let (data, entries) = zip(change.put_runs(&runs), writing_entries).await;
        if !entered.is_empty() {
            family.enter(head, &plan.routes, &entered);
        }
        data.and(entries)
    }

    /// Writes zeroes that take space.
    pub(super) async fn write_zeroes(
        &self,
        bytes: Range<u64>,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let (piece_bytes, mut at) = (ZEROED_CHUNKS * self.view.family.chunk_bytes, bytes.start);
        loop {
            let end = ((at / piece_bytes + 1) * piece_bytes).min(bytes.end);
            self.change(at..end, Content::Zeroes, admission).await?;
            if end == bytes.end {
                return Ok(());
            }
            admission.check()?;
            at = end;
        }
    }
}
