//! Transfers: a client writes an image to a volume whose data is not served meanwhile.
//!
//! The record says how to undo a transfer, and the keeper does so if it fails, is cancelled, or has a silent client. A crash or a
//! failover also ends it, unless the client has made it resumable. The record then names the transfer, and the next opening of
//! the volume waits for the client. That name is removed, durably, before anything is undone.
//!
//! | the image is | the record says | it is undone by |
//! | --- | --- | --- |
//! | complete | `incomplete` | deleting the volume |
//! | an increment | `restoring`, with the snapshot that it builds on | the ordinary rollback |

mod base;

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use bytes::Bytes;
use futures_lite::future::or;
use job_engine::{Job, Outcome, Permit, Settings, Stopped, in_background};
use uuid::Uuid;

use self::base::is_unchanged;
use super::{MAX_SNAPSHOTS, NewSnapshot, SnapshotError};
use crate::VolumeError;
use crate::pool::create::{Purpose, check_request};
use crate::pool::jobs::{JobName, settings_of, stored_job};
use crate::pool::keeper::PoolEvent;
use crate::pool::parts::Transfers;
use crate::pool::{CreateVolume, Feature, Pool, PoolError, check_name};
use pool_device::fresh_uuid::fresh_uuid;
use volume::activities::Transfer;
use volume::{Layer, Volume, Writer};

/// A transfer whose client is silent for this long is undone.
pub const TRANSFER_PATIENCE: Duration = Duration::from_secs(30);

/// What a transfer writes.
pub enum TransferData {
    /// These bytes.
    Data(Bytes),
    /// This many bytes of zeroes.
    Zeroes(u64),
}

/// The state of a volume's transfer, as the keeper's scan finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) enum TransferState {
    /// There is none. What an earlier one has written can be undone.
    None,
    /// It runs, or waits for its client.
    Running,
    /// It has ended, but the record still says that it can be resumed.
    Abandoned,
}

/// A request of a transfer. The transfer is not undone while one runs.
struct Request<'a, D: BlockDevice> {
    pool: &'a Pool<D>,
    volume: Arc<Volume<D>>,
}

impl<D: BlockDevice> Drop for Request<'_, D> {
    fn drop(&mut self) {
        let now = self.pool.clock.now();
        self.volume.transfer().change(|slot| {
            slot.iter_mut()
                .for_each(|it| (it.running, it.seen_at) = (it.running - 1, now))
        });
    }
}

impl<'a, D: BlockDevice> Request<'a, D> {
    /// Counts a request as running, if the transfer takes requests and `admits` this one.
    fn begin(
        pool: &'a Pool<D>,
        name: &str,
        admits: impl FnOnce(&mut Transfer) -> bool,
    ) -> Result<Self, SnapshotError> {
        let ended = || SnapshotError::NoTransfer {
            volume: name.into(),
        };
        let volume = pool.own_volume(name).map_err(|_| ended())?;
        pool.transfers().adopt_transfer(&volume);
        volume.transfer().change(|slot| {
            let transfer = slot.as_mut().filter(|it| !it.is_ending).ok_or_else(ended)?;
            admits(transfer)
                .then(|| transfer.running += 1)
                .ok_or_else(ended)
        })?;
        Ok(Self { pool, volume })
    }

    fn ended(&self) -> PoolError {
        let volume = self.volume.record().name.clone();
        SnapshotError::NoTransfer { volume }.into()
    }

    /// Lists a transfer that has begun as a job.
    fn announce(&self, id: Uuid) {
        let job =
            self.pool
                .register_job(&self.volume, id, JobName::Receive, Settings::default(), &[]);
        job.set_progress(0, self.volume.size_bytes());
        job.announce();
    }

    /// Has the transfer undone if `result` is an error.
    fn check<T>(&self, result: Result<T, VolumeError>) -> Result<T, PoolError> {
        if let Err(error) = &result {
            self.pool
                .transfers()
                .give_up_transfer(&self.volume, Outcome::Failed(error.to_string()));
        }
        Ok(result?)
    }

    /// Waits until the job may write `parts`. A transfer that cannot be resumed never waits in the queue, because its client may
    /// be an older one that gives up after some time.
    async fn permit(&self, job: &Job, parts: &[(u64, TransferData)]) -> Result<Permit, PoolError> {
        let deallocates = self.volume.deallocates() == Some(true);
        let cost = |(_, data): &(u64, TransferData)| match data {
            TransferData::Zeroes(_) if deallocates => 0,
            data => data.length_bytes().min(self.volume.size_bytes()),
        };
        let bytes = parts.iter().map(cost).fold(0, u64::saturating_add);
        let permit = match self.volume.record().resume.transfer.is_some() || job.settings().paused {
            true => job.permit(bytes).await,
            false => job.permit_unqueued(bytes).await,
        };
        permit.map_err(|_| self.ended())
    }

