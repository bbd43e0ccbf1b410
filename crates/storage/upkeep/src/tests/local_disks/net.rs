//! Simulates the lenders of several computers and the links between them, as in the crate `links`.
//!
//! - Each computer stores the highest ballot that it has seen, its *fence*, for all its disks. A server *takes* a disk to become
//!   its only writer. That raises the fence, and is answered when earlier writes have ended and were flushed.
//! - A daemon that meets a higher ballot restarts. Its lender restarts with it.
//! - An operation waits while its link is silent, and its handle is disconnected after two seconds. A write that has failed in
//!   this way may still land, until the disk is taken again.

use std::sync::atomic::AtomicU64;

use block::simulation::Stop;
use block::{Announced, Computer, Moment, Recalled, WriteMemory};
use parking_lot::{Mutex, MutexGuard};

use super::*;

mod link;

pub(super) use link::Lent;

/// An epoch and the key of a server.
type Ballot = (u64, u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Power {
    #[default]
    Runs,
    /// The daemon has ended, and the kernel refuses connections.
    Stopped,
    /// Nothing answers.
    Off,
}

#[derive(Default)]
struct Host {
    power: Power,
    /// When the daemon last ended.
    since: Duration,
    /// How often the daemon has ended.
    run: u64,
    boots: u64,
    /// The time since which the computer is frozen: it neither sends nor answers. The connections that it has opened to other
    /// computers do not time out while it is frozen.
    frozen: Option<Duration>,
    /// The extra delay of each message to or from its lender.
    delay: Duration,
    fence: Ballot,
    term: Option<Ballot>,
    /// The writes that the active server has announced to this computer. `None` until the daemon gets its first announcement.
    announced: Option<Announced>,
}

struct Disk {
    name: String,
    file: Arc<SimDevice>,
    /// A server must take a disk before it may write to it, and each such request gets a token. This is the token that may write
    /// now, or 0 for none.
    writer: u64,
    /// The token of the latest request to take the disk, which may still be waiting.
    claim: u64,
    writing: u64,
    memory: Arc<WriteMemory>,
}

impl Disk {
    fn new(name: &str, file: Arc<SimDevice>) -> Disk {
        Disk {
            name: name.to_owned(),
            file,
            writer: 0,
            claim: 0,
            writing: 0,
            memory: Arc::new(WriteMemory::new(Moment(0))),
        }
    }
}

#[derive(Default)]
struct State {
    hosts: BTreeMap<char, Host>,
    disks: Vec<Disk>,
    /// For each cut link: the time since which the first computer cannot use the disks of the second.
    cuts: BTreeMap<(char, char), Duration>,
    last_token: u64,
}

impl State {
    fn host(&mut self, computer: char) -> &mut Host {
        self.hosts.entry(computer).or_default()
    }

    fn disks_of(&mut self, computer: char) -> impl Iterator<Item = (usize, &mut Disk)> {
        let disks = self.disks.iter_mut().enumerate();
        disks.filter(move |(_, disk)| computer_of(&disk.name) == computer)
    }

    fn raise(&mut self, computer: char, ballot: Ballot) {
        self.host(computer).fence = ballot;
        self.disks_of(computer).for_each(|(_, it)| it.writer = 0);
    }

    fn stop(&mut self, computer: char, power: Power, now: Duration) {
        let host = self.host(computer);
        if host.power == Power::Runs {
            (host.run, host.since, host.term) = (host.run + 1, now, None);
            host.announced = None;
        }
        if host.power != Power::Off {
            host.power = power;
        }
        let first = Moment(host.run << 32);
        for (_, disk) in self.disks_of(computer) {
            (disk.writer, disk.memory) = (0, Arc::new(WriteMemory::new(first)));
        }
    }

    fn reaches(&mut self, from: char, to: char) -> bool {
        let is_frozen = self.host(from).frozen.or(self.host(to).frozen).is_some();
        self.host(to).power == Power::Runs && !is_frozen && !self.cuts.contains_key(&(from, to))
    }
}

/// All computers and their links. Clones share the same state.
#[derive(Clone)]
pub(super) struct Net {
    pub(super) world: SimWorld,
    state: Arc<Mutex<State>>,
    /// The number of writes that reached a disk after their server had already seen them fail with a disconnection.
    pub(super) late_writes: Arc<AtomicU64>,
    /// The number of volumes that a takeover has opened with a complete list of the writes that the old server had announced.
    pub(super) exact_takeovers: Arc<AtomicU64>,
}

impl Net {
    pub(super) fn new(world: &SimWorld) -> Net {
        Net {
            world: world.clone(),
            state: Arc::default(),
            late_writes: Arc::default(),
            exact_takeovers: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.world.clock().sleep(duration).await;
    }

    /// A copy in which all computers have lost power at this moment, and have it again. All links work.
    pub(super) fn after_power_loss(&self, seed: u64) -> Net {
        let net = Net::new(&self.world.after(Stop::PowerCut, seed));
        let (old, mut new) = (self.lock(), net.lock());
        for (computer, host) in &old.hosts {
            let new = new.host(*computer);
            (new.boots, new.fence) = (host.boots + 1, host.fence);
        }
        let disks = old.disks.iter().enumerate();
        new.disks = disks
            .map(|(number, disk)| Disk::new(&disk.name, net.world.device(number)))
            .collect();
        drop(new);
        net
    }

    /// Whether a link is cut, or a computer is down or frozen.
    pub(super) fn is_disturbed(&self) -> bool {
        let state = self.lock();
        let is_away = |host: &Host| host.power != Power::Runs || host.frozen.is_some();
        !state.cuts.is_empty() || state.hosts.values().any(is_away)
    }

    /// Puts an empty disk into the computer that its name begins with.
    pub(super) fn plug(&self, name: &str, mib: u64) {
        let file = self.world.add(mib * MIB, 512);
        self.lock().disks.push(Disk::new(name, file));
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.lock().disks.iter().map(|it| it.name.clone()).collect()
    }

    /// The number of a disk in the world.
    pub(super) fn disk(&self, name: &str) -> usize {
        let number = self.lock().disks.iter().position(|it| it.name == name);
        number.unwrap()
    }

    /// What the lender of `computer` remembers about the writes to these bytes. Empty if the disk is in another computer.
    pub(super) fn recall(
        &self,
        computer: char,
        disk: usize,
        bytes: &std::ops::Range<u64>,
    ) -> Vec<(std::ops::Range<u64>, Recalled)> {
        let disk = &self.lock().disks[disk];
        match computer_of(&disk.name) == computer {
            true => disk.memory.recall(bytes),
            false => Vec::new(),
        }
    }

    /// The number of the current run of a computer's daemon. `None` if the daemon is not running.
    pub(super) fn run(&self, computer: char) -> Option<u64> {
        let mut state = self.lock();
        let host = state.host(computer);
        (host.power == Power::Runs).then_some(host.run)
    }

    pub(super) fn boots(&self, computer: char) -> u64 {
        self.lock().host(computer).boots
    }

    /// Ends the daemon of a computer.
    pub(super) fn kill(&self, computer: char) {
        self.lock()
            .stop(computer, Power::Stopped, self.world.time());
    }

    /// Starts the daemon if it has ended and the computer has power.
    pub(super) fn start(&self, computer: char) {
        let mut state = self.lock();
        let host = state.host(computer);
        if host.power == Power::Stopped {
            host.power = Power::Runs;
        }
    }

    pub(super) fn power_off(&self, computer: char) {
        let mut state = self.lock();
        state.stop(computer, Power::Off, self.world.time());
        state.host(computer).boots += 1;
        for (number, disk) in state.disks_of(computer) {
            let is_dead = self.world.is_dead(number);
            self.world.power_cycle(number);
            if is_dead {
                self.world.die(number);
            }
            disk.file = self.world.device(number);
        }
    }

    pub(super) fn power_on(&self, computer: char) {
        self.lock().host(computer).power = Power::Runs;
    }

    pub(super) fn freeze(&self, computer: char) {
        let now = self.world.time();
        self.lock().host(computer).frozen.get_or_insert(now);
    }

    pub(super) fn thaw(&self, computer: char) {
        self.lock().host(computer).frozen = None;
    }

    pub(super) fn slow_down(&self, computer: char, round_trip: Duration) {
        self.lock().host(computer).delay = round_trip / 2;
    }

    /// Makes the lender of a disk forget the content of some bytes, as after a failed write.
    pub(super) fn forget(&self, (disk, bytes): (usize, std::ops::Range<u64>)) {
        let memory = self.lock().disks[disk].memory.clone();
        drop(memory.begin_change(bytes.start, bytes.end - bytes.start));
    }

    /// `from` no longer reaches the disks of `to`.
    pub(super) fn cut_one_way(&self, from: char, to: char) {
        let now = self.world.time();
        self.lock().cuts.entry((from, to)).or_insert(now);
    }

    pub(super) fn cut(&self, one: char, other: char) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub(super) fn mend(&self, one: char, other: char) {
        let is_it = |link: (char, char)| link == (one, other) || link == (other, one);
        self.lock().cuts.retain(|link, _| !is_it(*link));
    }

    pub(super) fn reaches(&self, from: char, to: char) -> bool {
        self.lock().reaches(from, to)
    }

    /// Prepares `computer` to take the pool over. It chooses a ballot that is higher than those of all computers that it reaches,
    /// and makes its own lender refuse writes with lower ballots.
    pub(super) fn begin_term(&self, computer: char) {
        let mut state = self.lock();
        let mut seen: Vec<char> = state.hosts.keys().copied().collect();
        seen.retain(|other| state.reaches(computer, *other));
        let epochs = seen.into_iter().map(|other| state.host(other).fence.0);
        let ballot = (epochs.max().unwrap_or(0) + 1, u64::from(computer));
        state.raise(computer, ballot);
        state.host(computer).term = Some(ballot);
    }

    /// Whether no other computer serves the pool, or tries to.
    pub(super) fn is_only_term(&self, computer: char) -> bool {
        self.lock()
            .hosts
            .iter()
            .all(|(other, host)| *other == computer || host.term.is_none())
    }

    pub(super) fn end_term(&self, computer: char) {
        self.lock().host(computer).term = None;
    }

    /// Opens a disk for the daemon of `from`, if its lender answers.
    pub(super) fn open(&self, from: char, name: &str) -> Option<DeviceSource<Lent>> {
        let computer = Computer {
            name: computer_of(name).to_string(),
            is_local: computer_of(name) == from,
        };
        let reaches = self.reaches(from, computer_of(name));
        reaches.then(|| self.source(from, name, Some(computer)))
    }

    /// Opens a disk as a single server does: without its lender.
    pub(super) fn plain(&self, name: &str) -> DeviceSource<Lent> {
        self.source(computer_of(name), name, None)
    }
}
