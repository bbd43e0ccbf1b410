//! What is wrong with the computers of a pool that is made of local disks.

use api::health::Level;
use api::health::incident::kind_and_object;
use api::model::{Computer, ComputerRole, DeviceCause, DeviceStatus, Reachability, RiskCause};

use super::{Facts, Finding};
use crate::health::causes::behind_link_of;

/// Returns the active server if there are at least two other computers and `is_troubled` holds for all of them. A single fault at
/// the active server's end is then the likely cause.
fn common_end(
    computers: &[Computer],
    is_troubled: impl Fn(&Computer) -> bool,
) -> Option<&Computer> {
    let others = Vec::from_iter(computers.iter().filter(|it| !it.serving));
    let active = computers.iter().find(|it| it.serving);
    active.filter(|_| others.len() >= 2 && others.into_iter().all(is_troubled))
}

/// The addresses at which a computer does not answer, joined by commas. Empty if the computer is unreachable altogether.
fn down(computer: &Computer) -> String {
    let links = computer.links.iter().filter(|_| computer.reason.is_none());
    let down = links.filter(|link| link.state == Reachability::Unreachable);
    Vec::from_iter(down.map(|link| link.address.to_string())).join(", ")
}

/// The advice for a computer whose links lose packets.
pub fn check_cable(name: &str) -> String {
    format!("check the cable, the network card and the switch port of {name}")
}

/// Links that lose packets or are slow.
fn bad_links(computers: &[Computer]) -> Vec<Finding> {
    let loses_packets = |it: &Computer| it.links.iter().any(|link| link.loses_packets);
    let finding = |name: &str, what| {
        Finding::new("link-bad", name, Level::Warning, what).advise(check_cable(name))
    };
    // Count the computers with a link that is down too, because a link that loses half of its packets may be reported as down.
    if let Some(active) = common_end(computers, |it| loses_packets(it) || !down(it).is_empty())
        && computers.iter().any(loses_packets)
    {
        let what = format!(
            "the links of {} to all other computers lose packets",
            active.name
        );
        return vec![finding(&active.name, what)];
    }
    let reachable = computers
        .iter()
        .filter(|it| !it.serving && it.reason.is_none());
    let bad = reachable.filter_map(|computer| {
        let link = computer
            .links
            .iter()
            .find(|it| it.loses_packets || it.slow)?;
        let how = match link.loses_packets {
            true => "loses packets",
            false => "takes 0.1 s or more for a round trip",
        };
        let what = format!("the link to {} at {} {how}", computer.name, link.address);
        Some(finding(&computer.name, what))
    });
    bad.collect()
}

/// Reports the links that are down, of computers that still answer on another link.
fn dead_links(computers: &[Computer]) -> Vec<Finding> {
    let finding = |name: &str, what| Finding::new("machine-link", name, Level::Warning, what);
    let dead = computers.iter().filter(|it| !down(it).is_empty());
    if let Some(Computer { name, .. }) = common_end(computers, |it| !down(it).is_empty()) {
        let down = Vec::from_iter(dead.map(down)).join(", ");
        let what = format!(
            "one link of {name} reaches no other computer ({down}), or loses large packets"
        );
        return vec![finding(name, what).advise(format!("{}, and its MTU", check_cable(name)))];
    }
    let each = dead.map(|computer| {
        let (name, down) = (&computer.name, down(computer));
        let what =
            format!("{name} does not answer at {down}, or large packets are lost on that link");
        finding(name, what).advise("check the cable, the switch, the MTU and the firewall")
    });
    each.collect()
}

/// Changes the findings about computers and disks that are unreachable because of a bad link: they get the advice for that link.
/// Their own advice would send the operator to the wrong component.
pub(super) fn advise_behind_bad_links(found: &mut [Finding], facts: &Facts) {
    let computers = &facts.computers;
    let is_cut_off = |name: &str| {
        let mut named = facts.devices.iter().filter(|it| it.name == name);
        named
            .any(|it| it.state == DeviceStatus::Hung || it.cause == Some(DeviceCause::Disconnected))
    };
    for link in bad_links(computers) {
        let (_, sick) = kind_and_object(&link.id);
        let behind = Vec::from_iter(behind_link_of(sick, computers));
        for finding in &mut *found {
            let is_behind = match kind_and_object(&finding.id) {
                ("machine" | "machine-link" | "head-silent" | "head-fenced", name) => {
                    behind.iter().any(|it| it.name == name)
                }
                ("device-missing" | "device-hung", name) if is_cut_off(name) => behind
                    .iter()
                    .flat_map(|it| &it.devices)
                    .any(|it| it == name),
                _ => false,
            };
            if is_behind {
                finding.advice.clone_from(&link.advice);
            }
        }
    }
}

