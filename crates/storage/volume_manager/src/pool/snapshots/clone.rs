//! Creating clones and views. A thin clone of a thin snapshot shares its chunks, and is complete with one commit. For any other,
//! the keeper reads the snapshot, and fills the clone.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use pool_config::{OriginRecord, Reader, Source, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::HumanSize;
use volume::{SnapshotReadError, Volume};

use super::error::SnapshotError;
use super::subject::ready;
use super::{named, store};
use crate::pool::create::{Purpose, check_request};
use crate::pool::jobs::request_of;
use crate::pool::moves::{self, estimate_snapshot};
use crate::pool::stores::{lasting_plexes, wanted_copies};
use crate::pool::volumes::{SIZE_UNIT_BYTES, check_size, padding_of};
use crate::pool::{CreateVolume, Feature, LayoutRequest, Pool, PoolError, filling, tenants, thin};

/// What a new volume is to read from.
#[derive(Clone, Debug)]
pub struct NewClone {
    /// The volume that has the snapshot.
    pub volume: String,
    /// The snapshot's name.
    pub snapshot: String,
    /// A view or a clone.
    pub reader: Reader,
}

/// Gives a tenant's clone or view the provider's rate limits of its source, unless the provider's request has others.
fn inherit_limits(request: &mut CreateVolume, source: &pool_config::VolumeRecord) {
    let Some(inherited) = source.provider_limits() else {
        return;
    };
    let mut most = request.provider_limits.unwrap_or(request.limits);
    most.iops = most.iops.or(inherited.iops);
    most.bytes_per_second = most.bytes_per_second.or(inherited.bytes_per_second);
    (request.limits, request.provider_limits) = (request.limits.within(most), Some(most));
}

/// Creates a clone or a view of a snapshot, which can be used at once. The keeper must be running. A size of 0 stands for the
/// snapshot's, and the block size is that of its volume.
///
/// # Errors
/// [`PoolError`]. There is no such volume then.
pub async fn create_clone<D: BlockDevice>(
    pool: &Pool<D>,
    mut request: CreateVolume,
    new: &NewClone,
) -> Result<Arc<Volume<D>>, PoolError> {
    pool.require(Feature::Clones, "clones and views")?;
    crate::pool::tenants::check_same_owner(&new.volume, &request.name)?;
    let change = super::change_snapshots(pool, std::slice::from_ref(&new.volume)).await?;
    let (owner, is_view) = (&change.volumes[0], new.reader == Reader::View);
    let snapshot = named(&owner.record(), &new.snapshot)?.clone();
    if let Some(why) = snapshot.loss() {
        return Err(SnapshotError::Unreadable {
            volume: new.volume.clone(),
            source: SnapshotReadError::Lost(why),
        }
        .into());
    }
    let store = ready(owner).await?;
    // A snapshot records the padded size. A volume never shrinks, so no initiator has ever seen its present padding.
    let least_bytes = match owner.record() {
        now if now.size_bytes == snapshot.size_bytes => now.capacity_bytes(),
        _ => snapshot.size_bytes,
    };
    let capacity_bytes = if request.size_bytes == 0 {
        least_bytes
    } else {
        request.size_bytes
    };
    if capacity_bytes < least_bytes || is_view && capacity_bytes > snapshot.size_bytes {
        return Err(SnapshotError::WrongSize {
            snapshot: format!("{}@{}", new.volume, new.snapshot),
            least: HumanSize(least_bytes),
        }
        .into());
    }
    check_size(capacity_bytes, owner.block_size())?;
    let padding_bytes = padding_of(capacity_bytes);
    let size_bytes = capacity_bytes + padding_bytes;
    (request.size_bytes, request.block_size) = (capacity_bytes, owner.block_size());
    if is_view {
        (request.size_bytes, request.layout) =
            (SIZE_UNIT_BYTES - padding_bytes, LayoutRequest::Linear);
        (request.thin, request.chunk_bytes) = (false, None);
        // A view has no data of its own to lose.
        request.allow_degraded = true;
    }
    inherit_limits(&mut request, &owner.record());
    check_request(&request)?;
    let source = Source {
        volume: owner.uuid(),
        snapshot: snapshot.uuid,
    };
    if let Some(request) = like_source(pool, &owner.record(), &request).await? {
        let create = async || pool.create(request.clone(), Purpose::Fork(source)).await;
        return pool.with_room(create).await;
    }
    // The map of the filled chunks has the chunk size of a snapshot store.
    let chunk_bytes = u64::from(store::sizes(pool).chunk_bytes);
    if size_bytes.div_ceil(chunk_bytes) >= u64::from(u32::MAX) {
        return Err(SnapshotError::TooLarge {
            volume: request.name,
            limit_bytes: chunk_bytes << 32,
        }
        .into());
    }
    let unit_bytes = request.chunk_bytes.unwrap_or(thin::sizes(pool).chunk_bytes);
    let data_bytes = match request.thin {
        true => Some(boxed(estimate_snapshot(owner, &snapshot, unit_bytes.into(), None)).await),
        false => None,
    };
    let origin = OriginRecord {
        data_bytes,
        source: Some(source),
        zeroes_from: None,
        is_view,
        ..OriginRecord::zeroes(fresh_uuid(), 0..size_bytes)
    };
    let purpose = Purpose::Reader(new.reader, origin.clone());
    let volume = pool
        .with_room(async || pool.create(request.clone(), purpose.clone()).await)
        .await?;
    let rest = async {
        filling::create_map(pool, &volume).await?;
        // A thin snapshot needs no room. A full pool spares it while it has such a reader.
        if let (Some(store), Reader::Clone) = (&store, new.reader) {
            let needed_bytes = store
                .size_for_clones(&owner.snapshots().look(|state| state.points()))
                .await;
            store::earmark(pool, owner.uuid(), &store.volume, needed_bytes).await.map_err(|error| match error {
                PoolError::NoSpace { .. } => SnapshotError::NoRoom {
                    volume: new.volume.clone(),
                    what: "the snapshot",
                    reason: format!(
                        "until the clone is filled, the snapshot store must be able to grow to {} on the devices that the volume \
                         may use; make room there, or use \
                         --no-reserve and risk the clone if the pool fills up meanwhile",
                        HumanSize(needed_bytes)
                    ),
                }
                .into(),
                error => error,
            })?;
        }
        if request.thin {
            let admit =
                async || moves::admit_clone(pool, &*pool.settled().await?, &volume.record());
            boxed(pool.with_room(admit)).await?;
        }
        if new.reader == Reader::Clone {
            // The room or the thin snapshot that is kept counts, and is not checked again until the clone is filled.
            tenants::check_requested_quota(pool, &*pool.settled().await?, &request.name, 0)?;
        }
        Ok::<_, PoolError>(())
    };
    if let Err(error) = rest.await {
        return filling::undo_creation(pool, &volume).await.and(Err(error));
    }
    filling::start(pool, &volume).await;
    Ok(volume)
}

