//! The rounds in which computers are down, and what the guide promises during each.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use rustix::process::Signal;
use tools::process::wait_paced;

use super::faults::How;
use super::lab::{Lab, LabRole, NAMES, Roles, eventually, items};
use super::round::Trial;
use crate::shared_disks::guest::AROUND_A_FAULT;
use crate::shared_disks::network::NETWORKS;
use crate::wait::SLOWLY;

/// Longer than a standby needs to decide on a takeover.
pub const TAKEOVER: Duration = Duration::from_secs(4);
/// How long a server with reverted or swapped disks is watched. It need not open the pool.
const OPENING: Duration = Duration::from_secs(15);
/// What an operation of a slow disk takes.
const SLOW: Duration = Duration::from_millis(50);
/// How often the test tries to pause a resync.
const PAUSES: u32 = 5;

impl Trial {
    /// The server `serving` serves, and has noticed that `machine` is away.
    pub fn continues_without(&mut self, serving: usize, computer: usize) -> Result<()> {
        self.lab.wait_until_serving(serving)?;
        self.lab.wait_until_missed(serving, computer)?;
        self.continues()
    }

    /// Takes a computer down.
    pub fn take_down(&mut self, computer: usize, how: How) -> Result<()> {
        self.guest.hurry(AROUND_A_FAULT);
        match how {
            How::Kill => self.lab.kill(computer),
            How::PowerLoss => self.lose_power(&[computer]),
            How::Shutdown => self.lab.shut_down(computer),
            How::Freeze => self.lab.computers[computer].signal(Signal::STOP),
        }
    }

    /// A computer returns to a pool that is served.
    pub fn bring_back(&mut self, computer: usize, how: How) -> Result<()> {
        self.note_return(computer);
        self.bring_up(computer, how)
    }

    /// Ends what [`Self::take_down`] did.
    fn bring_up(&mut self, computer: usize, how: How) -> Result<()> {
        match how {
            How::Freeze => self.lab.computers[computer].signal(Signal::CONT),
            How::PowerLoss => self.lab.power_on(computer),
            How::Kill | How::Shutdown => self.lab.start_computer(computer),
        }
    }

    /// The computers lose power without noticing each other's loss, and boot again when they are started.
    pub fn kill_at_once(&mut self, computers: &[usize]) -> Result<()> {
        self.lose_power(computers)?;
        let plug = |computer: &usize| self.lab.network.plug(NAMES[*computer], &NETWORKS, true);
        computers.iter().try_for_each(plug)
    }

    /// Two computers are down. Nothing is served until one of them is back.
    pub fn two_down(&mut self, roles: Roles, pair: [LabRole; 2]) -> Result<()> {
        let ways = [How::Kill, How::PowerLoss, How::Shutdown, How::Freeze];
        let mut down = pair.map(|role| (roles.of(role), *self.random.one_of(&ways)));
        self.random.shuffle(&mut down);
        println!(
            "down: {:?}",
            down.map(|(computer, how)| (NAMES[computer], how))
        );
        down.iter()
            .try_for_each(|(computer, how)| self.take_down(*computer, *how))?;
        for server in self
            .lab
            .servers
            .into_iter()
            .filter(|server| down.iter().all(|(computer, _)| computer != server))
        {
            eventually("the last computer to stop serving", || {
                ensure!(!self.lab.serves(server)?, "{} serves alone", NAMES[server]);
                Ok(())
            })?;
        }
        self.stands_still(|_| {
            sleep(TAKEOVER);
            Ok(())
        })?;
        self.random.shuffle(&mut down);
        let [first, second] = down;
        self.bring_up(first.0, first.1)?;
        if pair.contains(&LabRole::Witness) {
            self.resumes()?;
            return self.bring_back(second.0, second.1);
        }
        // The server that went down first may be stale.
        sleep(TAKEOVER);
        self.bring_up(second.0, second.1)
    }

    /// Starts the computers that are down. The volumes are served when two computers run, and not before. The computers in
    /// `needed` must be among them. The server `stale` has only missed writes, so it must open the pool without them.
    pub fn start_in_order(
        &mut self,
        order: &[usize],
        needed: &[usize],
        stale: Option<usize>,
    ) -> Result<()> {
        for (started, computer) in order.iter().copied().enumerate() {
            let missing = &order[started + 1..];
            if missing.len() > 1 {
                self.stands_still(|lab| lab.start_computer(computer))?;
            } else if missing.iter().any(|computer| needed.contains(computer)) {
                self.stands_still(|lab| {
                    lab.start_computer(computer)
                        .and_then(|()| lab.serves_no_stale_copy(missing[0], stale))
                })?;
            } else {
                if missing.is_empty() {
                    self.note_return(computer);
                }
                self.lab.start_computer(computer)?;
                self.resumes()?;
            }
        }
        Ok(())
    }

