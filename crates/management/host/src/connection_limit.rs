//! A limit on the connections of a server that slow and idle clients cannot use up.
//!
//! A connection is either *busy*, while the daemon works on its request, or *waiting* for its client to send one. When the limit
//! is reached, a new connection replaces a waiting one: the oldest of the address that has the most. The control socket, the port
//! for fence agents and HTTP each have one limit.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A connection is not closed before it has waited this long, so a burst of ordinary clients is queued and not cut off.
const GRACE: Duration = Duration::from_millis(500);

/// How long a server sleeps before it tries again to admit a connection.
pub const RETRY: Duration = Duration::from_millis(20);

/// Closes a connection. It must not block.
pub type Close = Arc<dyn Fn() + Send + Sync>;

struct Connection {
    from: Option<IpAddr>,
    /// `None` while it is busy.
    waiting_since: Option<Instant>,
    close: Close,
}

#[derive(Default)]
struct Connections {
    last_id: u64,
    by_id: BTreeMap<u64, Connection>,
}

/// The connections of one server.
pub struct ConnectionLimit {
    most: usize,
    connections: Mutex<Connections>,
}

/// Why a connection is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// A waiting connection can be closed soon. Try again after [`RETRY`].
    ForNow,
    /// All connections are busy.
    Busy,
}

/// An admitted connection. Dropping it frees its slot.
pub struct Slot {
    id: u64,
    limit: Arc<ConnectionLimit>,
}

impl ConnectionLimit {
    /// At most `most` connections.
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self {
            most,
            connections: Mutex::default(),
        })
    }

    /// Admits a connection as waiting. `close` is called if a later one replaces it.
    ///
    /// # Errors
    /// There is no free slot, and no connection can be closed at the time `now`.
    pub fn admit(
        self: &Arc<Self>,
        from: Option<IpAddr>,
        close: &Close,
        now: Instant,
    ) -> Result<Slot, Full> {
        let mut connections = self.connections.lock();
        if connections.by_id.len() >= self.most {
            let (id, since) = connections.next_to_close().ok_or(Full::Busy)?;
            if now.saturating_duration_since(since) < GRACE {
                return Err(Full::ForNow);
            }
            if let Some(old) = connections.by_id.remove(&id) {
                (old.close)();
            }
        }
        connections.last_id += 1;
        let id = connections.last_id;
        let connection = Connection {
            from: from.map(network),
            waiting_since: Some(now),
            close: Arc::clone(close),
        };
        connections.by_id.insert(id, connection);
        Ok(Slot {
            id,
            limit: Arc::clone(self),
        })
    }

    /// [`ConnectionLimit::admit`] for a thread that may sleep; `None` if all connections are busy.
    pub fn admit_blocking(self: &Arc<Self>, from: Option<IpAddr>, close: &Close) -> Option<Slot> {
        loop {
            match self.admit(from, close, Instant::now()) {
                Ok(slot) => return Some(slot),
                Err(Full::Busy) => return None,
                Err(Full::ForNow) => std::thread::sleep(RETRY),
            }
        }
    }
}

impl Connections {
    /// The oldest waiting connection of the address that has the most, and since when it waits.
    fn next_to_close(&self) -> Option<(u64, Instant)> {
        let waiting = || {
            let all = self.by_id.iter();
            all.filter_map(|(id, one)| Some((*id, one.from, one.waiting_since?)))
        };
        let mut counts = BTreeMap::<_, usize>::new();
        for (_, from, _) in waiting() {
            *counts.entry(from).or_default() += 1;
        }
        let most = counts.values().max()?;
        let candidates = waiting().filter(|(_, from, _)| counts.get(from) == Some(most));
        candidates
            .map(|(id, _, since)| (id, since))
            .min_by_key(|(_, since)| *since)
    }
}

impl Slot {
    /// A whole request has arrived. False if the connection was closed first; the request must not be carried out then.
    pub fn set_busy(&self) -> bool {
        self.set(None)
    }

    /// The request has been answered.
    pub fn set_waiting(&self, now: Instant) {
        self.set(Some(now));
    }

    fn set(&self, waiting_since: Option<Instant>) -> bool {
        let mut connections = self.limit.connections.lock();
        let connection = connections.by_id.get_mut(&self.id);
        connection
            .map(|connection| connection.waiting_since = waiting_since)
            .is_some()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limit.connections.lock().by_id.remove(&self.id);
    }
}

/// What counts as one address. An IPv6 computer can use any address of its /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from(u128::from(address) & (u128::MAX << 64))),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Server {
        limit: Arc<ConnectionLimit>,
        start: Instant,
        closed: Arc<Mutex<Vec<u64>>>,
    }

    impl Server {
        fn new(most: usize) -> Self {
            Self {
                limit: ConnectionLimit::new(most),
                start: Instant::now(),
                closed: Arc::default(),
            }
        }

        /// A connection is known by the time at which it arrived.
        fn connect(&self, from: &str, at_ms: u64) -> Result<Slot, Full> {
            let closed = Arc::clone(&self.closed);
            let close: Close = Arc::new(move || closed.lock().push(at_ms));
            let now = self.start + Duration::from_millis(at_ms);
            self.limit.admit(from.parse().ok(), &close, now)
        }
    }

    #[test]
    fn the_oldest_waiting_connection_is_closed_and_never_a_busy_one() {
        let server = Server::new(3);
        let [busy, old, young] = [0, 1, 2].map(|at| server.connect("", at).unwrap());
        assert!(busy.set_busy());
        assert_eq!(server.connect("", 100).err(), Some(Full::ForNow));
        let new = server.connect("", 600).unwrap();
        assert_eq!(*server.closed.lock(), [1]);
        assert!(!old.set_busy() && young.set_busy() && new.set_busy());
        drop(old);
        assert_eq!(server.connect("", 9000).err(), Some(Full::Busy));
        young.set_waiting(server.start + Duration::from_secs(9));
        assert_eq!(server.connect("", 9100).err(), Some(Full::ForNow));
        drop(busy);
        server.connect("", 9200).unwrap();
        assert_eq!(*server.closed.lock(), [1]);
    }

    #[test]
    fn a_computer_with_many_connections_loses_its_own() {
        let server = Server::new(3);
        let mut slots = vec![server.connect("192.0.2.1", 0).unwrap()];
        for n in 1..6 {
            slots.push(server.connect(&format!("2001:db8::{n}"), n * 1000).unwrap());
        }
        assert_eq!(*server.closed.lock(), [1000, 2000, 3000]);
    }
}
