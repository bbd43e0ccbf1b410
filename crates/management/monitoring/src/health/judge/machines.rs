//! What is wrong with the machines of a pool that is made of local disks.

use std::time::Duration;

use api::health::Level;
use api::model::{Machine, Reachability};

use super::Finding;

/// How long the votes and keys may take to follow a change, and a standby to report it.
const SETTLING: Duration = Duration::from_secs(5);

pub(super) fn machines(machines: &[Machine]) -> Vec<Finding> {
    let mut found = Vec::new();
    let is_spread = machines.iter().filter(|machine| machine.votes).count() > 1;
    if machines.len() > 1 && !is_spread {
        let what = "all votes are on one server, so there is no failover".to_owned();
        let advice = match machines.iter().find(|machine| machine.devices.is_empty()) {
            _ if machines.len() < 3 => {
                "add a third machine: 'ringfence head invite --witness'".to_owned()
            }
            Some(empty) => format!(
                "add a disk of {0}: 'ringfence device add NAME PATH --head {0}'",
                empty.name
            ),
            None => "the votes move when three machines are online".to_owned(),
        };
        found.push(Finding::new("machines-votes", "", Level::Warning, what).advise(advice));
    }
    for machine in machines {
        let (name, role) = (&machine.name, machine.role);
        let one = |kind: &str, what| Finding::new(kind, name, Level::Warning, what);
        if let Some(reason) = &machine.reason {
            found.push(one("machine", format!("{role} {name} is unreachable ({reason})")).advise(format!(
                "check that ringfence runs there; if it is permanently gone: 'ringfence head remove {name}'"
            )));
            continue;
        }
        let down = machine
            .links
            .iter()
            .filter(|link| link.state == Reachability::Unreachable);
        let down: Vec<String> = down.map(|link| link.address.to_string()).collect();
        if !down.is_empty() {
            let what = format!(
                "{name} does not answer at {}, and another link is used",
                down.join(", ")
            );
            found.push(
                one("machine-link", what).advise("check the cable, the switch and the firewall"),
            );
        }
        if let Some(at_risk) = machine.at_risk.as_ref().filter(|_| is_spread) {
            let finding = one("machine-loss", format!("if {name} failed now, {at_risk}"));
            let advice = "'ringfence machine list' shows all machines; 'ringfence pool protect' mirrors the volumes that are on one server";
            found.push(finding.advise(advice).after(SETTLING));
        }
    }
    found
}
