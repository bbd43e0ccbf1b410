//! What the jobs of a pool are called, and what they report.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::HumanSize;

/// What a job does: one word, in the event log too.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display(rename_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum JobName {
    /// Adds a plex.
    AddMirror,
    /// Moves a volume to other devices or another layout.
    Migrate,
    /// Moves a volume off a device that stays in the pool.
    Evacuate,
    /// Moves a volume from a device to its replacement.
    Replace,
    /// Brings stale plexes up to date. The pool starts it, not an operator.
    Resync,
    /// The pool rebuilds a copy whose device has failed or is missing.
    Repair,
    /// A clone is filled from its snapshot.
    Clone,
    /// The space of a new or grown volume is zeroed.
    Zero,
    /// A volume is rolled back to a snapshot.
    Rollback,
    /// The copies of a volume are compared.
    Verify,
    /// A client reads a snapshot.
    Send,
    /// A client writes an image or a snapshot stream into a volume.
    Receive,
    /// The checksums that a volume lacks are computed.
    Checksums,
}

impl JobName {
    /// The word that people read. JSON keeps the released name `add-mirror`.
    pub fn word(self) -> String {
        match self {
            Self::AddMirror => "add-copy".to_owned(),
            other => other.to_string(),
        }
    }

    /// Whether the job fills new copies of its volume. A volume has at most one such job.
    pub fn moves_data(self) -> bool {
        use JobName::{AddMirror, Evacuate, Migrate, Repair, Replace};
        matches!(self, AddMirror | Migrate | Evacuate | Replace | Repair)
    }
}

/// A range of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// First byte.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
}

impl From<std::ops::Range<u64>> for ByteRange {
    fn from(range: std::ops::Range<u64>) -> Self {
        ByteRange {
            offset_bytes: range.start,
            length_bytes: range.end.saturating_sub(range.start),
        }
    }
}

impl ByteRange {
    /// The first few of `ranges`, for people.
    pub fn list(ranges: &[ByteRange]) -> String {
        const SHOWN: usize = 8;
        if ranges.is_empty() {
            return "nothing".into();
        }
        let text = |range: &ByteRange| {
            let (length, offset) = (HumanSize(range.length_bytes), HumanSize(range.offset_bytes));
            format!("{length} at {offset}")
        };
        let mut parts: Vec<String> = ranges.iter().take(SHOWN).map(text).collect();
        if ranges.len() > SHOWN {
            parts.push(format!("{} more ranges", ranges.len() - SHOWN));
        }
        parts.join(", ")
    }
}

/// A range in which the copies of a volume differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// First byte.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
    /// Positions of the plexes that differ from the trusted one. If none was trusted, the first complete plex is the reference.
    pub plexes: Vec<usize>,
    /// What was found, for people.
    pub problem: String,
    /// The copies have been made equal.
    pub repaired: bool,
}
