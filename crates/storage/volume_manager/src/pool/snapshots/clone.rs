//! Creating clones and views. The keeper reads their snapshot for them, and fills the clones.

use std::sync::Arc;

use block::BlockDevice;

use super::{SnapshotError, named};
use crate::pool::create::{Purpose, check_request};
use crate::pool::parts::Snapshots;
use crate::pool::volumes::{SIZE_UNIT_BYTES, check_size, padding_of};
use crate::pool::{CreateVolume, Feature, LayoutRequest, PoolError};
use pool_config::{OriginRecord, Reader, Source};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::HumanSize;
use volume::{SnapshotReadError, Volume};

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

impl<D: BlockDevice> Snapshots<'_, D> {
    /// Creates a clone or a view of a snapshot, which can be used at once. The keeper must be running. A size of 0 stands for the
    /// snapshot's, and the block size is that of its volume.
    ///
    /// # Errors
    /// [`PoolError`]. There is no such volume then.
    pub async fn create_clone(
        self,
        mut request: CreateVolume,
        new: &NewClone,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        self.pool.require(Feature::Clones, "clones and views")?;
        crate::pool::tenants::check_same_owner(&new.volume, &request.name)?;
        let change = self
            .change_snapshots(std::slice::from_ref(&new.volume))
            .await?;
        let (owner, is_view) = (&change.volumes[0], new.reader == Reader::View);
        let snapshot = named(&owner.record(), &new.snapshot)?.clone();
        let unreadable = |source| SnapshotError::Unreadable {
            volume: new.volume.clone(),
            source,
        };
        if let Some(why) = snapshot.state.loss() {
            return Err(unreadable(SnapshotReadError::Lost(why)).into());
        }
        let store = owner
            .snapshots()
            .working_store()
            .await
            .map_err(unreadable)?;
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
        if store.chunks_in(size_bytes) == u32::MAX {
            return Err(SnapshotError::TooLarge {
                volume: request.name,
                limit_bytes: store.chunk_bytes << 32,
            }
            .into());
        }
        (request.size_bytes, request.block_size) = (capacity_bytes, owner.block_size());
        if is_view {
            (request.size_bytes, request.layout) =
                (SIZE_UNIT_BYTES - padding_bytes, LayoutRequest::Linear);
        }
        check_request(&request)?;
        let origin = OriginRecord {
            source: Some(Source {
                volume: owner.uuid(),
                snapshot: snapshot.uuid,
            }),
            zeroes_from: None,
            is_view,
            ..OriginRecord::zeroes(fresh_uuid(), 0..size_bytes)
        };
        let purpose = Purpose::Reader(new.reader, origin.clone());
        let volume = self
            .pool
            .with_room(async || self.pool.create(request.clone(), purpose.clone()).await)
            .await?;
        let rest = async {
            self.pool.filling().create_map(&volume).await?;
            if new.reader == Reader::Clone {
                let needed_bytes = store
                    .size_for_clones(&owner.snapshots().look(|state| state.points()))
                    .await;
                self.earmark(owner.uuid(), &store.volume, needed_bytes).await.map_err(|error| match error {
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
                // The room that is kept counts, and is not checked again until the clone is filled.
                self.pool.tenants().check_requested_quota(
                    &*self.pool.settled().await?,
                    &request.name,
                    0,
                )?;
            }
            Ok::<_, PoolError>(())
        };
        if let Err(error) = rest.await {
            return self
                .pool
                .filling()
                .undo_creation(&volume)
                .await
                .and(Err(error));
        }
        self.pool.filling().start(&volume).await;
        Ok(volume)
    }
}
