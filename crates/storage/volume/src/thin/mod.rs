//! The layer of thin volumes. It leads the requests of a thin volume to the slots of slabs, and those of a thick volume to the
//! mirror below. `docs/decisions/0023-thin-volumes.md` has the rules, and the crate `thin_table` the format and the index.
//!
//! | file | job |
//! | --- | --- |
//! | this one, `points` | the layer, and the snapshots of a thin volume |
//! | `mapped` | reads, writes, UNMAP and atomic writes of a branch, and what they wait for |
//! | `view`, `flat`, `routes` | from a chunk to its slot, without a lock |
//! | `family` | the entries that volumes share: planning changes, collecting, moving, measuring |
//! | `slab` | a slab's table on its devices, and its free slots |
//! | `pool` | all slabs and families, for the pool and its keeper |

mod family;
mod flat;
mod grace;
mod mapped;
mod points;
mod pool;
mod routes;
mod signals;
mod slab;
mod view;

#[cfg(test)]
impl<D: BlockDevice> Thin<D> {
    /// The address of a page of its map, if that page is built.
    pub(crate) fn page_address(&self, page: u32) -> Option<usize> {
        self.with_view(|view| Some(std::sync::Arc::as_ptr(&view.head.flat.full(page)?) as usize))
    }
}

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwapOption;
use block::join::boxed;
use block::{Allocation, Batched, BlockDevice, Written};
use bytes::{Bytes, BytesMut};
use futures_util::future::Either;
use pool_config::{ThinRecord, VolumeRecord};
use pool_device::error::VolumeError;
use pool_device::queue::{Queues, Work};

use crate::atomic_write::Intent;
use crate::damage::MarksDamage;
use crate::layer::{Admission, Context, Layer, Read, Writer};
use crate::regions::LogWaits;
use crate::requests::pause;
use crate::{Awaited, Mirror};
use family::Obstacle;
use mapped::{Now, Patience, intent_owner};
use view::View;

pub use family::moving::{Keep, Move, Moved};
pub use family::plan::LOW_SLOTS;
pub use family::usage::{FamilyUsage, ReaderUsage};
pub use mapped::{Mapped, SLOT_PATIENCE};
pub use pool::{Changed, Demand, SlabContent, ThinPool};
pub use slab::load::SlabError;
pub use slab::slots::{SlabState, SlabUsage};
pub use thin_table::{Geometry, MAX_CHUNKS, Point};

/// The space of a thin volume, for one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThinUsage {
    /// The size of a chunk.
    pub chunk_bytes: u64,
    /// The chunks that are not holes. `None` until its family was first measured.
    pub mapped_bytes: Option<u64>,
    /// Those that another volume or a snapshot reads too, as last measured.
    pub shared_bytes: Option<u64>,
}

/// Keeps the data of a thin volume in slabs. For a thick volume it passes everything down.
pub struct Thin<D> {
    pub(crate) below: Mirror<D>,
    context: Context,
    /// The volume is thin. Every request reads it.
    is_on: AtomicBool,
    size_bytes: AtomicU64,
    pool: Option<Arc<ThinPool<D>>>,
    /// The branch that the volume writes.
    view: ArcSwapOption<View<D>>,
    /// There are `intents`. No data is served until they are replayed.
    has_intents: AtomicBool,
    /// The branch of the atomic writes that a crash has interrupted, and those writes with their slots.
    intents: async_lock::Mutex<(u32, Vec<(u64, Intent)>)>,
}

impl<D: BlockDevice> Thin<D> {
    /// The layer over the volume's own copies. A thin volume serves no data until [`Thin::join`] was called.
    pub fn new(below: Mirror<D>, context: Context) -> Self {
        let thin = Thin {
            below,
            context,
            is_on: AtomicBool::new(false),
            size_bytes: AtomicU64::new(0),
            pool: None,
            view: ArcSwapOption::empty(),
            has_intents: AtomicBool::new(false),
            intents: async_lock::Mutex::default(),
        };
        thin.follow(&thin.context.record());
        thin
    }

    /// Gives it the slabs and the families of its pool.
    pub fn join(&mut self, pool: &Arc<ThinPool<D>>) {
        self.pool = Some(pool.clone());
        self.follow(&self.context.record());
    }

    /// Takes over what a committed record says. The pool has followed that commit already.
    pub(crate) fn follow(&self, record: &VolumeRecord) {
        self.size_bytes.store(record.size_bytes, SeqCst);
        let branch = record.thin.as_ref().map(|it| it.branch);
        // A request that finds the layer on must find its branch.
        self.is_on.fetch_and(branch.is_some(), SeqCst);
        let present = self.with_view(|it| Some((it.head.branch, it.is_retired())));
        if present != branch.map(|it| (it, false)) {
            self.view.store(branch.and_then(|it| self.view_of(it)));
        }
        self.is_on.store(branch.is_some(), SeqCst);
    }