pub(super) fn computers(facts: &Facts) -> Vec<Finding> {
    let (computers, mut found) = (&facts.computers, quorum_devices(facts));
    found.extend(bad_links(computers));
    found.extend(dead_links(computers));
    let is_spread = computers.iter().filter(|computer| computer.votes).count() > 1;
    if computers.len() > 1 && !is_spread {
        let what = "all votes are on one server, so there is no failover".to_owned();
        let advice = match computers
            .iter()
            .find(|computer| computer.devices.is_empty())
        {
            _ if computers.len() < 3
                && computers.iter().any(|it| it.role == ComputerRole::Witness) =>
            {
                "add a second server: 'ringfence server invite'".to_owned()
            }
            _ if computers.len() < 3 => {
                "add a witness: 'ringfence server invite --witness'".to_owned()
            }
            Some(empty) => format!(
                "add a disk of {}: '{}'",
                empty.name,
                advice::command!("device add NAME {}:/path", empty.name)
            ),
            None => evacuated(facts).unwrap_or_else(|| {
                "the votes move when two servers and a witness, or three servers, are online"
                    .to_owned()
            }),
        };
        found.push(Finding::new("machines-votes", "", Level::Warning, what).advise(advice));
    }
    for computer in computers {
        let (name, role) = (&computer.name, computer.role);
        let one = |kind: &str, what| Finding::new(kind, name, Level::Warning, what);
        if let Some(reason) = &computer.reason {
            let reinstalled = match role {
                ComputerRole::Server => format!(
                    "if it was reinstalled and still has its disks: '{}'; ",
                    advice::command!("server invite --replace {}", name)
                ),
                ComputerRole::Witness => String::new(),
            };
            found.push(one("machine", format!("{role} {name} is unreachable ({reason})")).advise(format!(
                "check that ringfence runs there, and the network between the two; if it has a new address: '{}'; {reinstalled}if it is permanently gone: '{}'",
                advice::command!("server address {} ADDRESS", name),
                advice::command!("server remove {}", name)
            )));
            continue;
        }
        // Risks that concern the guests' connections are reported by other findings.
        let is_about_guests = matches!(
            computer.risk_cause,
            Some(RiskCause::GuestsAtOwnAddress | RiskCause::GuestsLockedOut)
        );
        let at_risk = computer.at_risk.as_ref();
        if let Some(at_risk) = at_risk.filter(|_| is_spread && !is_about_guests) {
            let finding = one("machine-loss", format!("if {name} failed now, {at_risk}"));
            let advice = match computer.risk_cause {
                _ if computer.resync_source => {
                    "wait for the resync ('ringfence job list'), and do not stop this server until then"
                }
                _ if computers.iter().any(|other| other.reason.is_some()) => {
                    "bring the unreachable server or witness back"
                }
                Some(RiskCause::NoMajority) => {
                    "check the devices that vote ('ringfence server list', 'ringfence device list')"
                }
                Some(RiskCause::NoStandby) => "'ringfence server list' shows why",
                _ => {
                    "check the devices; if a volume is on one server only, 'ringfence pool protect' mirrors it"
                }
            };
            found.push(finding.advise(advice));
        }
    }
    found
}

/// Reports quorum devices that are in a server although the pool has a witness. Such a device fails together with that server's
/// guests, which is exactly when it is needed.
fn quorum_devices(facts: &Facts) -> Vec<Finding> {
    let is_witness = |computer: &&Computer| computer.role == ComputerRole::Witness;
    let witnesses = facts.computers.iter().filter(is_witness);
    let witnesses: Vec<&String> = witnesses.flat_map(|computer| &computer.devices).collect();
    let found = facts.domains.iter().filter_map(|domain| {
        let (name, device) = (&domain.name, domain.quorum.as_ref()?.device.as_ref()?);
        let witness = witnesses.first().filter(|_| !witnesses.contains(&device))?;
        let what =
            format!("the quorum device {device} of domain {name} would fail with its server");
        let advice = format!(
            "move it to the witness: '{}'",
            advice::command!("domain quorum {} --device {}", name, witness)
        );
        Some(Finding::new("quorum-on-server", name, Level::Warning, what).advise(advice))
    });
    found.collect()
}

/// The advice for a server or witness whose devices are all evacuating or evacuated, as after an interrupted `server remove`.
fn evacuated(facts: &Facts) -> Option<String> {
    let is_closed = |name: &String| {
        let device = facts.devices.iter().find(|it| it.name == *name);
        device.is_some_and(|it| {
            matches!(it.state, DeviceStatus::Evacuating | DeviceStatus::Evacuated)
        })
    };
    let mut computers = facts.computers.iter();
    let computer = computers.find(|it| it.devices.iter().all(is_closed))?;
    let name = &computer.name;
    Some(format!(
        "all devices of {name} are evacuated; to finish its removal: '{}'; to keep it: '{}' for each of them, and then 'ringfence pool protect'",
        advice::command!("server remove {}", name),
        advice::command!("device online {}", computer.devices.first()?)
    ))
}
