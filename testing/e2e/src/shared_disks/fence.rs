//! A fence that is under way while servers change: who is fenced writes until it is told, and never again.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use initiator::{Error, Failover};
use reservation::ReservationType;
use scsi::{Lun, Status};

use super::guest::{BLOCK, block_with, disk, number_in};
use crate::vm::network::enter;

/// The disk that they share: another one than the guest's, whose registrations are not to change.
const LUN: u16 = 1;
const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const SURVIVOR: u64 = 0x5afe;
const FENCED: u64 = 0xdead;

/// Two members of a cluster, of which one fences the other when it is told to.
pub struct Fence {
    word: mpsc::Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl Fence {
    /// Both use the disk when this returns.
    pub fn prepare(hub: File, portals: Vec<SocketAddr>) -> Result<Self> {
        let (word, told) = mpsc::channel();
        let (ready, prepared) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            enter(&hub)?;
            fence(&portals, &ready, &told)
        });
        let fence = Fence { word, thread };
        match prepared.recv() {
            Ok(()) => Ok(fence),
            Err(_) => Err(fence.join().err().unwrap_or_else(|| anyhow!("no members"))),
        }
    }

    /// Now.
    pub fn begin(&self) {
        // Whoever has ended says why in the end.
        let _ = self.word.send(());
    }

    /// It was completed, and holds.
    pub fn end(self) -> Result<()> {
        self.begin();
        self.join()
    }

    fn join(self) -> Result<()> {
        drop(self.word);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("a member panicked"))?
    }
}

fn write(member: &mut Failover, lun: Lun, number: u64) -> Result<(), Error> {
    let block = Bytes::from(block_with(number));
    member.insist(|session| session.write(lun, 0, block.clone(), BLOCK, false))
}

fn fence(
    portals: &[SocketAddr],
    ready: &mpsc::Sender<()>,
    told: &mpsc::Receiver<()>,
) -> Result<()> {
    let lun = Lun::new(LUN).context("a LUN")?;
    let member = |name| disk(portals.to_vec(), lun, name);
    let mut survivor = member("iqn.2026-11.com.example:survivor");
    let mut fenced = member("iqn.2026-11.com.example:fenced");
    survivor.insist(|session| session.register_and_ignore(lun, SURVIVOR, false))?;
    survivor.insist(|session| session.reserve(lun, SURVIVOR, KIND))?;
    fenced.insist(|session| session.register_and_ignore(lun, FENCED, false))?;
    write(&mut fenced, lun, 1)?;
    ready.send(())?;
    let writer = std::thread::spawn(move || {
        let mut number = 1;
        loop {
            match write(&mut fenced, lun, number + 1) {
                Ok(()) => number += 1,
                Err(error) if error.is_reservation_conflict() => return Ok((fenced, number)),
                // It was under way when the fence came. The next one will be refused.
                Err(Error::Command(error)) if error.status == Status::TaskAborted.code() => {}
                Err(error) => bail!("who is to be fenced was told: {error}"),
            }
        }
    });
    told.recv()?;
    let answer = survivor.insist(|session| session.preempt_and_abort(lun, SURVIVOR, FENCED, KIND));
    match answer {
        // It was done, not answered, and sent again: there is nobody left to be fenced.
        Err(error) if error.is_reservation_conflict() => {}
        answer => answer?,
    }
    let mut look = || survivor.insist(|session| session.read(lun, 0, 1, BLOCK));
    let left = number_in(&look()?);
    let joined = writer.join().map_err(|_| anyhow!("the writer panicked"))?;
    let (mut fenced, answered) = joined?;
    ensure!(
        // One more may have been done and not answered.
        left == answered || left == answered + 1,
        "{answered} was answered before the fence, and {left} is there"
    );
    // Until all is well again.
    told.recv()?;
    let refused = write(&mut fenced, lun, u64::MAX);
    ensure!(
        refused.as_ref().is_err_and(Error::is_reservation_conflict),
        "after the fence a write was answered with {refused:?}"
    );
    // The refused write must not land later either.
    std::thread::sleep(Duration::from_millis(100));
    let now = number_in(&look()?);
    ensure!(
        now == left,
        "{left} was there after the fence, and {now} is"
    );
    let (_, keys) = survivor.insist(|session| session.read_keys(lun))?;
    ensure!(keys == [SURVIVOR], "registered are {keys:x?}");
    survivor.insist(|session| session.clear(lun, SURVIVOR))?;
    Ok(())
}
