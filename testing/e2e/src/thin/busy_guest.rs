//! A member of a cluster that keeps its queue full of writes in a full pool. Like Linux, it can send a fence only when a command
//! has ended.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use initiator::nvme_host::commands::{self, Acquire};
use initiator::nvme_host::{self, Host};
use initiator::{Command, CommandError, ReservationType, Session};
use nvme::command::opcode;
use scsi::cdb::{Cdb, PersistentReserveOut, PersistentReserveOutAction, Transfer, TransferSize};
use scsi::pr::{BasicParameters, OutParameters};
use scsi::{Lun, Sense, Status};

use crate::storage::client::Address;

pub(super) const CHUNK_BLOCKS: u64 = 128;
const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
/// A guest gives up after it has filled its queue this often.
const ROUNDS: u64 = 6;

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Good,
    NoSpace,
    Conflict,
}

/// A queue to one volume. Commands are known by their tags.
pub(super) trait Queue {
    /// How many commands Linux sends at once.
    const DEPTH: usize;
    /// Writes the first block of a chunk.
    fn write(&mut self, chunk: u64, byte: u8) -> Result<u32>;
    /// Preempts the key 2 with the key 1.
    fn preempt(&mut self) -> Result<u32>;
    fn answer(&mut self) -> Result<(u32, Answer)>;
}

pub(super) struct Iscsi {
    pub(super) session: Session,
    lun: Lun,
}

impl Iscsi {
    /// Logs in under a name that depends on the number.
    pub(super) fn log_in(disk: &Address, number: u8) -> Result<Self> {
        let address = Address {
            initiator: format!("iqn.2026-11.com.example:member{number}"),
            ..disk.clone()
        };
        let (session, lun) = (address.log_in()?, disk.unit());
        let mut this = Self { session, lun };
        this.take_warning();
        Ok(this)
    }

    /// Sends a write without data, which gets the attention for the pool's threshold unless a reservation refuses it.
    fn take_warning(&mut self) {
        let _ = self
            .session
            .write(self.lun, 0, Vec::new().into(), 512, false);
    }

    /// Registers a key. The key 1 also reserves.
    pub(super) fn member(disk: &Address, key: u8) -> Result<Self> {
        let mut this = Self::log_in(disk, key)?;
        this.session.register(this.lun, 0, key.into(), true)?;
        this.take_warning();
        if key == 1 {
            this.session.reserve(this.lun, 1, KIND)?;
        }
        Ok(this)
    }

    fn submit(&mut self, cdb: Cdb, data: Vec<u8>) -> Result<u32> {
        Ok(self.session.submit(Command {
            lun: self.lun.encode(),
            cdb: cdb.encode().to_vec().into(),
            data_in_length_bytes: if data.is_empty() { 512 } else { 0 },
            data_out: data.into(),
            ..Command::default()
        })?)
    }

    /// Sends a read of the first block.
    pub(super) fn read(&mut self) -> Result<u32> {
        self.submit(Cdb::Read(first_block(0)), Vec::new())
    }
}

fn first_block(chunk: u64) -> Transfer {
    Transfer {
        size: TransferSize::Sixteen,
        lba: chunk * CHUNK_BLOCKS,
        length_blocks: 1,
        dpo: false,
        fua: false,
    }
}

impl Queue for Iscsi {
    const DEPTH: usize = 32;

    fn write(&mut self, chunk: u64, byte: u8) -> Result<u32> {
        self.submit(Cdb::Write(first_block(chunk)), vec![byte; 512])
    }

    fn preempt(&mut self) -> Result<u32> {
        let keys = OutParameters::Basic(BasicParameters {
            reservation_key: 1,
            service_action_reservation_key: 2,
            ..BasicParameters::default()
        })
        .encode();
        let preempt = Cdb::PersistentReserveOut(PersistentReserveOut {
            action: PersistentReserveOutAction::Preempt,
            scope: 0,
            kind: KIND.code(),
            parameter_list_length: u32::try_from(keys.len())?,
        });
        self.submit(preempt, keys)
    }

    fn answer(&mut self) -> Result<(u32, Answer)> {
        let completion = self.session.next_completion()?;
        let answer = match CommandError::check(&completion) {
            Ok(()) => Answer::Good,
            Err(_) if completion.status == Status::ReservationConflict.code() => Answer::Conflict,
            Err(error) if error.sense == Some(Sense::space_allocation_failed()) => Answer::NoSpace,
            Err(error) => bail!("{error}"),
        };
        Ok((completion.itt, answer))
    }
}

pub(super) struct Nvme {
    host: Host,
    namespace: u32,
}

