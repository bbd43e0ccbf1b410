//! The faults, and what the guide promises during each.

use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use jiff::Timestamp;
use rustix::process::Signal;
use tools::process::wait_for;

use super::lab::{Lab, NAMES, Role, Roles, eventually, items};
use super::round::Trial;
use crate::heads::lab::reboot;
use crate::heads::network::{NETWORKS, POOL_ADDRESS};

/// Longer than a standby needs to decide on a takeover.
const TAKEOVER: Duration = Duration::from_secs(4);
/// How long a server with stale copies is given to open the pool. It need not do that.
const OPENING: Duration = Duration::from_secs(15);
/// The stall that the guide allows without a resync.
const STALL: Duration = Duration::from_secs(1);

/// How a machine goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// SIGKILL. Its kernel closes its connections.
    Kill,
    /// It falls silent on all networks, and boots again later. Its files keep what was not flushed.
    PowerLoss,
    /// SIGTERM.
    Shutdown,
    /// SIGSTOP, and SIGCONT later.
    Freeze,
}

/// What happens in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One machine is down until the others have noticed.
    Down(Role, How),
    /// Two machines are down, each in any way. They return in any order.
    Two(Role, Role),
    /// All machines die at the same moment, and start in this order.
    AllDown([Role; 3]),
    /// The standby dies and misses writes. Then the head dies, and the standby returns first.
    Stale,
    /// The same, but the witness dies too, and they start in this order.
    AllDownStale([Role; 3]),
    /// Two machines do not reach each other.
    Cut(Role, Role),
    /// What the first sends to the second is lost.
    OneWay(Role, Role),
    /// The head reaches neither other machine, but still the guests.
    HeadCutOff,
    /// The link between the servers stalls for a second.
    Stall,
    /// The machines get two links, and each of them fails.
    SecondLink,
    /// `head switch`.
    Switch,
    /// The operator works on the standby.
    CommandsOnStandby,
    /// The standby's disks go back to an older state while it is down.
    Rollback,
    /// The same while all machines are down.
    RollbackWhileAllDown,
    /// The spare machine takes the place of this one, which is running or gone.
    Replace(Role),
}

impl Fault {
    /// Whether a head may have only stale copies for a while. Guests then get errors.
    pub fn may_stop_volumes(self) -> bool {
        matches!(
            self,
            Fault::Stale
                | Fault::AllDownStale(_)
                | Fault::RollbackWhileAllDown
                | Fault::Two(Role::Head, Role::Standby)
        )
    }

    /// Its name without the order of the starts.
    pub fn kind(self) -> String {
        let name = self.to_string();
        name.split(" (").next().unwrap_or(&name).to_owned()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Down(role, How::Kill) => write!(f, "{role} killed"),
            Fault::Down(role, How::PowerLoss) => write!(f, "{role} loses power"),
            Fault::Down(role, How::Shutdown) => write!(f, "{role} shuts down"),
            Fault::Down(role, How::Freeze) => write!(f, "{role} frozen"),
            Fault::Two(one, other) => write!(f, "two faults ({one} and {other})"),
            Fault::AllDown([a, b, c]) => write!(f, "all down ({a} then {b} then {c})"),
            Fault::Stale => f.write_str("stale server and witness"),
            Fault::AllDownStale([a, b, c]) => {
                write!(f, "all down with a stale standby ({a} then {b} then {c})")
            }
            Fault::Cut(one, other) => write!(f, "cut between {one} and {other}"),
            Fault::OneWay(from, to) => write!(f, "one-way cut from {from} to {to}"),
            Fault::HeadCutOff => f.write_str("head cut off"),
            Fault::Stall => f.write_str("link stalls"),
            Fault::SecondLink => f.write_str("one of two links fails"),
            Fault::Switch => f.write_str("head switch"),
            Fault::CommandsOnStandby => f.write_str("commands on the standby"),
            Fault::Rollback => f.write_str("rollback of the standby"),
            Fault::RollbackWhileAllDown => f.write_str("rollback of a stopped pool's standby"),
            Fault::Replace(role) => write!(f, "{role} replaced"),
        }
    }
}

