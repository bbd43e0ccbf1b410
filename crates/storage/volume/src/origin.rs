//! The layer that supplies the data which a volume does not have itself: that of a snapshot for a view or a clone, and zeroes
//! for new space that is not zeroed yet.
//!
//! A read of a chunk that is not filled asks the volume's *filler* for the data, and waits. It has no I/O in flight on the
//! source's devices, so a fence can withdraw it at any moment. A write waits until the filler has filled its chunks. The filler
//! writes to the layer below, and changes nothing that a reader of this layer can see.
//!
//! Zeroes need no filler to be read, and a chunk that reads as zeroes is not zeroed for a guest.
//!
//! A chunk that is filled and overwritten during a read may be returned as it was, because the read began before that write.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_lock::OnceCell;
use block::join::boxed;
use block::{Allocation, Batched, IO_ALIGNMENT_BYTES, Written};
use bytes::{Bytes, BytesMut};
use futures_lite::future::or;
use parking_lot::Mutex;

use pool_config::{OriginRecord, VolumeRecord};
use pool_device::error::VolumeError;
use uuid::Uuid;

use crate::chunks::{ChunkSet, covering, without};
use crate::layer::{Admission, Condition, Context, Layer, Read, bounds, one_by_one};
use crate::requests::{Refusal, Requests, pause};

/// How long a write that waits for space asks the filler again, while a thin volume has no slot for its chunks.
const FULL_PATIENCE: Duration = Duration::from_secs(20);

/// A read that the filler does from the source.
pub struct OriginRead {
    /// The range of the source.
    pub bytes: Range<u64>,
    /// The damaged parts of the answer, as offsets in it, and whether an absent copy may have them. They are set first.
    pub damaged: OnceLock<(Vec<Range<u64>>, bool)>,
    /// The answer.
    pub result: OnceCell<Result<Bytes, Refusal>>,
}

/// Reads from a source what the layer below does not have yet. Without a source it passes everything down.
pub struct Origin<L> {
    pub(crate) below: L,
    context: Context,
    requests: Requests,
    state: Mutex<State>,
    /// The layer below has all data before this offset, whatever the map says.
    complete_bytes: AtomicU64,
    /// Held while the map is read or written.
    map: async_lock::Mutex<()>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Kind {
    /// The layer below has all data.
    #[default]
    Complete,
    /// Only the first `size_bytes` can come from the source.
    Clone { size_bytes: u64 },
    /// What is not filled between these offsets reads as zeroes.
    Zeroes { start_bytes: u64, size_bytes: u64 },
    /// All data comes from the source.
    View { size_bytes: u64 },
}

#[derive(Default)]
struct State {
    kind: Kind,
    /// The identity of the origin. A volume gets a new one when it grows after it was filled.
    id: Option<Uuid>,
    /// The source was deleted by force.
    is_forced: bool,
    /// The command that gives the volume its origin has not ended, and may still delete it.
    is_creating: bool,
    /// `None` until the filler has read the map.
    filled: Option<Arc<ChunkSet>>,
    /// The reads that wait for the filler. A read that was withdrawn is skipped.
    reads: VecDeque<Weak<OriginRead>>,
    stall: Option<String>,
}

impl<L> Origin<L> {
    /// The layer over `below`, as the record of the context says.
    pub fn new(below: L, context: Context) -> Self {
        let origin = Origin {
            below,
            context,
            requests: Requests::default(),
            state: Mutex::default(),
            complete_bytes: AtomicU64::new(0),
            map: async_lock::Mutex::new(()),
        };
        origin.follow(&origin.context.record());
        origin
    }

