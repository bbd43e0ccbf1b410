//! The filler of a clone or view. It reads the snapshot for the volume's clients. It fills the chunks of a clone that writes ask
//! for, and in between all others.
//!
//! A chunk is written, flushed, marked in the map, and flushed again. Only then may a client change it. So after a crash a chunk
//! that is not marked has no client's data, and is filled again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use futures_lite::future::{or, yield_now, zip};

use crate::pool::jobs::JobName;
use crate::pool::keeper::PoolEvent;
use crate::pool::{Pool, PoolError};
use pool_config::{OriginRecord, Plex, StoreKind};
use pool_device::device::Device;
use volume::bit_sectors::{BitsError, page_of};
use volume::chunks::ChunkSet;
use volume::origin::Purpose;
use volume::requests::Refusal;
use volume::{Layer, SnapshotReadError, Volume, Writer};

/// How many reads of clients, or pieces of a batch, are under way at a time.
const TOGETHER: usize = 8;
/// The most that is read and written as one.
const PIECE_BYTES: u64 = 1 << 20;
/// The most chunks that writes get in one batch.
const ASKED_CHUNKS: usize = 128;
/// The most data in a batch of the job, while the devices are idle and while clients use them.
const IDLE_BYTES: u64 = 32 << 20;
const BUSY_BYTES: u64 = 2 << 20;
/// A hole counts as this many times less than data.
const HOLE_FACTOR: u64 = 16;
/// While clients are active, the job rests this many times as long as its last batch took.
const REST: u32 = 3;
const LONGEST_REST: Duration = Duration::from_millis(500);
/// Otherwise it stops for a twentieth of that time, to see whether clients have come.
const GLANCE: u32 = 20;
/// The time between two tries while a write waits, and while none does.
const RETRY: Duration = Duration::from_millis(100);
const IDLE_RETRY: Duration = Duration::from_secs(2);
/// How long writes wait for a failure to pass.
const PATIENCE: Duration = Duration::from_secs(2);

/// How the job goes on.
#[derive(Default)]
struct Pace {
    /// All chunks before this one are filled.
    next: u32,
    /// It rests until then.
    rest_until: Duration,
    /// The limit for which that time was set.
    rate: Option<u64>,
    /// How often the devices had been used when the last batch ended.
    uses: u64,
    /// Since when it has been failing.
    failing_since: Option<Duration>,
}

/// The volume that has the snapshot, the snapshot, and its size.
type Source<D> = (Arc<Volume<D>>, uuid::Uuid, u64);

struct Filler<'a, D> {
    pool: &'a Pool<D>,
    volume: Arc<Volume<D>>,
}

impl<D: BlockDevice> Pool<D> {
    /// Runs until the clone is filled, or the volume is closed.
    pub(super) async fn run_filler(&self, volume: Arc<Volume<D>>) {
        let filler = Filler { pool: self, volume };
        zip(
            filler.fill(),
            join_all((0..TOGETHER).map(|_| boxed(filler.serve_reads()))),
        )
        .await;
        filler.volume.origin().set_stall(None);
        filler.volume.mark_changed();
    }
}

