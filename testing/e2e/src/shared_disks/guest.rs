//! A guest that writes at the pool's address, whoever serves, and knows what it was answered.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use initiator::{Config, Error, Failover, Session};
use reservation::ReservationType;
use scsi::cdb::WriteAtomic16;
use scsi::{Cdb, Lun};

use crate::vm::network::enter;

/// The name of all targets here.
pub const TARGET: &str = "iqn.2026-11.dev.ringfence:test";
const NAME: &str = "iqn.2026-11.com.example:guest";
const KEY: u64 = 0xfeed;
/// Of the disks here, in bytes.
pub const BLOCK: u32 = 512;
/// The places for values; every other one is written atomically.
const PLACES: u64 = 50;
/// Blocks of a place; a value is in each of them.
const BLOCKS: u16 = 8;
/// How long nobody may answer before the guest gives up.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long it waits after an error that it was told to expect.
const RETRY: Duration = Duration::from_millis(100);

/// Its rest between two writes, which leaves the processors to the servers. It never rests with `RINGFENCE_LONG`.
const REST: Duration = Duration::from_millis(100);
/// So many writes without a rest keep a command in flight until a fault has begun.
pub const AROUND_A_FAULT: u64 = 30;

/// What the guest and the test tell each other.
#[derive(Default)]
struct Shared {
    ends: AtomicBool,
    expects_errors: AtomicBool,
    /// How many writes were answered.
    written: AtomicU64,
    /// The guest does not rest until so many writes were answered.
    hurries_until: AtomicU64,
}

/// The guest, at work in a thread.
pub struct Guest {
    shared: Arc<Shared>,
    /// Asks it to look at everything; the answer is the longest pause since the last time.
    checks: mpsc::Sender<mpsc::Sender<Duration>>,
    thread: Option<JoinHandle<Result<u64>>>,
}

impl Guest {
    /// From a network namespace, at whichever of these portals lets it in: reserves the disk and begins to write.
    pub fn start_at(hub: File, portals: Vec<SocketAddr>) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let (checks, asked) = mpsc::channel();
        let its = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            enter(&hub)?;
            let mut work = Work {
                disk: disk(portals, Lun::default(), NAME),
                last: 0,
                shared: its,
            };
            work.go_on(&asked)
        });
        Ok(Guest {
            shared,
            checks,
            thread: Some(thread),
        })
    }

    /// Everything that was answered is there, and nothing of its reservation has changed; the longest time since the last call
    /// that a command took.
    pub fn check(&mut self) -> Result<Duration> {
        let (answer, answered) = mpsc::channel();
        if self.checks.send(answer).is_ok()
            && let Ok(pause) = answered.recv()
        {
            return Ok(pause);
        }
        self.end()?;
        bail!("the guest has ended")
    }

    /// How many writes were answered so far.
    pub fn written(&self) -> u64 {
        self.shared.written.load(Ordering::SeqCst)
    }

    /// Makes the next `writes` without a rest.
    pub fn hurry(&self, writes: u64) {
        self.shared
            .hurries_until
            .store(self.written() + writes, Ordering::SeqCst);
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    /// Whether its disk may be out of service. It then repeats a command that fails, unless with a reservation conflict.
    pub fn expect_errors(&self, expects: bool) {
        self.shared.expects_errors.store(expects, Ordering::SeqCst);
    }

    /// Ends it, and says what it did.
    pub fn end(&mut self) -> Result<String> {
        self.shared.ends.store(true, Ordering::SeqCst);
        let thread = self.thread.take().context("a guest that works")?;
        let written = thread.join().ok().context("the guest panicked")??;
        Ok(format!("{written} writes answered"))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::SeqCst);
    }
}

/// A disk of the pool, as the initiator `name` has it.
pub fn disk(portals: Vec<SocketAddr>, lun: Lun, name: &str) -> Failover {
    let target = iscsi::initiator::Session::Normal {
        target_name: TARGET.to_owned(),
    };
    let config = Config::new(name, [0x80, 0, 0, 0, 0, 1], target);
    Failover::new(portals, config, PATIENCE).with_lun(lun)
}

/// A block with a number at its beginning.
pub fn block_with(number: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK as usize];
    block[..8].copy_from_slice(&number.to_le_bytes());
    block
}

/// The number at the beginning of a block.
pub fn number_in(block: &[u8]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|at| block[at]))
}

