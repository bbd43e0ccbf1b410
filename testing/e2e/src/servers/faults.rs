//! The faults that a round can have.

use anyhow::Result;
use std::fmt;

use super::cuts::both_ways;
use super::lab::{LabRole, Roles};
use super::round::Trial;

/// How a computer goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// SIGKILL. Its kernel closes its connections.
    Kill,
    /// It falls silent on all networks, and boots again later. Its disks lose what was not flushed.
    PowerLoss,
    /// SIGTERM.
    Shutdown,
    /// SIGSTOP, and SIGCONT later.
    Freeze,
}

/// What takes the place of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swap {
    /// A new disk.
    Blank,
    /// A disk of another pool, which has volumes with the same names.
    Foreign,
}

/// What happens in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One computer is down until the others have noticed.
    Down(LabRole, How),
    /// Two computers are down, each in any way. They return in any order.
    Two(LabRole, LabRole),
    /// All computers lose power at the same moment, and start in this order.
    AllDown([LabRole; 3]),
    /// The standby dies and misses writes. Then the server dies, and the standby returns first.
    Stale,
    /// The same, but the witness dies too, and they start in this order.
    AllDownStale([LabRole; 3]),
    /// Two computers do not reach each other.
    Cut(LabRole, LabRole),
    /// What the first sends to the second is lost.
    OneWay(LabRole, LabRole),
    /// The server reaches neither other computer, but still the guests.
    ServerCutOff,
    /// The link between the servers stalls for a second.
    Stall,
    /// The computers get two links, and each of them fails.
    SecondLink,
    /// `head switch`.
    Switch,
    /// `head switch` while the witness is down. The new server needs the vote of the old one, which restarts.
    SwitchWithoutWitness,
    /// The operator works on the standby.
    CommandsOnStandby,
    /// A snapshot is taken, and its volume is changed while each server is down in turn.
    Snapshot,
    /// The server dies while the volumes become thin. They become thick again afterwards.
    Conversion,
    /// The standby's disks go back to an older state while it is down.
    Rollback,
    /// The same while all computers are down.
    RollbackWhileAllDown,
    /// The disks of a server are swapped while all computers are down.
    Swap(LabRole, Swap),
    /// The server is told to shut down while the standby still copies from it.
    ShutdownDuringResync,
    /// A server with only stale copies serves when the other server returns behind a cut link.
    Handover,
    /// The spare computer takes the place of this one, which is running or gone.
    Replace(LabRole),
}

impl Fault {
    /// Whether a server may have only stale copies for a while. Guests then get errors.
    pub fn may_stop_volumes(self) -> bool {
        matches!(
            self,
            Fault::Stale
                | Fault::AllDownStale(_)
                | Fault::RollbackWhileAllDown
                | Fault::Handover
                | Fault::Two(LabRole::Active, LabRole::Standby)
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
            Fault::ServerCutOff => f.write_str("active server cut off"),
            Fault::Stall => f.write_str("link stalls"),
            Fault::SecondLink => f.write_str("one of two links fails"),
            Fault::Switch => f.write_str("server switch"),
            Fault::SwitchWithoutWitness => f.write_str("server switch without the witness"),
            Fault::CommandsOnStandby => f.write_str("commands on the standby"),
            Fault::Snapshot => f.write_str("snapshots and their copies through three failovers"),
            Fault::Conversion => f.write_str("conversions through a failover"),
            Fault::Rollback => f.write_str("rollback of the standby"),
            Fault::RollbackWhileAllDown => f.write_str("rollback of a stopped pool's standby"),
            Fault::Swap(role, Swap::Blank) => write!(f, "swap for blank disks ({role})"),
            Fault::Swap(role, Swap::Foreign) => write!(f, "swap for foreign disks ({role})"),
            Fault::ShutdownDuringResync => f.write_str("shutdown during a resync"),
            Fault::Handover => f.write_str("handover by a stale server"),
            Fault::Replace(role) => write!(f, "{role} replaced"),
        }
    }
}

impl Trial {
    /// Causes the fault and ends it. Returns the server that must serve afterwards, if that is certain.
    pub fn strike(&mut self, fault: Fault, roles: Roles) -> Result<Option<usize>> {
        let Roles {
            active,
            standby,
            witness,
        } = roles;
        match fault {
            Fault::Down(role, how) => {
                let (computer, serving) = (
                    roles.of(role),
                    if role == LabRole::Active {
                        standby
                    } else {
                        active
                    },
                );
                self.take_down(computer, how)?;
                self.continues_without(serving, computer)?;
                self.bring_back(computer, how)?;
                Ok(Some(serving))
            }
            Fault::Two(one, other) => self.two_down(roles, [one, other]).map(|()| None),
            Fault::AllDown(order) => {
                self.kill_at_once(&roles.all())?;
                self.start_in_order(&order.map(|role| roles.of(role)), &[], None)
                    .map(|()| None)
            }
            Fault::Stale => self.stale(roles, &[standby, active]).map(|()| None),
            Fault::AllDownStale(order) => self
                .stale(roles, &order.map(|role| roles.of(role)))
                .map(|()| None),
            Fault::Cut(one, other) => {
                self.cut(roles, &both_ways(roles.of(one), roles.of(other)), active)
            }
            Fault::OneWay(from, to) => self.cut(roles, &[(roles.of(from), roles.of(to))], active),
            Fault::ServerCutOff => self.cut(
                roles,
                &[both_ways(active, standby), both_ways(active, witness)].concat(),
                standby,
            ),
            Fault::Stall => self.stall(roles),
            Fault::SecondLink => self.second_link().map(Some),
            Fault::Switch => self.switch(roles, false).map(Some),
            Fault::SwitchWithoutWitness => self.switch(roles, true).map(Some),
            Fault::CommandsOnStandby => self.commands_on_standby(roles).map(|()| Some(active)),
            Fault::Snapshot => self
                .snapshot_through_failovers(roles)
                .map(|()| Some(roles.standby)),
            Fault::Conversion => self.convert_through_failover(roles).map(|()| Some(standby)),
            Fault::Rollback => self.roll_back(roles, false).map(Some),
            Fault::RollbackWhileAllDown => self.roll_back(roles, true).map(Some),
            Fault::Swap(role, swap) => self.swap(roles, role, swap).map(Some),
            Fault::ShutdownDuringResync => self.shut_down_in_resync(roles).map(|()| Some(standby)),
            Fault::Handover => self.hand_over(roles).map(|()| Some(active)),
            Fault::Replace(role) => self.replace(roles, role).map(|()| Some(active)),
        }
    }
}
