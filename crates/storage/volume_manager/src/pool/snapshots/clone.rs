//! Creating clones and views. The keeper reads their snapshot for them, and fills the clones.

use std::sync::Arc;

use block::BlockDevice;

use super::{SnapshotError, named};
use crate::pool::create::{Purpose, check_request};
use crate::pool::jobs::JobName;
use crate::pool::keeper::PoolEvent;
use crate::pool::volumes::{SIZE_UNIT_BYTES, check_size, padding_of};
use crate::pool::{CreateVolume, Feature, LayoutRequest, Pool, PoolError};
use pool_config::{OriginRecord, Plex, Reader, Source, StoreKind};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::HumanSize;
use volume::{SnapshotReadError, Volume, bit_sectors};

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

/// How a view, or a clone that is not filled, is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginStatus {
    /// The names of the volume and of its snapshot. `None` if the snapshot was deleted by force.
    pub source: Option<(String, String)>,
    /// How much of a clone is filled.
    pub filled_bytes: u64,
    /// Why its data, or the unfilled part of it, cannot be read.
    pub trouble: Option<String>,
}

impl<D: BlockDevice> Pool<D> {
    /// Creates a clone or a view of a snapshot, which can be used at once. The keeper must be running. A size of 0 stands for the
    /// snapshot's, and the block size is that of its volume.
    ///
    /// # Errors
    /// [`PoolError`]. There is no such volume then.
    pub async fn volume_clone(
        &self,
        mut request: CreateVolume,
        new: &NewClone,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        self.require(Feature::Clones, "clones and views")?;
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
            uuid: fresh_uuid(),
            source: Some(Source {
                volume: owner.uuid(),
                snapshot: snapshot.uuid,
            }),
            size_bytes,
            is_view,
            has_map: false,
            went_back: false,
            paused: false,
            rate_bytes_per_second: None,
        };
        let purpose = Purpose::Reader(new.reader, origin.clone());
        let volume = self
            .with_room(async || self.create(request.clone(), purpose.clone()).await)
            .await?;
        let rest = async {
            self.create_map(&volume).await?;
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
                self.check_wish(&*self.settled().await?, &request.name, 0)?;
            }
            Ok::<_, PoolError>(())
        };
        if let Err(error) = rest.await {
            let _turn = self.keeper.snapshots_change(volume.uuid()).lock_arc().await;
            let deleted = self.delete(volume.uuid(), &request.name).await;
            volume.origin().set_creating(false);
            return deleted.and(Err(error));
        }
        if let Some(job) = self.clone_job(&self.snapshot().await.records, &volume) {
            self.keeper.tell(PoolEvent::JobStarted {
                volume: job.volume,
                id: job.id,
                job: JobName::Clone,
                device: None,
                to: job.to,
            });
        }
        volume.origin().set_creating(false);
        self.keeper.wake();
        Ok(volume)
    }

    /// Creates and formats the map of a clone, unless it has one. A crash may have come at any step.
    pub(in crate::pool) async fn create_map(
        &self,
        clone: &Arc<Volume<D>>,
    ) -> Result<(), PoolError> {
        let _turn = self.keeper.snapshots_change(clone.uuid()).lock_arc().await;
        let record = self
            .settled()
            .await?
            .config()?
            .volumes
            .get(&clone.uuid())
            .cloned();
        let Some(origin) = record
            .as_ref()
            .and_then(|record| record.filling())
            .filter(|origin| !origin.has_map)
        else {
            return Ok(());
        };
        if let Some(unformatted) = self.store_of(clone, StoreKind::Clone) {
            self.delete(unformatted.uuid(), &unformatted.record().name)
                .await?;
        }
        let chunk_bytes = self.store_sizes.lock().chunk_bytes;
        let chunks =
            u32::try_from(origin.size_bytes.div_ceil(chunk_bytes.into())).unwrap_or(u32::MAX);
        let map = self
            .create_store(
                clone,
                StoreKind::Clone,
                chunk_bytes,
                &[bit_sectors::bytes_for(chunks)],
            )
            .await?;
        map.format_bits(chunks).await?;
        self.change_settings(clone, |record| {
            record
                .origin
                .iter_mut()
                .for_each(|origin| origin.has_map = true);
            Ok(())
        })
        .await
    }

    /// Why a volume cannot be read, if no copy of it has all of its devices.
    fn outage(&self, volume: &Volume<D>) -> Option<String> {
        let record = volume.record();
        let is_online = |plex: &Plex| {
            plex.extents().all(|extent| {
                self.handle_of(extent.device)
                    .is_some_and(|device| device.is_online())
            })
        };
        let has_copy = record
            .plexes
            .iter()
            .any(|plex| plex.is_attached() && is_online(plex));
        let why = volume.fault().or_else(|| {
            (!has_copy).then(|| "a device of its last copy is out of use".to_owned())
        })?;
        Some(format!("volume {} cannot be read: {why}", record.name))
    }

    /// How a view, or a clone that is not filled, is doing. `None` for any other volume. It waits for nothing.
    pub fn origin_status(&self, volume: &Volume<D>) -> Option<OriginStatus> {
        let origin = volume.record().origin.clone()?;
        let (filled, stall) = (volume.origin().filled(), volume.origin().stall());
        let missing_bytes = filled.map_or(origin.size_bytes, |filled| {
            filled.missing_count() * filled.chunk_bytes
        });
        let mut status = OriginStatus {
            source: None,
            filled_bytes: origin.size_bytes.saturating_sub(missing_bytes),
            trouble: stall,
        };
        if let Some((owner, source)) = origin
            .source
            .and_then(|source| Some((self.volume_with(source.volume)?, source)))
        {
            let record = owner.record();
            let snapshot = record.snapshot_with(source.snapshot);
            let loss = snapshot
                .and_then(|it| it.state.loss())
                .map(|why| SnapshotReadError::Lost(why).to_string());
            let fault = self
                .outage(&owner)
                .or_else(|| self.outage(&*self.store_of(&owner, StoreKind::Snapshots)?));
            let trouble = owner
                .snapshots()
                .look(|state| state.trouble.clone())
                .map(|why| SnapshotReadError::Unavailable(why).to_string());
            status.trouble = loss.or(fault).or(trouble).or(status.trouble);
            status.source = snapshot.map(|snapshot| (record.name.clone(), snapshot.name.clone()));
        }
        Some(status)
    }
}
