//! The connection of a server to one disk, and what the disk's lender does with its requests.

use std::io;

use block::answer::{self, Counts};
use block::{
    Allocation, Announcement, DataWrite, Disconnected, Left, ListName, Ranges, Statement, Taken,
    Written,
};
use bytes::{Bytes, BytesMut};

use super::*;

const SILENCE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(50);

impl Net {
    pub(super) fn source(
        &self,
        from: char,
        name: &str,
        computer: Option<Computer>,
    ) -> DeviceSource<Lent> {
        let (disk, to) = (self.disk(name), computer_of(name));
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
            computer,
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
    /// The run number of the lender's daemon when it last answered. A different number means that the daemon has restarted.
    opening: u64,
    /// The ballot with which this connection last took the disk to become its only writer, and the token that it got.
    taken: Option<(Ballot, u64)>,
    end: Option<&'static str>,
}

#[derive(Clone)]
enum Request {
    Read(u64, usize),
    /// The offset in bytes, the data, the wanted durability, and whether the data has checksums.
    Write(u64, Bytes, Written, bool),
    /// Tells the lender of a write that the active server is about to make. The second field is set if the data travels with the
    /// announcement. The lender then confirms the announcement at once through the `Receipt`, and performs the write afterwards.
    Announced(Announcement, Option<(Receipt, Box<Request>)>),
    Zero(u64, u64),
    Flush,
    Take(Ballot),
    Vouch(Moment, Vec<std::ops::Range<u64>>, u64),
}

type Receipt = Arc<Mutex<Option<answer::Asked<ListName>>>>;

struct Link {
    net: Net,
    computer: Option<Computer>,
    from: char,
    /// The run number of the daemon that has opened this link.
    run: u64,
    to: char,
    disk: usize,
    size_bytes: u64,
    session: Mutex<Session>,
    counts: Arc<Counts>,
}

impl Link {
    /// Returns the run number of the lender's daemon if it answers now, and `None` while it is silent. Fails if the link is
    /// disconnected.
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

