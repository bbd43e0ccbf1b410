//! A volume that is being zeroed, and whose map is damaged or may be out of date.
//!
//! A chunk then has either a guest's data or that of an earlier volume. The pool cannot tell which, so it serves none of the new
//! part until an operator decides.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use job_engine::Outcome;
use pool_config::{Change, OriginRecord, SnapshotState, VolumeRecord};
use volume::Volume;
use volume::bit_sectors::Damage;
use volume::chunks::ChunkSet;

use super::map::{self, no_chunks, write_pages};
use super::zeroes;
use crate::pool::jobs::JobError;
use crate::pool::{Pool, PoolError};

/// Which chunks of the new part are zeroed after its map was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroAgain {
    /// Those that the readable part of the map does not mark. No earlier data is shown, and a guest's data may be lost.
    Unmarked,
    /// All. Everything that guests wrote to the new part is lost.
    All,
    /// None. No guest's data is lost, and earlier data may be shown.
    Nothing,
}

fn refused(what: String) -> PoolError {
    JobError::Nothing { what }.into()
}

/// Whether the copies in use all lie on one device. They were then reverted to the same instant.
fn are_on_one_device(records: [&VolumeRecord; 2]) -> bool {
    let plexes = records
        .into_iter()
        .flat_map(|record| &record.plexes)
        .filter(|plex| plex.is_attached());
    BTreeSet::from_iter(
        plexes
            .flat_map(|plex| plex.extents())
            .map(|extent| extent.device),
    )
    .len()
        == 1
}

/// Serves the new part of a volume again, after its map was lost. The snapshots that include that part are lost.
///
/// # Errors
/// [`JobError::Nothing`] if no decision is needed, [`JobError::Undecided`] if the map cannot support [`ZeroAgain::Unmarked`].
pub async fn zero_again<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    which: ZeroAgain,
) -> Result<(), PoolError> {
    let volume = pool.own_volume(name)?;
    volume.check_served()?;
    // A map that can be read needs no decision, even if the filler has not tried yet.
    let _ = map::load(pool, &volume).await;
    let _map = volume.origin().lock_map().await;
    let _turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    let record = volume.record();
    let origin = record
        .zeroing()
        .ok_or_else(|| refused(format!("volume {name} is not being zeroed")))?;
    let served_map = || {
        map::map_of(pool, &volume, origin)
            .ok()
            .filter(|map| map.fault().is_none())
    };
    let filled = match (volume.origin().filled(), which) {
        // The map was lost after it had been read, so it is written again from memory.
        (Some(known), ZeroAgain::Unmarked) if served_map().is_none() => Some(known),
        (Some(_), _) if served_map().is_none() => {
            return Err(refused(format!(
                "the zeroed chunks of volume {name} are still known; choose 'unmarked', which loses nothing"
            )));
        }
        (Some(_), _) => {
            return Err(refused(format!(
                "the map of the zeroed chunks of volume {name} is intact"
            )));
        }
        (None, _) => {
            let marked = match which {
                ZeroAgain::Unmarked => Some(Arc::new(salvage(pool, &volume, origin).await?)),
                _ => None,
            };
            give_up_snapshots(pool, &volume, origin, which).await?;
            marked
        }
    };
    if which == ZeroAgain::Nothing {
        pool.engine
            .job(origin.uuid)
            .iter()
            .for_each(|job| job.end(Outcome::Cancelled));
        return Ok(());
    }
    // The old map is overwritten if possible, so that a crash leaves it for another attempt.
    let fits = |map: &Arc<Volume<D>>| {
        no_chunks(map, origin).is_some_and(|set| map.end_of_bits(set.chunks) <= map.size_bytes())
    };
    let map = match served_map().filter(fits) {
        Some(map) => map,
        None => {
            let chunk_bytes = filled
                .as_ref()
                .map_or(zeroes::sizes(pool).chunk_bytes, |filled| {
                    filled.chunk_bytes as u32
                });
            map::new_map(pool, &volume, &record, origin, chunk_bytes).await?
        }
    };
    let chunks = no_chunks(&map, origin).map(|set| 0..set.chunks);
    write_pages(&map, chunks, |number| {
        filled.as_ref().map_or(0, |filled| filled.word(number))
    })
    .await?;
    let mut inner = pool.settled().await?;
    let own = pool.edit(&inner, &volume, |record| {
        let origin = record.origin.iter_mut();
        origin.for_each(|origin| {
            (origin.has_map, origin.went_back, origin.reverted) = (true, false, false)
        });
        Ok(())
    })?;
    let of_map = pool.edit(&inner, &map, |record| {
        record
            .store
            .iter_mut()
            .for_each(|store| store.went_back = false);
        Ok(())
    })?;
    pool.commit(&mut inner, vec![own, of_map], Vec::new()).await
}

