//! The lenders of several machines and the links between them, as the crate `links` has them.
//!
//! - A machine has one fence for all its disks. A take raises it, and is answered when earlier writes have ended and were
//!   flushed.
//! - A daemon that meets a higher ballot restarts. Its lender restarts with it.
//! - An operation waits while its link is silent, and its handle is disconnected after two seconds. A write that has failed so
//!   may still land, until the disk is taken again.

use std::io;
use std::sync::atomic::AtomicU64;

use block::answer::{self, Counts};
use block::{Allocation, Disconnected, Machine, Taken};
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};

use super::*;

const SILENCE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(50);

/// An epoch and the key of a head.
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
    /// When the daemon ended.
    since: Duration,
    /// How often the daemon has ended.
    run: u64,
    boots: u64,
    /// Since when it neither sends nor answers. Its own handles do not count that time as silence.
    frozen: Option<Duration>,
    fence: Ballot,
    term: Option<Ballot>,
}

struct Disk {
    name: String,
    file: Arc<SimDevice>,
    /// The token of the take that may write; 0 for none.
    writer: u64,
    /// The token of the latest take that has begun.
    claim: u64,
    writing: u64,
}

#[derive(Default)]
struct State {
    hosts: BTreeMap<char, Host>,
    disks: Vec<Disk>,
    /// Since when the first machine cannot use the disks of the second.
    cuts: BTreeMap<(char, char), Duration>,
    last_token: u64,
}

impl State {
    fn host(&mut self, machine: char) -> &mut Host {
        self.hosts.entry(machine).or_default()
    }

    fn disks_of(&mut self, machine: char) -> impl Iterator<Item = (usize, &mut Disk)> {
        let disks = self.disks.iter_mut().enumerate();
        disks.filter(move |(_, disk)| machine_of(&disk.name) == machine)
    }

    fn raise(&mut self, machine: char, ballot: Ballot) {
        self.host(machine).fence = ballot;
        self.disks_of(machine).for_each(|(_, it)| it.writer = 0);
    }

    fn stop(&mut self, machine: char, power: Power, now: Duration) {
        let host = self.host(machine);
        if host.power == Power::Runs {
            (host.run, host.since, host.term) = (host.run + 1, now, None);
        }
        if host.power != Power::Off {
            host.power = power;
        }
        self.disks_of(machine).for_each(|(_, it)| it.writer = 0);
    }

    fn reaches(&mut self, from: char, to: char) -> bool {
        let is_frozen = self.host(from).frozen.or(self.host(to).frozen).is_some();
        self.host(to).power == Power::Runs && !is_frozen && !self.cuts.contains_key(&(from, to))
    }
}

/// All machines. Clones are the same ones.
#[derive(Clone)]
pub(super) struct Net {
    pub(super) world: SimWorld,
    state: Arc<Mutex<State>>,
    /// Writes that landed after their head had given them up.
    pub(super) late_writes: Arc<AtomicU64>,
}

