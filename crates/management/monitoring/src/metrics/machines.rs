//! The metrics of the machines of a pool that is made of local disks.

use std::fmt;

use api::model::{Machine, Reachability};

use super::Metrics;
use super::families::{Families, name};

impl Metrics {
    pub(super) fn machines(&self, families: &mut Families<'_>) -> fmt::Result {
        let machines = &self.facts.machines;
        if machines.is_empty() {
            return Ok(());
        }
        let each = |is: fn(&Machine) -> bool| {
            machines.iter().map(move |machine| {
                let labels = [("machine", &*machine.name), ("role", machine.role.as_str())];
                (labels, u64::from(is(machine)))
            })
        };
        families.gauge(
            name(
                "machine_up",
                "1 when a server or witness answers the active server.",
            ),
            each(|machine| machine.state != Reachability::Unreachable),
        )?;
        families.gauge(
            name("machine_votes", "1 when a server or witness has a vote."),
            each(|machine| machine.votes),
        )?;
        families.gauge(
            name(
                "machine_loss_survivable",
                "1 when every volume would still be served if the server or witness failed now.",
            ),
            each(|machine| machine.survives_loss),
        )?;
        let links = machines.iter().flat_map(|machine| {
            let checked = machine
                .links
                .iter()
                .filter(|link| link.state != Reachability::Unknown);
            checked.map(|link| {
                let labels = [
                    ("machine", machine.name.clone()),
                    ("address", link.address.to_string()),
                ];
                (labels, u64::from(link.state == Reachability::Online))
            })
        });
        families.gauge(
            name(
                "link_up",
                "1 when a server or witness answers at a link that was named with --link.",
            ),
            links,
        )
    }
}