    async fn write(&self, offset_bytes: u64, data: TransferData) -> Result<(), VolumeError> {
        let layer = self.volume.snapshots();
        match data {
            TransferData::Data(data) => {
                layer
                    .write_sparse(offset_bytes, data, Writer::Patient)
                    .await
            }
            TransferData::Zeroes(0) => Ok(()),
            TransferData::Zeroes(length_bytes) => {
                layer
                    .deallocate(offset_bytes, length_bytes, Writer::Patient)
                    .await
            }
        }
    }
}

impl TransferData {
    fn length_bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Zeroes(length_bytes) => *length_bytes,
        }
    }
}

impl<D: BlockDevice> Transfers<'_, D> {
    /// Its first request, which begins it, is running.
    fn new_transfer(self) -> Transfer {
        let id = fresh_uuid();
        Transfer {
            id,
            job: id,
            seen_at: self.pool.clock.now(),
            running: 1,
            is_ending: false,
            has_failed: false,
        }
    }

    /// Creates a volume for a complete image. Returns it, and the ID of the transfer that is to fill it.
    ///
    /// # Errors
    /// [`PoolError`]. There is no such volume then.
    pub async fn create(self, request: CreateVolume) -> Result<(Arc<Volume<D>>, Uuid), PoolError> {
        self.pool.require(Feature::Imports, "volumes from images")?;
        check_request(&request)?;

        let transfer = self.new_transfer();
        let (volume, _) = self
            .pool
            .filling()
            .create_for(request, Purpose::Import(transfer))
            .await?;
        Request {
            pool: self.pool,
            volume: volume.clone(),
        }
        .announce(transfer.id);
        Ok((volume, transfer.id))
    }

    /// Begins to receive an increment that builds on the snapshot `base` and will become the snapshot `name`. A volume that is
    /// smaller than `size_bytes` grows, which is not undone. The caller has made sure that no initiator uses the volume.
    ///
    /// # Errors
    /// [`PoolError`], also if the volume does not have the data of `base`.
    pub async fn increment(
        self,
        volume: &str,
        base: Uuid,
        name: &str,
        size_bytes: u64,
    ) -> Result<Uuid, PoolError> {
        check_name("snapshot", name)?;
        let change = self
            .pool
            .snapshots()
            .change_snapshots(&[volume.to_owned()])
            .await?;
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
        self.pool
            .snapshots()
            .hold_writes(std::slice::from_ref(&subject))
            .await?;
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
            self.pool.grow(&volume, size_bytes).await?;
        }
        let transfer = self.new_transfer();
        found.transfer().change(|slot| *slot = Some(transfer));
        let request = Request {
            pool: self.pool,
            volume: found.clone(),
        };
        let begun = self
            .pool
            .change_settings(found, |record| {
                record.set_restoring(Some(base.uuid));
                Ok(())
            })
            .await;
        if begun.is_err() {
            // The commit may have happened all the same. The keeper would then undo what clients write.
            self.pool.known_record(found).await;
            found.transfer().change(|slot| *slot = None);
        }
        begun?;
        request.announce(transfer.id);
        Ok(transfer.id)
    }

    /// Lets a transfer survive a restart or a failover, or continues it after one. `first_id` is the ID that it began with.
    /// Returns the ID for the further requests. The client must repeat every write that no
    /// [flush](crate::pool::parts::Transfers::transfer_flush) has covered.
    ///
    /// # Errors
    /// [`SnapshotError::NoTransfer`] if it is finished or undone. After any other error, the transfer is as it was.
    pub async fn transfer_resume(self, volume: &str, first_id: Uuid) -> Result<Uuid, PoolError> {
        let request = Request::begin(self.pool, volume, |it| it.job == first_id)?;
        let found = &request.volume;
        found.check_served()?;
        if found.record().resume.transfer.is_none() {
            self.pool
                .require(Feature::ResumableTransfers, "transfers that resume")?;
            let job = self.transfer_job(found).ok_or_else(|| request.ended())?;
            let stored = self.pool.change_settings(found, |record| {
                if !record.incomplete && record.restoring.is_none() {
                    return Err(request.ended());
                }
                record.resume.transfer = Some(stored_job(&job));
                Ok(())
            });
            // The commit may have happened all the same. Nothing may be undone until that is known.
            if let Err(error) = stored.await
                && self
                    .pool
                    .known_record(found)
                    .await
                    .resume
                    .transfer
                    .is_none()
            {
                return Err(error);
            }
        }
        let id = fresh_uuid();
        found
            .transfer()
            .change(|slot| slot.iter_mut().for_each(|it| it.id = id));
        Ok(id)
    }

    /// The job of the transfer that a volume receives.
    pub fn transfer_job(self, volume: &Volume<D>) -> Option<Job> {
        self.pool.engine.job(volume.transfer().get()?.job)
    }

    /// Writes parts of the image, each at its offset. Without parts, it only shows that the client is there. It waits while the
    /// job is paused or queued, unless `client_gone` is ready. After a failed write the transfer is undone.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn write(
        self,
        volume: &str,
        id: Uuid,
        parts: Vec<(u64, TransferData)>,
        client_gone: impl Future<Output = ()>,
    ) -> Result<(), PoolError> {
        let request = Request::begin(self.pool, volume, |it| it.id == id)?;
        let ends = parts
            .iter()
            .map(|(offset_bytes, data)| offset_bytes.saturating_add(data.length_bytes()));
        let Some(end) = ends.max() else {
            return Ok(());
        };
        let job = self
            .transfer_job(&request.volume)
            .ok_or_else(|| request.ended())?;
        let (listed_bytes, size_bytes) = (
            || job.status().map_or(0, |it| it.done_bytes),
            request.volume.size_bytes(),
        );
        // After a restart, the first write shows where the client continues.
        if listed_bytes() == 0 {
            job.set_progress(parts[0].0.min(size_bytes), size_bytes);
        }
        let withdrawn = async {
            client_gone.await;
            Err(request.ended())
        };
        let _permit = or(request.permit(&job, &parts), withdrawn).await?;
        let writes = parts
            .into_iter()
            .map(|(offset_bytes, data)| boxed(request.write(offset_bytes, data)));
        request.check(
            in_background(join_all(writes))
                .await
                .into_iter()
                .collect::<Result<(), _>>(),
        )?;
        job.set_progress(listed_bytes().max(end).min(size_bytes), size_bytes);
        Ok(())
    }

    /// Makes the writes durable that have ended. After an error the transfer is undone.
    ///
    /// # Errors
    /// [`PoolError`]. An ID from before a restart is refused, because its writes may be lost.
    pub async fn transfer_flush(self, volume: &str, id: Uuid) -> Result<(), PoolError> {
        let request = Request::begin(self.pool, volume, |it| it.id == id)?;
        let _busy = self.transfer_job(&request.volume).map(|job| job.hold());
        request.check(in_background(request.volume.flush()).await)
    }

    /// Ends a transfer whose image has arrived whole, and serves the volume's data. The same commit takes the `snapshot`.
    ///
    /// # Errors
    /// [`PoolError`]. The transfer is undone then.
    pub async fn finish(
        self,
        volume: &str,
        id: Uuid,
        snapshot: Option<&NewSnapshot>,
    ) -> Result<(), PoolError> {
        let request = Request::begin(self.pool, volume, |it| {
            it.is_ending = it.id == id;
            it.is_ending
        })?;
        let (found, transfer) = (&request.volume, request.volume.transfer());
        loop {
            let changed = transfer.next_change();
            if transfer.get().is_none_or(|it| it.running == 1) {
                break;
            }
            changed.await;
        }
        let change = self
            .pool
            .snapshots()
            .change_snapshots(&[volume.to_owned()])
            .await?;
        // An earlier write may have failed meanwhile, or the volume may have been opened again.
        let job = self.transfer_job(found).filter(|job| job.check().is_ok());
        let Some(job) = job.filter(|_| {
            Arc::ptr_eq(&change.volumes[0], found)
                && transfer.get().is_some_and(|it| !it.has_failed)
        }) else {
            return Err(request.ended());
        };
        found.flush().await?;
        match snapshot {
            Some(new) => {
                self.pool
                    .snapshots()
                    .take_snapshots(&self.pool.snapshots().prepare(&change, new).await?, new)
                    .await?
            }
            None => {
                let finished = self
                    .pool
                    .change_settings(found, |record| {
                        record.incomplete = false;
                        record.set_restoring(None);
                        Ok(())
                    })
                    .await;
                // The commit may have happened all the same, and must not be undone then.
                if finished.is_err() {
                    let record = self.pool.known_record(found).await;
                    if record.incomplete || record.restoring.is_some() {
                        return finished;
                    }
                }
            }
        }
        job.end(Outcome::Done);
        transfer.change(|slot| *slot = None);
        Ok(())
    }

    /// Has the keeper undo a transfer. `id` is its first ID or its present one.
    ///
    /// # Errors
    /// [`SnapshotError::NoTransfer`].
    pub fn abort(self, volume: &str, id: Uuid) -> Result<(), PoolError> {
        let found = self.pool.own_volume(volume)?;
        self.adopt_transfer(&found);
        // It may be ending already, after a request that has failed.
        if found
            .transfer()
            .get()
            .is_some_and(|it| [it.id, it.job].contains(&id))
        {
            self.give_up_transfer(&found, Outcome::Cancelled);
        } else if found.is_receiving() || !found.is_restoring() {
            return Err(SnapshotError::NoTransfer {
                volume: volume.into(),
            }
            .into());
        }
        Ok(())
    }

    /// The transfer takes no more requests, and those that wait for a permit fail. The keeper undoes it.
    fn give_up_transfer(self, volume: &Volume<D>, outcome: Outcome) {
        volume.transfer().change(|slot| {
            slot.iter_mut()
                .for_each(|it| (it.is_ending, it.has_failed) = (true, true))
        });
        // When the pool closes, the job has not ended: it may be resumed.
        if let Some(job) = self
            .transfer_job(volume)
            .filter(|job| job.check() != Err(Stopped::Ended))
        {
            job.end(outcome);
        }
        volume.mark_changed();
        self.pool.keeper.wake();
    }

    /// Begins to wait for the client of a transfer that the record has from before this opening of the volume.
    fn adopt_transfer(self, volume: &Arc<Volume<D>>) {
        if volume.transfer().get().is_some() {
            return;
        }
        volume.transfer().change(|slot| {
            // Read under the lock: a transfer that ends changes the record first.
            if let Some(stored) = volume.record().resume.transfer.filter(|_| slot.is_none()) {
                // No client knows this ID, so every request fails until the client has resumed.
                *slot = Some(Transfer {
                    job: stored.uuid,
                    running: 0,
                    ..self.new_transfer()
                });
                let job = self.pool.register_job(
                    volume,
                    stored.uuid,
                    JobName::Receive,
                    settings_of(&stored),
                    &[],
                );
                job.set_progress(0, volume.size_bytes());
            }
        });
    }

    /// Ends a volume's transfer if it was cancelled, has failed, or has a silent client.
    pub(in crate::pool) fn watch(self, volume: &Arc<Volume<D>>, now: Duration) -> TransferState {
        self.adopt_transfer(volume);
        let end_jobs = |reason: &str| {
            let jobs = self.pool.engine.jobs_of(volume.uuid()).into_iter();
            jobs.filter(|job| job.kind() == JobName::Receive)
                .for_each(|job| match job.check() {
                    Err(Stopped::Cancelled) => job.end(Outcome::Cancelled),
                    _ => job.end(Outcome::Failed(reason.to_owned())),
                });
        };
        let is_cancelled = self
            .transfer_job(volume)
            .is_some_and(|job| job.check() == Err(Stopped::Cancelled));
        let (state, reason) = volume.transfer().change(|slot| {
            let Some(transfer) = slot else {
                return (TransferState::None, "the volume was opened again");
            };
            let is_silent = now >= transfer.seen_at + TRANSFER_PATIENCE;
            if transfer.running > 0 || !(transfer.is_ending || is_silent || is_cancelled) {
                transfer.has_failed |= is_cancelled && !transfer.is_ending;
                transfer.is_ending |= is_cancelled;
                return (TransferState::Running, "");
            }
            let reason = if transfer.is_ending {
                "the transfer could not be finished"
            } else {
                "its client has fallen silent"
            };
            (transfer.is_ending, transfer.has_failed) = (true, true);
            if volume.record().resume.transfer.is_some() {
                return (TransferState::Abandoned, reason);
            }
            *slot = None;
            (TransferState::None, reason)
        });
        if state != TransferState::Running {
            end_jobs(reason);
        }
        state
    }

    /// Registers the job of a client that reads a snapshot of `volume`.
    pub fn register_send(self, volume: &Arc<Volume<D>>) -> Job {
        self.pool.register_job(
            volume,
            fresh_uuid(),
            JobName::Send,
            Settings::default(),
            &[],
        )
    }

    /// Deletes a volume whose transfer has ended early.
    pub(in crate::pool) async fn delete_incomplete(
        self,
        volume: &Volume<D>,
    ) -> Result<(), PoolError> {
        let _turn = self
            .pool
            .keeper
            .snapshots_change(volume.uuid())
            .lock_arc()
            .await;
        // The commit that completes it may have happened although it failed.
        let record = self
            .pool
            .settled()
            .await?
            .config()?
            .volumes
            .get(&volume.uuid())
            .cloned();
        if let Some(record) = record.filter(|record| record.incomplete) {
            self.pool.delete(record.uuid, &record.name).await?;
            self.pool.keeper.record_event(PoolEvent::ImportUndone {
                volume: record.name,
            });
        }
        Ok(())
    }
}