impl Nvme {
    /// Connects to the subsystem of `like` as another host, and registers a key. The key 1 also reserves.
    pub(super) fn member(like: &nvme_host::Config, namespace: u32, key: u8) -> Result<Self> {
        let name = format!("nqn.2026-11.com.example:member{key}");
        let config = nvme_host::Config::new(like.portal, &like.subsystem, &name, [0x10 + key; 16]);
        let mut host = Host::connect(&config)?;
        host.with_keys(commands::register_anyway(namespace), 0, key.into())?;
        if key == 1 {
            host.with_keys(commands::acquire(namespace, Acquire::Acquire), 1, 0)?;
        }
        Ok(Self { host, namespace })
    }
}

impl Queue for Nvme {
    const DEPTH: usize = 127;

    fn write(&mut self, chunk: u64, byte: u8) -> Result<u32> {
        let lba = u32::try_from(chunk * CHUNK_BLOCKS)?;
        let write = commands::blocks(opcode::WRITE, self.namespace, lba, 1);
        Ok(self.host.io.submit(write, &[byte; 512])?.into())
    }

    fn preempt(&mut self) -> Result<u32> {
        let preempt = commands::acquire(self.namespace, Acquire::Preempt);
        let keys = [1u64, 2].map(u64::to_le_bytes).concat();
        Ok(self.host.io.submit(preempt, &keys)?.into())
    }

    fn answer(&mut self) -> Result<(u32, Answer)> {
        let (id, completion) = self.host.io.next_completion()?;
        let answer = match completion.status {
            nvme::Status::SUCCESS => Answer::Good,
            nvme::Status::CAPACITY_EXCEEDED => Answer::NoSpace,
            nvme::Status::RESERVATION_CONFLICT => Answer::Conflict,
            status => bail!("{status:?}"),
        };
        Ok((id.into(), answer))
    }
}

/// A guest that writes its key to a new chunk each time. Those of the key 1 are odd, and those of the key 2 are even.
pub(super) struct BusyGuest<Q> {
    pub(super) queue: Q,
    sent: u64,
    /// For each tag, how many writes were sent before it.
    waiting: BTreeMap<u32, u64>,
}

impl<Q: Queue> BusyGuest<Q> {
    /// The highest chunk that two guests write.
    pub(super) const LAST_CHUNK: u64 = 2 * (ROUNDS + 1) * Q::DEPTH as u64;

    /// Keeps the queue full until two queues of writes have overtaken one that still waits. If all writes waited, they would end
    /// in their order. One entry is free afterwards.
    fn start(queue: Q, key: u8) -> Result<Self> {
        let mut this = Self {
            queue,
            sent: 0,
            waiting: BTreeMap::new(),
        };
        let depth = Q::DEPTH as u64;
        while this.sent < (ROUNDS + 1) * depth {
            while this.waiting.len() < Q::DEPTH {
                let tag = this.queue.write(2 * this.sent + u64::from(key), key)?;
                this.waiting.insert(tag, this.sent);
                this.sent += 1;
            }
            let (tag, answer) = this.queue.answer()?;
            ensure!(
                answer == Answer::NoSpace,
                "a write in a full pool: {answer:?}"
            );
            let ended = this.waiting.remove(&tag).context("an answer to nothing")?;
            if this.waiting.values().any(|older| older + 2 * depth < ended) {
                return Ok(this);
            }
        }
        bail!("waiting writes take the whole queue")
    }

    /// The answers to the writes that are left.
    pub(super) fn finish(&mut self) -> Result<Vec<Answer>> {
        let left = std::mem::take(&mut self.waiting).into_keys();
        left.map(|_| Ok(self.queue.answer()?.1)).collect()
    }
}

/// Two members fill their queues. The first one preempts the other with the entry that has become free. Returns the winner, after
/// all writes of the loser have failed.
pub(super) fn fence<Q: Queue>(member: impl Fn(u8) -> Result<Q>) -> Result<BusyGuest<Q>> {
    let (first, second) = (member(1)?, member(2)?);
    let (mut loser, mut winner) = (BusyGuest::start(second, 2)?, BusyGuest::start(first, 1)?);
    let preempt = winner.queue.preempt()?;
    loop {
        match winner.queue.answer()? {
            (tag, Answer::Good) if tag == preempt => break,
            (tag, Answer::NoSpace) if winner.waiting.remove(&tag).is_some() => {}
            other => bail!("{other:?} before the answer to the fence {preempt}"),
        }
    }
    let answers = loser.finish()?;
    ensure!(
        !answers.contains(&Answer::Good),
        "the loser's writes: {answers:?}"
    );
    Ok(winner)
}
