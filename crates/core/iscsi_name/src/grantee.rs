//! Whom a grant is for. This is the only place that reads or writes the notation.

use std::fmt;

/// No iSCSI name or NQN begins with this.
const DOMAIN: &str = "domain:";

/// Whom a grant is for. Records, requests and the command line hold its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grantee<'a> {
    /// One iSCSI initiator or NVMe host.
    Initiator(&'a str),
    /// `domain:NAME`: the members of a fence domain.
    Domain(&'a str),
    /// `PREFIX*`: all initiators whose names begin with the prefix.
    Prefix(&'a str),
    /// `*`: all initiators that have no other grant.
    Everyone,
    /// A name with a `*` before its end. A new grant cannot have one. Older versions stored it as the name of one initiator.
    InvalidPattern(&'a str),
}

impl<'a> Grantee<'a> {
    /// Reads the notation. It does not check the name.
    pub fn parse(text: &'a str) -> Self {
        if let Some(domain) = text.strip_prefix(DOMAIN) {
            return Self::Domain(domain);
        }
        match text.split_once('*') {
            None => Self::Initiator(text),
            Some(("", "")) => Self::Everyone,
            Some((prefix, "")) => Self::Prefix(prefix),
            Some(_) => Self::InvalidPattern(text),
        }
    }

    /// The name of the fence domain, if it is one.
    pub fn domain(self) -> Option<&'a str> {
        match self {
            Self::Domain(name) => Some(name),
            _ => None,
        }
    }

    /// The prefix without its `*`, if it is one.
    pub fn prefix(self) -> Option<&'a str> {
        match self {
            Self::Prefix(prefix) => Some(prefix),
            _ => None,
        }
    }

    /// Whether it is the name of one initiator.
    pub fn is_initiator(self) -> bool {
        matches!(self, Self::Initiator(_))
    }

    /// Whether it is a name with a `*` in it. Older versions took all of these literally.
    pub fn is_pattern(self) -> bool {
        matches!(self, Self::Prefix(_) | Self::InvalidPattern(_))
    }
}

impl fmt::Display for Grantee<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Initiator(name) | Self::InvalidPattern(name) => out.write_str(name),
            Self::Domain(name) => write!(out, "{DOMAIN}{name}"),
            Self::Prefix(prefix) => write!(out, "{prefix}*"),
            Self::Everyone => out.write_str("*"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Grantee::{self, Domain, Everyone, Initiator, InvalidPattern, Prefix};

    #[test]
    fn each_notation_is_read_and_written_unchanged() {
        for (text, grantee) in [
            ("iqn.x:domain:a", Initiator("iqn.x:domain:a")),
            ("domain:acme/db", Domain("acme/db")),
            ("domain:db*", Domain("db*")),
            ("iqn.x:vm*", Prefix("iqn.x:vm")),
            ("*", Everyone),
            ("iqn.*:vm*", InvalidPattern("iqn.*:vm*")),
            ("**", InvalidPattern("**")),
        ] {
            assert_eq!(Grantee::parse(text), grantee);
            assert_eq!(grantee.to_string(), text);
        }
    }
}
