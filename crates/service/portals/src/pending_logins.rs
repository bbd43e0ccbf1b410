//! Limits the connections that have not logged in. Each takes a *place*, and places are counted separately from sessions. So a
//! client that opens connections and stays silent cannot lock others out. One address may use only a part of the places. When no
//! place is left, the oldest connection is closed.
//!
//! An NVMe controller adds a place for its host's address for each I/O queue that the host was granted, but has not connected
//! yet.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use event_listener::{Event, EventListener};
use host::connection_limit::network;
use parking_lot::Mutex;

/// The most connections that wait for their login.
const PLACES: usize = 1024;

/// The most additional places for the expected I/O queues of NVMe controllers.
const EXPECTED_MAX: usize = 4096;

/// One address may use the number of places divided by this. The share is large, because many virtual machines may start behind
/// one address.
const PART_OF_ONE_ADDRESS: usize = 4;

/// Tells a connection to close, because its place is needed.
#[derive(Debug, Default)]
struct Notice {
    given: AtomicBool,
    event: Event,
}

#[derive(Debug)]
struct Waiting {
    from: IpAddr,
    notice: Arc<Notice>,
}

#[derive(Debug, Default)]
struct Room {
    last: u64,
    /// The connections that have a place, the oldest first.
    waiting: BTreeMap<u64, Waiting>,
    /// The number of open connections that have not logged in. It includes those that have lost their place, but are not closed
    /// yet.
    open: usize,
    /// How many NVMe queues each address is expected to connect.
    expected: HashMap<IpAddr, usize>,
}

impl Room {
    /// The connections that count against the ordinary limits, the oldest first. Expected NVMe queues are left out: if an address
    /// is expected to connect N queues, its N oldest connections are left out. At most `expected_max` are left out in total.
    fn strangers(&self, mut expected_max: usize) -> Vec<(u64, IpAddr)> {
        let mut counted: HashMap<IpAddr, usize> = HashMap::new();
        let mut strangers = Vec::new();
        for (number, Waiting { from, .. }) in &self.waiting {
            if let Some(expected) = self.expected.get(from).filter(|_| expected_max > 0) {
                let counted = counted.entry(*from).or_default();
                if *counted < *expected {
                    *counted += 1;
                    expected_max -= 1;
                    continue;
                }
            }
            strangers.push((*number, *from));
        }
        strangers
    }
}

/// Raises the limit on connections that have not logged in, for one address, until this is dropped. It is for NVMe I/O queues.
#[derive(Debug)]
pub(super) struct Expected {
    from: IpAddr,
    count: usize,
    pending_logins: Arc<PendingLogins>,
}

