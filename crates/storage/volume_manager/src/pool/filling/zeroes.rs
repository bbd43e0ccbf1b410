//! New space that is zeroed in the background, because zeroing it first would take long. Its origin is zeroes.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use async_lock::MutexGuardArc;
use block::BlockDevice;
use block::join::boxed;
use pool_config::{Extent, OriginRecord, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use volume::Volume;
use volume::bit_sectors::bytes_for;
use volume::translate::Area;

use super::map::{self, MAX_CHUNK_BYTES, chunks_in};
use crate::pool::create::{Purpose, check_request, has_room_beside};
use crate::pool::open::map_of;
use crate::pool::{CreateVolume, Feature, Inner, Pool, PoolError, maps, thin};

/// The sizes that decide how new space is zeroed. Only tests change them.
#[derive(Clone, Copy, Debug)]
pub struct ZeroingSizes {
    /// At most this much is zeroed by the command itself. A hard disk takes less than half a second for it.
    pub at_once_bytes: u64,
    /// The unit of a new map: a power of two, from 4 KiB to 1 MiB.
    pub chunk_bytes: u32,
}

/// The [`ZeroingSizes`] of a pool.
#[derive(Default)]
pub(in crate::pool) struct ZeroingSizing(parking_lot::Mutex<ZeroingSizes>);

impl Default for ZeroingSizes {
    fn default() -> Self {
        ZeroingSizes {
            at_once_bytes: 64 << 20,
            chunk_bytes: MAX_CHUNK_BYTES as u32,
        }
    }
}

/// Why a command had to zero much space on a slow device before it could end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroedFirst {
    /// A server of the pool could not take it over otherwise.
    OlderServer,
    /// The volume's devices have no room for a map.
    NoRoom,
    /// The map could not be created or extended.
    NoMap,
}

impl fmt::Display for ZeroedFirst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OlderServer => "a server of the pool has an older version; upgrade it, and new space is usable at once",
            Self::NoRoom => "its devices have no room for the map of the zeroed chunks; leave a few MiB of each device free",
            Self::NoMap => "the map of the zeroed chunks could not be created or extended; the daemon's log says why",
        })
    }
}

/// How the new part of a growing volume is zeroed.
pub(in crate::pool) struct Growth {
    /// What has to be zeroed before the commit.
    pub(in crate::pool) zero_first: Vec<Extent>,
    /// Why that is all of it, although it takes long.
    pub(in crate::pool) reason: Option<ZeroedFirst>,
    later: Option<Later>,
}

/// A map that is ready for the larger volume.
struct Later {
    /// The origin for which it was prepared.
    before: Option<OriginRecord>,
    after: OriginRecord,
    /// The keeper deletes no map meanwhile.
    _turn: MutexGuardArc<()>,
}

impl Growth {
    /// All of `extents` are zeroed before the commit.
    pub(in crate::pool) fn at_once(extents: Vec<Extent>) -> Self {
        Growth {
            zero_first: extents,
            reason: None,
            later: None,
        }
    }

    /// Puts the origin into the record that is about to be committed. False if the filler has finished meanwhile.
    pub(in crate::pool) fn apply(&self, record: &mut VolumeRecord) -> bool {
        let Some(Later { before, after, .. }) = &self.later else {
            return true;
        };
        match (&mut record.origin, before) {
            (now @ None, None) => *now = Some(after.clone()),
            (Some(now), Some(before)) if now.has_range_of(before) => {
                now.size_bytes = after.size_bytes
            }
            _ => return false,
        }
        true
    }

    /// Whether some of the new part is zeroed only after the commit.
    pub(in crate::pool) fn is_deferred(&self) -> bool {
        self.later.is_some()
    }

    /// Whether the commit begins a job.
    pub(in crate::pool) fn begins_job(&self) -> bool {
        self.later
            .as_ref()
            .is_some_and(|later| later.before.is_none())
    }
}

