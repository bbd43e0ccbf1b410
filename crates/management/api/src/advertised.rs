//! The address that discovery reports for a portal that initiators reach through NAT or a mapped port.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use crate::names::HostPort;

/// The port of an address that names none (RFC 7143, IANA).
const DEFAULT_PORT: u16 = 3260;
/// The longest host name (RFC 1035 2.3.4), in bytes.
const HOST_MAX_BYTES: usize = 253;

/// A value of `serve --advertise`: `[PORTAL=]HOST[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertised {
    /// The portal's address, and its port where one was given. `None` means the first portal.
    portal: Option<(IpAddr, Option<u16>)>,
    /// `HOST:PORT`, as it stands in a TargetAddress (RFC 7143 13.8).
    address: String,
}

impl Advertised {
    /// Whether it is meant for this portal.
    pub fn applies_to(&self, portal: SocketAddr, is_first: bool) -> bool {
        match self.portal {
            None => is_first,
            Some((ip, port)) => ip == portal.ip() && port.is_none_or(|port| port == portal.port()),
        }
    }

    /// `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl fmt::Display for Advertised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.portal {
            None => {}
            Some((ip, None)) => write!(f, "{ip}=")?,
            Some((ip, Some(port))) => write!(f, "{}=", SocketAddr::new(ip, port))?,
        }
        f.write_str(&self.address)
    }
}

impl FromStr for Advertised {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (portal, address) = match text.split_once('=') {
            Some((portal, address)) => (Some(portal), address),
            None => (None, text),
        };
        let portal = portal.map(|portal| {
            ip_and_port(portal.trim()).ok_or(
                "the part before '=' must be the IP address of a portal, with an optional port",
            )
        });
        Ok(Self {
            portal: portal.transpose()?,
            address: outside(address.trim()).ok_or(
                "give the host name or IP address that initiators connect to, with an optional port: \
                 203.0.113.5:13260, storage.example.com, or 10.0.0.5=203.0.113.5:13260 for one of several portals",
            )?,
        })
    }
}

fn ip_and_port(text: &str) -> Option<(IpAddr, Option<u16>)> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some((address.ip(), Some(address.port())));
    }
    let ip = match text.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.into(),
        None => text.parse().ok()?,
    };
    Some((ip, None))
}

fn outside(text: &str) -> Option<String> {
    if let Some((ip, port)) = ip_and_port(text) {
        let address = SocketAddr::new(ip, port.unwrap_or(DEFAULT_PORT));
        return (!ip.is_unspecified() && address.port() != 0).then(|| address.to_string());
    }
    let HostPort { host, port, .. } =
        HostPort::parse(text).filter(|it| !it.has_brackets && it.port != Some(0))?;
    let port = port.unwrap_or(DEFAULT_PORT);
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    // Without a letter it is a mistyped IP address.
    let is_host = host.len() <= HOST_MAX_BYTES
        && host.split('.').all(is_label)
        && host.bytes().any(|b| b.is_ascii_alphabetic());
    is_host.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_a_port_and_nonsense_is_refused() {
        for (text, shown) in [
            ("203.0.113.5", "203.0.113.5:3260"),
            ("storage.example.com:13260", "storage.example.com:13260"),
            ("2001:db8::5", "[2001:db8::5]:3260"),
            ("10.0.0.5=nat:1", "10.0.0.5=nat:1"),
            ("[::1]:99 = [2001:db8::5]:7", "[::1]:99=[2001:db8::5]:7"),
        ] {
            assert_eq!(text.parse::<Advertised>().unwrap().to_string(), shown);
        }
        for bad in [
            "",
            "0.0.0.0",
            "1.2.3",
            "nat:0",
            "nat:70000",
            "a,1",
            "a b",
            "nat=nat",
            "10.0.0.5=",
        ] {
            assert!(bad.parse::<Advertised>().is_err(), "{bad}");
        }
    }

    #[test]
    fn it_applies_to_the_named_portal_or_to_the_first() {
        let applies = |text: &str, portal: &str, is_first| {
            let advertised: Advertised = text.parse().unwrap();
            advertised.applies_to(portal.parse().unwrap(), is_first)
        };
        assert!(applies("nat", "10.0.0.5:3260", true));
        assert!(!applies("nat", "10.0.0.5:3260", false));
        assert!(applies("10.0.0.5=nat", "10.0.0.5:3261", false));
        assert!(!applies("10.0.0.5:3260=nat", "10.0.0.5:3261", true));
        assert!(!applies("10.0.0.6=nat", "10.0.0.5:3260", true));
    }
}
