//! Two servers without a pool address, whose guests have a path to each. Their witness has no open port.
//!
//! Each server loses power, is frozen, cut off, killed, shut down and maintained. The client reads each block before it writes
//! that block again. After each round, a fence through one path must close both.

mod client;
pub(super) mod linux;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use random::Random;
use rustix::process::Signal;

pub(crate) use self::client::Client;
pub use self::linux::run as run_linux;
use super::lab::{Lab, LabRole, NAMES, eventually, items};
use super::seconds;
use crate::context::Context;
use crate::shared_disks::network::NETWORKS;

const ROUNDS: u32 = 300;

/// What happens to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    PowerLoss,
    Freeze,
    /// It reaches neither the guests nor the other computers.
    CutOff,
    /// It reaches everybody but the other server.
    LinkCut,
    Kill,
    Shutdown,
    /// `server maintenance`, and then a restart.
    Maintenance,
}

fn faults() -> Vec<(LabRole, Blow)> {
    let blows = [
        Blow::PowerLoss,
        Blow::Freeze,
        Blow::CutOff,
        Blow::Kill,
        Blow::Shutdown,
        Blow::Maintenance,
    ];
    let mut all = Vec::from_iter(
        blows
            .into_iter()
            .flat_map(|blow| [(LabRole::Active, blow), (LabRole::Standby, blow)]),
    );
    all.extend([
        (LabRole::Standby, Blow::LinkCut),
        (LabRole::Witness, Blow::Maintenance),
    ]);
    all.retain(|(role, blow)| super::is_wanted(&format!("{role} {blow:?}")));
    all
}

impl Lab {
    fn with_paths(context: &Context, name: &str) -> Result<Self> {
        let mut lab = Lab::switched_off(context, name)?;
        (lab.has_nvme, lab.hides_witness) = (true, true);
        (0..3).try_for_each(|computer| lab.start_computer(computer))?;
        lab.set_up_without_address().with_context(|| lab.logs())?;
        Ok(lab)
    }

    /// Causes a fault in a pool that is well, calls `meanwhile` when the others have noticed it, and waits until all is well
    /// again.
    fn strike<T>(
        &mut self,
        (role, blow): (LabRole, Blow),
        meanwhile: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let roles = self.wait_until_well()?;
        let (lost, serving) = (
            roles.of(role),
            if role == LabRole::Active {
                roles.standby
            } else {
                roles.active
            },
        );
        match blow {
            Blow::PowerLoss => self.power_off(lost)?,
            Blow::Freeze => self.computers[lost].signal(Signal::STOP)?,
            Blow::CutOff => self.network.plug(NAMES[lost], &NETWORKS, false)?,
            Blow::LinkCut => self.network.cut(NAMES[lost], serving, &NETWORKS)?,
            Blow::Kill => self.kill(lost)?,
            Blow::Shutdown => self.shut_down(lost)?,
            Blow::Maintenance => {
                let at = if role == LabRole::Witness {
                    serving
                } else {
                    lost
                };
                self.computers[at].cli_ok(&["server", "maintenance", NAMES[lost]])?;
                ensure!(
                    self.serves(serving)?,
                    "the command has ended before the handover"
                );
                self.shut_down(lost)?;
            }
        }
        self.wait_until_serving(serving)?;
        self.wait_until_missed(serving, lost)?;
        let refused =
            self.computers[serving].cli_finish(&["server", "maintenance", "--dry-run"])?;
        ensure!(
            refused.code == 6,
            "the active server may be stopped too: {}",
            refused.text()
        );
        if blow == Blow::Maintenance && role != LabRole::Witness {
            eventually("the repair to wait", || {
                let pool = self.computers[serving].cli_ok(&["pool", "show", "--json"])?;
                ensure!(pool.contains("its server is in maintenance"), "{pool}");
                Ok(())
            })?;
        }
        let result = meanwhile()?;
        match blow {
            Blow::PowerLoss => self.power_on(lost)?,
            Blow::Freeze => self.computers[lost].signal(Signal::CONT)?,
            Blow::CutOff => self.network.plug(NAMES[lost], &NETWORKS, true)?,
            Blow::LinkCut => self.network.reconnect(NAMES[lost])?,
            Blow::Kill | Blow::Shutdown | Blow::Maintenance => self.start_computer(lost)?,
        }
        self.wait_until_well().map(|_| result)
    }

    /// The registrations and the reservation of a volume, without the state of their sessions.
    pub(super) fn keys_of(&self, volume: &str) -> Result<String> {
        let keys = self.computers[self.wait_until_well()?.active].cli_json(&["keys", volume])?;
        let registered = items(&keys["registrations"])
            .map(|it| format!("{} {} {}", it["initiator"], it["target_port"], it["key"]));
        Ok(format!(
            "{:?} {}",
            Vec::from_iter(registered),
            keys["reservation"]["type"]
        ))
    }
}

/// Random rounds, with a client that writes through both servers in turn.
///
/// # Errors
/// The client had an error or read old data, a key is lost, or a fence has left a path open.
pub fn run(context: &Context) -> Result<String> {
    let mut lab = Lab::with_paths(context, &format!("paths{}", context.seed % 100))?;
    let portals = [0, 1].map(|server| lab.network.server_portal(server));
    let mut client = Client::start(lab.network.hub().hub()?, portals)?;
    client.check()?;
    let (mut random, mut deck, keys) = (
        Random::new(context.seed),
        Vec::new(),
        lab.keys_of("shared")?,
    );
    let (mut worst, rounds) = (
        BTreeMap::<String, Duration>::new(),
        context.rounds.unwrap_or(ROUNDS),
    );
    for round in 0..rounds {
        if deck.is_empty() {
            deck = faults();
            random.shuffle(&mut deck);
        }
        let (role, blow) = deck.pop().context("no fault has that name")?;
        let mut one = || {
            let pause = lab.strike((role, blow), || client.check())?;
            client.check()?;
            ensure!(
                lab.keys_of("shared")? == keys,
                "the keys have changed from {keys}"
            );
            lab.network
                .as_guest(|| client::fence(portals, round as usize % 2))?;
            Ok(pause)
        };
        let pause = one().with_context(|| {
            format!(
                "round {round} with seed {}: {role} {blow:?}\n{}",
                context.seed,
                lab.logs()
            )
        })?;
        println!("round {round}: {role} {blow:?}: pause {}", seconds(pause));
        let known = worst.entry(format!("{role} {blow:?}")).or_default();
        *known = pause.max(*known);
    }
    let written = client.end()?;
    lab.verify(lab.wait_until_well()?.active)?;
    let worst = Vec::from_iter(
        worst
            .iter()
            .map(|(fault, pause)| format!("{fault} {}", seconds(*pause))),
    );
    Ok(format!(
        "{rounds} rounds, {written} writes acknowledged; the longest pauses: {}",
        worst.join(", ")
    ))
}