    fn view_of(&self, branch: u32) -> Option<Arc<View<D>>> {
        self.pool.as_ref()?.view(branch).map(Arc::new)
    }

    /// Whether the volume is thin.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(SeqCst)
    }

    fn mapped(&self, view: Option<Arc<View<D>>>) -> Result<Mapped<'_, D>, VolumeError> {
        let Some(view) = view else {
            self.below.check_readable()?;
            return Err(Obstacle::Retired.into_error(self.context.name()));
        };
        Ok(Mapped {
            own: &self.below,
            context: &self.context,
            size_bytes: self.size_bytes.load(SeqCst),
            view,
        })
    }

    fn own_branch(&self) -> Result<Mapped<'_, D>, VolumeError> {
        self.mapped(self.view.load_full())
    }

    /// A branch that the configuration lists as written, with this volume's present size. It need not be the one that guests see.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`], if no volume writes it.
    pub fn branch(&self, thin: &ThinRecord) -> Result<Mapped<'_, D>, VolumeError> {
        self.mapped(self.view_of(thin.branch))
    }

    /// The volume's branch, once the atomic writes that a crash has interrupted are finished.
    async fn served(&self, admission: impl Admission) -> Result<Mapped<'_, D>, VolumeError> {
        if self.has_intents.load(SeqCst) {
            boxed(self.replay(&|| admission.check().is_err()))
                .await
                .map_err(|error| admission.check().err().unwrap_or(error))?;
        }
        self.own_branch()
    }

    /// Finds the intents of interrupted atomic writes. They are replayed when the tables are read, before any data is served. So
    /// no guest can tell that a fence has not waited for them.
    pub(crate) async fn find_intents(&self) -> Result<u32, VolumeError> {
        if self.below.has_only_empty_slots().await {
            return Ok(0);
        }
        let record = self.context.record();
        if let Some(thin) = &record.thin {
            let found = self
                .below
                .find_intents(intent_owner(record.uuid, thin.branch))
                .await?;
            if !found.is_empty() {
                let count = found.len() as u32;
                *self.intents.lock().await = (thin.branch, found);
                self.has_intents.store(true, SeqCst);
                self.below.mark_changed();
                return Ok(count);
            }
        }
        self.below.replay_thick_intents().await
    }

    pub(crate) async fn replay(&self, is_withdrawn: &dyn Fn() -> bool) -> Result<(), VolumeError> {
        let writer = Writer::Unless(is_withdrawn);
        while self.has_intents.load(SeqCst) {
            let Some(mut intents) = self.intents.try_lock() else {
                writer.check()?;
                pause(&self.context.clock, std::future::pending()).await;
                continue;
            };
            // A rollback may have made them pointless.
            let branch = self.context.record().thin.map(|it| it.branch);
            let refused = match branch == Some(intents.0) && !intents.1.is_empty() {
                true => self.own_branch()?.replay(&intents.1, writer).await?,
                false => Vec::new(),
            };
            if self.has_intents.load(SeqCst) {
                self.below.erase_intents(&refused).await?;
            }
            for (slot, intent) in intents.1.drain(..) {
                if refused.contains(&slot) {
                    self.below.keep_refused_intent(slot, intent, true);
                }
            }
            self.has_intents.store(false, SeqCst);
            self.below.mark_changed();
        }
        Ok(())
    }

    /// Repeats an atomic write that is stuck. It does nothing if the volume has become thick meanwhile.
    pub(crate) async fn repeat_stuck(&self, at: u64, data: Bytes) -> Result<(), VolumeError> {
        match self.is_on() {
            true => boxed(self.own_branch()?.repeat_stuck(at, data)).await,
            false => Ok(()),
        }
    }

    pub(crate) fn has_stuck_intents(&self) -> bool {
        self.has_intents.load(SeqCst) || self.below.has_unerased_intents()
    }

    /// Waits until the volume can serve data: its tables are read, and interrupted atomic writes are finished.
    ///
    /// # Errors
    /// [`VolumeError`], if a slab has failed or a table takes too long.
    pub async fn ready(&self) -> Result<(), VolumeError> {
        let mut patience = Patience::default();
        while self.is_on() {
            let mapped = self.own_branch()?;
            let View { family, head } = &*mapped.view;
            let obstacle = family.writing(&family.state.lock(), head).err();
            match obstacle {
                Some(obstacle) => {
                    mapped
                        .overcome(obstacle, &mut patience, Writer::Patient)
                        .await?
                }
                None => return self.served(Writer::Patient).await.map(drop),
            }
        }
        Ok(())
    }

    /// Looks at the volume's branch, if it is thin.
    fn with_view<T>(&self, look: impl FnOnce(&View<D>) -> Option<T>) -> Option<T> {
        self.view.load().as_deref().and_then(look)
    }

    /// The generation that is written. `None` for a thick volume, and until the tables are read.
    pub fn generation(&self) -> Option<u32> {
        self.with_view(|View { family, head }| {
            family.writing(&family.state.lock(), head).ok()?;
            Some(head.generation.load(SeqCst))
        })
    }

    /// The size of a chunk. `None` for a thick volume.
    pub fn chunk_bytes(&self) -> Option<u64> {
        self.context
            .record
            .load()
            .thin
            .as_ref()
            .map(|it| it.chunk_bytes.into())
    }

    /// The slab that has failed or was stopped, so that the volume serves no data, and the reason.
    pub fn fault(&self) -> Option<(u16, String)> {
        self.with_view(|View { family, head }| {
            let state = head.is_stopped.load(SeqCst).then(|| family.state.lock())?;
            state.fault(&state.writers.get(&head.branch)?.lineage)
        })
    }

    /// Whether its family has another volume or a snapshot, which may read its chunks.
    pub fn shares_chunks(&self) -> bool {
        let count = self.with_view(|view| Some(view.family.state.lock().reader_count()));
        count.map_or(self.is_on(), |count| count > 1)
    }

    pub(crate) fn usage(&self) -> Option<ThinUsage> {
        let chunk_bytes = self.chunk_bytes()?;
        let figures = self.with_view(|View { family, head }| {
            let state = family.state.lock();
            let writing = state.writers.get(&head.branch)?;
            let measured = state
                .last_usage()
                .and_then(|it| it.readers.get(&writing.volume));
            Some((
                writing.mapped,
                measured.map(|it| it.mapped_bytes - it.own_bytes),
            ))
        });
        let (mapped, shared_bytes) = figures.unwrap_or_default();
        Some(ThinUsage {
            chunk_bytes,
            mapped_bytes: mapped.map(|chunks| chunks * chunk_bytes),
            shared_bytes,
        })
    }

    pub(crate) async fn wait_for_slot(&self, length_bytes: u64) {
        if let Ok(mapped) = self.own_branch() {
            mapped.wait_for_slot(length_bytes).await;
        }
    }

    /// Whether the pool has just failed to find a slot for the volume's group.
    pub(crate) fn is_pool_full(&self) -> bool {
        self.with_view(|view| Some(view.is_full())) == Some(true)
    }

    /// The bytes of the chunks that a range covers wholly. `None` for a thick volume.
    pub(crate) fn whole_chunks(&self, bytes: &Range<u64>) -> Option<Range<u64>> {
        let mapped = self.is_on().then(|| self.own_branch().ok())??;
        Some(mapped.whole_chunks(bytes))
    }

    pub(crate) fn answers_now(&self) -> bool {
        self.below.copies_answer_now()
            || (self.is_on()
                && self.with_view(|it| Some(it.head.answers_now.load(SeqCst))) == Some(true))
    }

    /// The queues of the disks that have a byte. A hole is read without a disk, and is probably written to the newest slab.
    pub(crate) fn queues_at(&self, offset_bytes: u64, work: Work) -> Option<Arc<Queues>> {
        if !self.is_on() {
            return self.below.queues();
        }
        self.with_view(|view| {
            let (routes, slabs) = (view.family.routes.load(), view.head.slabs.load());
            let runs = view
                .runs(&routes, &(offset_bytes..offset_bytes + 1), false)
                .ok()
                .flatten();
            let slab = match runs.map(|it| it.first()?.at) {
                Some(Some((slab, _))) => Some(slab),
                Some(None) if work == Work::Read => return None,
                _ => slabs.last(),
            };
            slab.map_or_else(
                || self.below.queues(),
                |it| it.volume.load().mirror().queues(),
            )
        })
    }

    /// The volumes of its loaded slabs.
    fn slab_volumes(&self) -> Vec<Arc<crate::Volume<D>>> {
        let volumes = |view: &View<D>| {
            Some(
                view.head
                    .slabs
                    .load()
                    .iter()
                    .map(|it| it.volume.load_full())
                    .collect(),
            )
        };
        self.with_view(volumes).unwrap_or_default()
    }

    /// The share of the latest writes that have waited for a region log. A thin volume counts all writes to its slabs.
    pub fn log_wait_percent(&self) -> Option<u8> {
        let of_slabs = self
            .slab_volumes()
            .into_iter()
            .map(|it| it.mirror().log_waits());
        LogWaits::percent(of_slabs.chain([self.below.log_waits()]))
    }

    pub(crate) fn awaited(&self) -> Option<Awaited> {
        let of_slabs = || {
            self.slab_volumes()
                .iter()
                .find_map(|it| it.mirror().awaited_copy())
        };
        self.below.awaited_copy().or_else(of_slabs)
    }

    /// Counts a hang for each device of its slabs on which an abandoned operation still runs, and returns their names.
    pub(crate) fn count_hangs(&self) -> Vec<String> {
        let mut names = Vec::from_iter(
            self.slab_volumes()
                .iter()
                .flat_map(|it| it.mirror().count_hangs()),
        );
        names.sort();
        names.dedup();
        names
    }

    /// Runs a path that does not wait, unless the volume cannot serve data yet.
    #[inline]
    fn now<T: Default>(&self, path: impl FnOnce(Now<'_, D>) -> T) -> T {
        match self.view.load().as_deref() {
            Some(view) if !self.has_intents.load(SeqCst) => path(Now {
                own: &self.below,
                size_bytes: self.size_bytes.load(SeqCst),
                view,
            }),
            _ => T::default(),
        }
    }
}

