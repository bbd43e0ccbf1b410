//! The first line of a tunnel: where a guest has connected to a standby.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The protocol of a portal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// iSCSI.
    Iscsi,
    /// NVMe/TCP.
    Nvme,
}

/// Where a guest has connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the standby.
    pub server: String,
    /// The protocol of its portal.
    pub protocol: Protocol,
    /// The address that the portal is bound to.
    pub portal: SocketAddr,
    /// The standby's end of the guest's connection.
    pub local: SocketAddr,
    /// The guest's end.
    pub peer: SocketAddr,
}

/// The first line of a tunnel.
#[derive(Clone, Serialize, Deserialize)]
pub struct Opening {
    /// The secret with which the standby authenticates. The active server has written it to the pool's devices.
    pub secret: String,
    /// The guest's address, and the standby's portal that the guest has connected to.
    pub origin: Origin,
}

impl fmt::Debug for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opening")
            .field("origin", &self.origin)
            .finish_non_exhaustive()
    }
}
