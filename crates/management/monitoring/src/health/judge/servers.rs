//! What is wrong with the servers of a shared pool.

use std::time::Duration;

use api::model::{DeviceStatus, FailoverState, Reachability, ServerCause, ServerStatus};
use api::peer_line::VALID;

use super::local_disks::check_cable;
use super::{Facts, Finding, Level};

/// The grace period for the problems of a standby that would still take over. It may only be catching up with a change of the
/// pool.
const FOLLOWING: Duration = Duration::from_secs(3);

/// How a pool is set up for failover.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    /// How many servers it has; 0 if it is not shared.
    pub servers: usize,
    /// The number of devices that all servers reach directly; 0 if the pool is made of local disks.
    pub devices: usize,
    /// The number of pool addresses.
    pub addresses: usize,
    /// Whether guests can have a path to each server. The pool then needs no pool address.
    pub has_paths: bool,
    /// For a pool that is not shared: why some of its pool addresses do not work. A shared pool reports these as problems of the
    /// active server.
    pub unreachable: Vec<String>,
}

pub(super) fn sharing(sharing: &Sharing) -> Vec<Finding> {
    let mut found = Vec::new();
    if sharing.servers > 0 && sharing.devices == 2 {
        let what = "the shared pool has two devices, and stops if either of them fails".to_owned();
        found.push(
            Finding::new("heads-devices", "", Level::Warning, what).advise(
                "add a third LUN that all servers reach ('ringfence device add'); it may be small",
            ),
        );
    }
    if sharing.servers > 1 && sharing.addresses == 0 && !sharing.has_paths {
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

pub(super) fn servers(facts: &Facts) -> Vec<Finding> {
    let (servers, computers) = (&facts.servers, &facts.computers);
    // Whether a disk of the server `name` is missing. If that server's reports do not arrive, this tells a network fault from a
    // firewall on the active server. The firewall would block only incoming connections, not those to the other server's disks.
    let has_cut_off_disk = |name: &str| {
        let mut own = facts
            .devices
            .iter()
            .filter(|it| it.server.as_deref() == Some(name));
        own.any(|it| it.state == DeviceStatus::Missing)
    };
    // Warn of the lack of a standby only in a pool of shared disks. In a pool of local disks, the findings about its computers
    // already say more exactly why no server would take over.
    let needs_standby = computers.len() < 2;
    let answers = |name: &str| {
        let mut online = computers
            .iter()
            .filter(|it| it.state == Reachability::Online);
        online.any(|it| it.name == name)
    };
    let active = servers.iter().find(|it| it.serving);
    let active = active.map_or("the active server", |it| &it.name);
    // A server that has not reported yet gets a grace period, because right after a takeover it has had no time to report.
    let grace = |server: &ServerStatus| match server.seen_ms {
        None => VALID,
        Some(_) => Duration::ZERO,
    };
    let mut found = Vec::new();
    for server in servers {
        let name = &server.name;
        let one = |kind: &str, level, what| Finding::new(kind, name, level, what);
        let problems = server.problems.join("; ");
        let if_gone = format!(
            "if it is permanently gone: '{}'",
            advice::command!("server remove {}", name)
        );
        found.extend(match server.state {
            FailoverState::Active if problems.is_empty() => None,
            FailoverState::Active if server.cause == Some(ServerCause::NoInterface) => Some(
                one("head", Level::Critical, format!("server {name} is active, and {problems}")).advise(
                    "check its interfaces; if the guests' network has changed, add an address there ('ringfence pool address \
                     add'), and remove the old one ('ringfence pool address remove')",
                ),
            ),
            FailoverState::Active => Some(one(
                "head",
                Level::Critical,
                format!("server {name} is active, and {problems}"),
            ).advise("remove that cause, or switch to another server: 'ringfence server list' shows whether one would take over")),
            FailoverState::Silent if server.seen_ms == Some(0) => Some(one(
                "head-cut-off",
                Level::Critical,
                format!("server {name} serves no initiator: {problems}"),
            )),
            FailoverState::Silent | FailoverState::Fenced if answers(name) => Some(
                one(
                    if server.state == FailoverState::Fenced { "head-fenced" } else { "head-silent" },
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
                .after(grace(server)),
            ),
            FailoverState::Silent => Some(
                one(
                    "head-silent",
                    Level::Warning,
                    format!("server {name} does not report"),
                )
                .advise(format!(
                    "check that it is running and can reach the devices and this server; {if_gone}"
                ))
                .after(grace(server)),
            ),
            FailoverState::Fenced => Some(
                one(
                    "head-fenced",
                    Level::Warning,
                    format!("server {name} served the pool and has not come back"),
                )
                .advise(format!(
                    "it becomes a standby again as soon as it runs; {if_gone}"
                ))
                .after(grace(server)),
            ),
            FailoverState::Standby if problems.is_empty() => None,
            FailoverState::Standby => Some(
                one(
                    "head-standby",
                    Level::Warning,
                    format!("server {name} stands by, and {problems}"),
                )
                .advise("'ringfence server list' shows whether it would take over, and 'ringfence device list' shows the devices")
                .after(if server.automatic {
                    FOLLOWING
                } else {
                    Duration::ZERO
                }),
            ),
        });
    }
    if needs_standby
        && !servers.is_empty()
        && !servers
            .iter()
            .any(|server| !server.serving && server.automatic)
    {
        let what = "no other server would serve every volume if this one failed".to_owned();
        found.push(
            Finding::new("heads", "", Level::Warning, what)
                .advise(
                    "'ringfence server list' shows why; 'ringfence server invite' or, on shared disks, 'ringfence server join' adds a server, and \
                     'ringfence server leave' on the last server makes it a single server again",
                )
                .after(servers.iter().map(grace).max().unwrap_or_default()),
        );
    }
    found
}