impl<D: BlockDevice> Inner<D> {
    /// Whether all devices of these extents can make them read as zeroes without writing them.
    pub(in crate::pool) fn deallocates<'a>(
        &self,
        extents: impl IntoIterator<Item = &'a Extent>,
    ) -> bool {
        let mut devices = extents
            .into_iter()
            .filter_map(|extent| self.devices.get(&extent.device));
        devices.all(|device| device.deallocates())
    }
}

fn note(volume: &str, reason: ZeroedFirst) -> ZeroedFirst {
    tracing::warn!(
        volume,
        "the new space is zeroed first, which takes long: {reason}"
    );
    reason
}

/// How new space is zeroed.
pub fn sizes<D: BlockDevice>(pool: &Pool<D>) -> ZeroingSizes {
    *pool.zeroing_sizes.0.lock()
}

/// Changes how new space is zeroed.
pub fn set_sizes<D: BlockDevice>(pool: &Pool<D>, sizes: ZeroingSizes) {
    *pool.zeroing_sizes.0.lock() = sizes;
}

/// Creates a volume that reads as zeroes. If the command had to wait long for them, it also returns why.
///
/// # Errors
/// [`PoolError`]. There is no such volume then.
pub async fn create<D: BlockDevice>(
    pool: &Pool<D>,
    request: CreateVolume,
) -> Result<(Arc<Volume<D>>, Option<ZeroedFirst>), PoolError> {
    check_request(&request)?;
    let (volume, zeroed) = create_for(pool, request, Purpose::Plain).await?;
    thin::wait_for_checksums(pool, &volume.record()).await;
    Ok((volume, zeroed))
}

/// [`create`] for a request that is checked.
pub(in crate::pool) async fn create_for<D: BlockDevice>(
    pool: &Pool<D>,
    request: CreateVolume,
    purpose: Purpose,
) -> Result<(Arc<Volume<D>>, Option<ZeroedFirst>), PoolError> {
    let reason = Cell::new(None);
    let origin_of = |inner: &Inner<D>, record: &VolumeRecord| {
        // A fence must never wait for the filler of its mailbox.
        let planned = if request.is_mailbox {
            Ok(None)
        } else {
            first_origin(pool, inner, record)
        };
        reason.set(planned.as_ref().err().map(|why| note(&record.name, *why)));
        planned.ok().flatten()
    };
    let volume = pool
        .with_room(async || {
            boxed(pool.create_with(request.clone(), purpose.clone(), &origin_of)).await
        })
        .await?;
    if volume.record().origin.is_none() {
        return Ok((volume, reason.get()));
    }
    let Err(error) = boxed(map::create_map(pool, &volume)).await else {
        super::start(pool, &volume).await;
        return Ok((volume, None));
    };
    tracing::warn!(volume = request.name, %error, "the map of the zeroed chunks cannot be created");
    boxed(super::undo_creation(pool, &volume)).await?;
    let reason = note(&request.name, ZeroedFirst::NoMap);
    let volume = pool
        .with_room(async || boxed(pool.create(request.clone(), purpose.clone())).await)
        .await?;
    Ok((volume, Some(reason)))
}

/// The origin of a volume whose extents were just placed. `None` if zeroing them is quick.
fn first_origin<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    record: &VolumeRecord,
) -> Result<Option<OriginRecord>, ZeroedFirst> {
    let sizes = sizes(pool);
    if record.size_bytes <= sizes.at_once_bytes
        || inner.deallocates(record.plexes.iter().flat_map(|plex| plex.extents()))
    {
        return Ok(None);
    }
    if !pool.may_write(Feature::Zeroing) {
        return Err(ZeroedFirst::OlderServer);
    }
    match chunks_in(record.size_bytes, sizes.chunk_bytes.into()) {
        Some(chunks) if has_room_beside(inner, record, bytes_for(chunks)) => Ok(Some(
            OriginRecord::zeroes(fresh_uuid(), 0..record.size_bytes),
        )),
        _ => Err(ZeroedFirst::NoRoom),
    }
}

/// Makes a volume larger. If the command had to wait long for zeroes, it returns why.
///
/// # Errors
/// [`PoolError`]. The volume is as before then.
pub async fn grow<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    size_bytes: u64,
) -> Result<Option<ZeroedFirst>, PoolError> {
    pool.check_may_grow(name)?;
    pool.grow_with(name, size_bytes, true).await
}

