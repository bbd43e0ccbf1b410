//! Transfers of images into volumes. The client parses the image, and sends only offsets and data. This module also sets the
//! flags `held` and `last_sent`, which keep the snapshots that backups need.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::data::Data;
use api::events::schedule::ScheduleEvent;
use api::events::{Event, Operator};
use api::failure::{Code, Failure, FailureKind};
use api::model::{
    ReceivedSnapshot, Snapshot, TRANSFER_BYTES, TRANSFER_PARTS, Transfer, TransferPart, Volume,
};
use api::protocol::Sink;
use api::size::HumanSize;
use uuid::Uuid;
use volume_manager::pool::{
    KeepSnapshot, NewSnapshot, PoolError, SnapshotError, TransferData, snapshots, transfers,
};

use super::SnapshotOps;
use crate::explain::explain;
use crate::lookup;
use crate::operations::volume::{Content, with_prefixes};
use crate::operations::{Operations, progress};

/// How long `TransferAbort` waits until the pool has undone the writes of the aborted transfer.
const UNDO_PATIENCE: Duration = Duration::from_secs(10);

api::handles! { Operations (self, operator, sink):
    TransferCreate { new } => {
        let (volume, id) = self.volumes.create_volume(with_prefixes(*new), Content::Transfer, operator)?;
        Ok(Transfer { volume: volume.name, id: id.unwrap_or_default().to_string() })
    },
    TransferIncrement { volume, base_uuid, snapshot, size_bytes } => self.snapshots.transfer_increment(volume, uuid(&base_uuid)?, snapshot, size_bytes, operator),
    TransferWrite { volume, id, parts } => self.snapshots.transfer_write(volume, uuid(&id)?, &parts, sink),
    TransferResume { volume, id, data_bytes, changed_bytes, changed_offsets } =>
        self.snapshots.transfer_resume(volume, uuid(&id)?, data_bytes, changed_bytes.zip(Some(changed_offsets))),
    TransferFlush { volume, id } => {
        let (_shared, pool, id) = (self.locks.shared()?, Arc::clone(&self.pool), uuid(&id)?);
        self.threads.run(move || async move { transfers::transfer_flush(&pool, &volume, id).await })?.map_err(|error| explain(&error))
    },
    TransferFinish { volume, id, snapshot } => self.snapshots.transfer_finish(volume, uuid(&id)?, snapshot, operator),
    TransferAbort { volume, id } => self.snapshots.transfer_abort(&volume, uuid(&id)?),
    SnapshotKeep { name, volumes, domain, held, last_sent, base } => {
        let volumes = self.snapshots.chosen_with(&name, volumes, domain)?;
        self.snapshots.snapshot_keep(&volumes, &name, KeepSnapshot { held, last_sent, base }, operator)
    },
}

pub(in crate::operations) fn uuid(text: &str) -> Result<Uuid, Failure> {
    text.parse()
        .map_err(|_| Failure::usage(format!("{text:?} is not a UUID")))
}

fn no_space(volume: &str, needed_bytes: Option<u64>) -> Failure {
    let figure = needed_bytes
        .map(|it| format!(", which needs {} for each copy", HumanSize(it)))
        .unwrap_or_default();
    Failure::refused(format!("there is no free space for the data of thin volume {volume}{figure}"))
        .with_code(Code::NoSpace)
        .advise("'ringfence pool space' shows what is full; add a device, or delete volumes or snapshots, and try again")
}

fn decode(part: &TransferPart, capacity_bytes: u64) -> Result<(u64, TransferData), Failure> {
    // Require aligned parts, because two concurrent writes into the same block of a device could undo each other.
    let is_last = part.offset_bytes.checked_add(part.length_bytes) == Some(capacity_bytes);
    if !part.offset_bytes.is_multiple_of(4096)
        || !is_last && !part.length_bytes.is_multiple_of(4096)
    {
        return Err(Failure::usage(format!(
            "the part at byte {} does not begin and end at multiples of 4096, or at the end of the volume",
            part.offset_bytes
        )));
    }
    let data = match &part.data {
        None => TransferData::Zeroes(part.length_bytes),
        Some(Data(bytes)) if bytes.len() as u64 != part.length_bytes => {
            return Err(Failure::usage(format!(
                "the data of the part at byte {} does not have its length",
                part.offset_bytes
            )));
        }
        Some(Data(bytes))
            if bytes
                .as_ptr()
                .addr()
                .is_multiple_of(block::IO_ALIGNMENT_BYTES) =>
        {
            TransferData::Data(bytes.clone())
        }
        Some(Data(bytes)) => {
            let mut aligned = block::aligned_buffer(bytes.len());
            aligned.copy_from_slice(bytes);
            TransferData::Data(aligned.freeze())
        }
    };
    Ok((part.offset_bytes, data))
}

