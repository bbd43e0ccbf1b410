//! Pool addresses: the IP addresses that move to whichever server is active.
//!
//! Each address is assigned with a lifetime of a few seconds, and renewed while this server has the lease. So if the daemon
//! freezes, the kernel removes the addresses by itself. A newly assigned address is announced several times, so that hosts and
//! switches send its traffic to this server.

mod announce;
mod netlink;
mod one_network;
mod probe;
mod reach;
mod readiness;
mod special;
mod tickle;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::model::PoolAddress;
use netlink::{Interface, Netlink};
pub use one_network::{Layout, OneNetwork};
use parking_lot::Mutex;
pub use probe::user_of;
pub use reach::Reach;
pub use readiness::{
    absent_listeners, configured_here, connected, connected_elsewhere, lacks_network,
    link_problems, portal_problems, standby_problems,
};
pub use special::special;
pub use tickle::reset_old_connections;
use volume_manager::Lease;

/// The lifetime of an address that is not renewed, in seconds. It equals the time that a standby waits before it takes over.
const LIFETIME_S: u32 = 3;
/// The interval at which the addresses are renewed.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// The times at which an address is announced, counted from its assignment.
const ANNOUNCED_AFTER: [Duration; 6] = [
    Duration::ZERO,
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    // The previous active server may still have had the address during the earlier announcements, so two late ones follow.
    Duration::from_secs(4),
    Duration::from_secs(8),
];

/// The interface that gets a pool address: the one that `address` names, or else one with another address in the same network.
fn find_interface<'a>(
    address: &PoolAddress,
    interfaces: &'a [Interface],
) -> Result<&'a Interface, Failure> {
    let found = match &address.interface {
        Some(name) => interfaces.iter().find(|interface| interface.name == *name),
        None => interfaces.iter().find(|interface| {
            let mut addresses = interface.addresses.iter();
            addresses.any(|(theirs, prefix)| {
                *theirs != address.address && same_network(*theirs, address.address, *prefix)
            })
        }),
    };
    found.ok_or_else(|| match &address.interface {
        Some(name) => Failure::not_found(format!("this server has no interface {name}"))
            .advise("'ip link' shows its interfaces"),
        None => Failure::not_found(format!(
            "no interface of this server is in the network of {}",
            address.address
        ))
        .advise("name an interface that every server has with --interface, or give this server its own address in that network"),
    })
}

/// The prefix length of this server's network that contains `address`. If `interface` is given, only that interface is
/// considered.
///
/// # Errors
/// The interfaces cannot be listed, or none is in that network.
pub fn prefix_for(address: IpAddr, interface: Option<&str>) -> Result<u8, Failure> {
    let interfaces = Netlink::open().and_then(|mut netlink| netlink.interfaces());
    let interfaces = interfaces.map_err(|error| {
        Failure::failed(format!("the network interfaces cannot be listed: {error}"))
    })?;
    let on = |one: &&Interface| interface.is_none_or(|name| one.name == name);
    let mut addresses = interfaces.iter().filter(on).flat_map(|one| &one.addresses);
    addresses
        .find(|(theirs, prefix)| same_network(*theirs, address, *prefix))
        .map(|(_, prefix)| *prefix)
        .ok_or_else(|| {
            Failure::usage(format!(
                "the size of the network of {address} is not known on this server"
            ))
            .advise(format!("give the prefix length, for example {address}/24"))
        })
}

/// Whether the first `prefix` bits of two addresses are equal.
pub fn same_network(a: IpAddr, b: IpAddr, prefix: u8) -> bool {
    let bits = |address: IpAddr| match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    };
    let ((a, width), (b, other)) = (bits(a), bits(b));
    let mask = u128::MAX.checked_shl(128 - u32::from(prefix)).unwrap_or(0);
    width == other && (a ^ b) & mask == 0
}

/// A pool address that is assigned to this server.
struct Held {
    address: PoolAddress,
    since: Instant,
    announced: usize,
}

