//! Reading a snapshot, what has changed between two, and the space that each takes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer};
use bytes::BytesMut;
use thiserror::Error;
use uuid::Uuid;

use super::Snapshots;
use super::index::{Place, Point, readers};
use super::sector::NO_SLOT;
use super::store::Store;
use crate::chunks::{merged, push_range};
use crate::damage::{NamesDamage, Salvaged};
use crate::layer::Layer;
use crate::requests::Refusal;
use pool_config::{SnapshotRecord, VolumeRecord};
use pool_device::error::VolumeError;

/// How long a reader waits for the table of the store to be read.
const TABLE_PATIENCE: Duration = Duration::from_secs(60);

/// How long a store may take to show that it works. A mirrored one detaches a copy before that.
const PROBE_PATIENCE: Duration = Duration::from_secs(20);

/// Why a snapshot cannot be read.
#[derive(Debug, Error)]
pub enum SnapshotReadError {
    /// It does not exist any more.
    #[error("the snapshot was deleted")]
    Deleted,
    /// It is lost, and why.
    #[error("the snapshot is lost, because {0}")]
    Lost(&'static str),
    /// Its store cannot be used now, and why.
    #[error("the snapshot store is not available: {0}")]
    Unavailable(String),
    /// A saved chunk is not what was saved.
    #[error("the saved data at byte {offset_bytes} of the snapshot fails its checksum")]
    Damaged {
        /// Where the chunk begins in the snapshot.
        offset_bytes: u64,
    },
    /// No copy has some blocks of the snapshot intact. Its other blocks can be read.
    #[error("{length_bytes} bytes at byte {offset_bytes} are {}", damage_with_advice(.volume, *.may_return))]
    FailsChecksum {
        /// The volume.
        volume: String,
        /// The first byte that is damaged.
        offset_bytes: u64,
        /// The length of the damage there.
        length_bytes: u64,
        /// A detached copy may have the blocks intact.
        may_return: bool,
    },
    /// A damaged block cannot be copied to a volume without checksums, where it would become good data.
    #[error(
        "the snapshot has a damaged block, which only a volume with checksums can take; run '{}'",
        advice::command!("volume set {} --checksums on", .volume)
    )]
    NeedsChecksums {
        /// That volume.
        volume: String,
    },
    /// A device has failed, or the range is outside the snapshot.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

fn damage_with_advice(volume: &str, may_return: bool) -> String {
    let damage = pool_device::error::damage_in_words(may_return);
    match may_return {
        true => damage,
        false => format!(
            "{damage}; overwrite those bytes in the volume, and then take a new snapshot; if the volume has checksums, '{}' lists all \
             damage",
            advice::command!("volume verify {}", volume)
        ),
    }
}

impl SnapshotReadError {
    /// The error for damaged bytes of a snapshot of `volume`.
    pub fn of_damage(volume: String, bytes: Range<u64>, may_return: bool) -> Self {
        Self::FailsChecksum {
            volume,
            offset_bytes: bytes.start,
            length_bytes: bytes.end - bytes.start,
            may_return,
        }
    }
}

impl NamesDamage for SnapshotReadError {
    fn damaged(&self) -> Option<Range<u64>> {
        match self {
            Self::FailsChecksum {
                offset_bytes,
                length_bytes,
                ..
            } => Some(*offset_bytes..offset_bytes + length_bytes),
            _ => None,
        }
    }

    fn may_return(&self) -> bool {
        matches!(
            self,
            Self::FailsChecksum {
                may_return: true,
                ..
            }
        )
    }
}

impl From<SnapshotReadError> for Refusal {
    fn from(error: SnapshotReadError) -> Self {
        match error {
            SnapshotReadError::Lost(_)
            | SnapshotReadError::Damaged { .. }
            | SnapshotReadError::FailsChecksum { .. }
            | SnapshotReadError::Volume(VolumeError::OriginLost { .. }) => Refusal::for_good(error),
            _ => Refusal::for_now(error),
        }
    }
}

/// The space that the snapshots of a volume take.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotUsage {
    /// For each snapshot, the bytes of saved data that only it reads. Deleting it frees them.
    pub own_bytes: BTreeMap<Uuid, u64>,
    /// For each snapshot, the bytes of saved data that it reads.
    pub saved_bytes: BTreeMap<Uuid, u64>,
}