struct Work {
    disk: Failover,
    /// The last value that was answered; value `n` is in place `n % PLACES`.
    last: u64,
    shared: Arc<Shared>,
}

impl Work {
    fn go_on(&mut self, checks: &mpsc::Receiver<mpsc::Sender<Duration>>) -> Result<u64> {
        let lun = Lun::default();
        // A registration that no power loss survives, and every takeover does.
        self.insist(|session| session.register_and_ignore(lun, KEY, false))?;
        let kind = ReservationType::WriteExclusiveRegistrantsOnly;
        self.insist(|session| session.reserve(lun, KEY, kind))?;
        let before = self.insist(|session| session.read_full_status(lun))?;
        let rests = !random::is_long();
        while !self.shared.ends.load(Ordering::SeqCst) {
            // Every place has a value before the first rest.
            if rests && self.last >= PLACES.max(self.shared.hurries_until.load(Ordering::SeqCst)) {
                std::thread::park_timeout(REST);
            }
            // No value is overwritten unseen: that would hide its loss.
            if self.last >= PLACES {
                self.compare(self.last + 1 - PLACES)?;
            }
            self.write(self.last + 1)?;
            self.shared.written.store(self.last, Ordering::SeqCst);
            self.compare(self.last)?;
            if let Ok(answer) = checks.try_recv() {
                for value in self.last.saturating_sub(PLACES - 1).max(1)..=self.last {
                    self.compare(value)?;
                }
                let now = self.insist(|session| session.read_full_status(lun))?;
                ensure!(
                    now == before,
                    "registrations were {before:?} and are {now:?}"
                );
                // Who asked may have given up.
                let _ = answer.send(self.disk.take_longest());
            }
        }
        Ok(self.last)
    }

    fn write(&mut self, value: u64) -> Result<()> {
        let data = Bytes::from(block_with(value).repeat(BLOCKS.into()));
        let (lun, lba) = (Lun::default(), lba_of(value));
        if value.is_multiple_of(2) {
            self.insist(|session| session.write(lun, lba, data.clone(), BLOCK, false))?;
            self.last = value;
            return Ok(());
        }
        let cdb = WriteAtomic16 {
            lba,
            boundary_blocks: 0,
            length_blocks: BLOCKS,
            dpo: false,
            fua: false,
        };
        let cdb = Cdb::WriteAtomic16(cdb).encode();
        // What was sent and not answered is there as a whole, or not at all.
        let (mut is_again, mut torn) = (false, None);
        self.insist(|session| {
            if std::mem::replace(&mut is_again, true) {
                let found = read(session, lba)?;
                torn = torn.take().or(Some(found).filter(|found| !is_one(found)));
            }
            session.command(lun, &cdb, data.clone(), 0).map(drop)
        })?;
        ensure!(
            torn.is_none(),
            "half of an atomic write of {value}: {torn:?}"
        );
        self.last = value;
        Ok(())
    }

    fn compare(&mut self, value: u64) -> Result<()> {
        let found = self.insist(|session| read(session, lba_of(value)))?;
        ensure!(
            is_one(&found) && found[0] == value,
            "{value} was answered, and {found:?} is there"
        );
        Ok(())
    }

    /// Asks until there is an answer. An error in it is one that no guest must see.
    fn insist<T>(&mut self, mut ask: impl FnMut(&mut Session) -> Result<T, Error>) -> Result<T> {
        let begun = Instant::now();
        loop {
            match self.disk.insist(&mut ask) {
                Err(error)
                    if self.shared.expects_errors.load(Ordering::SeqCst)
                        && !error.is_reservation_conflict()
                        && begun.elapsed() < PATIENCE =>
                {
                    std::thread::sleep(RETRY)
                }
                answer => return answer.context("what the guest was told"),
            }
        }
    }
}

fn lba_of(value: u64) -> u64 {
    value % PLACES * u64::from(BLOCKS)
}

/// The values of a place.
fn read(session: &mut Session, lba: u64) -> Result<Vec<u64>, Error> {
    let data = session.read(Lun::default(), lba, BLOCKS.into(), BLOCK)?;
    Ok(data.chunks(BLOCK as usize).map(number_in).collect())
}

fn is_one(values: &[u64]) -> bool {
    values.iter().all(|value| *value == values[0])
}