impl Net {
    pub(super) fn new(world: &SimWorld) -> Net {
        Net {
            world: world.clone(),
            state: Arc::default(),
            late_writes: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.world.clock().sleep(duration).await;
    }

    /// Puts an empty disk into the machine that its name begins with.
    pub(super) fn plug(&self, name: &str, mib: u64) {
        let file = self.world.add(mib * MIB, 512);
        self.lock().disks.push(Disk {
            name: name.to_owned(),
            file,
            writer: 0,
            claim: 0,
            writing: 0,
        });
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.lock().disks.iter().map(|it| it.name.clone()).collect()
    }

    /// The number of a disk in the world.
    pub(super) fn disk(&self, name: &str) -> usize {
        let number = self.lock().disks.iter().position(|it| it.name == name);
        number.unwrap()
    }

    /// Which start of a machine's daemon runs, if any does.
    pub(super) fn run(&self, machine: char) -> Option<u64> {
        let mut state = self.lock();
        let host = state.host(machine);
        (host.power == Power::Runs).then_some(host.run)
    }

    pub(super) fn boots(&self, machine: char) -> u64 {
        self.lock().host(machine).boots
    }

    /// Ends the daemon of a machine.
    pub(super) fn kill(&self, machine: char) {
        self.lock().stop(machine, Power::Stopped, self.world.time());
    }

    /// Starts the daemon if it has ended and the machine has power.
    pub(super) fn start(&self, machine: char) {
        let mut state = self.lock();
        let host = state.host(machine);
        if host.power == Power::Stopped {
            host.power = Power::Runs;
        }
    }

    pub(super) fn power_off(&self, machine: char) {
        let mut state = self.lock();
        state.stop(machine, Power::Off, self.world.time());
        state.host(machine).boots += 1;
        for (number, disk) in state.disks_of(machine) {
            let is_dead = self.world.is_dead(number);
            self.world.power_cycle(number);
            if is_dead {
                self.world.die(number);
            }
            disk.file = self.world.device(number);
        }
    }

    pub(super) fn power_on(&self, machine: char) {
        self.lock().host(machine).power = Power::Runs;
    }

    pub(super) fn freeze(&self, machine: char) {
        let now = self.world.time();
        self.lock().host(machine).frozen.get_or_insert(now);
    }

    pub(super) fn thaw(&self, machine: char) {
        self.lock().host(machine).frozen = None;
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

    /// Fences a machine with a ballot for its own head, above all that it can see.
    pub(super) fn begin_term(&self, machine: char) {
        let mut state = self.lock();
        let mut seen: Vec<char> = state.hosts.keys().copied().collect();
        seen.retain(|other| state.reaches(machine, *other));
        let epochs = seen.into_iter().map(|other| state.host(other).fence.0);
        let ballot = (epochs.max().unwrap_or(0) + 1, u64::from(machine));
        state.raise(machine, ballot);
        state.host(machine).term = Some(ballot);
    }

    pub(super) fn end_term(&self, machine: char) {
        self.lock().host(machine).term = None;
    }

    /// Opens a disk for the daemon of `from`, if its lender answers.
    pub(super) fn open(&self, from: char, name: &str) -> Option<DeviceSource<Lent>> {
        let machine = Machine {
            name: machine_of(name).to_string(),
            is_local: machine_of(name) == from,
        };
        let reaches = self.reaches(from, machine_of(name));
        reaches.then(|| self.source(from, name, Some(machine)))
    }

    /// Opens a disk as a single server does: without its lender.
    pub(super) fn plain(&self, name: &str) -> DeviceSource<Lent> {
        self.source(machine_of(name), name, None)
    }

    fn source(&self, from: char, name: &str, machine: Option<Machine>) -> DeviceSource<Lent> {
        let (disk, to) = (self.disk(name), machine_of(name));
        let mut state = self.lock();
        let session = Session {
            opening: state.host(to).run,
            ..Session::default()
        };
        let link = Link {
            net: self.clone(),
            run: state.host(from).run,
            size_bytes: state.disks[disk].file.size_bytes(),
            session: Mutex::new(session),
            counts: Arc::default(),
            machine,
            from,
            to,
            disk,
        };
        DeviceSource {
            path: name.to_owned(),
            device: Arc::new(Lent(Arc::new(link))),
        }
    }
}

#[derive(Default)]
struct Session {
    /// The run of the lender that has answered last.
    opening: u64,
    /// The ballot and the token of the last take.
    taken: Option<(Ballot, u64)>,
    end: Option<&'static str>,
}

#[derive(Clone)]
enum Request {
    Read(u64, usize),
    Write(u64, Bytes),
    Zero(u64, u64),
    Flush,
    Take(Ballot),
}

struct Link {
    net: Net,
    machine: Option<Machine>,
    from: char,
    /// The run of the daemon that has opened it.
    run: u64,
    to: char,
    disk: usize,
    size_bytes: u64,
    session: Mutex<Session>,
    counts: Arc<Counts>,
}

impl Link {
    /// The run of the lender if it answers now; `None` while it is silent.
    fn look(&self) -> Result<Option<u64>, &'static str> {
        let (mut state, mut session) = (self.net.lock(), self.session.lock());
        let own = state.host(self.from);
        let is_held = session.taken.is_some_and(|it| Some(it.0) == own.term);
        let has_ended = own.run != self.run;
        if own.frozen.is_some() && !has_ended {
            return Ok(None);
        }
        let cut = state.cuts.get(&(self.from, self.to)).copied();
        let lender = state.host(self.to);
        let down = (lender.power != Power::Runs).then_some(lender.since);
        let silent = [cut, down, lender.frozen].into_iter().flatten().min();
        let is_refused = cut.or(lender.frozen).is_none() && lender.power != Power::Off;
        let end = if has_ended {
            Some("the daemon has ended")
        } else if is_held && is_refused && lender.run != session.opening {
            Some("its machine has restarted")
        } else {
            let is_gone = silent.is_some_and(|since| self.net.world.time() >= since + SILENCE);
            is_gone.then_some("its machine does not answer")
        };
        session.end = session.end.or(end);
        if let Some(end) = session.end {
            return Err(end);
        }
        if silent.is_none() {
            session.opening = lender.run;
        }
        Ok(silent.is_none().then_some(lender.run))
    }

    /// Carries one message. Returns the run of the lender.
    async fn cross(&self) -> io::Result<u64> {
        if self.from != self.to {
            let latency = Duration::from_micros(self.net.world.chance(20..400));
            self.net.sleep(latency).await;
        }
        loop {
            match self.look().map_err(|end| Disconnected(end.to_owned()))? {
                Some(run) => return Ok(run),
                None => self.net.sleep(TICK).await,
            }
        }
    }

    async fn carry(self: &Arc<Self>, request: Request) -> io::Result<BytesMut> {
        self.look().map_err(|end| Disconnected(end.to_owned()))?;
        loop {
            let crossed = self.cross().await;
            let run = crossed.inspect_err(|_| self.linger(request.clone()))?;
            let answer = self.serve(request.clone()).await;
            if self.cross().await? == run {
                return answer;
            }
        }
    }

    /// A write that was given up may still be on its way.
    fn linger(self: &Arc<Self>, request: Request) {
        let is_write = matches!(request, Request::Write(..) | Request::Zero(..));
        if !is_write || self.from == self.to || self.net.world.chance(0..2) == 0 {
            return;
        }
        let link = self.clone();
        spawn(async move {
            let net = &link.net;
            let most = if net.world.chance(0..2) == 0 {
                20
            } else {
                6000
            };
            net.sleep(ms(net.world.chance(0..most))).await;
            if link.serve(request).await.is_ok() {
                net.late_writes.fetch_add(1, Ordering::SeqCst);
            }
        });
    }

    /// What the lender does.
    async fn serve(&self, request: Request) -> io::Result<BytesMut> {
        let file = self.net.lock().disks[self.disk].file.clone();
        match request {
            Request::Read(offset_bytes, length) => {
                let (read, buf) = file.read(offset_bytes, aligned_buffer(length)).await;
                return read.map(|()| buf);
            }
            Request::Write(at, data) => self.change(file.write(at, data)).await?,
            Request::Zero(at, length) => self.change(file.write_zeroes(at, length, true)).await?,
            Request::Flush => file.flush().await?,
            Request::Take(ballot) => self.take(&file, ballot).await?,
        }
        Ok(BytesMut::new())
    }

    async fn change(&self, change: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        {
            let mut state = self.net.lock();
            match self.session.lock().taken {
                _ if self.machine.is_none() => {}
                Some((_, token)) if token == state.disks[self.disk].writer => {}
                Some((ballot, _)) if ballot < state.host(self.to).fence => return Err(Taken.into()),
                _ => return Err(io::Error::other("this head has not taken the disk")),
            }
            state.disks[self.disk].writing += 1;
        }
        let changed = change.await;
        self.net.lock().disks[self.disk].writing -= 1;
        changed
    }

    async fn take(&self, file: &SimDevice, ballot: Ballot) -> io::Result<()> {
        let (token, run) = {
            let mut state = self.net.lock();
            let run = state.host(self.to).run;
            if ballot > state.host(self.to).fence {
                state.raise(self.to, ballot);
                if state.host(self.to).term.is_some() {
                    state.stop(self.to, Power::Stopped, self.net.world.time());
                }
            }
            if ballot < state.host(self.to).fence {
                return Err(Taken.into());
            }
            state.last_token += 1;
            let token = state.last_token;
            let disk = &mut state.disks[self.disk];
            (disk.writer, disk.claim) = (0, token);
            (token, run)
        };
        while self.net.lock().disks[self.disk].writing > 0 {
            self.net.sleep(ms(1)).await;
        }
        file.flush().await?;
        let mut state = self.net.lock();
        if ballot != state.host(self.to).fence {
            return Err(Taken.into());
        }
        if state.host(self.to).run != run || state.disks[self.disk].claim != token {
            return Err(io::Error::other("it was taken or opened again meanwhile"));
        }
        state.disks[self.disk].writer = token;
        self.session.lock().taken = Some((ballot, token));
        Ok(())
    }
}

/// A disk that a machine lends.
pub(super) struct Lent(Arc<Link>);

impl Lent {
    async fn ask(&self, request: Request) -> io::Result<BytesMut> {
        let link = self.0.clone();
        let (asked, answer) = answer::operation(&link.counts);
        spawn(async move {
            let answer = link.carry(request).await;
            if answer.as_ref().is_err_and(Taken::is_cause_of) {
                link.net.kill(link.from);
            }
            asked.put(answer);
        });
        answer.await
    }
}

impl BlockDevice for Lent {
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes
    }

