//! The target ports and NVMe port identifiers of the portals that standbys forward. No two portals that serve at the same time
//! have the same number.
//!
//! If a standby's target ports are in use elsewhere, a multiple of 1,000 is added to them. So the remainder still shows the
//! portal's position on its server. A session uses that position to find the registrations that its initiator has made through
//! the matching portal of another server.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::defaults::{NVME_PORTALS_MAX, TARGET_PORTS_PER_SERVER};
use links::tunnel::Protocol;
use serde::{Deserialize, Serialize};

use super::{Entry, Numbered, TargetPorts};

/// A portal, as its server reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// iSCSI or NVMe.
    pub protocol: Protocol,
    /// The address that it is bound to.
    pub address: SocketAddr,
    /// The address that discovery reports instead of `address`.
    #[serde(default)]
    pub advertised: Option<String>,
}

/// A portal of a server, with its target port or its NVMe port identifier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served {
    /// The name of the server.
    pub server: String,
    /// The portal.
    pub portal: Offered,
    /// The target port, or the NVMe port identifier.
    pub number: u16,
}

fn addresses(offered: &[Offered], protocol: Protocol) -> Vec<SocketAddr> {
    offered
        .iter()
        .filter(|it| it.protocol == protocol)
        .map(|it| it.address)
        .collect()
}

impl TargetPorts {
    fn entries(&self, protocol: Protocol) -> impl Iterator<Item = &Entry> {
        let all = match protocol {
            Protocol::Iscsi => &self.portals,
            Protocol::Nvme => &self.nvme,
        };
        all.iter().filter(|entry| entry.is_current)
    }

    /// Chooses a port identifier for each NVMe portal of `server`. `wanted` has each portal with its position, counted from 1. An
    /// identifier is `None` if none is free.
    pub fn number_nvme(&self, server: &str, wanted: &[Numbered]) -> Vec<Option<u16>> {
        let (own, others): (Vec<&Entry>, Vec<&Entry>) =
            self.nvme.iter().partition(|entry| entry.server == server);
        let mut taken = BTreeSet::from_iter(others.iter().map(|entry| entry.target_port));
        let stored = |(address, _): &Numbered| {
            own.iter()
                .find(|entry| entry.address == *address)
                .map(|entry| entry.target_port)
        };
        let kept = Vec::from_iter(
            wanted
                .iter()
                .map(|portal| stored(portal).filter(|id| taken.insert(*id))),
        );
        let numbers = kept.into_iter().zip(wanted).map(|(kept, (_, position))| {
            let mut all = [*position].into_iter().chain(1..=NVME_PORTALS_MAX);
            kept.or_else(|| all.find(|id| *id <= NVME_PORTALS_MAX && taken.insert(*id)))
        });
        numbers.collect()
    }

    /// Notes the portals of a server with their numbers.
    pub fn note_served(&mut self, server: &str, portals: &[(Offered, u16)]) {
        let of = |protocol| {
            portals
                .iter()
                .filter(move |(portal, _)| portal.protocol == protocol)
        };
        self.note(
            server,
            &Vec::from_iter(of(Protocol::Iscsi).map(|(portal, number)| (portal.address, *number))),
        );
        let current = self
            .portals
            .iter_mut()
            .filter(|entry| entry.server == server && entry.is_current);
        for (entry, (portal, _)) in current.zip(of(Protocol::Iscsi)) {
            entry.advertised.clone_from(&portal.advertised);
        }
        self.nvme.retain(|entry| entry.server != server);
        self.nvme
            .extend(of(Protocol::Nvme).map(|(portal, number)| Entry {
                server: server.to_owned(),
                address: portal.address,
                target_port: *number,
                is_current: true,
                advertised: portal.advertised.clone(),
            }));
        self.nvme
            .sort_by(|one, other| one.server.cmp(&other.server));
    }

    /// Frees the NVMe port identifiers of every server that is not in `members`.
    pub fn keep_members(&mut self, members: &[String]) {
        self.nvme.retain(|entry| members.contains(&entry.server));
    }