    /// Simulates the transit of one message. Returns the run number of the lender's daemon.
    async fn cross(&self) -> io::Result<u64> {
        if self.from != self.to {
            let latency = Duration::from_micros(self.net.world.chance(20..400));
            let delay = self.net.lock().host(self.to).delay;
            self.net.sleep(latency + delay).await;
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

    /// Called when a request has failed with a disconnection. Half of such writes still reach the lender after a random delay,
    /// like a packet that was stuck in the network.
    fn linger(self: &Arc<Self>, request: Request) {
        let is_write = matches!(
            request,
            Request::Write(..) | Request::Announced(..) | Request::Zero(..)
        );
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

    /// Performs a request as the lender does.
    async fn serve(self: &Arc<Self>, request: Request) -> io::Result<BytesMut> {
        let file = self.net.lock().disks[self.disk].file.clone();
        match request {
            Request::Read(offset_bytes, length) => {
                let (read, buf) = file.read(offset_bytes, aligned_buffer(length)).await;
                return read.map(|()| buf);
            }
            Request::Write(at, data, wanted, has_checksums) => {
                let writing = async {
                    match wanted {
                        Written::Cached => file.write(at, data.clone()).await.map(|()| wanted),
                        Written::Durable => file.write_durably(at, data.clone()).await,
                    }
                };
                let left = has_checksums.then_some(Left::Data(&data));
                let written = self.change(at, data.len() as u64, left, writing).await?;
                return Ok([u8::from(written.is_durable())][..].into());
            }
            Request::Announced(announcement, write) => {
                self.admit()?;
                let name = {
                    let mut state = self.net.lock();
                    let host = state.host(self.to);
                    let lists = host.announced.get_or_insert(Announced::new(host.run << 32));
                    lists.announce(&announcement, || Ok(()))?
                };
                let Some((receipt, write)) = write else {
                    return Ok(name.0.to_le_bytes()[..].into());
                };
                let link = self.clone();
                spawn(async move {
                    if link.cross().await.is_ok()
                        && let Some(asked) = receipt.lock().take()
                    {
                        asked.put(name);
                    }
                });
                return Box::pin(self.serve(*write)).await;
            }
            Request::Zero(at, length) => {
                self.change(
                    at,
                    length,
                    Some(Left::Zeroes),
                    file.write_zeroes(at, length, true),
                )
                .await?
            }
            Request::Vouch(since, ranges, memory_bytes) => {
                self.admit()?;
                let statement = Statement {
                    since,
                    ranges: &ranges,
                    memory_bytes,
                };
                let now = self.net.lock().disks[self.disk].memory.vouch(statement);
                return Ok(now.0.to_le_bytes()[..].into());
            }
            Request::Flush => file.flush().await?,
            Request::Take(ballot) => self.take(&file, ballot).await?,
        }
        Ok(BytesMut::new())
    }

    fn admit(&self) -> io::Result<()> {
        let mut state = self.net.lock();
        match self.session.lock().taken {
            _ if self.computer.is_none() => Ok(()),
            Some((_, token)) if token == state.disks[self.disk].writer => Ok(()),
            Some((ballot, _)) if ballot < state.host(self.to).fence => Err(Taken.into()),
            _ => Err(io::Error::other("this head has not taken the disk")),
        }
    }

    async fn change<T>(
        &self,
        at: u64,
        length: u64,
        left: Option<Left<'_>>,
        change: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        self.admit()?;
        self.net.lock().disks[self.disk].writing += 1;
        let memory = self.net.lock().disks[self.disk].memory.clone();
        let changing = memory.begin_change(at, length);
        let changed = change.await;
        if let Some(left) = left.filter(|_| changed.is_ok() && self.from != self.to) {
            changing.remember(left);
        }
        self.net.lock().disks[self.disk].writing -= 1;
        changed
    }

    async fn take(&self, file: &SimDevice, ballot: Ballot) -> io::Result<()> {
        let (token, run) = {
            let mut state = self.net.lock();
            let run = state.host(self.to).run;
            if ballot > state.host(self.to).fence {
                state.raise(self.to, ballot);
                state
                    .host(self.to)
                    .announced
                    .iter()
                    .for_each(Announced::clear);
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

/// A disk that a computer lends.
pub(in super::super) struct Lent(Arc<Link>);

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

    fn computer(&self) -> Option<&Computer> {
        self.0.computer.as_ref()
    }

    async fn read(&self, offset_bytes: u64, mut buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let answer = self.ask(Request::Read(offset_bytes, buf.len())).await;
        (answer.map(|data| buf = data), buf)
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        let how = DataWrite::plain(Written::Cached);
        self.write_remote(offset_bytes, data, how).await.map(drop)
    }

    async fn write_durably(&self, offset_bytes: u64, data: Bytes) -> io::Result<Written> {
        let how = DataWrite::plain(Written::Durable);
        self.write_remote(offset_bytes, data, how).await
    }

    async fn write_remote(&self, at: u64, data: Bytes, how: DataWrite<'_>) -> io::Result<Written> {
        let write = Request::Write(at, data, how.wanted, how.has_checksums);
        let answer = match how.announcing {
            None => self.ask(write).await,
            Some(announcing) => {
                let (asked, answer) = answer::operation(&Arc::default());
                let receipt = Arc::new(Mutex::new(Some(asked)));
                let write = Some((receipt, Box::new(write)));
                let answered = async {
                    announcing.answer.set(Some(Ok(answer.await)));
                    std::future::pending().await
                };
                let request = Request::Announced(announcing.announcement.clone(), write);
                or(answered, self.ask(request)).await
            }
        };
        Ok(Written::durable_if(answer?[0] == 1))
    }

    async fn announce(&self, write: &Announcement) -> io::Result<ListName> {
        let answer = self.ask(Request::Announced(write.clone(), None)).await?;
        Ok(ListName(u64::from_le_bytes(answer[..].try_into().unwrap())))
    }

    fn take_announced(&self, volume: u128) -> Option<Ranges> {
        let Link { net, from, run, .. } = &*self.0;
        if net.run(*from) != Some(*run) {
            return None;
        }
        let listed = net.lock().host(*from).announced.as_ref()?.take(volume)?;
        net.exact_takeovers.fetch_add(1, Ordering::SeqCst);
        Some(listed)
    }

    async fn digests(&self, bytes: std::ops::Range<u64>) -> io::Result<Vec<u64>> {
        let length = (bytes.end - bytes.start) as usize;
        let data = self.ask(Request::Read(bytes.start, length)).await?;
        Ok(block::digests(&data).collect())
    }

    async fn flush(&self) -> io::Result<()> {
        self.ask(Request::Flush).await.map(drop)
    }

    async fn write_zeroes(&self, offset_bytes: u64, length_bytes: u64, _: bool) -> io::Result<()> {
        let request = Request::Zero(offset_bytes, length_bytes);
        self.ask(request).await.map(drop)
    }

    fn deallocates(&self) -> bool {
        self.0.net.lock().disks[self.0.disk].file.deallocates()
    }

    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        self.0.cross().await?;
        let file = self.0.net.lock().disks[self.0.disk].file.clone();
        file.allocation(offset_bytes, length_bytes).await
    }

    async fn vouch(&self, it: Statement<'_>) -> io::Result<Moment> {
        let request = Request::Vouch(it.since, it.ranges.to_vec(), it.memory_bytes);
        let answer = self.ask(request).await?;
        Ok(Moment(u64::from_le_bytes(answer[..].try_into().unwrap())))
    }

    fn recall(&self, bytes: &std::ops::Range<u64>) -> Vec<(std::ops::Range<u64>, Recalled)> {
        let Link {
            net,
            from,
            run,
            disk,
            ..
        } = &*self.0;
        match net.run(*from) == Some(*run) {
            true => net.recall(*from, *disk, bytes),
            false => Vec::new(),
        }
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
