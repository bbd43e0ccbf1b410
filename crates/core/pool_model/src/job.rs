//! What the jobs of a pool are called, and what they report.

use derive_more::Display;
use serde::{Deserialize, Serialize};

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
}

/// A range of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// First byte.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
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