/// A snapshot of a volume, unless it is deleted or lost.
pub(crate) fn good_snapshot(
    record: &VolumeRecord,
    uuid: Uuid,
) -> Result<SnapshotRecord, SnapshotReadError> {
    let snapshot = record
        .snapshot_with(uuid)
        .ok_or(SnapshotReadError::Deleted)?;
    snapshot.loss().map_or_else(
        || Ok(snapshot.clone()),
        |why| Err(SnapshotReadError::Lost(why)),
    )
}

impl<L: Layer, D: BlockDevice> Snapshots<L, D> {
    fn good_snapshot(&self, uuid: Uuid) -> Result<SnapshotRecord, SnapshotReadError> {
        good_snapshot(&self.context.record(), uuid)
    }

    /// The store, as soon as the saver has read its table.
    pub async fn loaded_store(&self) -> Result<Arc<Store<D>>, SnapshotReadError> {
        let waiting = async {
            loop {
                let progress = self.requests.next_progress();
                self.check_readable()?;
                match self.look(|state| {
                    (
                        state.store.clone(),
                        state.trouble.clone(),
                        state.needs_store(),
                    )
                }) {
                    (Some(store), ..) => return Ok(store),
                    (_, Some(trouble), _) => return Err(SnapshotReadError::Unavailable(trouble)),
                    (.., false) => return Err(SnapshotReadError::Deleted),
                    _ => progress.await,
                }
            }
        };
        let found = self.context.clock.at_most(TABLE_PATIENCE, waiting).await;
        found.unwrap_or_else(|| {
            Err(SnapshotReadError::Unavailable(
                "its table is still being read".into(),
            ))
        })
    }

    /// The store, if it can be read now. Its table stays in memory when its devices fail.
    pub async fn working_store(&self) -> Result<Arc<Store<D>>, SnapshotReadError> {
        let store = self.loaded_store().await?;
        let read = |at| {
            store
                .volume
                .read_data(at, block::aligned_buffer(block::IO_ALIGNMENT_BYTES))
        };
        let reading = async {
            match (read(0).await, store.first_duplicate()) {
                // One unreadable sector does not mean that the store has failed.
                ((Err(VolumeError::Device { .. }), _), Some(duplicate)) => read(duplicate).await,
                (first, _) => first,
            }
        };
        let why = match self.context.clock.at_most(PROBE_PATIENCE, reading).await {
            // The store was opened again, and the saver is about to read its table.
            Some((Ok(()) | Err(VolumeError::NotServed { .. }), _)) => return Ok(store),
            // Its table is in memory.
            Some((Err(VolumeError::Damaged { .. }), _)) => return Ok(store),
            Some((Err(error), _)) => error.to_string(),
            None => "it does not answer".to_owned(),
        };
        Err(SnapshotReadError::Unavailable(why))
    }

    /// Runs `read`, and then makes sure that the snapshots were good all the time, and that `read` has seen every save.
    async fn with_store<T>(
        &self,
        snapshots: &[Uuid],
        read: impl AsyncFn(&Store<D>) -> Result<T, SnapshotReadError>,
    ) -> Result<T, SnapshotReadError> {
        let check = || {
            snapshots
                .iter()
                .try_for_each(|uuid| self.good_snapshot(*uuid).map(drop))
        };
        loop {
            let store = self.loaded_store().await;
            check()?;
            let store = store?;
            let result = read(&store).await;
            check()?;
            // A volume that was closed may have been opened again, with a saver of its own.
            self.check_readable()?;
            if self.look(|state| {
                state
                    .store
                    .as_ref()
                    .is_some_and(|now| Arc::ptr_eq(now, &store))
            }) {
                return result;
            }
        }
    }

