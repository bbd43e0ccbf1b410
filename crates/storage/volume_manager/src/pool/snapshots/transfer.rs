//! Transfers: a client writes an image to a volume whose data is not served meanwhile.
//!
//! The record says how to undo a transfer, and only memory says that one is running. So whatever ends it early, the keeper undoes
//! it: a crash, a failover, a client that gives up, or one that falls silent.
//!
//! | the image is | the record says | it is undone by |
//! | --- | --- | --- |
//! | complete | `incomplete` | deleting the volume |
//! | an increment | `restoring`, with the snapshot that it builds on | the ordinary rollback |

use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use uuid::Uuid;

use super::{MAX_SNAPSHOTS, NewSnapshot, SnapshotError};
use crate::pool::create::{Purpose, check_request};
use crate::pool::keeper::PoolEvent;
use crate::pool::{CreateVolume, Feature, Pool, PoolError, check_name};
use pool_config::SnapshotRecord;
use pool_device::fresh_uuid::fresh_uuid;
use volume::activities::Transfer;
use volume::{Layer, SnapshotReadError, Volume, Writer};

/// A transfer whose client is silent for this long is undone.
pub const TRANSFER_PATIENCE: Duration = Duration::from_secs(30);
/// How much is compared at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// What a transfer writes.
pub enum TransferData {
    /// These bytes.
    Data(Bytes),
    /// So many zeroes. None at all only shows that the client is there.
    Zeroes(u64),
}

/// A request of a transfer. The transfer is not undone while one runs.
struct Request<'a, D: BlockDevice>(&'a Pool<D>, Arc<Volume<D>>);

impl<D: BlockDevice> Drop for Request<'_, D> {
    fn drop(&mut self) {
        let now = self.0.clock.now();
        self.1.transfer().change(|slot| {
            slot.iter_mut()
                .for_each(|it| (it.running, it.seen_at) = (it.running - 1, now))
        });
    }
}

/// Whether the volume has the data of a snapshot. It reads only what was written since, which an undone transfer or a rollback
/// may have restored.
async fn is_unchanged<D: BlockDevice>(
    volume: &Volume<D>,
    base: &SnapshotRecord,
) -> Result<bool, SnapshotReadError> {
    let mut at = 0;
    while let ranges @ [.., last] = &volume.snapshot_changes(base.uuid, None, at, 256).await?[..] {
        for range in ranges {
            let mut start = range.start;
            while start < range.end {
                let hole = match start < base.size_bytes {
                    true => None,
                    false => Some(volume.allocation(start, range.end - start).await?)
                        .filter(|run| !run.allocated),
                };
                if let Some(hole) = hole {
                    start += hole.length_bytes;
                    continue;
                }
                let length = PIECE_BYTES.min(range.end - start);
                let (read, now) = volume
                    .read_data(start, aligned_buffer(length as usize))
                    .await;
                read?;
                let (within, beyond) =
                    now.split_at(base.size_bytes.saturating_sub(start).min(length) as usize);
                if !block::is_zero(beyond)
                    || !within.is_empty()
                        && volume.read_snapshot(base.uuid, start, within.len()).await? != within
                {
                    return Ok(false);
                }
                start += length;
            }
        }
        at = last.end;
    }
    Ok(true)
}

impl<D: BlockDevice> Pool<D> {
    /// Its first request, which begins it, is running.
    fn new_transfer(&self) -> Transfer {
        Transfer {
            id: fresh_uuid(),
            seen_at: self.clock.now(),
            running: 1,
            is_ending: false,
            has_failed: false,
        }
    }

    /// Creates a volume for a complete image. Returns it, and the ID of the transfer that is to fill it.
    ///
    /// # Errors
    /// [`PoolError`]. There is no such volume then.
    pub async fn transfer_create(
        &self,
        request: CreateVolume,
    ) -> Result<(Arc<Volume<D>>, Uuid), PoolError> {
        self.require(Feature::Imports, "volumes from images")?;
        check_request(&request)?;

        let transfer = self.new_transfer();
        let volume = self
            .with_room(async || {
                self.create(request.clone(), Purpose::Import(transfer))
                    .await
            })
            .await?;
        drop(Request(self, volume.clone()));
        Ok((volume, transfer.id))
    }

