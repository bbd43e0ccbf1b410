//! What the jobs that copy no plexes store in a volume's record, so that they continue after a restart.

use pool_device::fresh_uuid::fresh_uuid;
use pool_model::Mismatch;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VolumeRecord;
use super::moves::{ConversionRecord, RelocationGoal, RelocationRecord};
use super::queue::QueuedJob;

/// The jobs of a volume that resume. An older version ignores or drops a rollback and the verifications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The rollback to the snapshot [`VolumeRecord::restoring`]. During a transfer, it is the rollback that would undo it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackRecord>,
    /// A transfer whose client can resume it. This is removed before anything of the transfer is undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<StoredJob>,
    /// The jobs that could not begin at once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub queue: Vec<QueuedJob>,
    /// How many copies the volume had before a server was removed; 0 if it lacks none of them. They are queued when the pool has
    /// enough servers again. An older version drops this.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub remembered_copies: usize,
    /// The verifications that have run long enough to store their position.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub verifications: Vec<VerificationRecord>,
    /// The job that makes the volume thin or thick.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion: Option<ConversionRecord>,
    /// The devices that the conversion to a thin volume moves it to. An older version converts it on its present devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion_goal: Option<RelocationGoal>,
    /// The job that moves the chunks of a thin volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relocation: Option<RelocationRecord>,
}

fn is_zero(copies: &usize) -> bool {
    *copies == 0
}

/// The identity of a job, and what an operator has set for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredJob {
    /// Its identity.
    pub uuid: Uuid,
    /// It is paused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Its rate limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes_per_second: Option<u64>,
}

/// How far a rollback is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackRecord {
    /// Its job.
    pub job: StoredJob,
    /// Before this offset, the volume durably has the data of the snapshot.
    pub done_bytes: u64,
}

/// What a verification was asked to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyOptions {
    /// It repairs copies that differ.
    pub repair: bool,
    /// The device whose copy is trusted more than the majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub believe: Option<Uuid>,
    /// Who started it, for the event log. The pool does not interpret it.
    pub by: serde_json::Value,
}

/// What a verification has found so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The bytes that were compared.
    pub checked_bytes: u64,
    /// The bytes that differed.
    pub mismatched_bytes: u64,
    /// The part of those that is equal now.
    pub repaired_bytes: u64,
    /// The part of those for which no majority or checksum says which copy is right.
    pub undecided_bytes: u64,
    /// The first ranges that differed.
    pub mismatches: Vec<Mismatch>,
}

/// How far a verification is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationRecord {
    /// Its job.
    pub job: StoredJob,
    /// What it does.
    pub options: VerifyOptions,
    /// The size of the volume. The verification starts again if that changes.
    pub size_bytes: u64,
    /// Everything before this offset was compared or skipped.
    pub done_bytes: u64,
    /// What was found there.
    pub findings: Findings,
    /// For a thin volume, the last slab that is done. Its slabs are compared in the order of their UUIDs, and the size and the
    /// offset count only what was in use in those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slab: Option<Uuid>,
}

impl StoredJob {
    /// A job without settings.
    pub fn new(uuid: Uuid) -> Self {
        Self {
            uuid,
            ..Self::default()
        }
    }
}

impl Resume {
    /// Removes the conversion, and returns its goal.
    pub fn end_conversion(&mut self) -> Option<RelocationGoal> {
        self.conversion = None;
        self.conversion_goal.take()
    }

    /// Whether no job has stored anything.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl VolumeRecord {
    /// Begins a rollback to `source`, or ends one. It discards the position of an earlier rollback, and any transfer.
    pub fn set_restoring(&mut self, source: Option<Uuid>) {
        if source.is_some() {
            self.distrust_replica();
        }
        self.restoring = source;
        self.resume.transfer = None;
        self.resume.rollback = source.map(|_| RollbackRecord {
            job: StoredJob::new(fresh_uuid()),
            done_bytes: 0,
        });
    }

    /// The rollback to [`VolumeRecord::restoring`]. If an older version has written the record, it starts at the first byte.
    pub fn rollback(&self) -> Option<RollbackRecord> {
        let uuid = Uuid::from_u128(self.restoring?.as_u128() ^ self.uuid.as_u128());
        Some(self.resume.rollback.unwrap_or(RollbackRecord {
            job: StoredJob::new(uuid),
            done_bytes: 0,
        }))
    }

    /// The job with this identity among those in [`VolumeRecord::resume`].
    pub fn stored_job_mut(&mut self, uuid: Uuid) -> Option<&mut StoredJob> {
        self.resume.rollback = self.rollback();
        let Resume {
            remembered_copies: _,
            rollback,
            transfer,
            queue,
            verifications,
            conversion,
            conversion_goal: _,
            relocation,
        } = &mut self.resume;
        let verifications = verifications.iter_mut().map(|it| &mut it.job);
        let mut all = rollback
            .iter_mut()
            .map(|it| &mut it.job)
            .chain(transfer)
            .chain(queue.iter_mut().map(|it| &mut it.job))
            .chain(verifications)
            .chain(conversion.iter_mut().map(|it| &mut it.job))
            .chain(relocation.iter_mut().map(|it| &mut it.job));
        all.find(|job| job.uuid == uuid)
    }
}