    /// The standby misses writes. Then the other computers in `order` lose power, and all start in that order.
    pub fn stale(&mut self, roles: Roles, order: &[usize]) -> Result<()> {
        self.take_down(roles.standby, How::Kill)?;
        self.lab.wait_until_missed(roles.active, roles.standby)?;
        self.resumes()?;
        let others: Vec<usize> = order
            .iter()
            .copied()
            .filter(|computer| *computer != roles.standby)
            .collect();
        self.kill_at_once(&others)?;
        self.start_in_order(order, &[roles.active], Some(roles.standby))
    }

    /// The standby misses writes, and returns with slow disks. Whether the resync of the ledger was paused before it ended.
    fn pause_a_resync(&mut self, active: usize, standby: usize) -> Result<bool> {
        self.lab.wait_until_well()?;
        self.take_down(standby, How::Kill)?;
        self.continues_without(active, standby)?;
        (0..20).try_for_each(|_| self.continues())?;
        self.lab.disks()?.slow_down(standby, Some(SLOW));
        self.lab.start_computer(standby)?;
        let active = &self.lab.computers[active];
        let is_good = || {
            Ok::<_, anyhow::Error>(
                active.cli_json(&["volume", "show", "ledger"])?["health"] == "good",
            )
        };
        let paused = eventually("the resync", || {
            let is_paused = active.cli_finish(&["job", "pause", "ledger"])?.code == 0;
            ensure!(is_paused || is_good()?, "it has not begun");
            Ok(())
        });
        self.lab.disks()?.slow_down(standby, None);
        paused?;
        // A paused job finishes the pieces that it has begun, and ends if those were the last.
        sleep(TAKEOVER);
        Ok(!is_good()?)
    }

    /// The server gets SIGTERM while the standby's resync is paused. It says that it waits, serves on, and ends by itself after
    /// the resync.
    pub fn shut_down_in_resync(&mut self, roles: Roles) -> Result<()> {
        let Roles {
            active, standby, ..
        } = roles;
        let mut tries = 1;
        while !self.pause_a_resync(active, standby)? {
            ensure!(tries < PAUSES, "the resync always ends before it is paused");
            tries += 1;
        }
        eventually("the server to be the source of a resync", || {
            let listed = self.lab.computers[active].cli_json(&["machine", "list"])?;
            let source = items(&listed).find(|it| it["resync_source"] == true);
            ensure!(
                source.is_some_and(|it| it["name"] == NAMES[active]),
                "{listed}"
            );
            Ok(())
        })?;
        let since = Timestamp::now();
        self.lab.computers[active].signal(Signal::TERM)?;
        eventually("the server to say that it waits", || {
            self.lab.computers[active].check_running()?;
            let said = self.lab.times_of("shutdown-waits", since)?;
            ensure!(!said.is_empty(), "no such event");
            Ok(())
        })?;
        sleep(TAKEOVER);
        ensure!(self.lab.serves(active)?, "the server has not waited");
        self.continues()?;
        self.lab.computers[active].cli_ok(&["job", "resume", "ledger"])?;
        eventually("the server to end", || {
            let ended = self.lab.computers[active].check_running().err();
            ended.context("it still runs")
        })?;
        // It has ended, so this only fetches the exit code.
        self.lab.shut_down(active)?;
        self.continues_without(standby, active)?;
        self.bring_back(active, How::Shutdown)
    }
}

impl Lab {
    /// The computer `missing` is down. A server may open the pool, but serves no volume whose copies may be stale.
    /// The server `opens` must open it.
    pub fn serves_no_stale_copy(&self, missing: usize, opens: Option<usize>) -> Result<()> {
        let running = || self.servers.into_iter().filter(|server| *server != missing);
        let active = match opens {
            Some(server) => {
                self.wait_until_serving(server)?;
                opens
            }
            None => wait_paced("the pool", OPENING, SLOWLY, || {
                running().find(|server| self.serves(*server).is_ok_and(|serves| serves))
            })
            .ok(),
        };
        if let Some(active) = active {
            for name in ["shared", "ledger"] {
                let volume = self.computers[active].cli_json(&["volume", "show", name])?;
                ensure!(
                    volume["state"] != "online" || volume["health"] == "failed",
                    "a stale copy is served: {volume}"
                );
            }
        }
        running().try_for_each(|server| {
            eventually("health to be CRITICAL", || {
                let health = self.health(server)?;
                ensure!(health["level"] == "critical", "{health}");
                Ok(())
            })
        })
    }
}