    /// Begins to receive an increment that builds on the snapshot `base` and will become the snapshot `name`. A volume that is
    /// smaller than `size_bytes` grows, which is not undone. The caller has made sure that no initiator uses the volume.
    ///
    /// # Errors
    /// [`PoolError`], also if the volume does not have the data of `base`.
    pub async fn transfer_increment(
        &self,
        volume: &str,
        base: Uuid,
        name: &str,
        size_bytes: u64,
    ) -> Result<Uuid, PoolError> {
        check_name("snapshot", name)?;
        let change = self.change_snapshots(&[volume.to_owned()]).await?;
        change.check_no_transfer()?;
        let (found, volume) = (&change.volumes[0], volume.to_owned());
        let record = found.record();
        let refusal = match record.snapshot_with(base) {
            _ if record.restoring.is_some() => Err(SnapshotError::RollingBack {
                volume: volume.clone(),
            }),
            _ if record.snapshot(name).is_some() => Err(SnapshotError::NameTaken {
                volume: volume.clone(),
                name: name.into(),
            }),
            _ if record.snapshots.len() >= MAX_SNAPSHOTS => Err(SnapshotError::TooMany {
                volume: volume.clone(),
            }),
            known => known.ok_or_else(|| SnapshotError::NoBase {
                volume: volume.clone(),
                base,
            }),
        };
        let base = refusal?;
        // Clients are refused from here on, so that none writes between the comparison and the commit.
        let _closed = found.close_data()?;
        let subject = super::create::Subject::of(found);
        self.hold_writes(std::slice::from_ref(&subject)).await?;
        found.release_writes();
        if !is_unchanged(found, base)
            .await
            .map_err(|source| SnapshotError::Unreadable {
                volume: volume.clone(),
                source,
            })?
        {
            return Err(SnapshotError::BaseChanged {
                volume,
                base: base.name.clone(),
            }
            .into());
        }
        if size_bytes > record.capacity_bytes() {
            self.grow(&volume, size_bytes).await?;
        }
        let transfer = self.new_transfer();
        found.transfer().change(|slot| *slot = Some(transfer));
        let request = Request(self, found.clone());
        let begun = self
            .change_settings(found, |record| {
                record.restoring = Some(base.uuid);
                Ok(())
            })
            .await;
        if begun.is_err() {
            // The commit may have happened all the same. The keeper would then undo what clients write.
            self.known_record(found).await;
            found.transfer().change(|slot| *slot = None);
        }
        drop(request);
        begun.map(|()| transfer.id)
    }