/// Keeps the pool addresses assigned to this server while it has the lease.
pub struct Addresses {
    held: Arc<Mutex<Vec<Held>>>,
    /// The thread that renews the addresses. It is parked while there are no addresses.
    thread: std::thread::Thread,
}

impl Drop for Addresses {
    fn drop(&mut self) {
        // The thread has only a weak reference to the list. Dropping the list and waking the thread makes it end.
        self.held = Arc::default();
        self.thread.unpark();
    }
}

impl Addresses {
    /// Starts the renewing thread, with no addresses yet. The addresses are renewed only while `lease` is in force.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn new(lease: Arc<Lease>) -> io::Result<Self> {
        let held = Arc::<Mutex<Vec<Held>>>::default();
        let renewed = Arc::downgrade(&held);
        let thread = std::thread::Builder::new()
            .name("addresses".to_owned())
            .spawn(move || {
                while let Some(held) = renewed.upgrade() {
                    let mut all = held.lock();
                    if lease.is_in_force(reactor::now()) && !all.is_empty() {
                        renew(&mut all);
                    }
                    let is_idle = all.is_empty();
                    drop(all);
                    drop(held);
                    if is_idle {
                        std::thread::park();
                    }
                    std::thread::sleep(RENEW_EVERY);
                }
            })?;
        let thread = thread.thread().clone();
        Ok(Self { held, thread })
    }

    /// Assigns a pool address to its interface, and keeps renewing it. The address is assigned when this returns.
    ///
    /// # Errors
    /// No interface is suitable, or the kernel refuses the address.
    pub fn take(&self, address: &PoolAddress) -> Result<(), Failure> {
        let mut held = self.held.lock();
        held.retain(|held| held.address.address != address.address);
        let mut taken = Held {
            address: address.clone(),
            since: Instant::now(),
            announced: 0,
        };
        let mut here = Here::look().map_err(|error| not_taken(address.address, &error))?;
        taken.renew(&mut here)?;
        held.push(taken);
        self.thread.unpark();
        Ok(())
    }

    /// Removes a pool address from its interface.
    pub fn give_up(&self, address: IpAddr) {
        let mut held = self.held.lock();
        held.retain(|held| {
            if held.address.address == address {
                give_up(&held.address);
            }
            held.address.address != address
        });
    }

    /// Removes all pool addresses from their interfaces, so that another server can take them.
    pub fn give_up_all(&self) {
        for held in self.held.lock().drain(..) {
            give_up(&held.address);
        }
    }
}

/// This computer's network interfaces, and a netlink socket with which to change them.
struct Here {
    netlink: Netlink,
    interfaces: Vec<Interface>,
}

impl Here {
    fn look() -> io::Result<Self> {
        let mut netlink = Netlink::open()?;
        Ok(Self {
            interfaces: netlink.interfaces()?,
            netlink,
        })
    }
}

/// Renews all addresses. A failure is logged, and the next round tries again.
fn renew(held: &mut [Held]) {
    match Here::look() {
        Ok(mut here) => {
            for one in held {
                if let Err(failure) = one.renew(&mut here) {
                    tracing::warn!(address = %one.address.address, %failure, "a pool address could not be renewed");
                }
            }
        }
        Err(error) => tracing::warn!(%error, "the pool addresses could not be renewed"),
    }
}

fn not_taken(address: IpAddr, error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("the address {address} cannot be assigned: {error}"));
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            failure.advise("the daemon needs CAP_NET_ADMIN and CAP_NET_RAW for it")
        }
        io::ErrorKind::InvalidInput if address.is_loopback() => failure.advise(
            "it is a loopback address; choose an unused address in a network that the servers and the initiators share",
        ),
        _ => failure,
    }
}

