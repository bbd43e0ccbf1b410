//! Faults that leave a computer or a link half alive. A guest holds a reservation and writes on its real paths all the time.
//!
//! Health must be OK before the fault, and the guest must go on during it. If the active server still promises a takeover, it
//! loses its power with the fault in place. Otherwise it must warn. The fault then ends, and the new promise is tested.

mod distance;
mod rig;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use self::Fault::{
    Cable, DeadPort, DistantWitness, LargePackets, NarrowPort, SlowWitness, StallingWitness,
};
use self::Outcome::{Moves, Promises, Warns};
use self::rig::{Rig, Writer};
use super::super::lab::{A, B};
use super::SHOWS_AFTER;
use crate::context::Context;
use crate::servers::NAMES;
use crate::servers::lab::eventually;

/// The witness.
const C: usize = 2;

/// A fault. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The witness stands still for the first time, and then runs for the second, again and again.
    StallingWitness(u64, u64),
    /// Each operation of the witness's disk takes this long.
    SlowWitness(u64),
    /// The witness is behind NAT, and a round trip to it takes this long.
    DistantWitness(u64),
    /// The switch ports of these computers drop packets above 1,500 bytes. That is in the network `san`, whose MTU is 9,000.
    LargePackets(&'static [usize]),
    /// The cable of a computer to this network is pulled.
    Cable(usize, &'static str),
    /// A server's switch port in the guests' network drops all packets, and keeps its carrier.
    DeadPort(usize),
    /// The standby's port there drops packets above 1,300 bytes.
    NarrowPort,
}

/// What must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The active server promises a takeover.
    Promises,
    /// It promises none, and its health has these words.
    Warns(&'static str),
    /// Server b takes over, and promises no takeover by a.
    Moves,
}

/// The faults on local disks, with their outcomes with and without a pool address. The first link is `san`, the second `front`.
const LOCAL: [(Fault, [Outcome; 2]); 19] = [
    (StallingWitness(800, 1700), [Promises; 2]),
    (StallingWitness(3000, 2000), [Warns("answered steadily"); 2]),
    (SlowWitness(100), [Promises; 2]),
    (SlowWitness(700), [Warns("does not answer in time"); 2]),
    (DistantWitness(100), [Promises; 2]),
    (DistantWitness(700), [Warns("cannot use"); 2]),
    (LargePackets(&[A, B, C]), [Promises; 2]),
    (LargePackets(&[A]), [Promises; 2]),
    (LargePackets(&[B]), [Promises; 2]),
    (LargePackets(&[C]), [Promises; 2]),
    (Cable(A, "front"), [Moves, Promises]),
    (Cable(A, "san"), [Promises; 2]),
    (Cable(B, "front"), [Warns("no carrier"); 2]),
    (Cable(B, "san"), [Promises; 2]),
    (Cable(C, "front"), [Promises; 2]),
    (Cable(C, "san"), [Promises; 2]),
    (DeadPort(A), [Moves, Promises]),
    (DeadPort(B), [Warns("no guest and no gateway"); 2]),
    (NarrowPort, [Warns("its large packets"); 2]),
];

/// The same on shared disks, which are in the network `san`.
const SHARED: [(Fault, [Outcome; 2]); 9] = [
    (LargePackets(&[A]), [Moves; 2]),
    (LargePackets(&[B]), [Warns("no other server"); 2]),
    (Cable(A, "front"), [Moves; 2]),
    (Cable(A, "san"), [Moves; 2]),
    (Cable(B, "front"), [Warns("no other server"); 2]),
    (Cable(B, "san"), [Warns("no other server"); 2]),
    (DeadPort(A), [Moves; 2]),
    (DeadPort(B), [Warns("no other server"); 2]),
    (NarrowPort, [Warns("no other server"); 2]),
];

/// The cases that run without `RINGFENCE_LONG`.
pub(super) const SHORT: [&str; 3] = [
    "local-paths-stalling-witness-800ms",
    "local-paths-large-packets-everywhere",
    "shared-paths-cable-a-front",
];

/// A fault in one kind of pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    is_local: bool,
    has_address: bool,
    fault: Fault,
    outcome: Outcome,
}

