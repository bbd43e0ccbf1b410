//! Tests of lanes: a remote disk that has one connection for each reactor.

use std::sync::atomic::Ordering::SeqCst;

use block::join::{boxed, join_all};
use reactor::JoinHandle;

use super::*;

const REACTORS: usize = 3;

/// A setup in which each reactor of server a writes to its own block of a disk of server b.
struct Spread {
    disk: Disk,
    path: PathBuf,
    computers: [Computer; 3],
    /// The numbers by which the relay ([`Cable`]) knows the disk's connections. The first is the main connection, and the others
    /// are lanes.
    connections: Vec<usize>,
}

impl Spread {
    fn new() -> Self {
        let computers = [REACTORS, 2, 1]
            .map(|count| Computer::with_reactors(Arc::new(tempfile::tempdir().unwrap()), count));
        introduce(computers.each_ref(), 1, true);
        let [a, b, _] = &computers;
        b.cables[1].cut();
        let path = b.file("1");
        let disk = a.open("b", &path);
        a.links.begin_term(1).unwrap();
        disk.take().unwrap();
        let mut spread = Self {
            disk,
            path,
            computers,
            connections: Vec::new(),
        };
        spread.write_until_spread();
        spread
    }

    fn cable(&self) -> &Cable {
        &self.computers[1].cables[0]
    }

    /// Writes blocks filled with 1 until each reactor's writes travel on a connection of their own.
    fn write_until_spread(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(120);
        self.connections.clear();
        self.cable().busy(0);
        while self.connections.len() != REACTORS {
            assert!(Instant::now() < deadline, "only {:?}", self.connections);
            std::thread::sleep(Duration::from_millis(50));
            succeed(self.begin_writes(1, 8));
            self.connections = self.cable().busy(8 * BLOCK);
        }
    }

    /// Starts `count` writes of `byte` on each reactor. Returns once all are queued.
    fn begin_writes(&self, byte: u8, count: usize) -> Vec<JoinHandle<io::Result<()>>> {
        let begin = |reactor: &reactor::Handle| {
            let (disk, at) = (Arc::clone(&self.disk.0), (reactor.id() * BLOCK) as u64);
            let writing = reactor.spawn(move || async move {
                let writes = (0..count).map(|_| boxed(disk.write(at, vec![byte; BLOCK].into())));
                join_all(writes).await.into_iter().collect()
            });
            reactor.spawn(reactor::yield_now).wait().unwrap();
            writing
        };
        self.computers[0]
            .runtime
            .handles()
            .iter()
            .map(begin)
            .collect()
    }

    fn hold_lanes(&self) {
        self.connections[1..]
            .iter()
            .for_each(|it| self.cable().hold(*it));
    }

    /// Makes the relay deliver the writes that it has held back, and waits until the lender has handled them. Returns the first
    /// byte of each reactor's block on the disk.
    fn blocks_in_the_end(&self) -> [u8; REACTORS] {
        self.disk.0.close();
        self.cable().release();
        self.cable().end_connections();
        let b = &self.computers[1];
        while b.links.ending.connections.load(SeqCst) > 0 {
            std::thread::sleep(Duration::from_millis(2));
        }
        // Let b take the disk. That waits until all writes that the lender has admitted have ended, so the file no longer
        // changes.
        b.links.begin_term(2).unwrap();
        b.open("b", &self.path).take().unwrap();
        let mut bytes = [0; REACTORS * BLOCK];
        io::Read::read_exact(&mut std::fs::File::open(&self.path).unwrap(), &mut bytes).unwrap();
        std::array::from_fn(|number| bytes[number * BLOCK])
    }
}

fn succeed(writes: Vec<JoinHandle<io::Result<()>>>) {
    writes
        .into_iter()
        .for_each(|it| it.wait().unwrap().unwrap());
}

/// Holds a write back in each lane. After `fault` the writes must be sent again and complete, and the held originals must never
/// land.
fn check_repetition(fault: impl FnOnce(&Spread)) {
    let spread = Spread::new();
    spread.hold_lanes();
    let held = spread.begin_writes(2, 1);
    fault(&spread);
    succeed(held);
    succeed(spread.begin_writes(3, 1));
    assert_eq!(spread.disk.0.in_flight(), 0);
    assert_eq!(spread.blocks_in_the_end(), [3; REACTORS]);
}

#[test]
fn stalled_lanes_are_shut_out_before_their_writes_are_repeated() {
    check_repetition(|_| ());
}

#[test]
fn one_broken_lane_shuts_out_all_lanes() {
    check_repetition(|it| it.cable().hang_up(it.connections[1]));
}

#[test]
fn a_broken_main_connection_shuts_out_all_lanes() {
    check_repetition(|it| it.cable().hang_up(it.connections[0]));
}

#[test]
fn a_take_by_the_same_server_fails_no_write_and_the_lanes_return() {
    let mut spread = Spread::new();
    spread.hold_lanes();
    let held = spread.begin_writes(2, 1);
    spread.disk.take().unwrap();
    spread.cable().release();
    succeed(held);
    spread.write_until_spread();
    assert_eq!(spread.blocks_in_the_end(), [1; REACTORS]);
}

#[test]
fn a_fence_stops_the_writes_of_all_lanes_and_none_is_repeated() {
    let spread = Spread::new();
    spread.computers[1].links.begin_term(2).unwrap();
    for is_held in [false, true] {
        if is_held {
            spread.hold_lanes();
        }
        for write in spread.begin_writes(2, 1) {
            assert!(is_taken(write.wait().unwrap()));
        }
    }
    assert_eq!(spread.blocks_in_the_end(), [1; REACTORS]);
}

#[test]
fn closing_a_disk_ends_the_requests_of_all_lanes() {
    let spread = Spread::new();
    spread.cable().cut();
    let held = spread.begin_writes(2, 1);
    spread.disk.0.close();
    for write in held.into_iter().chain(spread.begin_writes(3, 1)) {
        assert!(is_disconnected(write.wait().unwrap()));
    }
    assert_eq!(spread.disk.0.in_flight(), 0);
}