impl<D: BlockDevice> MarksDamage for Thin<D> {
    async fn mark_damaged(&self, bytes: Range<u64>) -> Result<(), VolumeError> {
        match self.is_on() {
            false => self.below.mark_damaged(bytes).await,
            true => {
                self.served(Writer::Patient)
                    .await?
                    .mark_damaged(bytes)
                    .await
            }
        }
    }
}

/// The thin side of a request is boxed, so that the requests of a thick volume need no room for it.
impl<D: BlockDevice> Layer for Thin<D> {
    fn size_bytes(&self) -> u64 {
        self.context.record.load().size_bytes
    }

    fn check_readable(&self) -> Result<(), VolumeError> {
        match self.is_on() {
            false => self.below.check_readable(),
            true => self.own_branch()?.check_readable(),
        }
    }

    fn check_writable(&self) -> Result<(), VolumeError> {
        match self.is_on() {
            false => self.below.check_writable(),
            true => self.own_branch()?.check_writable(),
        }
    }

    #[inline]
    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        match self.is_on() {
            false => self.below.read_now(offset_bytes, buf),
            true => self.now(|now| now.read(offset_bytes, buf)),
        }
    }

    #[inline]
    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool {
        match self.is_on() {
            false => self.below.write_now(offset_bytes, data, admission),
            true => self.now(|now| now.write(offset_bytes, data, admission)),
        }
    }

    #[inline]
    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        match self.is_on() {
            false => self.below.batch_now(batch, admission),
            true => self.now(|now| now.batch(batch, admission)),
        }
    }

    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        admission: impl Admission,
    ) -> impl Future<Output = Read> {
        match self.is_on() {
            false => Either::Left(self.below.read(offset_bytes, buf, admission)),
            true => Either::Right(Box::pin(self.read_unboxed(offset_bytes, buf, admission))),
        }
    }

    async fn read_unboxed(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        admission: impl Admission,
    ) -> Read {
        if !self.is_on() {
            return self.below.read(offset_bytes, buf, admission).await;
        }
        match self.served(admission).await {
            Ok(mapped) => mapped.read(offset_bytes, buf, admission).await,
            Err(error) => (Err(error), buf),
        }
    }

    fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.write(offset_bytes, data, admission)),
            true => Either::Right(Box::pin(self.write_unboxed(offset_bytes, data, admission))),
        }
    }

    async fn write_unboxed(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<Written, VolumeError> {
        if !self.is_on() {
            return self.below.write(offset_bytes, data, admission).await;
        }
        let mapped = self.served(admission).await?;
        mapped.write(offset_bytes, data, admission).await
    }

    fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.write_atomic(offset_bytes, data, admission)),
            true => Either::Right(Box::pin(async move {
                self.served(admission)
                    .await?
                    .write_atomic(offset_bytes, data, admission)
                    .await
            })),
        }
    }

    fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.zero(offset_bytes, length_bytes, admission)),
            true => Either::Right(Box::pin(async move {
                self.served(admission)
                    .await?
                    .zero(offset_bytes, length_bytes, admission)
                    .await
            })),
        }
    }

    fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.deallocate(offset_bytes, length_bytes, admission)),
            true => Either::Right(Box::pin(async move {
                self.served(admission)
                    .await?
                    .deallocate(offset_bytes, length_bytes, admission)
                    .await
            })),
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.flush()),
            true => Either::Right(Box::pin(async move { self.own_branch()?.flush().await })),
        }
    }

    fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = Result<Allocation, VolumeError>> {
        match self.is_on() {
            false => Either::Left(self.below.allocation(offset_bytes, length_bytes)),
            true => Either::Right(Box::pin(async move {
                self.own_branch()?
                    .allocation(offset_bytes, length_bytes)
                    .await
            })),
        }
    }
}
