//! The address of a disk in one of the pool's computers: `head://NAME/PATH`. It is the same for all servers.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use api::server_path::STORED_PREFIX as SCHEME;

/// A file or block device of a computer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The computer's name.
    pub computer: String,
    /// The absolute path on that computer.
    pub path: PathBuf,
}

impl Address {
    /// Whether `text` starts with `head://`. The rest of the address is not checked.
    pub fn is_meant(text: &str) -> bool {
        text.starts_with(SCHEME)
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text
            .strip_prefix(SCHEME)
            .and_then(|rest| rest.split_at_checked(rest.find('/')?));
        match parts {
            Some((computer, path)) if !computer.is_empty() && path.len() > 1 => Ok(Self {
                computer: computer.to_owned(),
                path: path.into(),
            }),
            _ => Err("a disk of another server is written SERVER:/path"),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}{}", self.computer, self.path.display())
    }
}

impl From<Address> for PathBuf {
    fn from(address: Address) -> Self {
        address.to_string().into()
    }
}
