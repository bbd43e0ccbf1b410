//! Jobs: long-running work on volumes, and its progress.

use jiff::Timestamp;
use pool_model::{ByteRange, JobName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;
use crate::schemas;

/// Background work on a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    /// The volume. A volume can have several jobs.
    pub volume: String,
    /// The ID of the job. For a resync, it is the ID of the volume. It is empty for a finished job.
    pub id: String,
    /// It stands for the work on many volumes. `volume` is then the name of a device, `pool` or `thin-volumes`, and the
    /// requests on jobs accept that name together with their argument `job`. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub combined: bool,
    /// The kind of job.
    pub job: JobKind,
    /// The device that is evacuated or replaced, or whose copy is rebuilt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The devices that it copies to, by name.
    pub to: Vec<String>,
    /// The other thin volumes that share chunks with this one, and move with it. For one of those others, it has only the volume
    /// under whose name the job is listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
    /// The state of the job.
    pub state: JobStatus,
    /// Why it has stalled or failed.
    pub reason: Option<String>,
    /// What the job waits for while it is queued. In a reply that cannot have the state `queued`, the state is `running`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// The ranges that currently have no good copy, if that is why the job has stalled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schemas::ByteRange>")]
    pub without_copy: Vec<ByteRange>,
    /// What the request that began the job could not do. Only its reply has them. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The number of bytes done.
    pub done_bytes: u64,
    /// The total number of bytes.
    pub total_bytes: u64,
    /// The progress in whole percent. It is 100 only when everything is done.
    pub percent: u8,
    /// The recent rate in bytes per second. Null if unknown.
    pub rate_bytes_per_second: Option<u64>,
    /// The rate limit. Null means that the job automatically yields to initiator I/O.
    pub limit_bytes_per_second: Option<u64>,
    /// The estimated time left at this rate, in seconds. Null if unknown.
    pub eta_s: Option<u64>,
    /// When a finished job was started, if the event log has that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started: Option<Timestamp>,
    /// When a finished job ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
}

impl Job {
    /// The name under which the verification of the whole pool is listed.
    pub const POOL: &str = "pool";
    /// The name for the work on slabs that concerns no single device.
    pub const THIN_VOLUMES: &str = "thin-volumes";

    /// The ID of the combined job of this kind that is listed under `name`.
    pub fn combined_id(kind: JobKind, name: &str) -> String {
        format!("{kind}:{name}")
    }

    /// A combined job that is running.
    pub fn combined(kind: JobKind, name: &str, done_bytes: u64, total_bytes: u64) -> Job {
        Job {
            volume: name.to_owned(),
            id: Self::combined_id(kind, name),
            combined: true,
            job: kind,
            device: None,
            to: Vec::new(),
            with: Vec::new(),
            state: JobStatus::Running,
            reason: None,
            waits_for: None,
            without_copy: Vec::new(),
            warnings: Vec::new(),
            done_bytes,
            total_bytes,
            percent: Self::percent(done_bytes, total_bytes),
            rate_bytes_per_second: None,
            limit_bytes_per_second: None,
            eta_s: None,
            started: None,
            ended: None,
        }
    }

    /// The job without the state `queued`, which older clients refuse.
    pub fn for_every_client(mut self) -> Job {
        if self.state == JobStatus::Queued {
            self.state = JobStatus::Running;
        }
        self
    }

    /// The state, which is `queued` also where [`Job::for_every_client`] has hidden that.
    pub fn exact_state(&self) -> JobStatus {
        match self.waits_for {
            Some(_) => JobStatus::Queued,
            None => self.state,
        }
    }

    /// The whole percent of `done_bytes` in `total_bytes`, rounded down.
    pub fn percent(done_bytes: u64, total_bytes: u64) -> u8 {
        if total_bytes == 0 {
            return 100;
        }
        let percent = u128::from(done_bytes.min(total_bytes)) * 100 / u128::from(total_bytes);
        // At most 100.
        percent as u8
    }
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobEnd {
    /// The volume.
    pub volume: String,
    /// The kind of job.
    pub job: JobKind,
    /// The result.
    pub outcome: JobOutcome,
    /// Why the job failed or stalled, or why its result is unknown.
    pub reason: Option<String>,
}

/// The progress of a long operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Progress {
    /// The volume.
    pub volume: String,
    /// The operation: the kind of a job, `verify`, or a description of other work.
    pub job: String,
    /// `running`, `paused` or `stalled`.
    pub state: JobStatus,
    /// The number of bytes done.
    pub done_bytes: u64,
    /// The total number of bytes.
    pub total_bytes: u64,
    /// The recent rate in bytes per second. Null if unknown.
    pub rate_bytes_per_second: Option<u64>,
    /// The estimated time left at this rate, in seconds. Null if unknown.
    pub eta_s: Option<u64>,
}