impl<D: BlockDevice> Filler<'_, D> {
    fn origin(&self) -> Option<OriginRecord> {
        self.volume
            .record()
            .origin
            .clone()
            .filter(|_| !self.volume.is_closed())
    }

    async fn serve_reads(&self) {
        let layer = self.volume.origin();
        loop {
            let work = layer.requests().next_work();
            let Some(origin) = self.origin() else { return };
            match layer.take_read() {
                Some(read) => {
                    let result = self.read(read.purpose, &origin, read.bytes.clone()).await;
                    read.result.get_or_init(|| async { result }).await;
                    yield_now().await;
                }
                None => work.await,
            }
        }
    }

    /// `None` if the snapshot was deleted by force.
    fn source(&self, origin: &OriginRecord) -> Result<Option<Source<D>>, Refusal> {
        let Some(source) = origin.source else {
            return Ok(None);
        };
        let owner = self
            .pool
            .volume_with(source.volume)
            .ok_or(SnapshotReadError::Deleted)?;
        let size_bytes = owner
            .record()
            .snapshot_with(source.snapshot)
            .ok_or(SnapshotReadError::Deleted)?
            .size_bytes;
        Ok(Some((owner, source.snapshot, size_bytes)))
    }

    /// A range of the snapshot, with zeroes beyond its end.
    async fn read(
        &self,
        purpose: Purpose,
        origin: &OriginRecord,
        bytes: Range<u64>,
    ) -> Result<Bytes, Refusal> {
        let length = (bytes.end - bytes.start) as usize;
        let old = match self
            .source(origin)?
            .filter(|(.., size_bytes)| bytes.start < *size_bytes)
        {
            Some((owner, snapshot, size_bytes)) => {
                owner
                    .snapshots()
                    .read_snapshot_for(
                        purpose,
                        snapshot,
                        bytes.start,
                        (bytes.end.min(size_bytes) - bytes.start) as usize,
                    )
                    .await?
            }
            None => Default::default(),
        };
        if old.len() == length {
            return Ok(old.freeze());
        }
        let mut whole = aligned_buffer(length);
        whole[..old.len()].copy_from_slice(&old);
        Ok(whole.freeze())
    }

    async fn fill(&self) {
        let (requests, clock, mut pace) = (
            self.volume.origin().requests(),
            &self.pool.clock,
            Pace::default(),
        );
        loop {
            let work = requests.next_work();
            let Some(origin) = self.origin().filter(|origin| !origin.is_view) else {
                return;
            };
            if self.volume.origin().is_creating() {
                work.await;
                continue;
            }
            match self.step(&origin, &mut pace).await {
                Ok(Some(Duration::ZERO)) => {
                    pace.failing_since = None;
                    self.set_stall(&origin, None);
                    yield_now().await;
                }
                Ok(rest) => or(work, clock.sleep(rest.unwrap_or(IDLE_RETRY))).await,
                Err(refusal) => {
                    let since = *pace.failing_since.get_or_insert(clock.now());
                    if refusal.is_final || clock.now() >= since + PATIENCE {
                        self.set_stall(&origin, Some(refusal.reason.clone()));
                        requests.refuse_waiters(refusal);
                    }
                    let work = requests.next_work();
                    clock.sleep(RETRY).await;
                    if !requests.has_waiters() {
                        or(work, clock.sleep(IDLE_RETRY)).await;
                    }
                }
            }
        }
    }

    fn set_stall(&self, origin: &OriginRecord, stall: Option<String>) {
        let layer = self.volume.origin();
        if layer.stall() == stall {
            return;
        }
        let (volume, id, job) = (
            self.volume.record().name.clone(),
            origin.uuid,
            JobName::Clone,
        );
        match (layer.set_stall(stall.clone()), stall) {
            (None, Some(reason)) => self.pool.keeper.tell(PoolEvent::JobStalled {
                volume,
                id,
                job,
                reason,
            }),
            (Some(_), None) => self
                .pool
                .keeper
                .tell(PoolEvent::JobResumed { volume, id, job }),
            _ => {}
        }
        self.volume.mark_changed();
    }

    /// Does the next thing, and returns zero. Or else it returns how long there is nothing to do, if that is known.
    async fn step(
        &self,
        origin: &OriginRecord,
        pace: &mut Pace,
    ) -> Result<Option<Duration>, Refusal> {
        let (layer, clock) = (self.volume.origin(), &self.pool.clock);
        if self.pool.keeper.state.lock().closing {
            return Ok(None);
        }
        let Some(filled) = layer.filled() else {
            self.load(origin).await?;
            return Ok(Some(Duration::ZERO));
        };
        if filled.missing_count() == 0 {
            self.finish(origin).await.map_err(Refusal::for_now)?;
            return Ok(Some(Duration::ZERO));
        }
        let mut asked = layer.requests().take_asked(ASKED_CHUNKS);
        asked.retain(|chunk| !filled.has(*chunk));
        if !asked.is_empty() {
            asked.sort_unstable();
            self.copy(origin, &filled, &asked, &[]).await?;
            // Other than what the last batch of the job has left, so that it sees a client.
            pace.uses = pace.uses.wrapping_sub(1);
            return Ok(Some(Duration::ZERO));
        }
        let began = clock.now();
        if origin.paused {
            return Ok(None);
        }
        if began < pace.rest_until && pace.rate == origin.rate_bytes_per_second {
            return Ok(Some(pace.rest_until - began));
        }
        let is_busy = self.device_uses(origin) != pace.uses;
        let budget_bytes = match origin.rate_bytes_per_second {
            Some(rate) => (rate / 8).min(IDLE_BYTES),
            None if is_busy => BUSY_BYTES,
            None => IDLE_BYTES,
        };
        let (data, holes) = self
            .next_batch(origin, &filled, &mut pace.next, budget_bytes)
            .await?;
        self.copy(origin, &filled, &data, &holes).await?;
        let took = clock.now().saturating_sub(began);
        let rest = match origin.rate_bytes_per_second {
            Some(rate) => Duration::from_secs_f64(
                (data.len() as u64 * filled.chunk_bytes) as f64 / rate.max(1) as f64,
            )
            .saturating_sub(took),
            None if is_busy => (took * REST).min(LONGEST_REST),
            None => took / GLANCE,
        };
        (pace.rest_until, pace.rate, pace.uses) = (
            clock.now() + rest,
            origin.rate_bytes_per_second,
            self.device_uses(origin),
        );
        Ok(Some(Duration::ZERO))
    }

    /// How often the devices of the clone and of its source have been used. The filler's own I/O counts too.
    fn device_uses(&self, origin: &OriginRecord) -> u64 {
        let source = origin
            .source
            .and_then(|source| self.pool.volume_with(source.volume));
        let records: Vec<_> = source
            .iter()
            .chain([&self.volume])
            .map(|volume| volume.record())
            .collect();
        let extents = records
            .iter()
            .flat_map(|record| &record.plexes)
            .flat_map(Plex::extents);
        let devices: Vec<Arc<Device<D>>> = extents
            .filter_map(|extent| self.pool.handle_of(extent.device))
            .collect();
        devices
            .iter()
            .fold(0, |sum: u64, device| sum.wrapping_add(device.client_uses()))
    }

    /// The next chunks that are not filled: those that may have data, and those that are holes.
    async fn next_batch(
        &self,
        origin: &OriginRecord,
        filled: &ChunkSet,
        next: &mut u32,
        budget_bytes: u64,
    ) -> Result<(Vec<u32>, Vec<u32>), Refusal> {
        while filled.has(*next) {
            *next += 1;
        }
        let start = u64::from(*next) * filled.chunk_bytes;
        let end = start + budget_bytes.max(filled.chunk_bytes) * HOLE_FACTOR;
        let (ranges, known_until) = match self.source(origin)? {
            Some((owner, snapshot, _)) => {
                owner
                    .snapshots()
                    .snapshot_allocation_within(snapshot, start..end, 256)
                    .await?
            }
            None => (Vec::new(), None),
        };
        let (mut data, mut holes, mut ranges) = (Vec::new(), Vec::new(), &ranges[..]);
        for chunk in filled.missing(start..end) {
            let bytes =
                u64::from(chunk) * filled.chunk_bytes..(u64::from(chunk) + 1) * filled.chunk_bytes;
            ranges = &ranges[ranges.partition_point(|range| range.end <= bytes.start)..];
            match ranges.first().is_some_and(|range| range.start < bytes.end)
                || known_until.is_some_and(|until| until < bytes.end)
            {
                true => data.push(chunk),
                false => holes.push(chunk),
            }
            if data.len() as u64 * filled.chunk_bytes >= budget_bytes.max(1) {
                break;
            }
        }
        Ok((data, holes))
    }

    /// Fills chunks, durably, and lets clients change them. Both lists are sorted.
    async fn copy(
        &self,
        origin: &OriginRecord,
        filled: &ChunkSet,
        data: &[u32],
        holes: &[u32],
    ) -> Result<(), Refusal> {
        let at = |chunk: u32| (u64::from(chunk) * filled.chunk_bytes).min(origin.size_bytes);
        let bytes_of = |run: &[u32]| at(run[0])..at(run[run.len() - 1] + 1);
        let runs = |chunks| <[u32]>::chunk_by(chunks, |one, next| one + 1 == *next);
        let per_piece = (PIECE_BYTES / filled.chunk_bytes) as usize;
        let data_pieces = runs(data)
            .flat_map(|run| run.chunks(per_piece))
            .map(|run| (bytes_of(run), true));
        let pieces = std::cell::RefCell::new(
            data_pieces.chain(runs(holes).map(|run| (bytes_of(run), false))),
        );
        let next_piece = || pieces.borrow_mut().next();
        let work = async || {
            while let Some((bytes, has_data)) = next_piece() {
                let written = match has_data {
                    true => {
                        self.volume
                            .mirror()
                            .write_sparse(
                                bytes.start,
                                self.read(Purpose::Copy, origin, bytes).await?,
                                Writer::Patient,
                            )
                            .await
                    }
                    false => {
                        self.volume
                            .mirror()
                            .deallocate(bytes.start, bytes.end - bytes.start, Writer::Patient)
                            .await
                    }
                };
                written.map_err(Refusal::for_now)?;
                yield_now().await;
            }
            Ok::<_, Refusal>(())
        };
        join_all((0..TOGETHER).map(|_| boxed(work())))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        self.volume.flush().await.map_err(Refusal::for_now)?;
        let mut words: BTreeMap<usize, u64> = BTreeMap::new();
        for chunk in data.iter().chain(holes) {
            *words.entry(*chunk as usize / 64).or_default() |= 1 << (chunk % 64);
        }
        let mut pages: Vec<u32> = words
            .keys()
            .map(|number| page_of(*number as u32 * 64))
            .collect();
        pages.dedup();
        let map = self.map()?;
        let word = |number| filled.word(number) | words.get(&number).copied().unwrap_or(0);
        let writes =
            runs(&pages).map(|run| boxed(map.write_bits(run[0]..run[run.len() - 1] + 1, word)));
        join_all(writes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()
            .map_err(Refusal::for_now)?;
        map.flush().await.map_err(Refusal::for_now)?;
        data.iter()
            .chain(holes)
            .for_each(|chunk| filled.insert(*chunk));
        self.volume.origin().requests().wake_writers();
        Ok(())
    }

    fn map(&self) -> Result<Arc<Volume<D>>, Refusal> {
        self.pool
            .store_of(&self.volume, StoreKind::Clone)
            .ok_or_else(|| Refusal::for_good("the map of its filled chunks is gone"))
    }

    /// After the operator has deleted the snapshot by force, the map counts as far as it can be read. Where it cannot, the clone
    /// stays as it is, because guests may have written there.
    async fn load(&self, origin: &OriginRecord) -> Result<(), Refusal> {
        let went_back = || {
            Refusal::for_good(
                "the clone or the map of its filled chunks may have gone back to an older state",
            )
        };
        let is_forced = origin.source.is_none();
        // The configuration may be from before the clone was used.
        if !origin.has_map && origin.went_back {
            return if is_forced {
                self.finish(origin).await.map_err(Refusal::for_now)
            } else {
                Err(went_back())
            };
        }
        if !origin.has_map {
            self.pool
                .create_map(&self.volume)
                .await
                .map_err(Refusal::for_now)?;
        }
        let map = self.map()?;
        let store = map
            .record()
            .store
            .clone()
            .filter(|store| is_forced || !(store.went_back || origin.went_back))
            .ok_or_else(went_back)?;
        let chunk_bytes = u64::from(store.chunk_bytes);
        let chunks = u32::try_from(origin.size_bytes.div_ceil(chunk_bytes.max(1))).ok();
        let chunks = chunks.filter(|_| {
            chunk_bytes.is_power_of_two() && (4096..=PIECE_BYTES).contains(&chunk_bytes)
        });
        let filled = ChunkSet::new(
            chunk_bytes,
            chunks.ok_or_else(|| Refusal::for_good("its map has an impossible chunk size"))?,
        );
        map.read_bits(filled.chunks, is_forced, |chunk| filled.insert(chunk))
            .await
            .map_err(|error| match error {
                BitsError::Damaged(_) => {
                    Refusal::for_good(format!("the map of its filled chunks is damaged: {error}"))
                }
                BitsError::Store(error) => Refusal::for_now(error),
            })?;
        self.volume.origin().set_filled(Arc::new(filled));
        Ok(())
    }

    /// One commit makes the clone an ordinary volume, and frees its snapshot. The keeper deletes the map afterwards.
    async fn finish(&self, origin: &OriginRecord) -> Result<(), PoolError> {
        let mut inner = self.pool.settled().await?;
        let record = self.volume.record();
        let own = self.pool.edit(&inner, &self.volume, |record| {
            record.origin = None;
            Ok(())
        })?;
        let edits = [own]
            .into_iter()
            .chain(self.pool.release_source(&inner, &record)?)
            .collect();
        self.pool.commit(&mut inner, edits, Vec::new()).await?;
        self.pool.keeper.tell(PoolEvent::JobDone {
            volume: record.name.clone(),
            id: origin.uuid,
            job: JobName::Clone,
        });
        Ok(())
    }
}