impl Trial {
    /// Causes the fault and ends it. Returns the server that must serve afterwards, if that is certain.
    pub fn strike(&mut self, fault: Fault, roles: Roles) -> Result<Option<usize>> {
        let Roles {
            head,
            standby,
            witness,
        } = roles;
        match fault {
            Fault::Down(role, how) => {
                let (machine, serving) = (
                    roles.of(role),
                    if role == Role::Head { standby } else { head },
                );
                self.take_down(machine, how)?;
                self.continues_without(serving, machine)?;
                self.bring_back(machine, how)?;
                Ok(Some(serving))
            }
            Fault::Two(one, other) => self.two_down(roles, [one, other]).map(|()| None),
            Fault::AllDown(order) => {
                self.kill_at_once(&roles.all())?;
                self.start_in_order(&order.map(|role| roles.of(role)), &[])
                    .map(|()| None)
            }
            Fault::Stale => self.stale(roles, &[standby, head]).map(|()| None),
            Fault::AllDownStale(order) => self
                .stale(roles, &order.map(|role| roles.of(role)))
                .map(|()| None),
            Fault::Cut(one, other) => {
                self.cut(roles, &both_ways(roles.of(one), roles.of(other)), head)
            }
            Fault::OneWay(from, to) => self.cut(roles, &[(roles.of(from), roles.of(to))], head),
            Fault::HeadCutOff => self.cut(
                roles,
                &[both_ways(head, standby), both_ways(head, witness)].concat(),
                standby,
            ),
            Fault::Stall => self.stall(roles),
            Fault::SecondLink => self.second_link().map(Some),
            Fault::Switch => self.switch(roles).map(Some),
            Fault::CommandsOnStandby => self.commands_on_standby(roles).map(|()| Some(head)),
            Fault::Rollback => self.roll_back(roles, false).map(Some),
            Fault::RollbackWhileAllDown => self.roll_back(roles, true).map(Some),
            Fault::Replace(role) => self.replace(roles, role).map(|()| Some(head)),
        }
    }

    /// The server `serving` serves, and has noticed that `machine` is away.
    pub fn continues_without(&mut self, serving: usize, machine: usize) -> Result<()> {
        self.lab.wait_until_serving(serving)?;
        self.lab.wait_until_missed(serving, machine)?;
        self.continues()
    }

    fn take_down(&mut self, machine: usize, how: How) -> Result<()> {
        match how {
            How::Kill => self.lab.kill(machine),
            How::PowerLoss => {
                self.lab.network.plug(NAMES[machine], &NETWORKS, false)?;
                self.lab.kill(machine)?;
                self.lab.reboot(machine)
            }
            How::Shutdown => self.lab.shut_down(machine),
            How::Freeze => self.lab.signal(machine, Signal::STOP),
        }
    }

    /// A machine returns to a pool that is served.
    pub fn bring_back(&mut self, machine: usize, how: How) -> Result<()> {
        self.note_return(machine);
        self.bring_up(machine, how)
    }

    /// Ends what [`Self::take_down`] did.
    fn bring_up(&mut self, machine: usize, how: How) -> Result<()> {
        if how == How::PowerLoss {
            self.lab.network.plug(NAMES[machine], &NETWORKS, true)?;
        }
        match how {
            How::Freeze => self.lab.signal(machine, Signal::CONT),
            _ => self.lab.start_machine(machine),
        }
    }

    /// The machines die without noticing each other's death, and boot again when they are started.
    pub fn kill_at_once(&mut self, machines: &[usize]) -> Result<()> {
        machines
            .iter()
            .try_for_each(|machine| self.lab.signal(*machine, Signal::STOP))?;
        for machine in machines {
            self.lab.kill(*machine)?;
            self.lab.reboot(*machine)?;
        }
        Ok(())
    }

