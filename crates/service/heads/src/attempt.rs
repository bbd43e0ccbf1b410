//! The result of a standby's attempt to reach a pool address. It is a part of its proof.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// What a standby has found at a pool address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The pool address.
    pub address: IpAddr,
    /// The serving head accepts connections there.
    pub answers: bool,
    /// If it does not: a guest or a gateway that answers the standby in that network.
    #[serde(default)]
    pub reaches: Option<IpAddr>,
    /// If it does not: the standby's link works, because the serving head's machine answers ARP or neighbour discovery.
    #[serde(default)]
    pub sees_head: bool,
}

impl Attempt {
    /// What is wrong, as a problem of the standby.
    pub fn problem(&self) -> Option<String> {
        let cause = match (self.sees_head, self.reaches) {
            (true, _) => "a firewall seems to block the port".to_owned(),
            (false, Some(other)) => {
                format!(
                    "it reaches {other}, so check the active server's cable, switch port and VLAN"
                )
            }
            (false, None) => "check the cables, switch ports and VLANs of both servers".to_owned(),
        };
        let address = self.address;
        (!self.answers)
            .then(|| format!("it gets no answer at the pool address {address} ({cause})"))
    }

    /// Whether the standby has heard from any machine in that network.
    pub fn has_network(&self) -> bool {
        self.answers || self.sees_head || self.reaches.is_some()
    }
}
