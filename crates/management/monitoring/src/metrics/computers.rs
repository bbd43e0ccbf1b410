//! The metrics of the computers of a pool that is made of local disks.

use std::fmt;

use api::model::{Computer, Reachability};

use super::Metrics;
use super::families::{Families, name};

impl Metrics {
    pub(super) fn computers(&self, families: &mut Families<'_>) -> fmt::Result {
        let computers = &self.facts.computers;
        if computers.is_empty() {
            return Ok(());
        }
        let each = |is: fn(&Computer) -> bool| {
            computers.iter().map(move |computer| {
                let labels = [
                    ("machine", &*computer.name),
                    ("role", computer.role.as_str()),
                ];
                (labels, u64::from(is(computer)))
            })
        };
        families.gauge(
            name(
                "machine_up",
                "1 when a server or witness answers the active server.",
            ),
            each(|computer| computer.state != Reachability::Unreachable),
        )?;
        families.gauge(
            name("machine_votes", "1 when a server or witness has a vote."),
            each(|computer| computer.votes),
        )?;
        families.gauge(
            name(
                "machine_loss_survivable",
                "1 when every volume would still be served if the server or witness failed now.",
            ),
            each(|computer| computer.survives_loss),
        )?;
        let links = computers.iter().flat_map(|computer| {
            let checked = computer
                .links
                .iter()
                .filter(|link| link.state != Reachability::Unknown);
            checked.map(|link| {
                let labels = [
                    ("machine", computer.name.clone()),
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
