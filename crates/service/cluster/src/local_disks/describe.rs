//! Builds the list of the pool's computers that operators see.

use api::model::{Computer, ComputerRole, Reachability, RiskCause};
use links::{Links, Peer, Roster};
use volume_manager::pool::ComputerState;

use crate::local_disks::probe::Probes;
use crate::proof::loss;

/// The role of a computer: server or witness.
pub fn role(is_witness: bool) -> ComputerRole {
    match is_witness {
        true => ComputerRole::Witness,
        false => ComputerRole::Server,
    }
}

/// All computers, as the server `serving` sees them. `has_standby` says whether another server has proven that it would take
/// over.
pub fn computers(
    roster: &Roster,
    serving: &str,
    states: &[ComputerState],
    probes: &Probes,
    has_standby: bool,
) -> Vec<Computer> {
    let describe = |peer: &Peer| {
        let (is_serving, found) = (peer.name == serving, probes.of(&peer.name));
        let state = states.iter().find(|state| state.name == peer.name);
        let reason = found.as_ref().and_then(|found| found.unreachable());
        let risk = |cause, words: &str| Some((cause, words.to_owned()));
        let (risk_cause, at_risk) = match state.map(|state| &state.without_it) {
            _ if roster.computers.len() == 1 => {
                risk(RiskCause::OnlyServer, "the pool has no other server")
            }
            Some(forecast) if !forecast.opens => {
                risk(RiskCause::NoMajority, "the others would have no majority")
            }
            Some(forecast) if forecast.unserved > 0 => {
                loss("the pool", forecast).map(|words| (RiskCause::OnlyCopy, words))
            }
            _ if is_serving && !has_standby => {
                risk(RiskCause::NoStandby, "no other server would take over")
            }
            _ => None,
        }
        .unzip();
        let link = |address: &std::net::SocketAddr| {
            let state = match reason {
                // The computer is unreachable on all its links, including those that are not checked one by one.
                Some(_) => Reachability::Unreachable,
                None => reachability(found.as_ref().and_then(|found| found.link_works(address))),
            };
            probes.describe_link(peer, address, state)
        };
        Computer {
            name: peer.name.clone(),
            role: role(peer.is_witness),
            state: reachability((is_serving || found.is_some()).then_some(reason.is_none())),
            reason: reason.map(str::to_owned),
            serving: is_serving,
            votes: state.is_some_and(|state| state.votes),
            devices: state.map(|state| state.devices.clone()).unwrap_or_default(),
            links: peer.links.iter().map(link).collect(),
            encrypted: roster.encrypted,
            survives_loss: at_risk.is_none(),
            at_risk,
            risk_cause,
            maintenance: None,
            resync_source: state.is_some_and(|state| state.is_resync_source),
        }
    };
    roster.computers.iter().map(describe).collect()
}

/// The names of all computers but this one.
pub fn others(links: &Links) -> Vec<String> {
    let (me, roster) = (links.me(), links.roster());
    let computers = roster.into_iter().flat_map(|roster| roster.computers);
    let others = computers.filter(|peer| Some(peer) != me.as_ref());
    others.map(|peer| peer.name).collect()
}

pub(crate) fn reachability(answers: Option<bool>) -> Reachability {
    match answers {
        Some(true) => Reachability::Online,
        Some(false) => Reachability::Unreachable,
        None => Reachability::Unknown,
    }
}
