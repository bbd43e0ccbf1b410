//! What the jobs of a pool are called, and what they report.

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// What a job does: one word, in the event log too.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display(rename_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum JobName {
    /// One more plex.
    AddMirror,
    /// To other devices or another layout.
    Migrate,
    /// Away from a device that stays in the pool.
    Evacuate,
    /// From a device to another one that takes its place.
    Replace,
    /// No job of an operator: plexes are being made the same again.
    Resync,
    /// The pool rebuilds a copy whose device has failed or is missing.
    Repair,
    /// A clone is filled from its snapshot.
    Clone,
}

/// A run of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// First byte.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
}

/// A run in which copies of a volume differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// First byte.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
    /// Positions of the plexes that differ from the one that was believed; if none was, from the first complete one.
    pub plexes: Vec<usize>,
    /// What was found, for people.
    pub problem: String,
    /// They are the same now.
    pub repaired: bool,
}