impl SnapshotOps {
    fn snapshot_keep(
        &self,
        volumes: &[String],
        name: &str,
        keep: KeepSnapshot,
        operator: &Operator,
    ) -> Result<Vec<Snapshot>, Failure> {
        let _changing = self
            .locks
            .change_volumes(volumes.iter().map(String::as_str))?;
        let marks = |volume: &String| {
            let found = snapshots::get(&self.pool, volume, name).ok();
            found
                .map(|(_, it)| (it.held, it.last_sent))
                .unwrap_or_default()
        };
        let before: Vec<(bool, bool)> = volumes.iter().map(marks).collect();
        let (pool, names, snapshot) = (Arc::clone(&self.pool), volumes.to_vec(), name.to_owned());
        self.threads
            .run(move || async move { snapshots::keep(&pool, &names, &snapshot, &keep).await })?
            .map_err(|error| explain(&error))?;
        for (volume, (was_held, was_sent)) in volumes.iter().zip(before) {
            let (is_held, is_sent) = marks(volume);
            let (volume, snapshot, by) = (volume.clone(), name.to_owned(), operator.clone());
            let event = match (was_held, is_held) {
                (false, true) => ScheduleEvent::SnapshotHeld {
                    volume,
                    snapshot,
                    by,
                },
                (true, false) => ScheduleEvent::SnapshotReleased {
                    volume,
                    snapshot,
                    by,
                },
                (false, false) if was_sent && !is_sent => ScheduleEvent::SnapshotReleased {
                    volume,
                    snapshot,
                    by,
                },
                _ => continue,
            };
            self.audit.log().record(Event::Schedule(event));
        }
        volumes
            .iter()
            .map(|volume| self.snapshot_show(volume, name))
            .collect()
    }

    /// Refuses to delete a snapshot that is held. The caller must hold the change locks of the volumes.
    pub(super) fn check_not_held(&self, volumes: &[String], name: &str) -> Result<(), Failure> {
        let is_held = |volume: &&String| {
            snapshots::get(&self.pool, volume, name).is_ok_and(|(_, it)| it.held)
        };
        let held: Vec<&str> = volumes.iter().filter(is_held).map(String::as_str).collect();
        if held.is_empty() {
            return Ok(());
        }
        let held = format!("{}@{name}", held.join(","));
        Err(Failure::refused(format!("snapshot {held} is held"))
            .with_code(api::failure::Code::InUse)
            .advise(format!(
                "release it first: {}",
                advice::command!("snapshot release {}", held)
            )))
    }

    fn transfer_increment(
        &self,
        volume: String,
        base: Uuid,
        snapshot: String,
        size_bytes: u64,
        operator: &Operator,
    ) -> Result<Transfer, Failure> {
        let _changing = self.locks.change_volumes([&*volume])?;
        let found = lookup::volume(&self.pool, &volume)?;
        let _closed = self.close_unused(std::slice::from_ref(&found), "receive an image")?;
        let (pool, name, before) = (
            Arc::clone(&self.pool),
            volume.clone(),
            found.capacity_bytes(),
        );
        let begun = self.threads.run(move || async move {
            transfers::increment(&pool, &name, base, &snapshot, size_bytes).await
        })?;
        if found.capacity_bytes() != before {
            self.audit.log().record(Event::VolumeGrown {
                volume: volume.clone(),
                size_bytes: found.capacity_bytes(),
                by: operator.clone(),
            });
            self.serving.bring_in_line(&found)?;
        }
        Ok(Transfer {
            volume,
            id: begun.map_err(|error| explain(&error))?.to_string(),
        })
    }

