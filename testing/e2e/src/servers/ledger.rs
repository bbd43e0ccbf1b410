//! Data and keys that change only while a computer is away, and then never again.
//!
//! The guest overwrites its blocks all the time, which would repair a copy that a resync has missed. Nothing repairs these.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use initiator::{Error, Failover};
use random::Random;
use reservation::ReservationType;
use scsi::Lun;

use crate::shared_disks::guest::{BLOCK, block_with, disk, number_in};
use crate::shared_disks::network::Network;
use crate::shared_disks::pool_portal;

/// The size of its volume.
pub const SIZE: &str = "16M";
const BLOCKS: u64 = (16 << 20) / BLOCK as u64;
const LUN: u16 = 2;
const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const OWNER: u64 = 0x600d;
const OUTCAST: u64 = 0xbad;

/// What was acknowledged on the volume.
pub struct Ledger {
    lun: Lun,
    random: Random,
    /// The value of each block that was written.
    blocks: BTreeMap<u64, u64>,
    /// Generation, keys and reservation after the last fence.
    status: String,
}

impl Ledger {
    /// Reserves the volume, and makes the first entry.
    pub fn open(network: &Network, random: Random) -> Result<Self> {
        let lun = Lun::new(LUN).context("a LUN")?;
        let mut ledger = Ledger {
            lun,
            random,
            blocks: BTreeMap::new(),
            status: String::new(),
        };
        let mut owner = ledger.member("owner");
        network.as_guest(move || {
            owner.insist(|session| session.register_and_ignore(lun, OWNER, false))?;
            Ok(owner.insist(|session| session.reserve(lun, OWNER, KIND))?)
        })?;
        ledger.add(network)?;
        Ok(ledger)
    }

    fn member(&self, name: &str) -> Failover {
        disk(
            vec![pool_portal()],
            self.lun,
            &format!("iqn.2026-11.com.example:{name}"),
        )
    }

    fn status(&self, owner: &mut Failover) -> Result<String> {
        Ok(format!(
            "{:?}",
            owner.insist(|session| session.read_full_status(self.lun))?
        ))
    }

    /// The outcast registers, writes a few blocks anywhere, and is fenced. It waits until a server serves.
    pub fn add(&mut self, network: &Network) -> Result<()> {
        let added = network.as_guest(|| {
            let (lun, mut owner, mut outcast) =
                (self.lun, self.member("owner"), self.member("outcast"));
            outcast.insist(|session| session.register_and_ignore(lun, OUTCAST, false))?;
            for _ in 0..3 {
                let (lba, value) = (self.random.below(BLOCKS), self.random.bits());
                let block = Bytes::from(block_with(value));
                outcast.insist(|session| session.write(lun, lba, block.clone(), BLOCK, false))?;
                self.blocks.insert(lba, value);
            }
            match owner.insist(|session| session.preempt_and_abort(lun, OWNER, OUTCAST, KIND)) {
                // It was done, not answered, and sent again.
                Err(error) if error.is_reservation_conflict() => {}
                answer => answer?,
            }
            self.status = self.status(&mut owner)?;
            Ok(())
        });
        added.context("a new entry of the ledger")
    }

    /// All blocks are there, the keys are unchanged, and the outcast cannot write. It waits until a server serves.
    pub fn check(&self, network: &Network) -> Result<()> {
        let checked = network.as_guest(|| {
            let (lun, mut owner, mut outcast) =
                (self.lun, self.member("owner"), self.member("outcast"));
            let block = Bytes::from(block_with(0));
            let refused =
                outcast.insist(|session| session.write(lun, 0, block.clone(), BLOCK, false));
            ensure!(
                refused.as_ref().is_err_and(Error::is_reservation_conflict),
                "the write of a fenced initiator was answered with {refused:?}"
            );
            for (lba, value) in &self.blocks {
                let found = number_in(&owner.insist(|session| session.read(lun, *lba, 1, BLOCK))?);
                ensure!(
                    found == *value,
                    "{value} was written to block {lba}, and {found} is there"
                );
            }
            let now = self.status(&mut owner)?;
            ensure!(
                now == self.status,
                "registrations were {} and are {now}",
                self.status
            );
            Ok(())
        });
        checked.context("the ledger")
    }
}
