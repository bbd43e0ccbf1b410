//! What happens around every fault: the checks, and the measurements.
//!
//! A guest holds a reservation, and writes at the pool address all the time. It writes at full speed when a round begins, and
//! otherwise rests 0.1 s after each write. In long runs it never rests. It reconnects after 2 s without an answer. While a server
//! is away, a second initiator writes to another volume and is fenced.
//!
//! After each round, all of this must hold:
//!
//! - Health returns to OK on all servers without a command. Only the warning of a crash may remain after a kill.
//! - Every acknowledged write is there, and QEMU reads what it wrote before the first round.
//! - Keys, reservations and generations are unchanged, and the fenced initiator cannot write.
//! - The guest has seen no I/O error, unless a server had only stale copies.
//! - Each volume has a copy on each server, and its keys on the witness too.
//!
//! `volume verify` must find no difference: in the step `servers` after a pool's last round, and in `servers-many` after each.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use random::Random;

use super::faults::Fault;
use super::lab::{Lab, NAMES};
use super::ledger::Ledger;
use super::seconds;
use crate::shared_disks::fence::Fence;
use crate::shared_disks::guest::{AROUND_A_FAULT, Guest};
use crate::shared_disks::pool_portal;

/// The times of a round. They are reported, and never judged.
#[derive(Debug, Default)]
pub struct Measured {
    /// The guest's longest pause while the fault lasted. None if the pool had to wait for the test to end the fault.
    pause: Option<Duration>,
    /// Its longest pause from the end of the fault until all was well.
    pause_at_return: Option<Duration>,
    /// From the return of a server until its last copy is attached again, which starts that copy's resync.
    until_resync: Option<Duration>,
}

impl Measured {
    /// Takes each time of `other` that is longer.
    pub fn keep_worst(&mut self, other: &Measured) {
        self.pause = self.pause.max(other.pause);
        self.pause_at_return = self.pause_at_return.max(other.pause_at_return);
        self.until_resync = self.until_resync.max(other.until_resync);
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let times = [
            ("pause", self.pause),
            ("pause afterwards", self.pause_at_return),
            ("resync after", self.until_resync),
        ];
        let times = times
            .iter()
            .filter_map(|(what, time)| Some(format!("{what} {}", seconds((*time)?))));
        match times.collect::<Vec<_>>() {
            times if times.is_empty() => f.write_str("passed"),
            times => f.write_str(&times.join(", ")),
        }
    }
}

/// A pool that is in use. The guest is dropped before the lab.
pub struct Trial {
    /// It writes all the time.
    pub guest: Guest,
    /// The computers.
    pub lab: Lab,
    /// For what a fault leaves to chance.
    pub random: Random,
    /// The writes that disks had answered, and have lost with their power.
    pub lost_writes: usize,
    ledger: Ledger,
    measured: Measured,
    /// When a server returned last in this round.
    returned: Option<Timestamp>,
}

impl Trial {
    /// The guest begins to write.
    pub fn begin(lab: Lab, seed: u64) -> Result<Self> {
        let mut random = Random::new(seed);
        Ok(Trial {
            guest: Guest::start_at(lab.network.hub().hub()?, vec![pool_portal()])?,
            ledger: Ledger::open(&lab.network, random.fork())?,
            lab,
            random,
            lost_writes: 0,
            measured: Measured::default(),
            returned: None,
        })
    }

    /// Causes a fault in a pool that is well, ends it, and checks everything.
    pub fn round(&mut self, fault: Fault) -> Result<Measured> {
        let before = self.lab.wait_until_well()?;
        let mut fence = None;
        if !fault.may_stop_volumes() {
            fence = Some(Fence::prepare(
                self.lab.network.hub().hub()?,
                vec![pool_portal()],
            )?);
        }
        self.guest.hurry(AROUND_A_FAULT);
        self.guest.check()?;
        self.guest.expect_errors(fault.may_stop_volumes());
        if let Some(fence) = &fence {
            fence.begin();
            // The fault comes at a random moment of the fence.
            std::thread::sleep(Duration::from_millis(self.random.below(20)));
        }
        let expected = self.strike(fault, before)?;
        let after = self.lab.wait_until_well()?;
        let pause = self.guest.check()?;
        self.measured.pause_at_return = self.measured.pause.map(|_| pause);
        self.guest.expect_errors(false);
        ensure!(
            expected.is_none_or(|expected| expected == after.active),
            "{} served before, and {} serves now",
            NAMES[before.active],
            NAMES[after.active]
        );
        self.ledger.check(&self.lab.network)?;
        fence
            .map_or(Ok(()), Fence::end)
            .context("the fence that was under way")?;
        if let Some(returned) = self.returned.take() {
            let begun = self.lab.times_of("plex-attached", returned)?;
            self.measured.until_resync = begun
                .last()
                .map(|begun| begun.duration_since(returned).unsigned_abs());
        }
        self.lab.check_placement(after)?;
        Ok(std::mem::take(&mut self.measured))
    }

    /// The pool serves in spite of the fault: nothing is lost, and it takes new data and a new fence.
    pub fn continues(&mut self) -> Result<()> {
        self.measured.pause = self.measured.pause.max(Some(self.guest.check()?));
        self.ledger.check(&self.lab.network)?;
        self.ledger.add(&self.lab.network)
    }

    /// The same after an outage, whose length the test has chosen.
    pub fn resumes(&mut self) -> Result<()> {
        self.guest.check()?;
        self.ledger.check(&self.lab.network)?;
        self.ledger.add(&self.lab.network)
    }

    /// No write of the guest is acknowledged while `wait` runs.
    pub fn stands_still(&mut self, wait: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
        let before = self.guest.written();
        wait(&mut self.lab)?;
        // The guest keeps trying for this long, and must not succeed.
        std::thread::sleep(Duration::from_secs(1));
        // One answer may have been on its way.
        let written = self.guest.written() - before;
        ensure!(
            written <= 1,
            "{written} writes were acknowledged while the volume must not be served"
        );
        Ok(())
    }

    /// A computer is about to return. A server then needs a resync.
    pub fn note_return(&mut self, computer: usize) {
        if self.lab.servers.contains(&computer) {
            self.returned = Some(Timestamp::now());
        }
    }
}