    /// Numbers the portals that a standby reports. They keep their numbers, unless a pool address or another of the `members`
    /// uses one of those numbers.
    pub fn note_standby(
        &mut self,
        server: &str,
        offered: &[Offered],
        members: &[String],
        of_pool: &[Numbered],
    ) {
        let others = self
            .entries(Protocol::Iscsi)
            .filter(|entry| entry.server != server && members.contains(&entry.server));
        let taken = BTreeSet::from_iter(
            others
                .map(|entry| entry.target_port)
                .chain(of_pool.iter().map(|(_, port)| *port)),
        );
        let before = Vec::from_iter(
            self.number(server, &addresses(offered, Protocol::Iscsi), of_pool)
                .iter()
                .map(|(_, port)| *port),
        );
        let moved = (1..u16::MAX / TARGET_PORTS_PER_SERVER).map(|step| {
            Vec::from_iter(
                before
                    .iter()
                    .map(|port| step * TARGET_PORTS_PER_SERVER + port % TARGET_PORTS_PER_SERVER),
            )
        });
        let is_free = |ports: &Vec<u16>| {
            BTreeSet::from_iter(ports.iter().copied())
                .difference(&taken)
                .count()
                == ports.len()
        };
        let ports = [before.clone()]
            .into_iter()
            .chain(moved)
            .find(is_free)
            .unwrap_or_default();
        let ids = self.number_nvme(
            server,
            &Vec::from_iter(addresses(offered, Protocol::Nvme).into_iter().zip(1..)),
        );
        let of = |protocol| {
            offered
                .iter()
                .filter(move |it| it.protocol == protocol)
                .cloned()
        };
        let nvme = of(Protocol::Nvme)
            .zip(ids)
            .filter_map(|(portal, id)| Some((portal, id?)));
        self.note_served(
            server,
            &Vec::from_iter(of(Protocol::Iscsi).zip(ports).chain(nvme)),
        );
    }

    /// The portals of the standbys among `members`. A portal whose number is already in use is left out, until its server reports
    /// and gets a new number.
    pub fn of_standbys(
        &self,
        active: &str,
        members: &[String],
        of_pool: &[Numbered],
    ) -> Vec<Served> {
        let mut all = Vec::new();
        for protocol in [Protocol::Iscsi, Protocol::Nvme] {
            let mut taken = BTreeSet::from_iter(
                self.entries(protocol)
                    .filter(|it| it.server == active)
                    .map(|it| it.target_port),
            );
            taken.extend(
                of_pool
                    .iter()
                    .filter(|_| protocol == Protocol::Iscsi)
                    .map(|(_, port)| *port),
            );
            for member in members.iter().filter(|it| *it != active) {
                let its = self
                    .entries(protocol)
                    .filter(|entry| entry.server == *member && taken.insert(entry.target_port));
                all.extend(its.map(|entry| Served {
                    server: member.clone(),
                    portal: Offered {
                        protocol,
                        address: entry.address,
                        advertised: entry.advertised.clone(),
                    },
                    number: entry.target_port,
                }));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(protocol: Protocol, tcp_ports: std::ops::Range<u16>) -> Vec<Offered> {
        tcp_ports
            .map(|port| Offered {
                protocol,
                address: ([0, 0, 0, 0], port).into(),
                advertised: None,
            })
            .collect()
    }

    fn members() -> [String; 3] {
        ["a", "b", "c"].map(str::to_owned)
    }

    fn numbers(ports: &TargetPorts, active: &str) -> Vec<u16> {
        ports
            .of_standbys(active, &members(), &[])
            .iter()
            .map(|it| it.number)
            .collect()
    }

    #[test]
    fn each_server_gets_numbers_of_its_own_and_keeps_them_when_it_is_active() {
        let (mut ports, two) = (TargetPorts::default(), offered(Protocol::Iscsi, 3260..3262));
        let wanted = addresses(&two, Protocol::Iscsi);
        for server in ["b", "a"] {
            ports.note(server, &ports.number(server, &wanted, &[]));
        }
        assert_eq!(
            numbers(&ports, "a"),
            [0; 0],
            "b has served with the numbers of a"
        );
        for _ in 0..2 {
            ports.note_standby("b", &two, &members(), &[]);
            ports.note_standby("c", &two, &members(), &[]);
            assert_eq!(numbers(&ports, "a"), [1001, 1002, 2001, 2002]);
        }

        let three = addresses(&offered(Protocol::Iscsi, 3260..3263), Protocol::Iscsi);
        let of_b = ports.number("b", &three, &[]);
        assert_eq!(
            Vec::from_iter(of_b.iter().map(|it| it.1)),
            [1001, 1002, 1003]
        );
        ports.note("b", &of_b);
        ports.note_standby("a", &offered(Protocol::Iscsi, 3260..3263), &members(), &[]);
        assert_eq!(numbers(&ports, "b"), [1, 2, 3, 2001, 2002]);
    }

    #[test]
    fn the_servers_share_the_nvme_port_identifiers() {
        let (mut ports, seven) = (TargetPorts::default(), offered(Protocol::Nvme, 4420..4427));
        for server in ["a", "b", "c", "b"] {
            ports.note_standby(server, &seven, &members(), &[]);
        }
        assert_eq!(numbers(&ports, "a"), Vec::from_iter(8..=16));
        assert_eq!(ports.number_nvme("b", &[(seven[1].address, 1)]), [Some(9)]);
        ports.keep_members(&members()[1..]);
        ports.note_standby("c", &seven, &members(), &[]);
        assert_eq!(numbers(&ports, "b"), [15, 16, 3, 4, 5, 6, 7]);
    }
}
