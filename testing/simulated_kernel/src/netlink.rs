//! The routing socket, through which a process reads the interfaces, adds addresses and looks for neighbours.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZero;
use std::rc::Rc;
use std::time::Duration;

use netlink_packet_core::{DoneMessage, ErrorMessage, NLM_F_EXCL, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::address::{AddressAttribute, AddressMessage, CacheInfo};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Route};

use crate::computer::{AddedAddress, Computer};
use crate::executor::now;
use crate::network;

#[derive(Default)]
pub struct Netlink {
    pub answers: VecDeque<Vec<u8>>,
    solicited: BTreeSet<(u32, Ipv4Addr)>,
}

/// The index and the permanent address of each interface.
fn interfaces(computer: &Computer) -> impl Iterator<Item = (u32, Ipv4Addr)> {
    (1..).zip(
        [Ipv4Addr::LOCALHOST]
            .into_iter()
            .chain(computer.addresses.iter().copied()),
    )
}

fn interface(computer: &Computer, index: u32) -> Option<Ipv4Addr> {
    interfaces(computer).find(|it| it.0 == index).map(|it| it.1)
}

fn mac(interface: Ipv4Addr) -> Vec<u8> {
    match interface.is_loopback() {
        true => vec![0; 6],
        false => [&[2, 0][..], &interface.octets()].concat(),
    }
}

impl Netlink {
    pub fn request(&mut self, computer: &Rc<Computer>, bytes: &[u8]) -> Result<(), i32> {
        let (header, payload) = NetlinkMessage::<Route>::deserialize(bytes)
            .or(Err(libc::EINVAL))?
            .into_parts();
        let NetlinkPayload::InnerMessage(request) = payload else {
            return Err(libc::EINVAL);
        };
        computer
            .added
            .borrow_mut()
            .retain(|_, it| it.expires > now());
        let parts = match self.list(computer, &request) {
            Some(list) => {
                let end = NetlinkPayload::Done(DoneMessage::default());
                list.into_iter()
                    .map(NetlinkPayload::from)
                    .chain([end])
                    .collect()
            }
            None => {
                let mut answer = ErrorMessage::default();
                let result = self.change(computer, request, header.flags);
                answer.code = result.err().and_then(|error| NonZero::new(-error));
                answer.header = bytes[..16].to_vec();
                vec![NetlinkPayload::Error(answer)]
            }
        };
        let answer = parts.into_iter().flat_map(|part| {
            let mut message = NetlinkMessage::new(header, part);
            message.finalize();
            let mut bytes = vec![0; message.buffer_len()];
            message.serialize(&mut bytes);
            bytes
        });
        self.answers.push_back(answer.collect());
        Ok(())
    }

    fn list(&self, computer: &Rc<Computer>, request: &Route) -> Option<Vec<Route>> {
        Some(match request {
            Route::GetLink(_) => interfaces(computer).map(link).collect(),
            Route::GetAddress(_) => interfaces(computer)
                .flat_map(|it| addresses(computer, it))
                .collect(),
            Route::GetNeighbour(_) => self
                .solicited
                .iter()
                .filter_map(|it| neighbour(computer, *it))
                .collect(),
            Route::GetRoute(_) => Vec::new(),
            _ => return None,
        })
    }

    fn change(&mut self, computer: &Computer, request: Route, flags: u16) -> Result<(), i32> {
        let mut added = computer.added.borrow_mut();
        match request {
            Route::NewAddress(message) => {
                let (ip, address) = parse_address(computer, &message).ok_or(libc::EINVAL)?;
                if flags & NLM_F_EXCL != 0 && added.contains_key(&ip) {
                    return Err(libc::EEXIST);
                }
                added.insert(ip, address);
            }
            Route::DelAddress(message) => {
                let (ip, _) = parse_address(computer, &message).ok_or(libc::EINVAL)?;
                added.remove(&ip).ok_or(libc::EADDRNOTAVAIL)?;
            }
            Route::NewNeighbour(message) => {
                for attribute in message.attributes {
                    if let NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) = attribute {
                        self.solicited.insert((message.header.ifindex, ip));
                    }
                }
            }
            // A neighbour is asked whenever it is listed, so there is nothing to forget.
            Route::DelNeighbour(_) => {}
            other => panic!("this netlink request is not simulated: {other:?}"),
        }
        Ok(())
    }
}

fn parse_address(
    computer: &Computer,
    message: &AddressMessage,
) -> Option<(Ipv4Addr, AddedAddress)> {
    let (mut ip, mut seconds) = (None, u32::MAX);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(IpAddr::V4(local)) => ip = Some(*local),
            AddressAttribute::CacheInfo(life) => seconds = life.ifa_valid,
            _ => {}
        }
    }
    let address = AddedAddress {
        interface: interface(computer, message.header.index)?,
        prefix: message.header.prefix_len,
        expires: now() + Duration::from_secs(seconds.into()),
    };
    Some((ip?, address))
}

fn link((index, interface): (u32, Ipv4Addr)) -> Route {
    let name = index
        .checked_sub(2)
        .map_or("lo".to_owned(), |number| format!("eth{number}"));
    let mut message = LinkMessage::default();
    (message.header.index, message.header.flags) = (index, LinkFlags::Up | LinkFlags::LowerUp);
    message.attributes = vec![
        LinkAttribute::IfName(name),
        LinkAttribute::Address(mac(interface)),
    ];
    Route::NewLink(message)
}

fn addresses(computer: &Computer, (index, interface): (u32, Ipv4Addr)) -> Vec<Route> {
    let describe = |ip: Ipv4Addr, prefix, seconds| {
        let (mut message, mut life) = (AddressMessage::default(), CacheInfo::default());
        message.header.family = AddressFamily::Inet;
        (
            message.header.index,
            message.header.prefix_len,
            life.ifa_valid,
        ) = (index, prefix, seconds);
        message.attributes = vec![
            AddressAttribute::Local(ip.into()),
            AddressAttribute::CacheInfo(life),
        ];
        Route::NewAddress(message)
    };
    let mut all = vec![describe(
        interface,
        if interface.is_loopback() { 8 } else { 24 },
        u32::MAX,
    )];
    if computer.removed.borrow().contains(&interface) {
        all.clear();
    }
    for (ip, it) in computer
        .added
        .borrow()
        .iter()
        .filter(|it| it.1.interface == interface)
    {
        all.push(describe(
            *ip,
            it.prefix,
            (it.expires - now()).as_secs() as u32,
        ));
    }
    all
}

fn neighbour(computer: &Rc<Computer>, (index, ip): (u32, Ipv4Addr)) -> Option<Route> {
    let other = network::receiver(computer, ip).filter(|it| !Rc::ptr_eq(it, computer))?;
    network::round_trip(computer, interface(computer, index)?, ip)?;
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Inet;
    (message.header.ifindex, message.header.state) = (index, NeighbourState::Reachable);
    message.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)),
        NeighbourAttribute::LinkLayerAddress(mac(other.interface_of(ip)?)),
    ];
    Some(Route::NewNeighbour(message))
}
