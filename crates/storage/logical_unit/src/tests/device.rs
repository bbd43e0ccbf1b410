//! An in-memory device that logs what lands, can hold operations back, and can fail.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use block::simulation::{SimDevice, SimWorld};
use block::{Allocation, BlockDevice};
use bytes::{Bytes, BytesMut};
use event_listener::{Event, listener};
use parking_lot::Mutex;

const CHUNK: u64 = 4096;

/// A write that has landed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Landed {
    pub offset: u64,
    pub length: usize,
    /// First byte of the data.
    pub tag: u8,
}

#[derive(Default)]
struct Content {
    chunks: BTreeMap<u64, Box<[u8; CHUNK as usize]>>,
    /// The first [`LOG_MAX`] writes.
    log: Vec<Landed>,
    /// Writes and zeroes that have landed.
    landed: u64,
    /// Writes of one block of 512 bytes by their first byte.
    blocks: BTreeMap<u8, usize>,
    watched: Range<u64>,
    /// Writes that began in `watched`.
    landings: u64,
}

const LOG_MAX: usize = 10_000;

/// Operations wait while it is closed.
#[derive(Default)]
pub struct Valve {
    closed: AtomicBool,
    waiting: AtomicUsize,
    /// Counts the calls of `open`. A waiting operation waits for the next call, even while new ones pass.
    openings: AtomicUsize,
    opened: Event,
}

impl Valve {
    pub fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    pub fn open(&self) {
        self.closed.store(false, SeqCst);
        self.openings.fetch_add(1, SeqCst);
        self.opened.notify(usize::MAX);
    }

    /// Lets new operations pass; those that wait go on waiting for [`Valve::open`].
    pub fn hold_those_waiting(&self) {
        self.closed.store(false, SeqCst);
    }

    /// Operations that wait at the valve.
    pub fn waiting(&self) -> usize {
        self.waiting.load(SeqCst)
    }

    async fn pass(&self) {
        if !self.closed.load(SeqCst) {
            return;
        }
        let opening = self.openings.load(SeqCst);
        self.waiting.fetch_add(1, SeqCst);
        loop {
            listener!(self.opened => opened);
            if self.openings.load(SeqCst) != opening {
                break;
            }
            opened.await;
        }
        self.waiting.fetch_sub(1, SeqCst);
    }
}

/// The device.
pub struct TestDevice {
    size: u64,
    /// The disk that gets all operations instead.
    simulated: Option<Arc<SimDevice>>,
    content: Mutex<Content>,
    /// Writes wait here before they land.
    pub writes: Valve,
    /// Flushes wait here.
    pub flushes: Valve,
    /// Writes give other threads time between their start and their landing.
    pub dawdle: AtomicBool,
    /// Nothing lands, so that a flush has nothing to lose.
    pub fail_writes: AtomicBool,
    pub fail_reads: AtomicBool,
    /// Neither `writes` nor `fail_writes` concerns writes of less than 64 KiB, such as those of a private region.
    pub spare_small_writes: AtomicBool,
    /// Writes land, and are said to have failed.
    pub lie_about_writes: AtomicBool,
    /// Only the next write fails.
    pub fail_one_write: AtomicBool,
    /// Reads and writes complete synchronously, so the valve blocks the thread.
    pub at_once: AtomicBool,
    /// It cannot deallocate, so its zeroes count as bytes that it has moved.
    pub is_hard_disk: AtomicBool,
    /// The bytes that were read and written.
    pub moved_bytes: AtomicU64,
    flush_count: AtomicU64,
}

impl TestDevice {
    pub fn new(size: u64) -> Self {
        Self {
            size,
            simulated: None,
            content: Mutex::default(),
            writes: Valve::default(),
            flushes: Valve::default(),
            dawdle: AtomicBool::new(false),
            fail_writes: AtomicBool::new(false),
            fail_reads: AtomicBool::new(false),
            spare_small_writes: AtomicBool::new(false),
            lie_about_writes: AtomicBool::new(false),
            fail_one_write: AtomicBool::new(false),
            at_once: AtomicBool::new(false),
            is_hard_disk: AtomicBool::new(false),
            moved_bytes: AtomicU64::new(0),
            flush_count: AtomicU64::new(0),
        }
    }