    /// Takes over what a committed record says.
    pub(crate) fn follow(&self, record: &VolumeRecord) {
        let origin = record.origin.as_ref();
        let is_forced = origin.is_some_and(|origin| origin.is_orphan());
        self.change(|state| {
            if is_forced && !state.is_forced {
                // The snapshot that the filler was waiting for is gone.
                state.stall = None;
            }
            state.is_forced = is_forced;
            let id = origin.map(|origin| origin.uuid);
            if std::mem::replace(&mut state.id, id) != id {
                state.filled = None;
            }
            state.kind = match origin {
                None => Kind::Complete,
                Some(origin) if origin.is_view => Kind::View {
                    // Copies of a volume include its padding.
                    size_bytes: record
                        .capacity_bytes()
                        .next_multiple_of(IO_ALIGNMENT_BYTES as u64),
                },
                Some(&OriginRecord {
                    size_bytes,
                    zeroes_from,
                    ..
                }) => match zeroes_from {
                    Some(start_bytes) => Kind::Zeroes {
                        start_bytes,
                        size_bytes,
                    },
                    None => Kind::Clone { size_bytes },
                },
            };
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let is_on = state.kind != Kind::Complete;
        let bytes = match state.kind {
            Kind::Complete | Kind::View { .. } => 0..0,
            Kind::Clone { size_bytes } => 0..size_bytes,
            Kind::Zeroes {
                start_bytes,
                size_bytes,
            } => start_bytes..size_bytes,
        };
        state.filled = state
            .filled
            .take()
            .filter(|_| is_on)
            .map(|filled| covering(filled, bytes.end));
        self.complete_bytes.store(bytes.start, SeqCst);
        self.requests.publish(is_on, state.filled.clone());
        drop(state);
        self.requests.wake_all();
        result
    }

    /// What writes have asked the filler for.
    pub fn requests(&self) -> &Requests {
        &self.requests
    }

    /// The chunks that are filled. `None` until its map has been read.
    pub fn filled(&self) -> Option<Arc<ChunkSet>> {
        self.state.lock().filled.clone()
    }

    /// Puts the map into use.
    pub fn set_filled(&self, filled: Arc<ChunkSet>) {
        self.change(|state| {
            if let Kind::Zeroes { start_bytes, .. } = state.kind {
                filled.insert_range(filled.chunks_of(&(0..start_bytes)));
            }
            state.filled = Some(filled);
        });
    }

    /// Lets guests change chunks that are durably filled and marked.
    pub fn add_filled(&self, chunks: &[Range<u32>]) {
        // Under the lock, because a growth replaces the set.
        if let Some(filled) = &self.state.lock().filled {
            chunks
                .iter()
                .for_each(|chunks| filled.insert_range(chunks.clone()));
        }
        self.requests.wake_writers();
    }

    /// Waits until no other task reads or writes the map.
    pub async fn lock_map(&self) -> async_lock::MutexGuard<'_, ()> {
        self.map.lock().await
    }

    /// Why the filling does not continue.
    pub fn stall(&self) -> Option<String> {
        self.state.lock().stall.clone()
    }

    /// Replaces [`Origin::stall`], and returns what it was.
    pub fn set_stall(&self, stall: Option<String>) -> Option<String> {
        self.change(|state| std::mem::replace(&mut state.stall, stall))
    }

    /// Whether the command that gives the volume its origin is still running. The filler waits for its end.
    pub fn is_creating(&self) -> bool {
        self.state.lock().is_creating
    }

    /// Sets [`Origin::is_creating`].
    pub fn set_creating(&self, is_creating: bool) {
        self.change(|state| state.is_creating = is_creating);
    }

    /// The read that has waited longest.
    pub fn take_read(&self) -> Option<Arc<OriginRead>> {
        let mut state = self.state.lock();
        std::iter::from_fn(|| state.reads.pop_front()).find_map(|read| read.upgrade())
    }

    fn ask_to_read(&self, bytes: Range<u64>) -> Arc<OriginRead> {
        let read = Arc::new(OriginRead {
            bytes,
            damaged: OnceLock::new(),
            result: OnceCell::new(),
        });
        let mut state = self.state.lock();
        while state
            .reads
            .back()
            .is_some_and(|last| last.strong_count() == 0)
        {
            state.reads.pop_back();
        }
        state.reads.push_back(Arc::downgrade(&read));
        drop(state);
        self.requests.wake_task();
        read
    }

    fn kind_and_filled(&self) -> (Kind, Option<Arc<ChunkSet>>) {
        let state = self.state.lock();
        (state.kind, state.filled.clone())
    }

    /// The parts of a range that the layer below does not have, and whether they read as zeroes. `None` while that is not known.
    fn unfilled(&self, bytes: Range<u64>) -> Option<(Vec<Range<u64>>, bool)> {
        let (kind, filled) = self.kind_and_filled();
        let parts = match kind {
            Kind::Complete => Vec::new(),
            Kind::Zeroes { start_bytes, .. } if bytes.end <= start_bytes => Vec::new(),
            Kind::View { .. } => Vec::from_iter(Some(bytes)),
            Kind::Clone { .. } | Kind::Zeroes { .. } => filled?.missing_ranges(bytes).collect(),
        };
        Some((parts, matches!(kind, Kind::Zeroes { .. })))
    }

    /// The parts of a range that the layer below has. `None` while that is not known.
    pub fn filled_within(&self, bytes: Range<u64>) -> Option<Vec<Range<u64>>> {
        Some(without(bytes.clone(), self.unfilled(bytes)?.0))
    }
}

impl<L: Layer> Origin<L> {
    /// Gets the unfilled parts of a range from the filler.
    async fn fetch(
        &self,
        offset_bytes: u64,
        length_bytes: usize,
        admission: impl Admission,
    ) -> Result<Fetched, VolumeError> {
        let bytes = bounds(offset_bytes, length_bytes as u64, self.size_bytes())?;
        let refused = |refusal: Refusal| refusal.into_error(&self.context);
        let (mut asked, mut waiting) = (None, None);
        loop {
            let progress = self.requests.next_progress();
            self.below.check_readable()?;
            match self.unfilled(bytes.clone()) {
                Some((parts, are_zeroes)) if parts.is_empty() || are_zeroes => {
                    return Ok(Fetched { parts, data: None });
                }
                Some((parts, _)) => {
                    // The parts of the first round are kept, because later ones lie within them.
                    let span = parts[0].start..parts[parts.len() - 1].end;
                    let (parts, read) =
                        asked.get_or_insert_with(|| (parts, self.ask_to_read(span)));
                    if let Some(result) = read.result.get() {
                        let data = Some(result.clone().map_err(refused)?);
                        let parts = std::mem::take(parts);
                        if let Some((bytes, may_return)) = first_damage(read, &parts) {
                            return Err(crate::damage::damage_error(
                                self.context.name(),
                                bytes,
                                may_return,
                            ));
                        }
                        return Ok(Fetched { parts, data });
                    }
                }
                // The filler refuses the waiting requests if it cannot read the map.
                None => {
                    let waiting = waiting.get_or_insert_with(|| self.requests.begin_waiting());
                    waiting.ask(0..0).map_err(refused)?;
                }
            }
            admission.check()?;
            let answered = async {
                match &asked {
                    Some((_, read)) => drop(read.result.wait().await),
                    None => std::future::pending().await,
                }
            };
            pause(&self.context.clock, or(progress, answered)).await;
        }
    }