    /// Counts a request as running. After the `last` one the transfer takes no other.
    fn request(&self, volume: &str, id: Uuid, is_last: bool) -> Result<Request<'_, D>, PoolError> {
        let ended = || SnapshotError::NoTransfer {
            volume: volume.into(),
        };
        let found = self.own_volume(volume).map_err(|_| ended())?;
        found.transfer().change(|slot| {
            let transfer = slot
                .as_mut()
                .filter(|it| it.id == id && !it.is_ending)
                .ok_or_else(ended)?;
            (transfer.running, transfer.is_ending) = (transfer.running + 1, is_last);
            Ok::<_, SnapshotError>(())
        })?;
        Ok(Request(self, found))
    }

    /// Writes a part of the image. After an error the transfer is undone.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn transfer_write(
        &self,
        volume: &str,
        id: Uuid,
        offset_bytes: u64,
        data: TransferData,
    ) -> Result<(), PoolError> {
        let request = self.request(volume, id, false)?;
        let (layer, writer) = (request.1.snapshots(), Writer::Patient);
        let written = match data {
            TransferData::Data(data) => layer.write_sparse(offset_bytes, data, writer).await,
            TransferData::Zeroes(0) => Ok(()),
            TransferData::Zeroes(length_bytes) => {
                layer.deallocate(offset_bytes, length_bytes, writer).await
            }
        };
        if written.is_err() {
            request.1.transfer().change(|slot| {
                slot.iter_mut()
                    .for_each(|it| (it.is_ending, it.has_failed) = (true, true))
            });
        }
        Ok(written?)
    }

    /// Ends a transfer whose image has arrived whole, and serves the volume's data. The same commit takes the `snapshot`.
    ///
    /// # Errors
    /// [`PoolError`]. The transfer is undone then.
    pub async fn transfer_finish(
        &self,
        volume: &str,
        id: Uuid,
        snapshot: Option<&NewSnapshot>,
    ) -> Result<(), PoolError> {
        let request = self.request(volume, id, true)?;
        let (found, transfer) = (&request.1, request.1.transfer());
        loop {
            let progress = transfer.next_change();
            if transfer.get().is_none_or(|it| it.running == 1) {
                break;
            }
            progress.await;
        }
        let change = self.change_snapshots(&[volume.to_owned()]).await?;
        // An earlier write may have failed meanwhile, or the volume may have been opened again.
        if !Arc::ptr_eq(&change.volumes[0], found) || transfer.get().is_none_or(|it| it.has_failed)
        {
            return Err(SnapshotError::NoTransfer {
                volume: volume.into(),
            }
            .into());
        }
        found.flush().await?;
        match snapshot {
            Some(new) => {
                self.take_snapshots(&self.prepare(&change, new).await?, new)
                    .await?
            }
            None => {
                let finished = self
                    .change_settings(found, |record| {
                        (record.incomplete, record.restoring) = (false, None);
                        Ok(())
                    })
                    .await;
                // The commit may have happened all the same, and must not be undone then.
                if finished.is_err() {
                    let record = self.known_record(found).await;
                    if record.incomplete || record.restoring.is_some() {
                        return finished;
                    }
                }
            }
        }
        transfer.change(|slot| *slot = None);
        Ok(())
    }

    /// Has the keeper undo a transfer.
    ///
    /// # Errors
    /// [`SnapshotError::NoTransfer`].
    pub fn transfer_abort(&self, volume: &str, id: Uuid) -> Result<(), PoolError> {
        let found = self.own_volume(volume)?;
        // It may be ending already, after a request that has failed.
        let is_known = found.transfer().change(|slot| {
            let transfer = slot.as_mut().filter(|it| it.id == id);
            transfer
                .map(|it| (it.is_ending, it.has_failed) = (true, true))
                .is_some()
        });
        if !is_known && (found.is_receiving() || !found.is_restoring()) {
            return Err(SnapshotError::NoTransfer {
                volume: volume.into(),
            }
            .into());
        }
        found.mark_changed();
        self.keeper.wake();
        Ok(())
    }

    /// Ends a volume's transfer if its client has given up or is silent. Returns whether one is still running.
    pub(in crate::pool) fn watch_transfer(&self, volume: &Volume<D>, now: Duration) -> bool {
        let is_over = |it: &Transfer| {
            it.running == 0 && (it.is_ending || now >= it.seen_at + TRANSFER_PATIENCE)
        };
        match volume.transfer().get() {
            Some(transfer) if is_over(&transfer) => volume.transfer().change(|slot| {
                slot.take_if(|it| is_over(it));
                slot.is_some()
            }),
            transfer => transfer.is_some(),
        }
    }

    /// Deletes a volume whose transfer has ended early.
    pub(in crate::pool) async fn delete_incomplete(
        &self,
        volume: &Volume<D>,
    ) -> Result<(), PoolError> {
        let _turn = self.keeper.snapshots_change(volume.uuid()).lock_arc().await;
        // The commit that completes it may have happened although it failed.
        let record = self
            .settled()
            .await?
            .config()?
            .volumes
            .get(&volume.uuid())
            .cloned();
        if let Some(record) = record.filter(|record| record.incomplete) {
            self.delete(record.uuid, &record.name).await?;
            self.keeper.tell(PoolEvent::ImportUndone {
                volume: record.name,
            });
        }
        Ok(())
    }
}
