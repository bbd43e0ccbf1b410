//! What was done, how much, and how long it took.
//!
//! [`Counters`] are written where a request ends: a few relaxed additions on cache lines that nobody else writes, no lock, and
//! memory of a fixed size. [`Figures`] are what they say at one moment; two of them give what happened in between.
#![forbid(unsafe_code)]

mod counters;
mod latency;
mod threads;

use std::ops::AddAssign;

pub use counters::{Counters, Totals};
pub use latency::{BUCKETS, Latency, bucket_end};
pub use threads::PerThread;

/// Whether operations are counted and timed: always, but in the build that shows what this costs.
pub const COUNTED: bool = cfg!(not(feature = "uncounted"));

/// What kind of operation it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Data was read.
    Read,
    /// Data was written.
    Write,
    /// What had been written was made durable.
    Flush,
    /// Anything else.
    Other,
}

impl Kind {
    /// All of them.
    pub const ALL: [Kind; 4] = [Kind::Read, Kind::Write, Kind::Flush, Kind::Other];
}

/// Operations of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// Those that were carried out, by how long they took.
    pub latency: Latency,
    /// Those that took no waiting, and were not timed: what a cache had, or took.
    pub cached: u64,
    /// Bytes of data that they read or wrote.
    pub bytes: u64,
    /// Those that were refused because of a reservation. They are not among those carried out.
    pub conflicts: u64,
    /// Those that ended with an error, carried out or not.
    pub errors: u64,
}

impl Operations {
    /// How many were carried out.
    pub fn count(&self) -> u64 {
        self.latency.count() + self.cached
    }

    /// What was added since `before`. All counters only ever grow.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        Self {
            latency: self.latency.since(&before.latency),
            cached: self.cached.saturating_sub(before.cached),
            bytes: self.bytes.saturating_sub(before.bytes),
            conflicts: self.conflicts.saturating_sub(before.conflicts),
            errors: self.errors.saturating_sub(before.errors),
        }
    }
}

impl AddAssign<&Operations> for Operations {
    fn add_assign(&mut self, other: &Operations) {
        self.latency += &other.latency;
        self.cached += other.cached;
        self.bytes += other.bytes;
        self.conflicts += other.conflicts;
        self.errors += other.errors;
    }
}

/// Operations of all kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures([Operations; Kind::ALL.len()]);

impl Figures {
    /// Those of one kind.
    pub fn of(&self, kind: Kind) -> &Operations {
        &self.0[kind as usize]
    }

    /// Those of one kind, to be changed.
    pub fn of_mut(&mut self, kind: Kind) -> &mut Operations {
        &mut self.0[kind as usize]
    }

    /// All kinds as one.
    pub fn all(&self) -> Operations {
        let mut all = Operations::default();
        for operations in &self.0 {
            all += operations;
        }
        all
    }

    /// What was added since `before`.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        Self(Kind::ALL.map(|kind| self.of(kind).since(before.of(kind))))
    }
}

impl AddAssign<&Figures> for Figures {
    fn add_assign(&mut self, other: &Figures) {
        for kind in Kind::ALL {
            *self.of_mut(kind) += other.of(kind);
        }
    }
}