    async fn read_unfilled(
        &self,
        offset_bytes: u64,
        mut buf: BytesMut,
        admission: impl Admission,
    ) -> Read {
        let fetched = match self.fetch(offset_bytes, buf.len(), admission).await {
            Ok(fetched) => fetched,
            Err(error) => return (Err(error), buf),
        };
        let mut result = Ok(());
        if !fetched.covers(&buf) {
            (result, buf) = self.below.read(offset_bytes, buf, admission).await;
        }
        fetched.copy_to(offset_bytes, &mut buf);
        (result, buf)
    }

    /// Zeroes or deallocates a range that is not filled. What reads as zeroes already is left to the filler.
    async fn zero_unfilled(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        self.check_writable()?;
        let bytes = bounds(offset_bytes, length_bytes, self.size_bytes())?;
        let parts = match self.unfilled(bytes.clone()) {
            Some((zeroes, true)) => admission.check().map(|()| without(bytes, zeroes))?,
            _ => Vec::from_iter(Some(bytes)),
        };
        for Range { start, end } in parts {
            match deallocate {
                true => {
                    self.below
                        .deallocate(start, end - start, admission.and(self))
                        .await?
                }
                false => {
                    self.below
                        .zero(start, end - start, admission.and(self))
                        .await?
                }
            }
        }
        Ok(())
    }
}

impl<L: Layer> Condition for Origin<L> {
    fn is_met(&self, offset_bytes: u64, length_bytes: u64) -> bool {
        self.requests.is_ready(offset_bytes, length_bytes)
            || offset_bytes.saturating_add(length_bytes) <= self.complete_bytes.load(SeqCst)
    }

    fn check(&self) -> Result<(), VolumeError> {
        match self.requests.is_on() && matches!(self.state.lock().kind, Kind::View { .. }) {
            true => Err(VolumeError::WritesRefused {
                volume: self.context.name(),
                reason: "it is a read-only view".into(),
            }),
            false => Ok(()),
        }
    }

    async fn wait(&self, bytes: Range<u64>, above: impl Admission) -> Result<(), VolumeError> {
        let check = || self.check_writable().and_then(|()| above.check());
        let deadline = self.context.clock.now() + FULL_PATIENCE;
        loop {
            match self
                .requests
                .wait(&self.context, bytes.clone(), check)
                .await
            {
                Err(VolumeError::NoSlot { .. })
                    if above.waits_for_space() && self.context.clock.now() < deadline => {}
                waited => return waited,
            }
        }
    }
}

impl<L: Layer> Layer for Origin<L> {
    fn size_bytes(&self) -> u64 {
        let kind = self.requests.is_on().then(|| self.state.lock().kind);
        match kind {
            Some(Kind::View { size_bytes }) => size_bytes,
            _ => self.below.size_bytes(),
        }
    }

