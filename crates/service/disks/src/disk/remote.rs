//! Devices that are named by an address: disks over the network.

use std::fmt;
use std::path::Path;

use api::failure::Failure;

/// The address of a network disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A logical unit of an iSCSI target.
    Iscsi(iscsi_disk::Address),
    /// An image of a Ceph cluster.
    Rbd(rbd_disk::Address),
    /// A local disk of one of the pool's computers.
    Lent(links::Address),
}

impl Address {
    /// Whether the disk needs a secret file. A Ceph image does not, because Ceph's secrets are in its keyrings.
    pub fn needs_secret(&self) -> bool {
        matches!(self, Address::Iscsi(address) if address.user.is_some())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Iscsi(address) => address.fmt(f),
            Address::Rbd(address) => address.fmt(f),
            Address::Lent(address) => address.fmt(f),
        }
    }
}

/// The address in a device's path; `None` for a file or block device.
///
/// # Errors
/// The path has the form of an address, but is not a valid one.
pub fn address(path: &Path) -> Result<Option<Address>, Failure> {
    let text = path.to_string_lossy();
    let wrong = |error: &dyn fmt::Display| Failure::usage(format!("{text}: {error}"));
    if iscsi_disk::Address::is_meant(&text) {
        let address = text
            .parse()
            .map_err(|error: iscsi_disk::AddressError| wrong(&error))?;
        return Ok(Some(Address::Iscsi(address)));
    }
    if links::Address::is_meant(&text) {
        let address = text.parse().map_err(|error: &str| wrong(&error))?;
        return Ok(Some(Address::Lent(address)));
    }
    if rbd_disk::Address::is_meant(&text) {
        let address = text
            .parse()
            .map_err(|error: rbd_disk::AddressError| wrong(&error))?;
        return Ok(Some(Address::Rbd(address)));
    }
    Ok(None)
}

/// If `path` is the address of a local disk of one of the pool's computers, returns that computer and the disk's path on it.
pub fn lent(path: &Path) -> Option<links::Address> {
    path.to_str()?.parse().ok()
}
