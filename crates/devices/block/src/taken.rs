//! Another computer has taken the device.

use std::fmt;
use std::io;

/// Why a device refuses a write: another computer has reserved it, and this one is not registered there (any more).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken;

impl Taken {
    /// Whether this is why an operation failed.
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Taken>())
    }
}

impl fmt::Display for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("somebody else has reserved the disk (RESERVATION CONFLICT)")
    }
}

impl std::error::Error for Taken {}

impl From<Taken> for io::Error {
    fn from(taken: Taken) -> Self {
        io::Error::new(io::ErrorKind::PermissionDenied, taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_told_from_other_refusals() {
        assert!(Taken::is_cause_of(&Taken.into()));
        assert!(!Taken::is_cause_of(&io::ErrorKind::PermissionDenied.into()));
    }
}