    fn check_writable(&self) -> Result<(), VolumeError> {
        self.below.check_writable()?;
        self.check()
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        self.is_met(offset_bytes, buf.len() as u64) && self.below.read_now(offset_bytes, buf)
    }

    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        let is_filled =
            |one: &Batched<'_>| self.is_met(one.offset_bytes, one.length_bytes() as u64);
        match !self.requests.is_on() || batch.iter().all(is_filled) {
            true => self.below.batch_now(batch, admission.and(self)),
            false => one_by_one(self, batch, admission),
        }
    }

    async fn read(&self, offset_bytes: u64, buf: BytesMut, admission: impl Admission) -> Read {
        match self.is_met(offset_bytes, buf.len() as u64) {
            true => self.below.read(offset_bytes, buf, admission).await,
            // Boxed, so that the reads of other volumes need no room for it.
            false => boxed(self.read_unfilled(offset_bytes, buf, admission)).await,
        }
    }

    /// What comes from the source counts as allocated. The source's holes are not looked for. Zeroes count as a hole.
    async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        let end = offset_bytes.saturating_add(length_bytes);
        let (kind, filled) = self.kind_and_filled();
        let is_hole = filled.is_some() && matches!(kind, Kind::Zeroes { .. });
        let unfilled = match (kind, filled) {
            (Kind::Complete, _) => None,
            (
                Kind::Zeroes {
                    start_bytes,
                    size_bytes,
                },
                None,
            ) => Some(offset_bytes.max(start_bytes)..end.min(size_bytes)),
            (_, Some(filled)) => filled.missing_ranges(offset_bytes..end).next(),
            (Kind::Clone { size_bytes } | Kind::View { size_bytes }, None) => {
                Some(offset_bytes..end.min(size_bytes))
            }
        };
        let Some(unfilled) = unfilled.filter(|range| !range.is_empty()) else {
            return self.below.allocation(offset_bytes, length_bytes).await;
        };
        bounds(offset_bytes, length_bytes, self.size_bytes())?;
        if unfilled.start > offset_bytes {
            return self
                .below
                .allocation(offset_bytes, unfilled.start - offset_bytes)
                .await;
        }
        Ok(Allocation {
            allocated: !is_hole,
            length_bytes: unfilled.end - offset_bytes,
        })
    }

    fn check_readable(&self) -> Result<(), VolumeError> {
        self.below.check_readable()
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool {
        self.below
            .write_now(offset_bytes, data, admission.and(self))
    }

    fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        self.below.write(offset_bytes, data, admission.and(self))
    }

    fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.below
            .write_atomic(offset_bytes, data, admission.and(self))
    }

    async fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        match self.is_met(offset_bytes, length_bytes) {
            true => {
                self.below
                    .zero(offset_bytes, length_bytes, admission.and(self))
                    .await
            }
            false => boxed(self.zero_unfilled(offset_bytes, length_bytes, false, admission)).await,
        }
    }

    async fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        match self.is_met(offset_bytes, length_bytes) {
            true => {
                self.below
                    .deallocate(offset_bytes, length_bytes, admission.and(self))
                    .await
            }
            false => boxed(self.zero_unfilled(offset_bytes, length_bytes, true, admission)).await,
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), VolumeError>> {
        self.below.flush()
    }
}

/// The first damaged bytes of the source within `parts`. What lies between them is filled, and does not come from the source.
/// It also returns whether an absent copy may have them.
fn first_damage(read: &OriginRead, parts: &[Range<u64>]) -> Option<(Range<u64>, bool)> {
    let start = read.bytes.start;
    let (ranges, may_return) = read.damaged.get()?;
    let mut common = ranges.iter().flat_map(|damaged| {
        parts.iter().map(move |part| {
            part.start.max(start + damaged.start)..part.end.min(start + damaged.end)
        })
    });
    common
        .find(|bytes| !bytes.is_empty())
        .zip(Some(*may_return))
}

/// The parts of a read that come from the source, and the source's data from the first of them to the last.
struct Fetched {
    parts: Vec<Range<u64>>,
    /// `None` stands for zeroes.
    data: Option<Bytes>,
}

impl Fetched {
    fn covers(&self, buf: &[u8]) -> bool {
        self.parts
            .iter()
            .map(|part| part.end - part.start)
            .sum::<u64>()
            == buf.len() as u64
    }

    fn copy_to(&self, offset_bytes: u64, buf: &mut [u8]) {
        for part in &self.parts {
            let within = |start: u64| (part.start - start) as usize..(part.end - start) as usize;
            match &self.data {
                Some(data) => {
                    buf[within(offset_bytes)].copy_from_slice(&data[within(self.parts[0].start)])
                }
                None => buf[within(offset_bytes)].fill(0),
            }
        }
    }
}
