//! How long the active server may answer commands after its last heartbeat reached the devices.
//!
//! A standby takes over only when the heartbeats have stopped for longer than a lease lasts. So a reply sent under a lease is
//! never older than what the next server acknowledges, even if this server was frozen in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

/// How long a heartbeat is valid, from the start of its write.
pub const LEASE: Duration = Duration::from_secs(2);
/// After this time a lease has expired by any server's clock.
pub const LEASE_IS_OVER: Duration = LEASE.saturating_add(Duration::from_millis(500));
/// How long a commit that lacks a majority is retried. That applies to a detach, and in a pool of local disks to keys too. By
/// then a server that was silent or has restarted is in use again, or the lease has expired and no initiator sees the error.
pub const MAJORITY_PATIENCE: Duration = LEASE.saturating_add(Duration::from_secs(1));
/// The delay between two attempts of such a commit.
pub const MAJORITY_AGAIN: Duration = Duration::from_millis(100);
/// A pool that no other server can take over needs no lease.
const FOR_EVER: u64 = u64::MAX;

/// The right to answer initiators.
#[derive(Debug)]
pub struct Lease {
    /// Until when it is in force, in nanoseconds of the pool's clock.
    until: AtomicU64,
    heartbeats: Mutex<Heartbeats>,
    renewed: Event,
    lost: Event,
}

#[derive(Debug, Default)]
struct Heartbeats {
    /// Another server may take over, so a lease is needed.
    limited: bool,
    /// It is never in force again.
    has_ended: bool,
    /// The voting devices, including missing ones.
    voters: BTreeSet<Uuid>,
    /// When the last heartbeat that reached each device was begun.
    begun: BTreeMap<Uuid, Duration>,
}

impl Default for Lease {
    fn default() -> Self {
        Lease {
            until: AtomicU64::new(FOR_EVER),
            heartbeats: Mutex::default(),
            renewed: Event::new(),
            lost: Event::new(),
        }
    }
}

impl Lease {
    /// Whether the server may answer commands at `now`.
    pub fn is_in_force(&self, now: Duration) -> bool {
        let until = self.until.load(Ordering::Acquire);
        until == FOR_EVER || now < Duration::from_nanos(until)
    }

    /// Waits until the lease is in force. This costs one atomic load if no other server can take over.
    pub async fn in_force(&self, now: impl Fn() -> Duration) {
        if self.until.load(Ordering::Acquire) == FOR_EVER || self.is_in_force(now()) {
            return;
        }
        loop {
            let renewed = self.renewed.listen();
            if self.is_in_force(now()) {
                return;
            }
            renewed.await;
        }
    }

    /// Whether a heartbeat has reached this device within the duration of a lease before `now`.
    pub fn is_signed(&self, device: Uuid, now: Duration) -> bool {
        let begun = self.heartbeats.lock().begun.get(&device).copied();
        begun.is_some_and(|begun| now.saturating_sub(begun) < LEASE)
    }

    /// Whether a heartbeat that began at `since` or later has reached this device.
    pub fn is_signed_since(&self, device: Uuid, since: Duration) -> bool {
        self.heartbeats.lock().begun.get(&device) >= Some(&since)
    }

