//! What a computer does to its own state directory when it joins a pool of local disks, starts as a member, and leaves.
//!
//! A computer is a member of the pool if and only if its state directory has a roster. At every start, the other state files are
//! changed to match the roster.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::failure::Failure;
use api::model::{Computer, PoolAddress};
use disks::device_list::{DeviceList, Entry, unwritten};
use disks::disk::lent;
use disks::facts::{self, Smart};
use disks::new_file::{self, Space};
use links::{Address, Links, Peer};
use volume_manager::pool::WITNESS_BYTES;

use crate::call::{Call, Join, Joined};
use crate::local_disks::invitation::{Invitation, MOST_LINKS};
use crate::proof::Sender;
use crate::{Membership, addresses};

/// How long the active server may take to admit a computer. At the first join, it must first switch every volume to durable
/// writes.
const ADMISSION: Duration = Duration::from_secs(120);

/// Describes this computer for the roster. The pool addresses are left out of its links.
pub fn describe(
    links: &Links,
    name: &str,
    is_witness: bool,
    of_pool: &[PoolAddress],
) -> Result<Peer, Failure> {
    let (listening, is_named) = links.addresses()?;
    let mut own = addresses::of_this_computer(of_pool);
    // Leave out IPv6 link-local addresses. Another computer could only use one if it knew the right interface.
    own.retain(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    let mut all: Vec<SocketAddr> = Vec::new();
    for address in listening {
        let ips = match address.ip().is_unspecified() {
            true => own
                .iter()
                .copied()
                .filter(|ip| ip.is_ipv4() || address.is_ipv6())
                .collect(),
            false => vec![address.ip()],
        };
        for link in ips
            .into_iter()
            .map(|ip| SocketAddr::new(ip, address.port()))
        {
            if !all.contains(&link) && all.len() < MOST_LINKS {
                all.push(link);
            }
        }
    }
    if all.is_empty() {
        return Err(
            Failure::refused("this computer has no address at which others can reach it")
                .advise("connect it to a network, or name an address: ringfence serve --link ADDR"),
        );
    }
    Ok(Peer {
        name: name.to_owned(),
        fingerprint: links.fingerprint()?,
        links: all,
        links_are_named: is_named
            && listening
                .iter()
                .all(|address| !address.ip().is_unspecified()),
        is_witness,
    })
}

/// Joins the pool of the computer that made `invitation`. The daemon must restart afterwards.
pub fn join(
    links: &Arc<Links>,
    invitation: Invitation,
    server: Sender,
    list: &mut DeviceList,
) -> Result<Vec<Computer>, Failure> {
    links.start()?;
    let Invitation {
        is_witness,
        fingerprint,
        secret,
        links: addresses,
    } = invitation;
    let peer = describe(links, &server.name, is_witness, &[])?;
    if is_witness && !links.witness_file().exists() {
        // The file is sparse, so it takes only the space that is written.
        new_file::create(&links.witness_file(), WITNESS_BYTES, Space::Sparse)?;
    }
    let encryption = facts::here(links.state(), &links.witness_file(), Smart::Skip).encryption;
    let name = "the server that made the invitation".to_owned();
    let inviter = Peer {
        name,
        fingerprint,
        links: addresses,
        links_are_named: false,
        is_witness: false,
    };
    let mut channel = links.call(&inviter)?;
    channel
        .set_patience(Some(ADMISSION))
        .map_err(|error| Failure::failed(error.to_string()))?;
    let joined: Joined = channel.ask(
        &inviter.name,
        &Call::Join(Box::new(Join {
            secret,
            peer,
            server,
            stores_ballot: true,
            encryption,
        })),
    )?;
    if let Some(ballot) = joined.ballot {
        links.raise_fence(ballot)?;
    }
    if !is_witness {
        let entries = joined.devices.into_iter().map(Entry::shared);
        list.replace_all(entries.collect())
            .map_err(|error| unwritten(&error))?;
    }
    if let Err(failure) = links.adopt(joined.roster) {
        list.clear().map_err(|error| unwritten(&error))?;
        return Err(failure);
    }
    Ok(joined.computers)
}

/// Makes the device list and the membership match the roster, at every start. A server that has a roster shares its pool, and
/// reaches even its own disks through its lender.
pub fn follow_roster(
    links: &Links,
    list: &mut DeviceList,
    membership: &mut Membership,
) -> Result<(), Failure> {
    let is_lent = |entry: &Entry| lent(&entry.path).is_some();
    if !links.is_in_pool() && membership.pool.is_none() && list.entries().iter().any(is_lent) {
        tracing::warn!("joining a pool was interrupted; the same invitation works again");
        return list.clear().map_err(|error| unwritten(&error));
    }
    let (Some(roster), Some(me)) = (links.roster(), links.me().filter(|me| !me.is_witness)) else {
        return Ok(());
    };
    if list.entries().iter().any(|entry| entry.path.is_absolute()) {
        let entries = list
            .entries()
            .iter()
            .map(|entry| match entry.path.is_absolute() {
                true => Entry::shared(
                    Address {
                        computer: me.name.clone(),
                        path: entry.path.clone(),
                    }
                    .into(),
                ),
                false => entry.clone(),
            });
        list.replace_all(entries.collect())
            .map_err(|error| unwritten(&error))?;
    }
    if membership.pool != Some(roster.pool) {
        membership.set(Some(roster.pool))?;
    }
    Ok(())
}

/// Changes the state directory so that the last server of a pool serves it as a single server from its next start on.
pub fn become_single(
    links: &Links,
    list: &mut DeviceList,
    membership: &mut Membership,
) -> Result<(), Failure> {
    let own = list.entries().iter().filter_map(|entry| lent(&entry.path));
    let own = own.filter(|address| links.me().is_some_and(|me| me.name == address.computer));
    let entries = own.map(|address| Entry {
        path: address.path,
        ..Entry::default()
    });
    list.replace_all(entries.collect())
        .map_err(|error| unwritten(&error))?;
    membership.set(None)?;
    links.forget()
}

/// Clears the state of a computer that was removed, so that it has no pool from its next start on.
pub fn leave(
    links: &Links,
    list: &mut DeviceList,
    membership: &mut Membership,
) -> Result<(), Failure> {
    list.clear().map_err(|error| unwritten(&error))?;
    membership.set(None)?;
    links.forget()
}