    fn two_down(&mut self, roles: Roles, pair: [Role; 2]) -> Result<()> {
        let ways = [How::Kill, How::PowerLoss, How::Shutdown, How::Freeze];
        let mut down = pair.map(|role| (roles.of(role), *self.random.one_of(&ways)));
        self.random.shuffle(&mut down);
        println!(
            "down: {:?}",
            down.map(|(machine, how)| (NAMES[machine], how))
        );
        down.iter()
            .try_for_each(|(machine, how)| self.take_down(*machine, *how))?;
        for server in self
            .lab
            .servers
            .into_iter()
            .filter(|server| down.iter().all(|(machine, _)| machine != server))
        {
            eventually("the last machine to stop serving", || {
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
        if pair.contains(&Role::Witness) {
            self.resumes()?;
            return self.bring_back(second.0, second.1);
        }
        // The server that went down first may be stale.
        sleep(TAKEOVER);
        self.bring_up(second.0, second.1)
    }

    /// Starts the machines that are down. The volumes are served when two machines run, and not before. The machines in
    /// `needed` must be among them.
    pub fn start_in_order(&mut self, order: &[usize], needed: &[usize]) -> Result<()> {
        for (started, machine) in order.iter().copied().enumerate() {
            let missing = &order[started + 1..];
            if missing.len() > 1 {
                self.stands_still(|lab| lab.start_machine(machine))?;
            } else if missing.iter().any(|machine| needed.contains(machine)) {
                self.stands_still(|lab| {
                    lab.start_machine(machine)
                        .and_then(|()| lab.serves_no_stale_copy(missing[0]))
                })?;
            } else {
                if missing.is_empty() {
                    self.note_return(machine);
                }
                self.lab.start_machine(machine)?;
                self.resumes()?;
            }
        }
        Ok(())
    }

    fn stale(&mut self, roles: Roles, order: &[usize]) -> Result<()> {
        self.take_down(roles.standby, How::Kill)?;
        self.lab.wait_until_missed(roles.head, roles.standby)?;
        self.resumes()?;
        let others: Vec<usize> = order
            .iter()
            .copied()
            .filter(|machine| *machine != roles.standby)
            .collect();
        self.kill_at_once(&others)?;
        self.start_in_order(order, &[roles.head])
    }

    fn cut(
        &mut self,
        roles: Roles,
        ways: &[(usize, usize)],
        serving: usize,
    ) -> Result<Option<usize>> {
        self.lab.cut(ways, &NETWORKS)?;
        let begun = Instant::now();
        let lost = ways.iter().find_map(|(from, to)| {
            (*from == serving)
                .then_some(*to)
                .or((*to == serving).then_some(*from))
        });
        if let Some(lost) = lost {
            self.lab.wait_until_serving(serving)?;
            self.lab.wait_until_missed(serving, lost)?;
        }
        // A takeover that must not happen has had its time.
        sleep(TAKEOVER.saturating_sub(begun.elapsed()));
        self.continues()?;
        if lost.is_some_and(|lost| lost != roles.witness) {
            self.note_return(roles.standby);
        }
        self.lab.reconnect(ways)?;
        Ok(Some(serving))
    }

    fn stall(&mut self, roles: Roles) -> Result<Option<usize>> {
        let (ways, since, begun) = (
            both_ways(roles.head, roles.standby),
            Timestamp::now(),
            Instant::now(),
        );
        self.lab.cut(&ways, &NETWORKS)?;
        sleep(STALL.saturating_sub(begun.elapsed()));
        self.lab.reconnect(&ways)?;
        // A busy machine may have made it longer than the guide allows.
        let was_short = begun.elapsed() < STALL + STALL / 10;
        sleep(TAKEOVER);
        self.continues()?;
        if was_short {
            self.lab.copied_nothing(since)?;
        }
        Ok(Some(roles.head))
    }

    /// Restarts one machine at a time with two `--link`s, unless they have them. Then each network fails between the machines.
    fn second_link(&mut self) -> Result<usize> {
        if !std::mem::replace(&mut self.lab.names_links, true) {
            for machine in self.lab.wait_until_well()?.all() {
                self.lab.shut_down(machine)?;
                self.lab.start_machine(machine)?;
                self.resumes()?;
                self.lab.wait_until_well()?;
            }
        }
        let roles = self.lab.wait_until_well()?;
        let ways = Role::ORDERS.map(|[from, to, _]| (roles.of(from), roles.of(to)));
        for network in ["san", "front"] {
            self.guest.check()?;
            let since = Timestamp::now();
            self.lab.cut(&ways, &[network])?;
            let link = format!(
                "{}:3264",
                self.lab.network.head_address(roles.standby, network)
            );
            eventually("a warning about the link", || {
                let listed = self.lab.machines[roles.head].cli_json(&["machine", "list"])?;
                let mut links = items(&listed).flat_map(|machine| items(&machine["links"]));
                ensure!(
                    links.any(|it| it["address"] == link && it["state"] == "unreachable"),
                    "{listed}"
                );
                let problems = self.lab.problems(roles.head)?;
                ensure!(
                    !problems.is_empty() && problems.iter().all(|it| it["level"] == "warning"),
                    "{problems:?}"
                );
                Ok(())
            })?;
            self.continues()?;
            self.lab.reconnect(&ways)?;
            self.lab.wait_until_well()?;
            self.lab.copied_nothing(since)?;
        }
        Ok(roles.head)
    }
}

impl Lab {
    /// What a boot changes: the boot identity, and the pool's address is gone.
    fn reboot(&self, machine: usize) -> Result<()> {
        self.network.ip(
            NAMES[machine],
            &["address", "flush", "to", &POOL_ADDRESS.to_string()],
        )?;
        reboot(&self.machines[machine])
    }

    fn cut(&self, ways: &[(usize, usize)], networks: &[&str]) -> Result<()> {
        ways.iter()
            .try_for_each(|(from, to)| self.network.cut(NAMES[*from], *to, networks))
    }

    fn reconnect(&self, ways: &[(usize, usize)]) -> Result<()> {
        ways.iter()
            .try_for_each(|(from, _)| self.network.reconnect(NAMES[*from]))
    }

    fn copied_nothing(&self, since: Timestamp) -> Result<()> {
        for kind in ["plex-detached", "resync-started"] {
            let times = self.times_of(kind, since)?;
            ensure!(times.is_empty(), "{kind} at {times:?}");
        }
        Ok(())
    }

    /// The machine `missing` is down. A server may open the pool, but serves no volume whose copies may be stale.
    fn serves_no_stale_copy(&self, missing: usize) -> Result<()> {
        let running = || self.servers.into_iter().filter(|server| *server != missing);
        let head = wait_for("the pool", OPENING, || {
            running().find(|server| self.serves(*server).is_ok_and(|serves| serves))
        });
        if let Ok(head) = head {
            for name in ["shared", "ledger"] {
                let volume = self.machines[head].cli_json(&["volume", "show", name])?;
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

fn both_ways(one: usize, other: usize) -> [(usize, usize); 2] {
    [(one, other), (other, one)]
}