/// Whether a volume is thin and, if so, how many copies it has. A clone that is to share its chunks must have as many.
pub fn thin_copies<D: BlockDevice>(pool: &Pool<D>, volume: &str) -> Option<usize> {
    let record = pool.own_volume(volume).ok()?.record();
    record.thin.map(|_| wanted_copies(&record))
}

/// The request for a clone that shares the chunks of `source`. `None` if they are not stored as `request` asks. What that
/// leaves open is taken from the source.
async fn like_source<D: BlockDevice>(
    pool: &Pool<D>,
    source: &VolumeRecord,
    request: &CreateVolume,
) -> Result<Option<CreateVolume>, PoolError> {
    let Some(thin) = source.thin.filter(|_| request.thin) else {
        return Ok(None);
    };
    let inner = pool.settled().await?;
    let devices = &inner.config()?.devices;
    let placement = source
        .job
        .as_ref()
        .map_or(&source.placement, |job| &job.placement);
    let on = Vec::from_iter(
        placement
            .iter()
            .filter_map(|uuid| Some(devices.get(uuid)?.name.clone())),
    );
    let layout = lasting_plexes(source)
        .next()
        .map(request_of)
        .unwrap_or_default();
    let (wanted, present) = (BTreeSet::from_iter(&request.on), BTreeSet::from_iter(&on));
    let is_among_them = !present.is_empty() && present.is_subset(&wanted);
    let has_right_devices =
        wanted.is_empty() || wanted == present || request.inherits_devices && is_among_them;
    let fits = request.mirrors.max(1) == wanted_copies(source)
        && request
            .chunk_bytes
            .is_none_or(|bytes| bytes == thin.chunk_bytes)
        && has_right_devices
        && layout_fits(request.layout, layout);
    Ok(fits.then(|| CreateVolume {
        on,
        layout,
        ..request.clone()
    }))
}

/// Whether a layout has all that is asked for. The default asks for nothing.
fn layout_fits(wanted: LayoutRequest, present: LayoutRequest) -> bool {
    match (wanted, present) {
        (LayoutRequest::Linear, _) => true,
        (LayoutRequest::Striped { .. }, LayoutRequest::Linear) => false,
        (
            LayoutRequest::Striped {
                columns,
                stripe_unit_bytes,
            },
            LayoutRequest::Striped {
                columns: has_columns,
                stripe_unit_bytes: has_unit,
            },
        ) => columns.or(has_columns) == has_columns && stripe_unit_bytes.or(has_unit) == has_unit,
    }
}
