//! The result of a standby's attempt to connect to a pool address. The standby reports it in its proof.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The result of a standby's attempt to connect to a pool address. In a pool without such an address, the standby tries the
/// portals of the active server instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The address.
    pub address: IpAddr,
    /// The address is a portal of the active server, and not a pool address.
    #[serde(default)]
    pub is_portal: bool,
    /// The active server accepts connections there.
    pub answers: bool,
    /// If the connection failed: a guest or a gateway in that network that does answer the standby.
    #[serde(default)]
    pub reaches: Option<IpAddr>,
    /// If the connection failed: the active server still answers ARP or neighbour discovery, so the standby's network works.
    #[serde(default, rename = "sees_head")]
    pub sees_server: bool,
}

/// The attempts that fail `test` and matter to guests. Guests need every pool address, but only one portal of a server. So the
/// result is empty if any portal passes.
pub fn failing(all: &[Attempt], test: fn(&Attempt) -> bool) -> Vec<&Attempt> {
    let has_portal = all.iter().any(|it| it.is_portal && test(it));
    all.iter().filter(|it| !has_portal && !test(it)).collect()
}

impl Attempt {
    /// Names the address for a message.
    pub fn place(&self) -> String {
        match self.is_portal {
            true => format!("the active server's portal {}", self.address),
            false => format!("the pool address {}", self.address),
        }
    }

    /// Describes the failure and its probable cause, as a problem of the standby. `None` if the address answered.
    pub fn problem(&self) -> Option<String> {
        let cause = match (self.sees_server, self.reaches) {
            (true, _) => "a firewall seems to block the port".to_owned(),
            (false, Some(other)) => {
                format!(
                    "it reaches {other}, so check the active server's cable, switch port and VLAN"
                )
            }
            (false, None) => "check the cables, switch ports and VLANs of both servers".to_owned(),
        };
        let place = self.place();
        (!self.answers).then(|| format!("it gets no answer at {place} ({cause})"))
    }

    /// Whether the standby has heard from any host in that network.
    pub fn has_network(&self) -> bool {
        self.answers || self.sees_server || self.reaches.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_need_every_pool_address_but_only_one_portal() {
        let count = |is_portal, answers: [bool; 2]| {
            let all = answers.map(|answers| Attempt {
                address: IpAddr::from([192, 0, 2, 1]),
                is_portal,
                answers,
                reaches: None,
                sees_server: false,
            });
            failing(&all, Attempt::has_network).len()
        };
        assert_eq!(count(false, [true, false]), 1);
        assert_eq!(count(true, [true, false]), 0);
        assert_eq!(count(true, [false, false]), 2);
    }
}
