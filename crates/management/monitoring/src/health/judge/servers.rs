//! What is wrong with the heads of a shared pool.

use std::time::Duration;

use api::head_line::VALID;
use api::model::{DeviceStatus, Head, HeadCause, HeadState, Reachability};

use super::local_disks::check_cable;
use super::{Facts, Finding, Level};

/// How long a standby may take to follow a change of the pool, if it would still serve every volume meanwhile.
const FOLLOWING: Duration = Duration::from_secs(3);

/// How a pool is set up for failover.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    /// How many heads it has; 0 if it is not shared.
    pub heads: usize,
    /// How many devices that all heads reach directly; 0 if the pool is made of local disks.
    pub devices: usize,
    /// How many pool addresses.
    pub addresses: usize,
    /// Guests can have a path to each server, so the pool needs no address.
    pub has_paths: bool,
    /// Why a pool that is not shared is unreachable at some of them. In a shared pool these are problems of the serving head.
    pub unreachable: Vec<String>,
}

pub(super) fn sharing(sharing: &Sharing) -> Vec<Finding> {
    let mut found = Vec::new();
    if sharing.heads > 0 && sharing.devices == 2 {
        let what = "the shared pool has two devices, and stops if either of them fails".to_owned();
        found.push(
            Finding::new("heads-devices", "", Level::Warning, what).advise(
                "add a third LUN that all servers reach ('ringfence device add'); it may be small",
            ),
        );
    }
    if sharing.heads > 1 && sharing.addresses == 0 && !sharing.has_paths {
        let what = "the pool has no address that moves to the server that takes over".to_owned();
        found.push(
            Finding::new("heads-address", "", Level::Warning, what).advise(
                "add one with 'ringfence pool address add', and connect the initiators to it; or give each server a --portal \
                 that they reach",
            ),
        );
    }
    if !sharing.unreachable.is_empty() {
        let what = format!(
            "this server is active, and {}",
            sharing.unreachable.join("; ")
        );
        found.push(Finding::new("pool-address", "", Level::Critical, what));
    }
    found
}

pub(super) fn heads(facts: &Facts) -> Vec<Finding> {
    let (heads, machines) = (&facts.heads, &facts.machines);
    // A firewall of the active server stops only the connections that others open.
    let has_cut_off_disk = |name: &str| {
        let mut own = facts
            .devices
            .iter()
            .filter(|it| it.head.as_deref() == Some(name));
        own.any(|it| it.state == DeviceStatus::Missing)
    };
    // In a pool of several machines, their findings say more exactly why no head would take over.
    let needs_standby = machines.len() < 2;
    let answers = |name: &str| {
        let mut online = machines
            .iter()
            .filter(|it| it.state == Reachability::Online);
        online.any(|it| it.name == name)
    };
    let active = heads.iter().find(|it| it.serving);
    let active = active.map_or("the active server", |it| &it.head);
    // Right after a takeover the others have had no time to report.
    let grace = |head: &Head| match head.seen_ms {
        None => VALID,
        Some(_) => Duration::ZERO,
    };
    let mut found = Vec::new();
    for head in heads {
        let name = &head.head;
        let one = |kind: &str, level, what| Finding::new(kind, name, level, what);
        let problems = head.problems.join("; ");
        let if_gone = format!(
            "if it is permanently gone: '{}'",
            advice::command!("server remove {}", name)
        );
        found.extend(match head.state {
            HeadState::Active if problems.is_empty() => None,
            HeadState::Active if head.cause == Some(HeadCause::NoInterface) => Some(
                one("head", Level::Critical, format!("server {name} is active, and {problems}")).advise(
                    "check its interfaces; if the guests' network has changed, add an address there ('ringfence pool address \
                     add'), and remove the old one ('ringfence pool address remove')",
                ),
            ),
            HeadState::Active => Some(one(
                "head",
                Level::Critical,
                format!("server {name} is active, and {problems}"),
            ).advise("remove that cause, or switch to another server: 'ringfence server list' shows whether one would take over")),
            HeadState::Silent if head.seen_ms == Some(0) => Some(one(
                "head-cut-off",
                Level::Critical,
                format!("server {name} serves no initiator: {problems}"),
            )),
            HeadState::Silent | HeadState::Fenced if answers(name) => Some(
                one(
                    if head.state == HeadState::Fenced { "head-fenced" } else { "head-silent" },
                    Level::Warning,
                    format!("server {name} answers, but its reports do not reach {active}"),
                )
                .advise(format!(
                    "{}; 'ringfence health' on {name} shows what that server sees",
                    match has_cut_off_disk(name) {
                        true => check_cable(name),
                        false => format!("check that the firewall of {active} lets connections to its links in"),
                    }
                ))
                .after(grace(head)),
            ),
            HeadState::Silent => Some(
                one(
                    "head-silent",
                    Level::Warning,
                    format!("server {name} does not report"),
                )
                .advise(format!(
                    "check that it is running and can reach the devices and this server; {if_gone}"
                ))
                .after(grace(head)),
            ),
            HeadState::Fenced => Some(
                one(
                    "head-fenced",
                    Level::Warning,
                    format!("server {name} served the pool and has not come back"),
                )
                .advise(format!(
                    "it becomes a standby again as soon as it runs; {if_gone}"
                ))
                .after(grace(head)),
            ),
            HeadState::Standby if problems.is_empty() => None,
            HeadState::Standby => Some(
                one(
                    "head-standby",
                    Level::Warning,
                    format!("server {name} stands by, and {problems}"),
                )
                .advise("'ringfence server list' shows whether it would take over, and 'ringfence device list' shows the devices")
                .after(if head.automatic {
                    FOLLOWING
                } else {
                    Duration::ZERO
                }),
            ),
        });
    }
    if needs_standby
        && !heads.is_empty()
        && !heads.iter().any(|head| !head.serving && head.automatic)
    {
        let what = "no other server would serve every volume if this one failed".to_owned();
        found.push(
            Finding::new("heads", "", Level::Warning, what)
                .advise(
                    "'ringfence server list' shows why; 'ringfence server invite' or, on shared disks, 'ringfence server join' adds a server, and \
                     'ringfence server leave' on the last server makes it a single server again",
                )
                .after(heads.iter().map(grace).max().unwrap_or_default()),
        );
    }
    found
}
