//! Serves the requests that read the data of snapshots. All reads of one `snapshot send` command, a *send*, are shown and
//! controlled as one job.
//!
//! Each read request carries the client's progress. So the daemon stores nothing about a send, and after a restart the first read
//! creates the job again.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::data::Data;
use api::failure::{Code, Failure};
use api::model::{SNAPSHOT_READ_BYTES, SendProgress, SnapshotData};
use api::protocol::Sink;
use futures_lite::future::or;
use parking_lot::Mutex;
use uuid::Uuid;
use volume_manager::job_engine::{Job, Outcome, Stopped, in_background};
use volume_manager::pool::{TRANSFER_PATIENCE, transfers};
use volume_manager::volume::SnapshotReadError;
use volume_manager::volume::damage::Salvaged;
use volume_manager::{DamagedRange, VolumeError};

use super::transfer::uuid;
use super::{SnapshotOps, unreadable};
use crate::operations::{Operations, progress};

/// How many sends of one volume run at a time.
const SENDS_MAX: usize = 64;
/// How long a cancelled send is remembered. During this time its client's reads fail, instead of creating the job again.
const CANCELLED_FOR: Duration = Duration::from_secs(600);
/// How long a failed send is remembered.
const FAILED_FOR: Duration = Duration::from_secs(5);

/// The state of one `snapshot send` command. Each of its reads in flight holds a reference to this state.
struct Sending {
    job: Job,
    was_used: AtomicBool,
    is_cancelled: AtomicBool,
    /// Why the snapshot cannot be read. The other reads of the send get the same answer.
    failed: OnceLock<Failure>,
}

/// The volume of a send, and the ID that its client has chosen.
type Key = (Uuid, Uuid);

/// The sends that are running.
#[derive(Clone, Default)]
pub(super) struct Sends(Arc<Mutex<BTreeMap<Key, Arc<Sending>>>>);

impl Sends {
    /// Returns the send with this key. If there is none, creates it with the job that `register` returns, and
    /// [watches](Sends::watch) it on `reactor`.
    fn find(
        &self,
        key: Key,
        reactor: &reactor::Handle,
        register: impl FnOnce() -> Job,
    ) -> Result<Arc<Sending>, Failure> {
        let mut all = self.0.lock();
        if let Some(send) = all.get(&key) {
            send.was_used.store(true, Relaxed);
            return Ok(Arc::clone(send));
        }
        if all
            .range((key.0, Uuid::nil())..=(key.0, Uuid::max()))
            .count()
            >= SENDS_MAX
        {
            return Err(Failure::refused(format!(
                "{SENDS_MAX} snapshots of this volume are being sent already"
            ))
            .with_code(Code::TryAgain)
            .advise("try again when one has ended"));
        }
        let send = Arc::new(Sending {
            job: register(),
            was_used: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            failed: OnceLock::new(),
        });
        all.insert(key, Arc::clone(&send));
        let (this, watched) = (self.clone(), Arc::clone(&send));
        drop(reactor.spawn(move || async move { this.watch(key, watched).await }));
        Ok(send)
    }

    /// Waits until the job of a send ends or its client stops reading, and then removes the send. No event is logged if the
    /// client has stopped reading, because it may only be blocked on writing its output, and may continue later.
    async fn watch(&self, key: Key, send: Arc<Sending>) {
        let silent = async {
            // More than two references mean that a read is in flight. The map and this task hold the other two.
            while send.was_used.swap(false, Relaxed) || Arc::strong_count(&send) > 2 {
                reactor::sleep(TRANSFER_PATIENCE).await;
            }
            Stopped::Ended
        };
        send.was_used.store(true, Relaxed);
        if or(send.job.stopped(), silent).await == Stopped::Cancelled {
            send.is_cancelled.store(true, Relaxed);
            send.job.end(Outcome::Cancelled);
            reactor::sleep(CANCELLED_FOR).await;
        } else if send.failed.get().is_some() {
            // Keep the failed send for a while, so that a read that arrives late does not create the job again.
            reactor::sleep(FAILED_FOR).await;
        }
        send.job.leave();
        self.0.lock().remove(&key);
    }
}

impl Sending {
    /// Updates the job's progress. Reads complete in any order, so a lower value than the current one is ignored.
    fn reach(&self, done_bytes: u64, total_bytes: u64) {
        let listed_bytes = self.job.status().map_or(0, |status| status.done_bytes);
        self.job
            .set_progress(listed_bytes.max(done_bytes).min(total_bytes), total_bytes);
    }