    /// Sets whether other servers may take over.
    pub fn limit(&self, limited: bool) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.limited = limited;
        self.renew(&heartbeats);
    }

    /// Sets the voting devices, including missing ones.
    pub fn devices(&self, devices: impl Iterator<Item = Uuid>) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.voters = devices.collect();
        self.renew(&heartbeats);
    }

    /// Notes that the server of a device no longer answers. If the other devices are no majority at `now`, the lease ends for
    /// good: commits fail from now on, and no initiator may see those errors.
    pub(crate) fn disconnected(&self, device: Uuid, now: Duration) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.begun.remove(&device);
        if heartbeats.voters.contains(&device) && heartbeats.until() <= nanoseconds(now) {
            heartbeats.has_ended = true;
        }
        self.renew(&heartbeats);
        self.lost.notify(usize::MAX);
    }

    /// Ends it for good.
    pub fn end(&self) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.has_ended = true;
        self.renew(&heartbeats);
        self.lost.notify(usize::MAX);
    }

    /// Resolves when a device is disconnected or the lease ends for good. Call it before [`Lease::has_ended`].
    pub fn next_loss(&self) -> EventListener {
        self.lost.listen()
    }

    /// Whether it has ended for good. The pool must be opened again.
    pub fn has_ended(&self) -> bool {
        self.heartbeats.lock().has_ended
    }

    /// Notes that a heartbeat has reached a device. Its write began at `begun`.
    pub fn signed(&self, device: Uuid, begun: Duration) {
        let mut heartbeats = self.heartbeats.lock();
        let known = heartbeats.begun.entry(device).or_default();
        *known = begun.max(*known);
        self.renew(&heartbeats);
    }

    fn renew(&self, heartbeats: &Heartbeats) {
        self.until.store(heartbeats.until(), Ordering::Release);
        self.renewed.notify(usize::MAX);
    }

    /// Whether heartbeats on the devices that `is_there` accepts would give another server a lease.
    pub fn would_hold(&self, is_there: impl Fn(Uuid) -> bool) -> bool {
        let heartbeat = |voter: &Uuid| is_there(*voter).then_some(Duration::ZERO);
        self.heartbeats.lock().of_majority(heartbeat).is_some()
    }
}

impl Heartbeats {
    /// A lease lasts from the latest moment since which a majority of the voters has a heartbeat.
    fn until(&self) -> u64 {
        if self.has_ended {
            return 0;
        }
        if !self.limited {
            return FOR_EVER;
        }
        let since = self.of_majority(|voter| self.begun.get(voter).copied());
        since.map_or(0, |since| nanoseconds(since + LEASE))
    }

    /// The latest time that a majority of the voters has reached.
    fn of_majority(&self, heartbeat: impl Fn(&Uuid) -> Option<Duration>) -> Option<Duration> {
        let mut begun = Vec::from_iter(self.voters.iter().filter_map(heartbeat));
        begun.sort_unstable_by(|a, b| b.cmp(a));
        begun.get(self.voters.len() / 2).copied()
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(FOR_EVER - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn only_voters_count_and_losing_their_majority_ends_it_for_good() {
        let [a, b, witness, other] = [1, 2, 3, 4].map(Uuid::from_u128);
        let lease = Lease::default();
        lease.limit(true);
        lease.devices([a, b, witness].into_iter());
        lease.signed(a, at(0));
        lease.signed(other, at(0));
        assert!(!lease.is_in_force(at(100)));
        lease.disconnected(other, at(100));
        lease.signed(b, at(0));
        lease.signed(witness, at(0));
        lease.disconnected(b, at(100));
        assert!(lease.is_in_force(at(100)) && !lease.has_ended());
        lease.disconnected(witness, at(100));
        assert!(!lease.is_in_force(at(100)) && lease.has_ended());
        lease.signed(b, at(200));
        assert!(!lease.is_in_force(at(200)));
    }

    #[test]
    fn the_lease_needs_heartbeats_on_a_majority() {
        let devices = [1, 2, 3].map(Uuid::from_u128);
        let lease = Lease::default();
        assert!(lease.is_in_force(at(1_000_000)), "nobody else may serve");
        lease.limit(true);
        lease.signed(devices[0], at(500));
        assert!(!lease.is_in_force(at(500)), "of how many?");
        lease.devices(devices.into_iter());
        assert!(!lease.is_in_force(at(500)));
        lease.signed(devices[0], at(1000));
        assert!(!lease.is_in_force(at(1000)), "one of three");
        lease.signed(devices[1], at(1500));
        assert!(lease.is_in_force(at(2999)) && !lease.is_in_force(at(3000)));
        lease.signed(devices[2], at(2500));
        assert!(lease.is_in_force(at(3499)) && !lease.is_in_force(at(3500)));
        // A heartbeat that began earlier and ends later does not shorten the lease.
        lease.signed(devices[2], at(2000));
        assert!(lease.is_in_force(at(3499)));
        // With two devices, both are needed.
        lease.devices(devices[1..].iter().copied());
        assert!(lease.is_in_force(at(3499)) && !lease.is_in_force(at(3500)));
        lease.devices([devices[1], Uuid::from_u128(4)].into_iter());
        assert!(
            !lease.is_in_force(at(1500)),
            "a device that is new has no sign"
        );
        lease.limit(false);
        assert!(lease.is_in_force(at(1_000_000)));
    }
}