    /// A disk of a world, which can crash. With a second type of device, these tests would compile the storage stack twice.
    pub fn simulated(world: &SimWorld, disk: usize) -> Arc<Self> {
        let disk = world.device(disk);
        let mut device = Self::new(disk.size_bytes());
        device.simulated = Some(disk);
        Arc::new(device)
    }

    /// How many blocks of 512 bytes with this first byte have landed.
    pub fn blocks(&self, tag: u8) -> usize {
        self.content.lock().blocks.get(&tag).copied().unwrap_or(0)
    }

    /// What has landed so far.
    pub fn log(&self) -> Vec<Landed> {
        self.content.lock().log.clone()
    }

    /// Counts what lands in `range` from now on.
    pub fn watch(&self, range: Range<u64>) {
        self.content.lock().watched = range;
    }

    /// How many writes have landed.
    pub fn landed(&self) -> u64 {
        self.content.lock().landed
    }

    /// How many flushes have begun.
    pub fn flush_count(&self) -> u64 {
        self.flush_count.load(SeqCst)
    }

    /// How many writes have landed in the range that is watched.
    pub fn landings(&self) -> u64 {
        self.content.lock().landings
    }

    /// Between the start of a write and its landing.
    async fn take_time(&self) {
        if self.dawdle.load(SeqCst) {
            futures_lite::future::yield_now().await;
            for _ in 0..4 {
                std::thread::yield_now();
            }
        }
    }

