//! Disks inside one computer, which other computers reach through it.

use std::{fmt, io};

/// The computer that a disk is in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Computer {
    /// Its name.
    pub name: String,
    /// Whether it is the computer that this process runs on.
    pub is_local: bool,
}

/// The computer that a disk is in no longer answers. It holds the reason, for people.
///
/// The disk itself may be healthy. The handle is of no more use: all its operations fail. One that failed may still complete
/// on the disk, but not after the disk was [taken](crate::BlockDevice::take) through another handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disconnected(pub String);

impl Disconnected {
    /// Whether this is why an operation failed.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error
            .get_ref()
            .is_some_and(|inner| inner.is::<Disconnected>())
    }
}

impl fmt::Display for Disconnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Disconnected {}

impl From<Disconnected> for io::Error {
    fn from(disconnected: Disconnected) -> Self {
        io::Error::new(io::ErrorKind::NotConnected, disconnected)
    }
}