    /// Converts a read error to a failure. If a retry cannot help, it also ends the job as failed.
    fn read_has_failed(&self, volume: &str, error: SnapshotReadError) -> Failure {
        let is_final = matches!(
            error,
            SnapshotReadError::Deleted
                | SnapshotReadError::Lost(_)
                | SnapshotReadError::Damaged { .. }
                | SnapshotReadError::FailsChecksum { .. }
                | SnapshotReadError::Volume(
                    VolumeError::OriginLost { .. } | VolumeError::Damaged { .. }
                )
        );
        let failure = match error {
            SnapshotReadError::FailsChecksum { .. } => {
                unreadable(volume, error).advise("to send all other blocks, add --skip-damaged")
            }
            _ => unreadable(volume, error),
        };
        if is_final && self.failed.set(failure.clone()).is_ok() {
            self.job.end(Outcome::Failed(failure.message.clone()));
        }
        failure
    }

    fn failure(&self, stopped: Stopped) -> Failure {
        if let Some(failure) = self.failed.get() {
            return failure.clone();
        }
        match stopped == Stopped::Cancelled || self.is_cancelled.load(Relaxed) {
            true => Failure::failed("the job that sends the snapshot was cancelled"),
            false => Failure::refused(stopped.to_string()).with_code(Code::TryAgain),
        }
    }
}

api::handles! { Operations (self, operator, sink):
    SnapshotRead { volume, name, offset_bytes, length_bytes, job, skip_damaged } => {
        self.snapshots.snapshot_read(&volume, &name, (offset_bytes, length_bytes), job.as_ref(), skip_damaged, sink)
    },
}

impl SnapshotOps {
    fn snapshot_read(
        &self,
        volume: &str,
        name: &str,
        (offset_bytes, length_bytes): (u64, u64),
        progress: Option<&SendProgress>,
        skip_damaged: bool,
        sink: &mut dyn Sink,
    ) -> Result<SnapshotData, Failure> {
        let (found, snapshot) = self.snapshot(volume, name)?;
        let (id, size_bytes) = (snapshot.uuid, snapshot.size_bytes);
        if length_bytes > SNAPSHOT_READ_BYTES
            || offset_bytes.saturating_add(length_bytes) > size_bytes
        {
            return Err(Failure::usage(format!(
                "a read can have at most {SNAPSHOT_READ_BYTES} bytes, and must end within the snapshot's {size_bytes} bytes"
            )));
        }
        let mut send = None;
        if let Some(&SendProgress {
            id: ref own,
            done_bytes,
            total_bytes,
        }) = progress
        {
            let register = || transfers::register_send(&self.pool, &found);
            let known = self.sends.find(
                (found.uuid(), uuid(own)?),
                &self.threads.background,
                register,
            )?;
            known
                .job
                .check()
                .map_err(|stopped| known.failure(stopped))?;
            if done_bytes == 0 {
                known.job.announce();
            }
            if length_bytes == 0 {
                known.reach(done_bytes, total_bytes);
                if done_bytes >= total_bytes {
                    known.job.end(Outcome::Done);
                }
                return Ok(SnapshotData {
                    uuid: id.to_string(),
                    data: None,
                    damaged: Vec::new(),
                });
            }
            send = Some((known, done_bytes.saturating_add(length_bytes), total_bytes));
        }
        let (job, owned) = (
            send.as_ref().map(|(it, ..)| it.job.clone()),
            volume.to_owned(),
        );
        let read = move |client_gone: progress::ClientGone| async move {
            let read = Box::pin(async {
                match skip_damaged {
                    true => {
                        found
                            .salvage_snapshot(id, offset_bytes..offset_bytes + length_bytes)
                            .await
                    }
                    false => found
                        .read_snapshot(id, offset_bytes, length_bytes as usize)
                        .await
                        .map(Salvaged::from),
                }
            });
            match send {
                Some((send, done_bytes, total_bytes)) => {
                    let withdrawn = async {
                        client_gone.await;
                        Err(Stopped::Ended)
                    };
                    let permit = or(send.job.permit(length_bytes), withdrawn).await;
                    let _permit = permit.map_err(|stopped| send.failure(stopped))?;
                    in_background(read)
                        .await
                        .inspect(|_| send.reach(done_bytes, total_bytes))
                        .map_err(|error| send.read_has_failed(&owned, error))
                }
                None => read.await.map_err(|error| unreadable(&owned, error)),
            }
        };
        let Salvaged { data, damaged, .. } = progress::run_for_job(
            &self.threads.background,
            read,
            sink,
            volume,
            || job.clone(),
            true,
        )??;
        let damaged = damaged.iter().map(|range| DamagedRange {
            volume: volume.to_owned(),
            snapshot: Some(name.to_owned()),
            offset_bytes: offset_bytes + range.start,
            length_bytes: range.end - range.start,
        });
        Ok(SnapshotData {
            uuid: id.to_string(),
            data: (!block::is_zero(&data)).then(|| Data(data.freeze())),
            damaged: damaged.collect(),
        })
    }
}
