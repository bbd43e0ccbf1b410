//! How fast a job runs: at the operator's rate, or else as fast as the disks allow while no guest uses them.
//!
//! While guests are active, one short piece is in flight at a time. After each piece the job rests for a multiple of the time
//! that the piece took. So a guest's request meets at most one piece of the job, and most requests meet none.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The size of a piece, and the number in flight, while no guest is active. With more bytes in flight, a slow disk would seem
/// to hang.
pub(crate) const IDLE_CHUNK_BYTES: u64 = 512 * 1024;
pub(crate) const IDLE_DEPTH: u32 = 8;
/// The size of a piece while guests are active, or at a low rate.
const BUSY_CHUNK_BYTES: u64 = 128 * 1024;
/// A rest is this many times as long as the piece before it.
const REST: u32 = 3;
const LONGEST_REST: Duration = Duration::from_millis(500);
/// Guests count as active for this long after a request.
pub(crate) const QUIET: Duration = Duration::from_millis(300);
/// A job may catch up on this much time in which it stayed below its rate.
const BURST: Duration = Duration::from_millis(100);

/// Tells code that copies or compares a region how fast it may run. A [`Job`](crate::Job) is one.
pub trait Pace {
    /// Held while a piece is in flight.
    type Permit;

    /// Waits until `bytes` may be copied. `None` means stop.
    fn permit(&self, bytes: u64) -> impl Future<Output = Option<Self::Permit>>;

    /// Reports that `bytes` more of a region are done.
    fn done(&self, _region: u32, _bytes: u64) {}

    /// The size of a piece in bytes, 4 KiB to 1 MiB.
    fn chunk_bytes(&self) -> u64 {
        1 << 20
    }
}

/// What guests do on the disks of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientLoad {
    /// A number that changes when a request has begun.
    pub operations: u64,
    /// The requests in flight.
    pub in_flight: u64,
}

/// Keeps a flow of bytes to a rate: the pieces of jobs, or what is sent to another site. It has the time at which the next bytes
/// are allowed.
#[derive(Default)]
pub struct Rate(Mutex<Duration>);

impl Rate {
    /// Counts `bytes`, and returns how long they must wait.
    pub fn charge(&self, bytes: u64, bytes_per_second: u64, now: Duration) -> Duration {
        let cost = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second.max(1));
        let cost = Duration::from_nanos(u64::try_from(cost).unwrap_or(u64::MAX));
        let mut next_at = self.0.lock();
        let turn = (*next_at).max(now.saturating_sub(BURST));
        *next_at = turn.saturating_add(cost);
        turn.saturating_sub(now)
    }

    fn wait(&self, now: Duration) -> Duration {
        self.0.lock().saturating_sub(now)
    }
}

/// A rate that one job keeps to, or several jobs together.
pub(crate) struct Limit {
    bytes_per_second: u64,
    rate: Rate,
}

impl Limit {
    pub(crate) fn new(bytes_per_second: u64) -> Arc<Limit> {
        Arc::new(Limit {
            bytes_per_second,
            rate: Rate::default(),
        })
    }
}

/// The speed of one job. Every call is given the time.
pub(crate) struct Pacer {
    pub(crate) limit: Option<Arc<Limit>>,
    in_flight: u32,
    rest_until: Duration,
    /// `None` until the job first looks at its disks.
    operations: Option<u64>,
    guest_seen: Option<Duration>,
}

impl Pacer {
    pub(crate) fn new() -> Pacer {
        Pacer {
            limit: None,
            in_flight: 0,
            rest_until: Duration::ZERO,
            operations: None,
            guest_seen: None,
        }
    }

    pub(crate) fn observe(&mut self, load: ClientLoad, now: Duration) {
        let before = self.operations.replace(load.operations);
        if before.is_some_and(|before| before != load.operations) || load.in_flight > 0 {
            self.guest_seen = Some(now);
        }
    }

    /// Whether guests are active and no operator has set a rate.
    fn yields(&self, now: Duration) -> bool {
        let is_recent = |seen| now.saturating_sub(seen) < QUIET;
        self.limit.is_none() && self.guest_seen.is_some_and(is_recent)
    }

    /// The size for the next piece: a power of two.
    pub(crate) fn chunk_bytes(&self, now: Duration) -> u64 {
        match &self.limit {
            None if self.yields(now) => BUSY_CHUNK_BYTES,
            Some(limit) if limit.bytes_per_second < 4 * IDLE_CHUNK_BYTES => BUSY_CHUNK_BYTES,
            _ => IDLE_CHUNK_BYTES,
        }
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// Whether a piece must end before the next one begins.
    pub(crate) fn is_full(&self, now: Duration) -> bool {
        self.in_flight >= if self.yields(now) { 1 } else { IDLE_DEPTH }
    }

    /// How long the next piece must wait for the rate, or for the end of a rest.
    pub(crate) fn wait(&self, now: Duration) -> Duration {
        match &self.limit {
            Some(limit) => limit.rate.wait(now),
            None if self.yields(now) => self.rest_until.saturating_sub(now),
            None => Duration::ZERO,
        }
    }

    pub(crate) fn begin(&mut self, bytes: u64, now: Duration) {
        self.in_flight += 1;
        if let Some(limit) = &self.limit {
            limit.rate.charge(bytes, limit.bytes_per_second, now);
        }
    }

    pub(crate) fn end(&mut self, began: Duration, now: Duration) {
        self.in_flight -= 1;
        self.rest_until = now + (now.saturating_sub(began) * REST).min(LONGEST_REST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_holds_and_a_pause_earns_only_a_short_burst() {
        let (rate, second) = (Rate::default(), Duration::from_secs(1));
        let waits = Vec::from_iter((0..9).map(|_| rate.charge(250, 1000, Duration::ZERO)));
        assert_eq!((waits[0], waits[8]), (Duration::ZERO, 2 * second));
        assert_eq!(rate.charge(1000, 1000, 60 * second), Duration::ZERO);
        assert_eq!(rate.charge(1, 1000, 60 * second), second - BURST);
    }
}