impl Held {
    fn renew(&mut self, here: &mut Here) -> Result<(), Failure> {
        let address = &self.address;
        let interface = find_interface(address, &here.interfaces)?;
        let is_new = here
            .netlink
            .hold(interface.index, address.address, address.prefix, LIFETIME_S)
            .map_err(|error| not_taken(address.address, &error))?;
        if is_new {
            self.since = Instant::now();
            self.announced = 0;
        }
        let due = ANNOUNCED_AFTER.get(self.announced);
        if due.is_some_and(|due| self.since.elapsed() >= *due) {
            self.announced += 1;
            // A failure is only logged. A host that misses the announcement asks for the new MAC address when its cache entry
            // expires.
            if let Err(error) = announce::announce(interface, address.address) {
                tracing::warn!(address = %address.address, %error, "a pool address could not be announced");
            }
        }
        Ok(())
    }
}

/// This computer's IP addresses, without loopback and `pool` addresses. Empty if the kernel cannot list them.
pub fn of_this_computer(pool: &[PoolAddress]) -> Vec<IpAddr> {
    let interfaces = Netlink::open().and_then(|mut netlink| netlink.interfaces());
    let interfaces = interfaces.unwrap_or_else(|error| {
        tracing::warn!(%error, "the addresses of this server cannot be listed");
        Vec::new()
    });
    let all = interfaces.iter().flat_map(|one| &one.addresses);
    let mut own: Vec<IpAddr> = all
        .map(|(ip, _)| *ip)
        .filter(|ip| !ip.is_loopback() && pool.iter().all(|address| address.address != *ip))
        .collect();
    own.sort();
    own
}

/// Removes a pool address from this server's interface, if it is assigned.
pub fn give_up(address: &PoolAddress) {
    let given_up = Netlink::open().and_then(|mut netlink| {
        let interfaces = netlink.interfaces()?;
        let holds = |interface: &&Interface| {
            let mut addresses = interface.addresses.iter();
            addresses.any(|(theirs, _)| *theirs == address.address)
        };
        match interfaces.iter().find(holds) {
            Some(interface) => netlink.drop(interface.index, address.address, address.prefix),
            None => Ok(()),
        }
    });
    if let Err(error) = given_up {
        tracing::warn!(address = %address.address, %error, "the pool address could not be removed; it expires automatically in a few \
             seconds");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn interface(name: &str, addresses: &[(&str, u8)]) -> Interface {
        Interface {
            index: 1,
            name: name.into(),
            mac: [0; 6],
            has_carrier: true,
            configured: Vec::new(),
            addresses: addresses
                .iter()
                .map(|(address, prefix)| (address.parse().unwrap(), *prefix))
                .collect(),
        }
    }

    pub(super) fn pool(address: &str, interface: Option<&str>) -> PoolAddress {
        PoolAddress {
            nvme: None,
            address: address.parse().unwrap(),
            prefix: 24,
            interface: interface.map(Into::into),
            tcp_port: 3260,
            target_port: 101,
        }
    }

    #[test]
    fn the_interface_is_the_one_in_the_network() {
        let interfaces = [
            interface("lo", &[("127.0.0.1", 8), ("::1", 128)]),
            interface("eth0", &[("10.0.1.5", 24), ("fd00::5", 64)]),
            interface("eth1", &[("10.0.2.5", 24), ("10.0.3.9", 32)]),
        ];
        let found = |address, name| {
            let found = find_interface(&pool(address, name), &interfaces).ok();
            found.map(|interface| interface.name.clone())
        };
        assert_eq!(found("10.0.2.100", None).as_deref(), Some("eth1"));
        assert_eq!(found("fd00::100", None).as_deref(), Some("eth0"));
        assert_eq!(found("10.0.3.9", None), None, "it is itself no reason");
        assert_eq!(found("192.0.2.1", None), None);
        assert_eq!(found("192.0.2.1", Some("eth0")).as_deref(), Some("eth0"));
        assert_eq!(found("192.0.2.1", Some("eth7")), None);
        assert!(same_network(
            "1.2.3.4".parse().unwrap(),
            "9.9.9.9".parse().unwrap(),
            0
        ));
        assert!(!same_network(
            "1.2.3.4".parse().unwrap(),
            "::1".parse().unwrap(),
            0
        ));
    }
}