    fn check(&self, offset: u64, length: u64, fail: &AtomicBool) -> io::Result<()> {
        if fail.load(SeqCst) {
            return Err(io::Error::other("failed on purpose"));
        }
        match offset.checked_add(length) {
            Some(end) if end <= self.size => Ok(()),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

impl Content {
    fn read(&self, mut at: u64, mut buf: &mut [u8]) {
        while !buf.is_empty() {
            let within = (at % CHUNK) as usize;
            let (part, rest) = buf.split_at_mut(buf.len().min(CHUNK as usize - within));
            match self.chunks.get(&(at / CHUNK)) {
                Some(chunk) => part.copy_from_slice(&chunk[within..within + part.len()]),
                None => part.fill(0),
            }
            at += part.len() as u64;
            buf = rest;
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let within = (at % CHUNK) as usize;
            let length = (CHUNK as usize - within).min(data.len() - done);
            let chunk = self
                .chunks
                .entry(at / CHUNK)
                .or_insert_with(|| Box::new([0; CHUNK as usize]));
            chunk[within..within + length].copy_from_slice(&data[done..done + length]);
            done += length;
        }
    }
}

impl BlockDevice for TestDevice {
    fn size_bytes(&self) -> u64 {
        self.size
    }

    fn alignment_bytes(&self) -> usize {
        self.simulated
            .as_ref()
            .map_or(1, |disk| disk.alignment_bytes())
    }

    async fn read(&self, offset: u64, mut buf: BytesMut) -> (io::Result<()>, BytesMut) {
        if let Some(disk) = &self.simulated {
            return Box::pin(disk.read(offset, buf)).await;
        }
        if let Err(error) = self.check(offset, buf.len() as u64, &self.fail_reads) {
            return (Err(error), buf);
        }
        self.moved_bytes.fetch_add(buf.len() as u64, SeqCst);
        self.content.lock().read(offset, &mut buf);
        (Ok(()), buf)
    }

    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        if let Some(disk) = &self.simulated {
            return Box::pin(disk.write(offset, data)).await;
        }
        let is_spared = data.len() < 64 << 10 && self.spare_small_writes.load(SeqCst);
        if !is_spared {
            self.writes.pass().await;
        }
        self.take_time().await;
        let fails = self.fail_writes.load(SeqCst) && !is_spared;
        self.check(offset, data.len() as u64, &AtomicBool::new(fails))?;
        if self.fail_one_write.swap(false, SeqCst) {
            return Err(io::Error::other("failed once on purpose"));
        }
        let mut content = self.content.lock();
        content.landings += u64::from(content.watched.contains(&offset));
        content.landed += 1;
        content.write(offset, &data);
        self.moved_bytes.fetch_add(data.len() as u64, SeqCst);
        let landed = Landed {
            offset,
            length: data.len(),
            tag: data.first().copied().unwrap_or(0),
        };
        if landed.length == 512 {
            *content.blocks.entry(landed.tag).or_default() += 1;
        }
        if content.log.len() < LOG_MAX {
            content.log.push(landed);
        }
        match self.lie_about_writes.load(SeqCst) {
            true => Err(io::Error::other("landed, and failed all the same")),
            false => Ok(()),
        }
    }

    fn answers_now(&self) -> bool {
        true
    }

    fn read_now(&self, offset: u64, buf: &mut [u8]) -> bool {
        let checked = self.check(offset, buf.len() as u64, &self.fail_reads);
        let reads = self.at_once.load(SeqCst) && checked.is_ok();
        if reads {
            self.content.lock().read(offset, buf);
        }
        reads
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let writing = || self.write(offset, Bytes::copy_from_slice(data));
        self.at_once.load(SeqCst) && futures_lite::future::block_on(writing()).is_ok()
    }

    async fn flush(&self) -> io::Result<()> {
        if let Some(disk) = &self.simulated {
            return Box::pin(disk.flush()).await;
        }
        self.flush_count.fetch_add(1, SeqCst);
        self.flushes.pass().await;
        Ok(())
    }

    async fn write_zeroes(&self, offset: u64, length: u64, deallocate: bool) -> io::Result<()> {
        if let Some(disk) = &self.simulated {
            return Box::pin(disk.write_zeroes(offset, length, deallocate)).await;
        }
        self.writes.pass().await;
        self.take_time().await;
        self.check(offset, length, &self.fail_writes)?;
        let mut content = self.content.lock();
        content.landings += u64::from(content.watched.contains(&offset));
        content.landed += 1;
        if !deallocate || !self.deallocates() {
            self.moved_bytes.fetch_add(length, SeqCst);
        }
        let mut at = offset;
        while at < offset + length {
            let end = (at / CHUNK + 1) * CHUNK;
            let part = end.min(offset + length) - at;
            if part == CHUNK && deallocate {
                content.chunks.remove(&(at / CHUNK));
            } else {
                content.write(at, &vec![0; part as usize]);
            }
            at += part;
        }
        Ok(())
    }

    fn deallocates(&self) -> bool {
        !self.is_hard_disk.load(SeqCst)
    }

    async fn allocation(&self, offset: u64, length: u64) -> io::Result<Allocation> {
        if let Some(disk) = &self.simulated {
            return Box::pin(disk.allocation(offset, length)).await;
        }
        self.check(offset, length, &self.fail_reads)?;
        let content = self.content.lock();
        let allocated = |at: u64| content.chunks.contains_key(&(at / CHUNK));
        let first = allocated(offset);
        let mut end = offset;
        while end < offset + length && allocated(end) == first {
            end = (end / CHUNK + 1) * CHUNK;
        }
        Ok(Allocation {
            allocated: first,
            length_bytes: end.min(offset + length) - offset,
        })
    }

    fn in_flight(&self) -> u64 {
        self.simulated.as_ref().map_or(0, |disk| disk.in_flight())
    }

    fn abandoned(&self) -> u64 {
        self.simulated.as_ref().map_or(0, |disk| disk.abandoned())
    }
}

/// A clock that advances by a millisecond each time that a waiter is polled.
#[derive(Default)]
pub struct TestTime(AtomicU64);

impl block::TimeSource for TestTime {
    fn now(&self) -> Duration {
        Duration::from_millis(self.0.load(SeqCst))
    }

    fn detach(&self, _: block::Wait<'static>) {
        panic!("these tests have no executor for a task of its own");
    }

    fn sleep(&self, duration: Duration) -> block::Wait<'_> {
        Box::pin(async move {
            let until = self.now() + duration;
            while self.now() < until {
                self.0.fetch_add(1, SeqCst);
                futures_lite::future::yield_now().await;
            }
        })
    }
}
