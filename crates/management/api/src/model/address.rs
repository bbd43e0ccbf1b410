//! Addresses that move with the pool.

use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An address of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolAddress {
    /// The address.
    pub address: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    /// The network interface on every server. Null means the interface that is in the address's network.
    pub interface: Option<String>,
    /// The TCP port that initiators connect to.
    pub tcp_port: u16,
    /// Relative target port identifier and target portal group tag.
    pub target_port: u16,
    /// The NVMe portal, if the address has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme: Option<NvmeAddress>,
}

/// The NVMe portal at an address of the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NvmeAddress {
    /// The TCP port that hosts connect to.
    pub tcp_port: u16,
    /// The NVMe port identifier. It also selects the range of controller identifiers.
    pub port_id: u16,
}

impl PoolAddress {
    /// The warning of a restore, with the command that adds the address. Guests that still run keep trying it. If the restore
    /// took it, they would log in to the empty disks.
    pub fn left_out(&self) -> String {
        let PoolAddress {
            address,
            prefix,
            interface,
            tcp_port,
            target_port,
            nvme,
        } = self;
        let add = advice::command!("pool address add {}", format!("{address}/{prefix}"))
            .with_option("--interface {}", interface)
            .with_option("--tcp-port {}", [tcp_port])
            .with_option("--target-port {}", [target_port])
            .with_option("--nvme={}", nvme.map(|nvme| nvme.tcp_port));
        format!(
            "pool address {address} is not restored, so that no running guest reconnects to an empty disk. When the guests are off: \
         {add}"
        )
    }

    /// The address and port that initiators connect to.
    pub fn portal(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.tcp_port)
    }

    /// The address and port that NVMe hosts connect to.
    pub fn nvme_portal(&self) -> Option<SocketAddr> {
        self.nvme
            .map(|nvme| SocketAddr::new(self.address, nvme.tcp_port))
    }
}