impl Expected {
    /// Sets how many connections are expected.
    pub(super) fn set(&mut self, count: usize) {
        let before = std::mem::replace(&mut self.count, count);
        if before == count {
            return;
        }
        let mut room = self.pending_logins.room.lock();
        let total = room.expected.remove(&self.from).unwrap_or(0) + count - before;
        if total > 0 {
            room.expected.insert(self.from, total);
        }
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The connections that have not logged in, and their limits.
#[derive(Debug)]
pub(super) struct PendingLogins {
    places: usize,
    /// The most places for expected connections. They are about to become sessions, and need file descriptors meanwhile.
    expected_max: usize,
    room: Mutex<Room>,
    closed: Event,
}

/// A place in the list of pending logins, given back when it is dropped.
#[derive(Debug)]
pub(super) struct Place {
    number: u64,
    notice: Arc<Notice>,
    pending_logins: Arc<PendingLogins>,
}

impl PendingLogins {
    /// Derives the limits from the process's limit of open files, most of which is left to sessions.
    pub(super) fn new(open_files_max: u64) -> Arc<Self> {
        let part = usize::try_from(open_files_max / 4).unwrap_or(usize::MAX);
        Arc::new(Self {
            places: part.clamp(PART_OF_ONE_ADDRESS, PLACES),
            expected_max: (part / 2).min(EXPECTED_MAX),
            room: Mutex::default(),
            closed: Event::new(),
        })
    }

    /// Waits until the number of open connections that have not logged in is within the limit again. It exceeds the limit while
    /// connections that were told to close are still open.
    pub(super) async fn within_share(&self) {
        loop {
            let closed = self.closed.listen();
            {
                let room = self.room.lock();
                if room.open <= self.places.max(room.waiting.len()) {
                    return;
                }
            }
            closed.await;
        }
    }

    /// Returns a handle that allows this address additional connections that have not logged in. [`Expected::set`] says how many.
    pub(super) fn expect_from(self: &Arc<Self>, from: IpAddr) -> Expected {
        Expected {
            from: network(from),
            count: 0,
            pending_logins: Arc::clone(self),
        }
    }

    /// Takes a place for a connection from this address. It never fails. If the address has used up its share, its oldest
    /// connection is told to close. Otherwise, if all places are taken, the oldest connection of any address is told to close.
    pub(super) fn enter(self: &Arc<Self>, from: IpAddr) -> Place {
        let from = network(from);
        let notice = Arc::<Notice>::default();
        let mut room = self.room.lock();
        room.last += 1;
        room.open += 1;
        let number = room.last;
        let waiting = Waiting {
            from,
            notice: Arc::clone(&notice),
        };
        room.waiting.insert(number, waiting);
        let strangers = room.strangers(self.expected_max);
        let theirs = || strangers.iter().filter(|(_, other)| *other == from);
        let goes = if theirs().count() > self.places / PART_OF_ONE_ADDRESS {
            theirs().next()
        } else {
            strangers.first().filter(|_| strangers.len() > self.places)
        };
        if let Some(old) = goes.and_then(|(number, _)| room.waiting.remove(number)) {
            old.notice.given.store(true, SeqCst);
            old.notice.event.notify(usize::MAX);
        }
        Place {
            number,
            notice,
            pending_logins: Arc::clone(self),
        }
    }
}

impl Place {
    /// Whether the place is needed for another connection.
    pub(super) fn is_needed(&self) -> bool {
        self.notice.given.load(SeqCst)
    }

    /// Returns a listener that is notified when the place is needed.
    pub(super) fn listen(&self) -> EventListener {
        self.notice.event.listen()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut room = self.pending_logins.room.lock();
        room.waiting.remove(&self.number);
        room.open -= 1;
        drop(room);
        self.pending_logins.closed.notify(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn accepting_waits_until_the_displaced_connections_are_closed() {
        use futures_lite::future::{block_on, poll_once};
        let pending = PendingLogins::new(32);
        let mut places: Vec<Place> = (0..8).map(|_| pending.enter(address("10.0.0.1"))).collect();
        assert!(block_on(poll_once(pending.within_share())).is_some());
        places.push(pending.enter(address("10.0.0.1")));
        let mut waiting = Box::pin(pending.within_share());
        assert!(block_on(poll_once(&mut waiting)).is_none());
        places.remove(0);
        assert!(block_on(poll_once(&mut waiting)).is_some());
    }

    #[test]
    fn one_address_takes_no_more_than_its_part_and_loses_its_oldest() {
        let pending_logins = PendingLogins::new(4 * 8);
        let other = pending_logins.enter(address("10.0.0.1"));
        let first = pending_logins.enter(address("10.0.0.2"));
        let second = pending_logins.enter(address("10.0.0.2"));
        assert!(!first.is_needed() && !second.is_needed());
        let third = pending_logins.enter(address("::ffff:10.0.0.2"));
        assert!(first.is_needed() && !second.is_needed() && !third.is_needed());
        assert!(!other.is_needed());
        drop(second);
        let fourth = pending_logins.enter(address("10.0.0.2"));
        assert!(!third.is_needed() && !fourth.is_needed());
    }

    #[test]
    fn when_all_is_taken_the_oldest_goes() {
        let pending_logins = PendingLogins::new(4 * 8);
        let places: Vec<Place> = (1..=9)
            .map(|n| pending_logins.enter(address(&format!("10.0.0.{n}"))))
            .collect();
        let needed: Vec<bool> = places.iter().map(Place::is_needed).collect();
        assert_eq!(needed.iter().filter(|needed| **needed).count(), 1);
        assert!(needed[0]);
        drop(places);
        assert!(pending_logins.room.lock().waiting.is_empty());
    }

    #[test]
    fn expected_connections_have_a_limited_number_of_their_own_places() {
        // There are 8 places, 2 for one address, and 4 more for expected connections.
        let (pending, host) = (PendingLogins::new(4 * 8), address("10.0.0.1"));
        let needed = |places: &[Place]| places.iter().filter(|place| place.is_needed()).count();
        let open = |count| -> Vec<Place> { (0..count).map(|_| pending.enter(host)).collect() };
        let mut expected = pending.expect_from(host);
        for (count, displaced) in [(0, 8), (3, 5), (20, 4)] {
            expected.set(count);
            assert_eq!(needed(&open(10)), displaced);
        }
        let queues = open(4);
        let others: Vec<Place> = (1..=30)
            .map(|n| pending.enter(address(&format!("10.0.0.{}", n % 10))))
            .collect();
        assert_eq!((needed(&queues), needed(&others)), (0, 22));
        drop(expected);
        assert!(pending.room.lock().expected.is_empty());
    }

    #[test]
    fn a_computer_is_one_address_in_ipv6() {
        let pending_logins = PendingLogins::new(4 * 8);
        let places: Vec<Place> = (1..=3)
            .map(|n| pending_logins.enter(address(&format!("2001:db8::{n}"))))
            .collect();
        assert!(places[0].is_needed());
    }
}
