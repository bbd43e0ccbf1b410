//! What a standby tells operators about the computers while no server is active.

use api::failure::{Code, Failure};
use api::health::{Level, Problem};
use api::model::{Computer, Reachability};
use jiff::Timestamp;
use links::{Links, Peer};
use monitoring::health::check_cable;

use crate::local_disks::describe::{others, reachability, role};
use crate::local_disks::probe::Probes;
use crate::standby_view::Votes;

/// The computers, as this one sees them.
pub fn computers(links: &Links, probes: &Probes, votes: &Votes) -> Vec<Computer> {
    let (Some(roster), me) = (links.roster(), links.me()) else {
        return Vec::new();
    };
    let describe = |peer: &Peer| {
        let found = probes.of(&peer.name);
        let reason = found.as_ref().and_then(|found| found.unreachable());
        let seen = votes.computers.get(&peer.name).cloned().unwrap_or_default();
        let link = |address: &std::net::SocketAddr| {
            let works = found.as_ref().and_then(|found| found.link_works(address));
            probes.describe_link(peer, address, reachability(works))
        };
        Computer {
            name: peer.name.clone(),
            role: role(peer.is_witness),
            state: match Some(peer) == me.as_ref() {
                true => Reachability::Online,
                false => reachability(found.is_some().then_some(reason.is_none())),
            },
            reason: reason.map(str::to_owned),
            serving: false,
            votes: seen.votes,
            devices: seen.devices,
            links: peer.links.iter().map(link).collect(),
            encrypted: roster.encrypted,
            survives_loss: false,
            at_risk: Some("no server is active".to_owned()),
            risk_cause: Some(api::model::RiskCause::Other),
            resync_source: false,
            maintenance: None,
        }
    };
    roster.computers.iter().map(describe).collect()
}

/// Returns a problem for the standby `name` if its links to all other computers lose packets. The standby reports this itself,
/// because the active server's report may not reach it.
pub fn lossy_cable(links: &Links, name: &str, since: Timestamp) -> Option<Problem> {
    let others = links.qualities();
    (others.len() >= 2 && others.values().all(|it| it.is_lossy)).then(|| Problem {
        id: format!("link-bad:{name}"),
        level: Level::Warning,
        what: format!("the links of {name} to all other computers lose packets"),
        advice: Some(check_cable(name)),
        since,
    })
}

/// Advice on how to get the pool served again, the safest way first. `None` if this server may still take over automatically,
/// because it has a majority or has not counted the votes yet.
pub fn advice(links: &Links, probes: &Probes, votes: &Votes) -> Option<String> {
    if !votes.are_too_few() {
        return None;
    }
    let others = others(links);
    if others.iter().any(|it| links.quality(it).is_lossy) {
        let check = check_cable("this server");
        return Some(format!(
            "its links lose packets: {check}; the others may serve the pool without it"
        ));
    }
    let is_silent = |name: &&String| probes.of(name).is_none_or(|found| !found.answers());
    let silent: Vec<&str> = others
        .iter()
        .filter(is_silent)
        .map(String::as_str)
        .collect();
    let lost = others.join(",");
    let recover = format!(
        "if the disks of another server still exist, they may have newer data than this one: see docs/operators/two-servers.md; only if \
         all other servers are lost for good: '{}'",
        advice::command!("pool recover --lost {}", lost)
    );
    if silent.is_empty() {
        return Some(
            "attach the missing disks ('ringfence server list' names them); if a file has moved, run 'ringfence device online \
             NAME --path PATH' on its server; if the disks are lost for good, see docs/operators/two-servers.md"
                .to_owned(),
        );
    }
    let commands = silent
        .iter()
        .map(|name| format!("'{}'", advice::command!("server address {} ADDRESS", name)));
    Some(format!(
        "start ringfence on {}; if they run, check this server's network, because they may serve the pool without it; if one has \
         a new address: {}; {recover}",
        silent.join(" or "),
        commands.collect::<Vec<_>>().join(", ")
    ))
}

/// Refuses an operator's request for a takeover that cannot happen. An operator cannot override a missing majority.
pub fn check_take_over(links: &Links, probes: &Probes, votes: &Votes) -> Result<(), Failure> {
    if votes.is_waiting {
        return Err(Failure::refused("this server still waits for the heartbeat of another one")
            .with_code(Code::TryAgain)
            .advise("with a majority it takes over by itself; otherwise 'ringfence health' says what to do in a few seconds"));
    }
    let Some(advice) = advice(links, probes, votes) else {
        return Ok(());
    };
    let why = match votes.of {
        0 => "it reaches no device with the pool's configuration".to_owned(),
        of => format!(
            "it reaches {} of {of} votes, which is no majority",
            votes.reached
        ),
    };
    Err(Failure::refused(format!("this server cannot take over: {why}")).advise(advice))
}