impl From<&Job> for Progress {
    fn from(job: &Job) -> Self {
        Self {
            volume: job.volume.clone(),
            job: job.job.to_string(),
            state: job.clone().for_every_client().state,
            done_bytes: job.done_bytes,
            total_bytes: job.total_bytes,
            rate_bytes_per_second: job.rate_bytes_per_second,
            eta_s: job.eta_s,
        }
    }
}

words! {
    /// What a job does.
    pub enum JobKind {
        /// Adds a copy of the data.
        AddMirror => "add-mirror",
        /// Moves the volume to other devices or to another layout.
        Migrate => "migrate",
        /// Moves the volume off a device that stays in the pool.
        Evacuate => "evacuate",
        /// Moves the volume from a device to its replacement.
        Replace => "replace",
        /// Rebuilds a lost copy automatically.
        Repair => "repair",
        /// Copies the writes that a copy has missed.
        Resync => "resync",
        /// Fills a clone from its snapshot.
        Clone => "clone",
        /// Zeroes the space of a new or grown volume.
        Zero => "zero",
        /// Rolls the volume back to a snapshot.
        Rollback => "rollback",
        /// Compares the copies of the volume.
        Verify => "verify",
        /// Sends a snapshot to a client.
        Send => "send",
        /// Receives an image or a snapshot stream from a client.
        Receive => "receive",
        /// Computes the checksums that the volume lacks.
        Checksums => "checksums",
        /// The daemon no longer knows the kind. This occurs only in the result of a job that has ended.
        Unknown => "job",
    }
}

impl From<JobName> for JobKind {
    fn from(source: JobName) -> Self {
        match source {
            JobName::AddMirror => Self::AddMirror,
            JobName::Migrate => Self::Migrate,
            JobName::Evacuate => Self::Evacuate,
            JobName::Replace => Self::Replace,
            JobName::Repair => Self::Repair,
            JobName::Resync => Self::Resync,
            JobName::Clone => Self::Clone,
            JobName::Zero => Self::Zero,
            JobName::Rollback => Self::Rollback,
            JobName::Verify => Self::Verify,
            JobName::Send => Self::Send,
            JobName::Receive => Self::Receive,
            JobName::Checksums => Self::Checksums,
        }
    }
}

impl JobKind {
    /// Whether `job wait` prefers it to the other jobs of a volume, which do not change what guests see or where the data is.
    pub fn is_awaited(self) -> bool {
        self.is_basic() || matches!(self, JobKind::Rollback | JobKind::Receive)
    }

    /// Whether a tenant sees it. The other kinds are the provider's work.
    pub fn is_for_tenants(self) -> bool {
        use JobKind::{Clone, Receive, Rollback, Send, Zero};
        matches!(self, Clone | Zero | Rollback | Send | Receive)
    }

    /// Whether every client knows this word. A reply has other kinds only if the request asks for them.
    pub fn is_basic(self) -> bool {
        use JobKind::{AddMirror, Clone, Evacuate, Migrate, Repair, Replace, Resync, Unknown};
        matches!(
            self,
            AddMirror | Migrate | Evacuate | Replace | Repair | Resync | Clone | Unknown
        )
    }
}

words! {
    /// The state of a job.
    pub enum JobStatus {
        /// The job is running.
        Running => "running",
        /// An operator paused the job.
        Paused => "paused",
        /// The job is waiting for something that is missing.
        Stalled => "stalled",
        /// The job was cancelled. This occurs only in the reply to the request that cancels it, and for a finished job.
        Cancelled => "cancelled",
        /// The job waits for other jobs. This occurs only if the request has the argument `show` or `job`.
        Queued => "queued",
        /// The job is complete. This occurs only for a finished job.
        Done => "done",
        /// The job failed. This occurs only for a finished job.
        Failed => "failed",
    }
}

words! {
    /// The result of waiting for a job.
    pub enum JobOutcome {
        /// The job is complete.
        Done => "done",
        /// The job was cancelled.
        Cancelled => "cancelled",
        /// The job failed, and the volume is unchanged.
        Failed => "failed",
        /// The job is waiting for something that is missing.
        Stalled => "stalled",
        /// The volume was deleted, the pool was exported, or the daemon was restarted.
        Unknown => "unknown",
    }
}