    /// Reads from a snapshot. The range may have any alignment.
    ///
    /// # Errors
    /// [`SnapshotReadError`]. It never returns other data than the volume had at the snapshot's instant.
    pub async fn read_snapshot(
        &self,
        snapshot: Uuid,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<BytesMut, SnapshotReadError> {
        let SnapshotRecord {
            generation,
            size_bytes,
            ..
        } = self.good_snapshot(snapshot)?;
        let length_bytes = length_bytes as u64;
        let end = offset_bytes
            .checked_add(length_bytes)
            .filter(|end| *end <= size_bytes);
        let end = end.ok_or(VolumeError::OutOfBounds {
            offset_bytes,
            length_bytes,
            size_bytes,
        })?;
        self.with_store(&[snapshot], async |store| {
            let chunks = (offset_bytes / store.chunk_bytes) as u32..store.chunks_in(end);
            let start = store.offset_of(chunks.start);
            let Salvaged {
                mut data,
                damaged,
                may_return,
            } = self
                .read_chunks(store, generation, chunks, size_bytes)
                .await?;
            let mut parts = damaged
                .iter()
                .map(|it| (start + it.start).max(offset_bytes)..(start + it.end).min(end));
            if let Some(part) = parts.find(|part| !part.is_empty()) {
                return Err(SnapshotReadError::of_damage(
                    self.context.name(),
                    part,
                    may_return,
                ));
            }
            data.truncate((end - start) as usize);
            Ok(data.split_off((offset_bytes - start) as usize))
        })
        .await
    }

    async fn read_chunks(
        &self,
        store: &Store<D>,
        generation: u32,
        chunks: Range<u32>,
        size_bytes: u64,
    ) -> Result<Salvaged, SnapshotReadError> {
        let find = || -> Vec<Option<Place>> {
            let table = store.table.lock();
            chunks
                .clone()
                .map(|chunk| table.index.find(chunk, generation))
                .collect()
        };
        let start = store.offset_of(chunks.start);
        let end = store.offset_of(chunks.end).min(size_bytes);
        let Salvaged {
            mut data,
            damaged: in_volume,
            may_return,
        } = match find().contains(&None) {
            true => boxed(Salvaged::read(self, start..end)).await?,
            false => aligned_buffer((end - start) as usize).into(),
        };
        // Looked up again: a chunk may have been saved and changed while the volume was read.
        let places = find();
        let mut damaged = Vec::new();
        for (number, _) in (0..).zip(&places).filter(|(_, place)| place.is_none()) {
            let (from, to) = (store.offset_of(number), store.offset_of(number + 1));
            let parts = in_volume
                .iter()
                .map(|it| it.start.max(from)..it.end.min(to));
            damaged.extend(parts.filter(|part| !part.is_empty()));
        }
        let mut may_return = may_return && !damaged.is_empty();
        let parts = chunks
            .clone()
            .zip(places)
            .zip(data.chunks_mut(store.chunk_bytes as usize));
        let saved = parts.filter_map(|((chunk, place), part)| Some((chunk, place?, part)));
        let reads = saved.map(|(chunk, place, part)| {
            boxed(async move {
                if place.slot == NO_SLOT {
                    part.fill(0);
                    return Ok((Vec::new(), false));
                }
                if let Some(content) = store.read_saved(chunk, generation, place).await? {
                    part.copy_from_slice(&content.data[..part.len()]);
                    let at = store.offset_of(chunk) - start;
                    let damaged = content.damaged.iter().map(|it| at + it.start..at + it.end);
                    return Ok((Vec::from_iter(damaged), content.may_return));
                }
                self.report_damage(store, chunk, generation);
                Err(SnapshotReadError::Damaged {
                    offset_bytes: store.offset_of(chunk),
                })
            })
        });
        for in_saved in join_all(reads).await {
            let (ranges, is_awaited) = in_saved?;
            damaged.extend(ranges);
            may_return |= is_awaited;
        }
        damaged.sort_by_key(|range| range.start);
        Ok(Salvaged {
            data,
            damaged,
            may_return,
        })
    }

    /// Asks the saver to drop the snapshots that read the same entry of a chunk as the snapshot of `generation`.
    fn report_damage(&self, store: &Store<D>, chunk: u32, generation: u32) {
        let table = store.table.lock();
        let damaged = table.index.find(chunk, generation);
        self.change(|state| {
            let all: Vec<u32> = state
                .points()
                .iter()
                .map(|point| point.generation)
                .collect();
            // The slot of a snapshot that is gone may have been used again. A table that was read again may have moved the chunk.
            let present = state.store.as_deref();
            if all.contains(&generation) && present.is_some_and(|it| std::ptr::eq(it, store)) {
                state.damaged.extend(
                    all.into_iter()
                        .filter(|other| table.index.find(chunk, *other) == damaged),
                );
            }
        });
    }

    /// The ranges that were written between the snapshot `since` and a later one, or else until now. They begin at `from_bytes`,
    /// are sorted, and do not touch. There are at most `most`; the next call continues at the end of the last. All that the
    /// volume has grown by counts as written.
    ///
    /// # Errors
    /// [`SnapshotReadError`].
    pub async fn snapshot_changes(
        &self,
        since: Uuid,
        until: Option<Uuid>,
        from_bytes: u64,
        most: usize,
    ) -> Result<Vec<Range<u64>>, SnapshotReadError> {
        let old = self.good_snapshot(since)?;
        let new = until.map(|uuid| self.good_snapshot(uuid)).transpose()?;
        let (end, size_bytes) = new.map_or((u32::MAX, self.size_bytes()), |new| {
            (new.generation, new.size_bytes)
        });
        let both: Vec<Uuid> = until.into_iter().chain([since]).collect();
        self.with_store(&both, async |store| {
            let mut ranges: Vec<Range<u64>> = Vec::new();
            let mut add = |range: Range<u64>| {
                push_range(&mut ranges, range.start.max(from_bytes)..range.end);
                let has_room = ranges.len() <= most;
                ranges.truncate(most);
                has_room
            };
            let mut is_complete = true;
            let first = u32::try_from(from_bytes / store.chunk_bytes).unwrap_or(u32::MAX);
            store
                .walk(first, |_, chunk, versions| {
                    if versions
                        .iter()
                        .any(|(generation, _)| (old.generation..end).contains(generation))
                    {
                        let start = store.offset_of(chunk);
                        is_complete = add(start..(start + store.chunk_bytes).min(old.size_bytes));
                    }
                    is_complete
                })
                .await;
            if is_complete {
                add(old.size_bytes..size_bytes);
            }
            Ok(ranges)
        })
        .await
    }

    /// The ranges within `bytes` in which a snapshot may have other data than zeroes, sorted and not touching. Also returns
    /// where the next call continues, if there may be more. There are about `most` at a time.
    ///
    /// # Errors
    /// [`SnapshotReadError`].
    pub async fn snapshot_allocation_within(
        &self,
        snapshot: Uuid,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<(Vec<Range<u64>>, Option<u64>), SnapshotReadError> {
        let SnapshotRecord {
            generation,
            size_bytes,
            ..
        } = self.good_snapshot(snapshot)?;
        let (from_bytes, size_bytes) = (bytes.start, size_bytes.min(bytes.end));
        self.with_store(&[snapshot], async |store| {
            // The volume first: what becomes a hole meanwhile is in the index by then.
            let (mut ranges, mut end) = (Vec::new(), from_bytes);
            while end < size_bytes && ranges.len() < most {
                let run = self.allocation(end, size_bytes - end).await?;
                ranges.extend(run.allocated.then(|| end..end + run.length_bytes));
                end += run.length_bytes;
            }
            let mut saved: Vec<Range<u64>> = Vec::new();
            let first = u32::try_from(from_bytes / store.chunk_bytes).unwrap_or(u32::MAX);
            store
                .walk(first, |_, chunk, versions| {
                    let start = store.offset_of(chunk).max(from_bytes);
                    if saved.len() == most {
                        end = end.min(start);
                    }
                    let read = versions.iter().find(|(entry, _)| *entry >= generation);
                    if start < end && read.is_some_and(|(_, place)| place.slot != NO_SLOT) {
                        push_range(
                            &mut saved,
                            start..store.offset_of(chunk) + store.chunk_bytes,
                        );
                    }
                    start < end
                })
                .await;
            ranges.extend(saved);
            let ranges = ranges.into_iter().map(|it| it.start..it.end.min(end));
            Ok((merged(ranges), (end < size_bytes).then_some(end)))
        })
        .await
    }

    /// The space that its good snapshots take. It visits every entry.
    ///
    /// # Errors
    /// [`SnapshotReadError`].
    pub async fn snapshot_usage(&self) -> Result<SnapshotUsage, SnapshotReadError> {
        let record = self.context.record();
        let points: Vec<Point> = record.good_snapshots().map(Point::from).collect();
        if points.is_empty() {
            return Ok(SnapshotUsage::default());
        }
        let store = self.working_store().await?;
        // The readers of an entry are neighbours, so `steps` has only where they begin and end.
        let (mut own, mut steps) = (vec![0; points.len()], vec![0i64; points.len() + 1]);
        store
            .walk(0, |_, _, versions| {
                let mut first = 0;
                for (_, place, readers) in readers(versions, &points) {
                    if place.slot != NO_SLOT && !readers.is_empty() {
                        own[first] += u64::from(readers.len() == 1);
                        steps[first] += 1;
                        steps[first + readers.len()] -= 1;
                    }
                    first += readers.len();
                }
                true
            })
            .await;
        let (mut usage, mut saved) = (SnapshotUsage::default(), 0u64);
        for ((snapshot, own), step) in record.good_snapshots().zip(own).zip(steps) {
            saved = saved.saturating_add_signed(step);
            usage
                .own_bytes
                .insert(snapshot.uuid, own * store.chunk_bytes);
            usage
                .saved_bytes
                .insert(snapshot.uuid, saved * store.chunk_bytes);
        }
        Ok(usage)
    }
}
