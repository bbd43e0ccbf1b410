//! The room for an increment or a recovery point. It depends on what the new data replaces, so the sender names a sample.
//!
//! A thin volume needs a slot for new data, unless it has the chunk to itself. A thick one needs a slot of its snapshot store for
//! old data that is not zeroes, unless that is saved already.

use std::sync::Arc;
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer, is_zero};
use job_engine::in_background;
use pool_model::Sampler;
use volume::snapshots::store::Store;
use volume::{SnapshotReadError, Volume};

use super::error::SnapshotError;
use super::room::{self, Need};
use crate::pool::{Pool, PoolError, moves};

/// How long a refusal waits for the room of snapshots that were just deleted, and for a store that is growing.
const PATIENCE: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(250);

/// One chunk in a [sample](Sampler) of what a transfer writes.
pub struct IncomingChunk<D> {
    /// The volume that gets it.
    pub volume: Arc<Volume<D>>,
    /// Where it begins.
    pub offset_bytes: u64,
    /// False if the new data is all zeroes.
    pub has_data: bool,
    /// It is written only if it differs from what the volume has.
    pub is_compared: bool,
}

/// The chunks of one volume that need a slot.
struct Hits<'a, D> {
    volume: &'a Arc<Volume<D>>,
    /// `None` for a thin volume.
    store: Option<Arc<Store<D>>>,
    count: usize,
    /// How many of them replace data that a snapshot keeps.
    replacing: usize,
}

/// Looks at the chunks of one volume, which are in the order of their addresses.
async fn hits_in<D: BlockDevice>(
    chunks: &[IncomingChunk<D>],
) -> Result<Hits<'_, D>, SnapshotReadError> {
    let volume = &chunks[0].volume;
    let record = volume.record();
    let newest = record.good_snapshots().last();
    let store = match record.thin.is_none() && newest.is_some() {
        true => Some(volume.snapshots().working_store().await?),
        false => None,
    };
    // `written` is the next range that the volume does not share with its newest snapshot.
    let (mut count, mut replacing, mut written) = (0, 0, 0..0);
    for chunk in chunks
        .iter()
        .filter(|it| it.offset_bytes < record.size_bytes)
    {
        let at = chunk.offset_bytes / Sampler::CHUNK_BYTES * Sampler::CHUNK_BYTES;
        let length_bytes = Sampler::CHUNK_BYTES.min(record.size_bytes - at);
        let replaced = newest.filter(|it| at < it.size_bytes && !chunk.is_compared);
        let needs_slot = if let Some((store, snapshot)) = store.as_ref().zip(replaced) {
            let number = store.chunks_in(at + 1) - 1;
            let (read, old) = volume
                .read_data(at, aligned_buffer(length_bytes as usize))
                .await;
            store.count_without_room(number..number + 1, snapshot.generation) > 0
                && (read.is_err() || !is_zero(&old))
        } else if record.thin.is_none() || !chunk.has_data {
            false
        } else if let Some(snapshot) = replaced {
            if written.end <= at {
                let mut next = volume.snapshot_changes(snapshot.uuid, None, at, 1).await?;
                written = next.pop().unwrap_or(record.size_bytes..u64::MAX);
            }
            at < written.start
        } else {
            !volume.allocation(at, length_bytes).await?.allocated
        };
        count += usize::from(needs_slot);
        if needs_slot && (store.is_some() || volume.allocation(at, length_bytes).await?.allocated) {
            replacing += 1;
        }
    }
    Ok(Hits {
        volume,
        store,
        count,
        replacing,
    })
}

/// Checks that a transfer fits which writes `total_bytes`. The `sample` is in the order of the volumes and their addresses.
/// Returns how much more old data the snapshots will keep, on all copies.
///
/// # Errors
/// [`PoolError::NoSpace`] or [`super::SnapshotError::NoRoom`], with the room that a volume needs.
pub async fn admit_incoming<D: BlockDevice>(
    pool: &Pool<D>,
    sample: &[IncomingChunk<D>],
    total_bytes: u64,
) -> Result<u64, PoolError> {
    let sample = &sample[..sample.len().min(Sampler::MOST)];
    let mut found: Vec<Hits<'_, D>> = Vec::new();
    for chunks in sample.chunk_by(|one, next| Arc::ptr_eq(&one.volume, &next.volume)) {
        // If a volume cannot be read, its first write reports that.
        found.extend(in_background(boxed(hits_in(chunks))).await.ok());
    }
    let all: usize = found.iter().map(|it| it.count).sum();
    let hit_bytes = Sampler::least_bytes(total_bytes, all, sample.len()) / all.max(1) as u64;
    let (mut thick, mut thin, mut kept_bytes) = (Vec::new(), Vec::new(), 0);
    for Hits {
        volume,
        store,
        count,
        replacing,
    } in found
    {
        let copies = volume.record().plexes.len() as u64;
        kept_bytes += (hit_bytes * replacing as u64).min(volume.size_bytes()) * copies;
        let bytes = (hit_bytes * count as u64).min(volume.size_bytes());
        match store {
            _ if bytes == 0 => {}
            Some(store) => thick.push(Need {
                owner: Arc::clone(volume),
                slots: store.free_and_owed().1 + bytes / store.chunk_bytes,
                store,
                is_whole: false,
                what: "the old data",
                otherwise: None,
            }),
            None => thin.push((volume.record(), bytes)),
        }
    }
    let deadline = pool.clock.now() + PATIENCE;
    loop {
        let admit = async || {
            let (planned, _held) = boxed(room::try_growth(pool, &thick)).await?;
            boxed(room::check_file_systems(pool, &thick, planned)).await?;
            let inner = pool.settled().await?;
            moves::admit_together(pool, &inner, &thin)
        };
        let is_last = pool.clock.now() >= deadline;
        match boxed(pool.with_room(admit)).await {
            Err(error) if !is_last && is_lack_of_room(&error) => pool.clock.sleep(RETRY).await,
            admitted => return admitted.map(|()| kept_bytes),
        }
    }
}

fn is_lack_of_room(error: &PoolError) -> bool {
    // A device without room does not count as a place for a copy.
    matches!(
        error,
        PoolError::NoSpace { .. }
            | PoolError::OverQuota { .. }
            | PoolError::TooFewDevices { .. }
            | PoolError::Computers { .. }
            | PoolError::Snapshot(SnapshotError::NoRoom { .. })
    )
}
