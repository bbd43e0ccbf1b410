//! The health warnings about the active server's own addresses and networks.

use api::health::Level;
use monitoring::health::Finding;

use crate::active::ActiveServer;
use crate::addresses::{Layout, OneNetwork, absent_listeners};

impl ActiveServer {
    /// Warnings about the portals, links and ports at which this server cannot listen yet.
    pub(super) fn listener_findings(&self) -> Vec<Finding> {
        let portals = self
            .addresses
            .listening
            .unbound()
            .into_iter()
            .map(|(at, failure)| (at, failure.message));
        let others = absent_listeners(&self.me.options.listeners, &self.address_list());
        let advice = "it begins to work when the server has that address ('ip address') and the port is free; if the address \
                      is wrong, correct it and restart the daemon";
        let found = portals.chain(others).map(|(at, why)| {
            let what = format!("server {} is active, and {why}", self.name());
            Finding::new("listener", &at.to_string(), Level::Warning, what).advise(advice)
        });
        found.collect()
    }

    /// A warning if the failure of one cable of this server would stop all guests. See [`Layout`].
    pub(super) fn one_network_finding(&self) -> Option<Finding> {
        let (roster, me) = (self.parts.links.roster()?, self.parts.links.me()?);
        let (witnesses, servers): (Vec<_>, Vec<_>) =
            roster.computers.into_iter().partition(|it| it.is_witness);
        if servers.len() < 2 || !me.links_are_named {
            return None;
        }
        let mut portals = Vec::from_iter(
            self.parts
                .service
                .portals()
                .iter()
                .map(|it| it.address.ip()),
        );
        portals.extend(
            self.parts
                .service
                .nvme_portals()
                .iter()
                .map(|it| it.address.ip()),
        );
        let layout = Layout {
            portals,
            links: me.links,
            witness: witnesses.into_iter().flat_map(|it| it.links).collect(),
        };
        let (OneNetwork { shared, other }, name) = (layout.one_network()?, me.name);
        let what = format!(
            "all portals and links of {name} are on {shared}: if that cable failed, {name} would stay active with the witness \
             on {other}, and no guest would reach the pool"
        );
        let advice = format!(
            "give each server a second link in the network of {other} (RINGFENCE_LINK or 'serve --link'), and restart them one \
             at a time"
        );
        Some(Finding::new("one-network", "", Level::Warning, what).advise(advice))
    }
}