impl Case {
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for (is_local, table) in [(true, &LOCAL[..]), (false, &SHARED[..])] {
            for &(fault, outcomes) in table {
                for (has_address, outcome) in [true, false].into_iter().zip(outcomes) {
                    all.push(Self {
                        is_local,
                        has_address,
                        fault,
                        outcome,
                    });
                }
            }
        }
        all
    }

    pub(super) fn name(self) -> String {
        let disks = if self.is_local { "local" } else { "shared" };
        let way = if self.has_address { "address" } else { "paths" };
        let fault = match self.fault {
            StallingWitness(ms, _) => format!("stalling-witness-{ms}ms"),
            SlowWitness(ms) => format!("slow-witness-{ms}ms"),
            DistantWitness(ms) => format!("distant-witness-{ms}ms"),
            LargePackets([one]) => format!("large-packets-{}-only", NAMES[*one]),
            LargePackets(_) => "large-packets-everywhere".to_owned(),
            Cable(at, network) => format!("cable-{}-{network}", NAMES[at]),
            DeadPort(at) => format!("dead-port-{}", NAMES[at]),
            NarrowPort => "narrow-port".to_owned(),
        };
        format!("{disks}-{way}-{fault}")
    }

    /// Returns whether the active server lost its power with the fault in place.
    pub(super) fn run(self, context: &Context, lab: &str) -> Result<bool> {
        let mut rig = Rig::start(context, lab, self)?;
        let judged = self.judge(&mut rig);
        judged.map_err(|error| anyhow!("{error:#}\n{}", rig.logs()))?;
        Ok(self.outcome == Promises)
    }

    fn judge(self, rig: &mut Rig) -> Result<()> {
        let mut guest = rig.guest(self.has_address)?;
        guest.check()?;
        ensure!(
            rig.wait_until_well()? == A,
            "the pool has moved without a fault"
        );
        self.during_fault(rig, |rig| {
            // The servers may still describe the time before the fault.
            std::thread::sleep(SHOWS_AFTER);
            guest.check().context("during the fault")?;
            let active = eventually(&format!("{:?}", self.outcome), || self.compare(rig))?;
            match self.outcome {
                Promises => lose_power(rig, active, &mut guest),
                Warns(_) | Moves => guest.check().context("after the warning"),
            }
        })?;
        if self.outcome != Promises {
            let active = rig.wait_until_well().context("after the fault")?;
            ensure!(
                self.outcome != Moves || active == B,
                "the pool has moved back"
            );
            lose_power(rig, active, &mut guest)?;
        }
        guest.end()
    }

    /// Compares what the active server says with the outcome, and returns that server.
    fn compare(self, rig: &Rig) -> Result<usize> {
        let active = if rig.daemon(B).sees_active(NAMES[B])? {
            B
        } else {
            A
        };
        let (health, promises) = (rig.daemon(active).health()?, rig.promises(active)?);
        let warns = !promises && health["level"] != "ok";
        let is_right = match self.outcome {
            // On a busy computer the move to another link can outlast the lease, which costs the guest only a pause.
            Promises => promises && (active == A || !random::is_long()),
            Warns(words) => warns && health["problems"].to_string().contains(words),
            Moves => warns && active == B,
        };
        let names_link = !self.is_local
            || !matches!(self.fault, LargePackets(_))
            || health["problems"].to_string().contains("machine-link");
        ensure!(
            is_right && names_link,
            "{} promises a takeover: {promises}; its health is {health}",
            NAMES[active]
        );
        Ok(active)
    }

    fn during_fault(self, rig: &mut Rig, work: impl FnOnce(&mut Rig) -> Result<()>) -> Result<()> {
        let StallingWitness(stands_ms, runs_ms) = self.fault else {
            rig.set(self.fault, true)?;
            work(rig)?;
            return rig.set(self.fault, false);
        };
        let pid = rig.daemon(C).pid().context("a running witness")?;
        let (going_on, ended) = mpsc::channel::<()>();
        let stalling = std::thread::spawn(move || -> Result<()> {
            while ended.recv_timeout(Duration::from_millis(runs_ms))
                == Err(RecvTimeoutError::Timeout)
            {
                tools::process::signal(pid, Signal::STOP)?;
                std::thread::sleep(Duration::from_millis(stands_ms));
                tools::process::signal(pid, Signal::CONT)?;
            }
            Ok(())
        });
        let worked = work(rig);
        drop(going_on);
        stalling.join().ok().context("a panic")?.and(worked)
    }
}

fn lose_power(rig: &mut Rig, active: usize, guest: &mut Writer) -> Result<()> {
    rig.power_off(active)?;
    // The first check may rest on answers from before the power loss.
    let checked = guest.check().and_then(|()| guest.check());
    checked.context("after the promised takeover")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_selects_one_case() {
        let names = Vec::from_iter(Case::all().into_iter().map(Case::name));
        for name in names.iter().map(String::as_str).chain(SHORT) {
            assert_eq!(
                names.iter().filter(|it| it.contains(name)).count(),
                1,
                "{name}"
            );
        }
    }
}