    fn transfer_write(
        &self,
        volume: String,
        id: Uuid,
        parts: &[TransferPart],
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        let data_bytes = parts
            .iter()
            .filter(|part| part.data.is_some())
            .fold(0, |sum: u64, part| sum.saturating_add(part.length_bytes));
        if parts.len() > TRANSFER_PARTS || data_bytes > TRANSFER_BYTES {
            return Err(Failure::usage(format!(
                "a request can have at most {TRANSFER_PARTS} parts, with {TRANSFER_BYTES} bytes of data together"
            )));
        }
        // If the volume does not exist, use a capacity of 0 here. The write below then returns the proper error.
        let capacity_bytes = self
            .pool
            .volume(&volume)
            .map_or(0, |it| it.capacity_bytes());
        let writes = parts.iter().map(|part| decode(part, capacity_bytes));
        let writes = writes.collect::<Result<Vec<_>, _>>()?;
        // Only check that the pool is not being imported or exported, and release the lock at once. A write of a paused job would
        // otherwise block an export. An export waits for these writes in flight, as it does for a guest's writes.
        drop(self.locks.shared()?);
        let (pool, name) = (Arc::clone(&self.pool), volume.clone());
        let write = move |client_gone: progress::ClientGone| async move {
            transfers::write(&pool, &name, id, writes, client_gone).await
        };
        let job = || transfers::transfer_job(&self.pool, &*self.pool.volume(&volume).ok()?);
        let found = self.pool.volume(&volume).ok();
        let is_thin = found.as_ref().is_some_and(|it| it.record().thin.is_some());
        let repeats = found.is_some_and(|it| it.record().resume.transfer.is_some());
        progress::run_for_job(&self.threads.background, write, sink, &volume, job, repeats)?
            .map_err(|error| match error {
                PoolError::Device(error) if is_thin && error.is_full() => no_space(&volume, None),
                error => explain(&error),
            })
    }

    fn transfer_resume(
        &self,
        volume: String,
        first_id: Uuid,
        data_bytes: Option<u64>,
        changes: Option<(u64, Vec<u64>)>,
    ) -> Result<Transfer, Failure> {
        // Take the volume's change lock, to wait for an earlier `TransferFinish` request. That request may still be running,
        // although its client has disconnected and now tries to resume.
        let _changing = self.locks.change_volumes([&*volume])?;
        let (pool, name) = (Arc::clone(&self.pool), volume.clone());
        let resume = move || async move {
            let id = transfers::transfer_resume(&pool, &name, first_id).await?;
            if let Some(data_bytes) = data_bytes {
                transfers::admit(&pool, &name, first_id, data_bytes).await?;
            }
            if let Some((bytes, offsets)) = changes {
                transfers::admit_changes(&pool, &name, first_id, bytes, &offsets).await?;
            }
            Ok::<_, PoolError>(id)
        };
        match self.threads.run(resume)? {
            Ok(id) => Ok(Transfer {
                volume,
                id: id.to_string(),
            }),
            Err(PoolError::NoSpace { needed_bytes, .. }) => {
                Err(no_space(&volume, Some(needed_bytes)))
            }
            Err(error @ PoolError::Snapshot(SnapshotError::NoTransfer { .. })) => {
                Err(Failure::not_found(error.to_string()))
            }
            Err(error) => Err(match explain(&error) {
                // Tell the client to try again, because after a failover the volume's devices may not be back yet.
                failure if failure.kind == FailureKind::Failed => failure.with_code(Code::TryAgain),
                failure => failure,
            }),
        }
    }

    fn transfer_finish(
        &self,
        volume: String,
        id: Uuid,
        snapshot: Option<ReceivedSnapshot>,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let _changing = self.locks.change_volumes([&*volume])?;
        let new = match &snapshot {
            Some(it) => Some(NewSnapshot {
                name: it.name.clone(),
                reserve: false,
                time_ms: it.time.as_millisecond(),
                uuid: Some(uuid(&it.uuid)?),
            }),
            None => None,
        };
        let (pool, name) = (Arc::clone(&self.pool), volume.clone());
        self.threads
            .run(move || async move { transfers::finish(&pool, &name, id, new.as_ref()).await })?
            .map_err(|error| explain(&error))?;
        self.audit.log().record(Event::ImageReceived {
            volume: volume.clone(),
            snapshot: snapshot.map(|it| it.name),
            by: operator.clone(),
        });
        self.volumes
            .described(&lookup::volume(&self.pool, &volume)?)
    }

    fn transfer_abort(&self, volume: &str, id: Uuid) -> Result<(), Failure> {
        let (_changing, found) = (
            self.locks.change_volumes([volume])?,
            lookup::volume(&self.pool, volume)?,
        );
        transfers::abort(&self.pool, volume, id).map_err(|error| explain(&error))?;
        let deadline = Instant::now() + UNDO_PATIENCE;
        while self
            .pool
            .volume_with(found.uuid())
            .is_some_and(|now| now.is_restoring())
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(20));
        }
        self.serving.bring_in_line(&found).map(drop)
    }
}