/// The commit before the data changes beneath the snapshots. After it the map does not count until it is written again.
async fn give_up_snapshots<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    origin: &OriginRecord,
    which: ZeroAgain,
) -> Result<(), PoolError> {
    let change = |record: &mut VolumeRecord| {
        let snapshots = record.snapshots.iter_mut();
        for snapshot in
            snapshots.filter(|it| it.is_good() && Some(it.size_bytes) > origin.zeroes_from)
        {
            snapshot.state = SnapshotState::WentBack;
        }
        record.origin.take_if(|_| which == ZeroAgain::Nothing);
        record
            .origin
            .iter_mut()
            .for_each(|origin| origin.went_back = true);
        Ok(())
    };
    pool.change_settings(volume, change).await
}

/// The chunks that the map marks where it can be read. An older map marks fewer chunks, but none that is not zeroed.
async fn salvage<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    origin: &OriginRecord,
) -> Result<ChunkSet, PoolError> {
    let record = volume.record();
    let unusable = |problem: &dyn std::fmt::Display| {
        let what = format!(
            "the map of the zeroed chunks of volume {} cannot be used: {problem}; choose 'all' or 'none'",
            record.name
        );
        PoolError::from(JobError::Undecided { what })
    };
    let mut map = map::map_of(pool, volume, origin)
        .ok()
        .filter(|_| origin.has_map)
        .ok_or_else(|| unusable(&"it is gone, or may be newer than the data"))?;
    if origin.reverted && !are_on_one_device([&record, &map.record()]) {
        return Err(unusable(&"it may be newer than the reverted data"));
    }
    if map.record().rolled_back.is_some() {
        map = pool
            .volume_accept_rollback(&map.record().name, None)
            .await
            .map_err(|error| unusable(&error))?;
    }
    if map.record().keys_doubtful {
        // The keys of a store are empty.
        let mut inner = pool.settled().await?;
        let trusted = VolumeRecord {
            keys_doubtful: false,
            ..VolumeRecord::clone(&map.record())
        };
        inner
            .commit(vec![Change::Volume(Box::new(trusted.clone()))])
            .await?;
        map = pool.open_in_place(&mut inner, trusted).await?;
    }
    let marked =
        no_chunks(&map, origin).ok_or_else(|| unusable(&"its chunk size is impossible"))?;
    let read = map
        .read_bits(marked.chunks, Damage::Clear, |chunk| marked.insert(chunk))
        .await;
    read.map_err(|error| unusable(&error))?;
    // The chunks that only this second reading sets are those whose part of the map is damaged.
    let first = origin.zeroes_from.unwrap_or(0) / marked.chunk_bytes;
    let mut unknown = 0;
    let count = |chunk| unknown += u64::from(u64::from(chunk) >= first && !marked.has(chunk));
    let read = map.read_bits(marked.chunks, Damage::Set, count).await;
    read.map_err(|error| unusable(&error))?;
    if first + unknown >= u64::from(marked.chunks) {
        return Err(unusable(
            &"no part of it is valid, so 'unmarked' would zero all of the new space",
        ));
    }
    Ok(marked)
}