/// Decides how the `new` extents of the record `grown` are zeroed. Not all of their devices deallocate.
pub(in crate::pool) async fn plan_growth<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    grown: &VolumeRecord,
    new: Vec<Extent>,
) -> Growth {
    let before = volume.record();
    let is_small = grown.size_bytes.saturating_sub(before.size_bytes) <= sizes(pool).at_once_bytes;
    // An origin is extended even by a little, because it could not be extended later beyond a part that has none.
    let planned = match before.origin {
        None if is_small => Ok(None),
        _ if !pool.may_write(Feature::Zeroing) => Err(ZeroedFirst::OlderServer),
        _ => boxed(prepare_map(pool, volume, grown)).await.map_err(|error| {
            tracing::warn!(volume = before.name, %error, "no map can cover the new part of the volume");
            match error {
                PoolError::NoSpace { .. } | PoolError::Snapshot(crate::pool::SnapshotError::NoRoom { .. }) => ZeroedFirst::NoRoom,
                _ => ZeroedFirst::NoMap,
            }
        }),
    };
    match planned {
        Ok(Some(growth)) => growth,
        Err(reason) if !is_small => Growth {
            reason: Some(note(&before.name, reason)),
            ..Growth::at_once(new)
        },
        _ => Growth::at_once(new),
    }
}

/// Creates or extends the map. `None` if the volume grows only within its last chunk.
async fn prepare_map<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    grown: &VolumeRecord,
) -> Result<Option<Growth>, PoolError> {
    let unusable = |problem: &str| PoolError::Inconsistent {
        problem: problem.into(),
    };
    boxed(map::load(pool, volume))
        .await
        .map_err(|refusal| unusable(&refusal.reason))?;
    let turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    let (before, filled) = (volume.record(), volume.origin().filled());
    let chunk_bytes = filled
        .as_ref()
        .map_or(sizes(pool).chunk_bytes.into(), |filled| filled.chunk_bytes);
    let chunks = chunks_in(grown.size_bytes, chunk_bytes)
        .ok_or_else(|| unusable("the volume has too many chunks"))?;
    // The rest of the last chunk is zeroed first, because that chunk may count as filled.
    let boundary = before
        .size_bytes
        .next_multiple_of(chunk_bytes)
        .min(grown.size_bytes);
    let after = match (&before.origin, filled) {
        (None, _) if boundary == grown.size_bytes => return Ok(None),
        (None, _) => {
            let origin = OriginRecord {
                has_map: true,
                ..OriginRecord::zeroes(fresh_uuid(), boundary..grown.size_bytes)
            };
            boxed(map::new_map(
                pool,
                volume,
                grown,
                &origin,
                chunk_bytes as u32,
            ))
            .await?;
            origin
        }
        (Some(origin), Some(filled)) if origin.size_bytes == before.size_bytes => {
            let map =
                map::map_of(pool, volume, origin).map_err(|refusal| unusable(&refusal.reason))?;
            Box::pin(maps::extend(pool, &map, filled.chunks..chunks)).await?;
            OriginRecord {
                size_bytes: grown.size_bytes,
                ..origin.clone()
            }
        }
        _ => {
            return Err(unusable(
                "the volume has already grown beyond the part that is being filled",
            ));
        }
    };
    let (map, mut zero_first) = (map_of(grown)?, Vec::new());
    for plex in (0..grown.plexes.len()).filter(|_| boundary > before.size_bytes) {
        let ranges = map.translate(
            Area::Public { plex },
            before.size_bytes,
            boundary - before.size_bytes,
        )?;
        zero_first.extend(ranges.iter().map(|range| Extent {
            device: range.device,
            offset_bytes: range.device_offset_bytes,
            length_bytes: range.length_bytes,
        }));
    }
    let later = Later {
        before: before.origin.clone(),
        after,
        _turn: turn,
    };
    Ok(Some(Growth {
        later: Some(later),
        ..Growth::at_once(zero_first)
    }))
}
