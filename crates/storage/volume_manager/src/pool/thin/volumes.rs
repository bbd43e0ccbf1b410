//! Creating and growing thin volumes. Each is one commit, and takes no space for data.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{
    BranchRecord, Config, Point, PoolRecord, Source, THIN_CHUNK_SIZES, ThinRecord, VolumeRecord,
};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::Volume;

use super::branches::new_branch;
use super::groups::Shape;
use super::servers::is_beside;
use crate::pool::volumes::padding_of;
use crate::pool::{CreateVolume, Inner, Pool, PoolError, tenants};

/// Checks what a request says about thin provisioning.
pub(in crate::pool) fn check_request(request: &CreateVolume) -> Result<(), PoolError> {
    let problem = match request.chunk_bytes {
        Some(_) if !request.thin => "only a thin volume has a chunk size; add --thin",
        Some(bytes) if !THIN_CHUNK_SIZES.contains(&bytes) => "the chunk size must be 64K or 256K",
        _ if request.thin && request.is_mailbox => "the mailbox of a fence domain cannot be thin",
        _ => return Ok(()),
    };
    Err(PoolError::InvalidLayout {
        problem: problem.into(),
    })
}

/// Refuses a size whose chunks a table cannot number.
fn check_chunks(size_bytes: u64, chunk_bytes: u32) -> Result<(), PoolError> {
    match size_bytes.div_ceil(chunk_bytes.into()) <= volume::thin::MAX_CHUNKS.into() {
        true => Ok(()),
        false => Err(PoolError::InvalidSize {
            size_bytes,
            problem: "a thin volume can have at most 255 TiB, or 1,023 TiB with chunks of 256K",
        }),
    }
}

/// What a thin clone starts from: the point of the snapshot, and the record of its volume.
fn fork_of(config: &Config, source: Source) -> Option<(Point, ThinRecord)> {
    let volume = config.volumes.get(&source.volume)?;
    let snapshot = volume
        .snapshot_with(source.snapshot)
        .filter(|it| it.is_good())?;
    Some((snapshot.point()?, volume.thin?))
}

/// Gives the request for a thin clone the layout and the placement of its source.
pub(in crate::pool) fn shape_like(config: &Config, source: Source, request: &mut CreateVolume) {
    request.thin = true;
    let is_open = |uuid: &Uuid| {
        let device = config.devices.get(uuid);
        device.is_some_and(|it| !it.closed && it.failed.is_none())
    };
    // The clone of a volume that keeps its data on its old devices begins there too.
    let shape_of = |owner: &VolumeRecord| {
        let old = Shape::of_source(owner).filter(|it| it.placement.iter().all(is_open));
        old.or_else(|| Shape::of_member(owner))
    };
    if let Some(shape) = config.volumes.get(&source.volume).and_then(shape_of) {
        let devices = shape
            .placement
            .iter()
            .filter_map(|it| config.devices.get(it));
        request.on = devices.map(|device| device.name.clone()).collect();
        request.inherits_devices = true;
        (request.layout, request.chunk_bytes) = (shape.layout, Some(shape.chunk_bytes));
    }
}

/// Marks a new volume as thin. It gets its branch and its group from [`give_branch`].
pub(in crate::pool) fn mark<D: BlockDevice>(
    pool: &Pool<D>,
    record: &mut VolumeRecord,
    chunk_bytes: Option<u32>,
) {
    record.thin = Some(ThinRecord {
        branch: 0,
        generation: 1,
        group: Uuid::nil(),
        chunk_bytes: chunk_bytes.unwrap_or(super::sizes(pool).chunk_bytes),
    });
    record.region_bytes = volume::region_bytes_for(record.plex_bytes());
}

/// Gives a new thin volume its branch and its group, for the commit that creates it. With a `source`, it shares the chunks of
/// that snapshot. Returns `None` for a thick volume.
pub(in crate::pool) fn give_branch<D: BlockDevice>(
    inner: &Inner<D>,
    pool_record: &mut PoolRecord,
    record: &mut VolumeRecord,
    source: Option<Source>,
) -> Result<Option<BranchRecord>, PoolError> {
    let Some(mut thin) = record.thin else {
        return Ok(None);
    };
    let mut parent = None;
    if let Some(source) = source {
        let (point, of_source) =
            fork_of(inner.config()?, source).ok_or_else(|| PoolError::UnderWay {
                what: format!(
                    "the snapshot for volume {} was deleted or lost meanwhile",
                    record.name
                ),
            })?;
        parent = Some(point);
        // The clone shares the chunks that are moving, so it has their job from its first commit.
        let owner = inner.config()?.volumes.get(&source.volume);
        record.resume.relocation = owner.and_then(|it| it.resume.relocation.clone());
        thin = ThinRecord {
            generation: point.generation + 1,
            ..of_source
        };
    } else {
        let shape = Shape::of(record, thin.chunk_bytes);
        let (config, totals) = (inner.config()?, inner.totals()?);
        let is_beside =
            |group: &Uuid| is_beside(config, record, totals.home_of(*group).iter().copied());
        thin.group = totals
            .group_with(&shape, is_beside)
            .filter(|_| !shape.is_temporary)
            .unwrap_or_else(fresh_uuid);
    }
    check_chunks(record.size_bytes, thin.chunk_bytes)?;
    let branch = new_branch(pool_record, parent, thin.chunk_bytes)?;
    thin.branch = branch.number;
    record.thin = Some(thin);
    Ok(Some(branch))
}

/// Makes a thin volume larger. Its new chunks have no entries, so they read as zeroes.
pub(in crate::pool) async fn grow<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    volume: &Arc<Volume<D>>,
    capacity_bytes: u64,
) -> Result<(), PoolError> {
    let edit = pool.edit(inner, volume, |record| {
        let padding_bytes = padding_of(capacity_bytes);
        let size_bytes = capacity_bytes + padding_bytes;
        if let Some(thin) = record.thin {
            check_chunks(size_bytes, thin.chunk_bytes)?;
        }
        tenants::check_growth(pool, inner, record, size_bytes)?;
        (record.size_bytes, record.padding_bytes) = (size_bytes, padding_bytes);
        Ok(())
    })?;
    pool.commit(inner, vec![edit], Vec::new()).await
}