    fn alignment_bytes(&self) -> usize {
        512
    }

    fn machine(&self) -> Option<&Machine> {
        self.0.machine.as_ref()
    }

    async fn read(&self, offset_bytes: u64, mut buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let answer = self.ask(Request::Read(offset_bytes, buf.len())).await;
        (answer.map(|data| buf.copy_from_slice(&data)), buf)
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.ask(Request::Write(offset_bytes, data)).await.map(drop)
    }

    async fn flush(&self) -> io::Result<()> {
        self.ask(Request::Flush).await.map(drop)
    }

    async fn write_zeroes(&self, offset_bytes: u64, length_bytes: u64, _: bool) -> io::Result<()> {
        let request = Request::Zero(offset_bytes, length_bytes);
        self.ask(request).await.map(drop)
    }

    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        self.0.cross().await?;
        let file = self.0.net.lock().disks[self.0.disk].file.clone();
        file.allocation(offset_bytes, length_bytes).await
    }

    fn in_flight(&self) -> u64 {
        self.0.counts.in_flight()
    }

    fn abandoned(&self) -> u64 {
        self.0.counts.abandoned()
    }

    fn close(&self) {
        self.0.session.lock().end.get_or_insert("it was closed");
    }

    async fn take(&self, _key: u64) -> io::Result<()> {
        let term = self.0.net.lock().host(self.0.from).term;
        let term = term.ok_or_else(|| io::Error::other("this head does not serve"))?;
        self.ask(Request::Take(term)).await.map(drop)
    }

    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        let term = self.0.net.lock().host(self.0.from).term;
        let taken = self.0.session.lock().taken;
        Ok(taken.is_some_and(|(ballot, _)| ballot.1 == key && Some(ballot) == term))
    }
}
