//! Checks whether another host uses an IP address. The kernel asks on the local network, by ARP (RFC 826) or neighbour discovery
//! (RFC 4861 7.2), and stores the answer in its neighbour table.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::model::PoolAddress;

use super::Here;
use super::netlink::{Interface, Netlink};

/// How long an answer is waited for. The kernel asks once a second, so one lost packet is tolerated.
const PATIENCE: Duration = Duration::from_millis(1300);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The hardware address of the host that answers ARP or neighbour discovery for `address`. `None` if no host answers.
///
/// # Errors
/// No interface is suitable, or the kernel refuses.
pub fn user_of(address: &PoolAddress) -> Result<Option<String>, Failure> {
    let failed = |error: io::Error| super::not_taken(address.address, &error);
    let mut here = Here::look().map_err(failed)?;
    let interface = super::find_interface(address, &here.interfaces)?;
    // A loopback interface or a tunnel has no neighbours.
    if interface.mac == [0; 6] {
        return Ok(None);
    }
    let (netlink, index, ip) = (&mut here.netlink, interface.index, address.address);
    netlink.solicit(index, ip).map_err(failed)?;
    let begun = Instant::now();
    while begun.elapsed() < PATIENCE {
        std::thread::sleep(LOOK_AGAIN);
        if let Some(mac) = netlink.neighbour(index, ip).map_err(failed)? {
            let bytes: Vec<String> = mac.iter().map(|byte| format!("{byte:02x}")).collect();
            return Ok(Some(bytes.join(":")));
        }
    }
    Ok(None)
}

/// Returns those of `addresses` that answer ARP or neighbour discovery on `interface`. It blocks for [`PATIENCE`].
pub(super) fn answering(
    netlink: &mut Netlink,
    interface: &Interface,
    addresses: &[IpAddr],
) -> io::Result<Vec<IpAddr>> {
    let (index, mut asked) = (interface.index, Vec::new());
    for &ip in addresses
        .iter()
        .filter(|_| interface.mac != [0; 6] && interface.has_carrier)
    {
        // Skip a static neighbour entry, because `solicit` would delete what the administrator has configured.
        if !netlink.is_static_neighbour(index, ip)? {
            netlink.solicit(index, ip)?;
            asked.push(ip);
        }
    }
    std::thread::sleep(PATIENCE);
    let mut answered = Vec::new();
    for ip in asked {
        answered.extend(netlink.neighbour(index, ip)?.map(|_| ip));
    }
    Ok(answered)
}
