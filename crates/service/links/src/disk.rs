//! A disk of one of the pool's computers, as a storage device.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use block::{
    Allocation, Announcement, BlockDevice, Computer, Condition, DataWrite, Disconnected, ListName,
    Moment, Ranges, Recalled, Statement, Written,
};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use crate::address::Address;
use crate::fence::Ballot;
use crate::lender::{Admitted, Disk, Lender, Writer};
use crate::remote::{Remote, next_id};
use crate::unflushed::Unflushed;
use crate::wire::{self, DATA_MAX_BYTES, Frame, Kind, WITHOUT_CHECKSUMS};

/// How the disk is reached.
pub(crate) enum Way {
    /// The disk is in this computer. Operations go straight to its file, but the lender must still admit each write.
    Local(Local),
    Remote(Arc<Remote>),
}

pub(crate) struct Local {
    disk: Arc<Disk>,
    writer: Mutex<Writer>,
    is_closed: AtomicBool,
}

impl Local {
    pub(crate) fn new(disk: Arc<Disk>) -> Self {
        Self {
            disk,
            writer: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    fn open(&self) -> io::Result<&Disk> {
        match self.is_closed.load(SeqCst) || self.disk.is_replaced() {
            true => Err(Disconnected("the disk was closed".to_owned()).into()),
            false => Ok(&self.disk),
        }
    }

    /// Asks the lender to admit a write to this byte range.
    fn admit(
        &self,
        lender: &Lender,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> io::Result<Admitted<'_>> {
        let writer = *self.writer.lock();
        Ok(lender
            .admit(self.open()?, writer)?
            .changing(offset_bytes, length_bytes))
    }
}

/// A disk that a computer lends to the servers of its pool.
pub struct LentDisk {
    address: Address,
    computer: Computer,
    size_bytes: AtomicU64,
    alignment_bytes: usize,
    /// This computer's lender. A remote disk needs it too, because it has the ballot of the local server.
    lender: Arc<Lender>,
    way: Way,
    unflushed: Unflushed,
    /// For a remote disk: whether it can deallocate blocks, as its lender last reported.
    deallocates: AtomicBool,
}

impl LentDisk {
    pub(crate) fn new(
        address: Address,
        size_bytes: u64,
        alignment_bytes: usize,
        lender: Arc<Lender>,
        way: Way,
    ) -> Self {
        Self {
            computer: Computer {
                name: address.computer.clone(),
                is_local: matches!(way, Way::Local(_)),
            },
            address,
            size_bytes: AtomicU64::new(size_bytes),
            alignment_bytes,
            lender,
            way,
            unflushed: Unflushed::new(),
            deallocates: AtomicBool::new(false),
        }
    }

    /// The disk's computer and path.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Whether the disk's computer has just stopped answering. If it stays silent for two seconds, the disk is disconnected.
    pub fn is_reconnecting(&self) -> bool {
        matches!(&self.way, Way::Remote(remote) if remote.is_reconnecting())
    }

    fn term(&self) -> io::Result<Ballot> {
        self.lender
            .term()
            .ok_or_else(|| io::Error::other("this server does not serve"))
    }

    fn remote(&self) -> io::Result<&Remote> {
        match &self.way {
            Way::Remote(remote) => Ok(remote),
            Way::Local(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Sends a request if the lender runs version 0.3.0 or later. Otherwise it sends nothing and fails with `Unsupported`,
    /// because an older lender may close the connection at an unknown request.
    async fn ask_if_recent(&self, request: Frame) -> io::Result<Frame> {
        match self.remote()? {
            remote if remote.has_given_token() => remote.ask(request).await,
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    async fn read_as(
        &self,
        kind: Kind,
        offset_bytes: u64,
        mut buf: BytesMut,
    ) -> (io::Result<()>, BytesMut) {
        let remote = match &self.way {
            Way::Remote(remote) => remote,
            Way::Local(local) => {
                let (read, buf) = match local.open() {
                    Ok(disk) if kind == Kind::Read => disk.file.read(offset_bytes, buf).await,
                    Ok(disk) => disk.file.read_past_cache(offset_bytes, buf).await,
                    Err(error) => return (Err(error), buf),
                };
                return (local.disk.noted(read), buf);
            }
        };
        let read = async {
            for (part, at) in buf
                .chunks_mut(DATA_MAX_BYTES)
                .zip((offset_bytes..).step_by(DATA_MAX_BYTES))
            {
                let answer = remote.ask(Frame::new(kind, at, part.len() as u64)).await?;
                if answer.data.len() != part.len() {
                    return Err(io::Error::other("a read was answered with another length"));
                }
                part.copy_from_slice(&answer.data);
            }
            Ok(())
        };
        (read.await, buf)
    }

    async fn write_as(&self, kind: Kind, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        let _change = self.unflushed.begin_change();
        let local = match &self.way {
            Way::Local(local) => local,
            Way::Remote(remote) => {
                let how = DataWrite::plain(Written::Cached);
                return send(remote, kind, offset_bytes, data, how).await.map(drop);
            }
        };
        let _admitted = local.admit(&self.lender, offset_bytes, data.len() as u64)?;
        local.disk.noted(match kind {
            Kind::WriteThrough => local.disk.file.write_through(offset_bytes, data).await,
            _ => local.disk.file.write(offset_bytes, data).await,
        })
    }

    /// Zeroes, deallocates, discards or allocates a range, depending on `kind`.
    async fn change_range(
        &self,
        kind: Kind,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> io::Result<()> {
        let _change = self.unflushed.begin_change();
        let local = match &self.way {
            Way::Local(local) => local,
            Way::Remote(remote) => {
                return remote
                    .ask(Frame::new(kind, offset_bytes, length_bytes))
                    .await
                    .map(drop);
            }
        };
        let file = &local.disk.file;
        let change = async {
            match kind {
                Kind::Discard => file.discard(offset_bytes, length_bytes).await,
                Kind::Allocate => file.allocate(offset_bytes, length_bytes).await,
                _ => {
                    file.write_zeroes(offset_bytes, length_bytes, kind == Kind::Deallocate)
                        .await
                }
            }
        };
        let changed_bytes = if kind == Kind::Allocate {
            0
        } else {
            length_bytes
        };
        let _admitted = local.admit(&self.lender, offset_bytes, changed_bytes)?;
        local.disk.noted(change.await)
    }
}

/// Sends a write to its lender, in one round trip for each [`DATA_MAX_BYTES`].
async fn send(
    remote: &Remote,
    kind: Kind,
    mut offset_bytes: u64,
    mut data: Bytes,
    mut how: DataWrite<'_>,
) -> io::Result<Written> {
    let mut is_durable = true;
    let flags = if how.has_checksums {
        0
    } else {
        WITHOUT_CHECKSUMS
    };
    while !data.is_empty() {
        let part = data.split_to(data.len().min(DATA_MAX_BYTES));
        let write = Frame::new(kind, offset_bytes, flags).with(part);
        let answer = match how.announcing.take().filter(|_| remote.has_given_token()) {
            None => remote.ask(write).await?,
            Some(announcing) => {
                let announcement = wire::encode_announcement(&announcing.announcement);
                let [announced, written] = remote.enqueue([announcement, write]);
                announcing.answer.set(Some(list_of(announced.await)));
                written.await?
            }
        };
        is_durable &= answer.a == 1;
        offset_bytes = offset_bytes.saturating_add(DATA_MAX_BYTES as u64);
    }
    Ok(Written::durable_if(is_durable))
}

/// Extracts the name of the lender's list of announced writes from its answer to an announcement. An older lender has no list.
fn list_of(answer: io::Result<Frame>) -> io::Result<ListName> {
    match answer {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(ListName::NONE),
        answer => Ok(ListName(answer?.a)),
    }
}

impl std::fmt::Debug for LentDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LentDisk({})", self.address)
    }
}

impl Drop for LentDisk {
    fn drop(&mut self) {
        self.close();
    }
}

impl BlockDevice for LentDisk {
    fn size_bytes(&self) -> u64 {
        self.size_bytes.load(SeqCst)
    }

    fn alignment_bytes(&self) -> usize {
        self.alignment_bytes
    }

    fn computer(&self) -> Option<&Computer> {
        Some(&self.computer)
    }

    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (io::Result<()>, BytesMut)> {
        self.read_as(Kind::Read, offset_bytes, buf)
    }

    fn read_past_cache(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> impl Future<Output = (io::Result<()>, BytesMut)> {
        self.read_as(Kind::ReadPastCache, offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: Bytes) -> impl Future<Output = io::Result<()>> {
        self.write_as(Kind::Write, offset_bytes, data)
    }

    async fn write_durably(&self, offset_bytes: u64, data: Bytes) -> io::Result<Written> {
        let mut change = self.unflushed.begin_change();
        let written = match &self.way {
            Way::Local(local) => {
                let _admitted = local.admit(&self.lender, offset_bytes, data.len() as u64)?;
                let disk = &local.disk;
                disk.noted(disk.file.write_durably(offset_bytes, data).await)?
            }
            Way::Remote(remote) => {
                let how = DataWrite::plain(Written::Durable);
                send(remote, Kind::WriteDurably, offset_bytes, data, how).await?
            }
        };
        change.is_durable = written.is_durable();
        Ok(written)
    }

    fn write_through(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> impl Future<Output = io::Result<()>> {
        self.write_as(Kind::WriteThrough, offset_bytes, data)
    }

    async fn flush(&self) -> io::Result<()> {
        let abandoned = || self.abandoned();
        match &self.way {
            Way::Local(local) => {
                let disk = local.open()?;
                disk.noted(self.unflushed.flush(abandoned, disk.file.flush()).await)
            }
            Way::Remote(remote) => {
                remote.check()?;
                let flush = async { remote.ask(Frame::new(Kind::Flush, 0, 0)).await.map(drop) };
                self.unflushed.flush(abandoned, flush).await
            }
        }
    }

    async fn write_back(&self, offset_bytes: u64) -> io::Result<u64> {
        match &self.way {
            Way::Local(local) => local
                .disk
                .noted(local.open()?.file.write_back(offset_bytes).await),
            Way::Remote(remote) => Ok(remote
                .ask(Frame::new(Kind::WriteBack, offset_bytes, 0))
                .await?
                .a),
        }
    }

    fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> impl Future<Output = io::Result<()>> {
        let kind = if deallocate {
            Kind::Deallocate
        } else {
            Kind::Zero
        };
        self.change_range(kind, offset_bytes, length_bytes)
    }

    fn deallocates(&self) -> bool {
        match &self.way {
            Way::Local(local) => local.disk.file.deallocates(),
            Way::Remote(_) => self.deallocates.load(SeqCst),
        }
    }

    async fn probe_deallocation(&self) {
        match &self.way {
            Way::Local(local) => local.disk.file.probe_deallocation().await,
            // An error can be ignored here: the next check of the disk's condition reports it.
            Way::Remote(_) => drop(self.condition().await),
        }
    }

    fn discard(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = io::Result<()>> {
        self.change_range(Kind::Discard, offset_bytes, length_bytes)
    }

    fn allocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = io::Result<()>> {
        self.change_range(Kind::Allocate, offset_bytes, length_bytes)
    }

    async fn condition(&self) -> io::Result<Condition> {
        match &self.way {
            Way::Local(local) => {
                let condition = local.open()?.file.condition().await?;
                local.disk.file.extend(condition.size_bytes);
                Ok(condition)
            }
            Way::Remote(remote) => {
                let answer = remote.ask(Frame::new(Kind::Condition, 0, 0)).await?;
                let (condition, deallocates) = wire::decode_condition(&answer.data)?;
                self.deallocates.store(deallocates, SeqCst);
                Ok(condition)
            }
        }
    }

    fn extend(&self, size_bytes: u64) {
        self.size_bytes.fetch_max(size_bytes, SeqCst);
    }

    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        match &self.way {
            Way::Local(local) => {
                local
                    .open()?
                    .file
                    .allocation(offset_bytes, length_bytes)
                    .await
            }
            Way::Remote(remote) => {
                let answer = remote
                    .ask(Frame::new(Kind::Allocation, offset_bytes, length_bytes))
                    .await?;
                Ok(Allocation {
                    allocated: answer.a != 0,
                    length_bytes: answer.b.min(length_bytes).max(1),
                })
            }
        }
    }

    async fn vouch(&self, statement: Statement<'_>) -> io::Result<Moment> {
        let request = Frame::new(Kind::Vouch, statement.since.0, statement.memory_bytes);
        let request = request.with(wire::encode_ranges(statement.ranges));
        Ok(Moment(self.ask_if_recent(request).await?.a))
    }

    fn recall(&self, bytes: &Range<u64>) -> Vec<(Range<u64>, Recalled)> {
        match &self.way {
            Way::Local(local) => local
                .open()
                .map_or(Vec::new(), |it| it.memory.recall(bytes)),
            Way::Remote(_) => Vec::new(),
        }
    }

    async fn write_remote(
        &self,
        offset_bytes: u64,
        data: Bytes,
        how: DataWrite<'_>,
    ) -> io::Result<Written> {
        let mut change = self.unflushed.begin_change();
        let kind = match how.wanted {
            Written::Cached => Kind::Write,
            Written::Durable => Kind::WriteDurably,
        };
        let written = send(self.remote()?, kind, offset_bytes, data, how).await?;
        change.is_durable = written.is_durable();
        Ok(written)
    }

    async fn announce(&self, write: &Announcement) -> io::Result<ListName> {
        self.remote()?.check()?;
        list_of(self.ask_if_recent(wire::encode_announcement(write)).await)
    }

    fn take_announced(&self, volume: u128) -> Option<Ranges> {
        self.lender.announced.take(volume)
    }

    async fn digests(&self, bytes: Range<u64>) -> io::Result<Vec<u64>> {
        let request = Frame::new(Kind::Digests, bytes.start, bytes.end - bytes.start);
        let answer = self.ask_if_recent(request).await?;
        let digests = answer.data.as_chunks().0.iter();
        Ok(digests.map(|it| u64::from_le_bytes(*it)).collect())
    }

    fn in_flight(&self) -> u64 {
        match &self.way {
            // The file is shared with other handles. Their operations do not count for a handle that is closed.
            Way::Local(local) if local.is_closed.load(SeqCst) => 0,
            Way::Local(local) => local.disk.file.in_flight(),
            Way::Remote(remote) => remote.counts.in_flight(),
        }
    }

    fn abandoned(&self) -> u64 {
        match &self.way {
            Way::Local(local) => local.disk.file.abandoned(),
            Way::Remote(remote) => remote.counts.abandoned(),
        }
    }

    fn close(&self) {
        match &self.way {
            Way::Local(local) => local.is_closed.store(true, SeqCst),
            Way::Remote(remote) => remote.close(),
        }
    }

    /// `_key` is not needed, because the server's ballot already contains it.
    async fn take(&self, _key: u64) -> io::Result<()> {
        let ballot = self.term()?;
        // Other servers may have written to the disk, so the next flush must not be skipped.
        let _change = self.unflushed.begin_change();
        match &self.way {
            Way::Local(local) => {
                *local.writer.lock() = self.lender.take(local.open()?, ballot, next_id()).await?
            }
            Way::Remote(remote) => drop(
                remote
                    .ask(Frame::new(Kind::Take, ballot.epoch, ballot.key))
                    .await?,
            ),
        }
        Ok(())
    }

    /// Compares the ballot of the last take with this server's, without asking the lender. That is safe: a lender never forgets
    /// its highest ballot, and if another server has taken the disk with a higher one, the next write fails.
    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        let taken = match &self.way {
            Way::Local(local) => Some(local.writer.lock().ballot),
            Way::Remote(remote) => remote.taken(),
        };
        Ok(taken.is_some_and(|ballot| ballot.key == key && Some(ballot) == self.lender.term()))
    }
}
