//! Addresses that stand for a whole network. A server cannot serve initiators at one.

use std::net::IpAddr;

use api::model::PoolAddress;

use super::{Here, same_network};

/// Describes `address` if it is a network, broadcast or anycast address. Both its own prefix and the prefixes of this server's
/// networks are checked.
pub fn special(address: &PoolAddress) -> Option<String> {
    let ip = address.address;
    let interfaces = Here::look().map(|here| here.interfaces).unwrap_or_default();
    let own = interfaces.iter().flat_map(|interface| &interface.addresses);
    let around = own.filter(|(own, prefix)| same_network(*own, ip, *prefix));
    let mut prefixes = std::iter::once(address.prefix).chain(around.map(|(_, prefix)| *prefix));
    prefixes.find_map(|prefix| Some(format!("{} of its /{prefix} network", kind(ip, prefix)?)))
}

fn kind(ip: IpAddr, prefix: u8) -> Option<&'static str> {
    let (bits, width): (u128, u32) = match ip {
        IpAddr::V4(ip) if ip.is_broadcast() => return Some("the broadcast address"),
        IpAddr::V4(ip) => (ip.to_bits().into(), 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    };
    // In a /31 or /127 network, both addresses are host addresses (RFC 3021, RFC 6164).
    let host_bits = width.checked_sub(prefix.into()).filter(|bits| *bits > 1)?;
    let mask = u128::MAX >> (128 - host_bits);
    match (bits & mask, ip) {
        (0, IpAddr::V4(_)) => Some("the network address"),
        // RFC 4291 2.6.1
        (0, IpAddr::V6(_)) => Some("the routers' anycast address"),
        (host, IpAddr::V4(_)) if host == mask => Some("the broadcast address"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_address_of_a_network_are_special() {
        for (ip, prefix, is_special) in [
            ("10.0.1.0", 24, true),
            ("10.0.1.255", 24, true),
            ("10.0.1.127", 25, true),
            ("255.255.255.255", 32, true),
            ("fd00::", 64, true),
            ("10.0.1.0", 23, false),
            ("10.0.0.255", 23, false),
            ("10.0.1.0", 31, false),
            ("10.0.1.255", 32, false),
            ("fd00::", 127, false),
            ("fd00::ffff", 112, false),
            ("fd00::1", 0, false),
        ] {
            let found = kind(ip.parse().unwrap(), prefix);
            assert_eq!(found.is_some(), is_special, "{ip}/{prefix}");
        }
    }
}
