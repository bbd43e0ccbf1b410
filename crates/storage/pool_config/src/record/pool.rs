//! The record of the pool itself.

use pool_model::{GiveUpSnapshots, Overcommit};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::checksums::ChecksumSettings;
use super::is_default;
use super::resume::StoredJob;

/// The record of the pool itself. Each pool has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// Identity of the pool; also in every label.
    pub uuid: Uuid,
    /// Where the search for the next volume's LUN starts, so that a LUN is not reused at once.
    pub next_lun: u16,
    /// The pool was exported cleanly. The next import does not count as a power cycle, so registrations made without APTPL
    /// stay.
    #[serde(default)]
    pub handover: bool,
    /// The devices that a recovery on one server left out. They may have newer writes than the pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub given_up: Vec<Uuid>,
    /// How many jobs run at a time, if an operator has set that. An older version ignores it, and may drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_limit: Option<u16>,
    /// The lowest number that a new branch may get; 0 until there has been one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub next_branch: u32,
    /// The configuration may be older than the slabs, so nothing in them is erased until an operator agrees.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reclaim_held: bool,
    /// How much may be promised to volumes. An older version ignores it, and may drop it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overcommit: Overcommit,
    /// The percentage in use at which a pool with thin volumes warns, if an operator has set it. An older version may drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warn_at: Option<u8>,
    /// Whose snapshots a full pool may give up. `None` in a pool from an older version, which ignores it and may drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub give_up_snapshots: Option<GiveUpSnapshots>,
    /// The settings for checksums. An older version ignores them, and may drop them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checksums: ChecksumSettings,
    /// How much data may be dirty, if an operator has set that. An older version ignores it, and may drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_limit_bytes: Option<u64>,
    /// That limit is lifted for the volumes that a standby could take over exactly. An older version ignores it, and may drop it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dirty_unlimited: bool,
    /// The running or the last verification of the whole pool. An older version ignores it, and may drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Box<PoolVerificationRecord>>,
}

/// A verification of all volumes, stores and slabs, in the order of their UUIDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolVerificationRecord {
    /// Its job.
    pub job: StoredJob,
    /// When it ended, in milliseconds since 1970. `None` while it runs.
    pub ended_ms: Option<i64>,
    /// An operator has ended it early.
    pub cancelled: bool,
    /// The last part that is done.
    pub done: Option<Uuid>,
    /// The bytes that were compared.
    pub checked_bytes: u64,
    /// The bytes that were repaired.
    pub repaired_bytes: u64,
    /// How many parts were not verified completely, or keep damage or a difference.
    pub problems: u32,
    /// What is wrong with the first of them.
    pub first_problem: Option<String>,
}

impl PoolRecord {
    /// The record of a new pool.
    pub fn new(uuid: Uuid) -> Self {
        PoolRecord {
            uuid,
            next_lun: 0,
            handover: false,
            given_up: Vec::new(),
            job_limit: None,
            next_branch: 0,
            reclaim_held: false,
            overcommit: Overcommit::default(),
            warn_at: None,
            give_up_snapshots: Some(GiveUpSnapshots::NEW_POOL),
            checksums: ChecksumSettings::default(),
            dirty_limit_bytes: None,
            dirty_unlimited: true,
            verification: None,
        }
    }

    /// The percentage in use at which the pool warns.
    pub fn warn_at_percent(&self) -> u8 {
        self.warn_at.unwrap_or(pool_model::DEFAULT_WARN_AT_PERCENT)
    }
}
