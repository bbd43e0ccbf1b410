//! Where a disk is: `iscsi://[USER@]HOST[:PORT]/TARGET/LUN`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use scsi::Lun;

/// The port of iSCSI (RFC 7143 4.1).
pub const DEFAULT_PORT: u16 = 3260;

const SCHEME: &str = "iscsi://";

/// The address of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The name for CHAP.
    pub user: Option<String>,
    /// A name or an address, without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// The name of the target as it was written. Some targets compare names with regard to case.
    pub target: String,
    /// The logical unit.
    pub lun: Lun,
}

/// Why a text is no address of a disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// It is none at all, or a part is missing.
    #[error(
        "the address of a network disk is iscsi://HOST[:PORT]/TARGET/LUN, with USER@ before HOST for CHAP"
    )]
    Form,
    /// A secret in an address would be shown to everybody.
    #[error(
        "the address must not contain a secret: put the secret in a separate file, and write a colon in the user as %3A"
    )]
    Secret,
    /// The host is missing, or an IPv6 address without brackets.
    #[error("'{0}' is not a valid host; write an IPv6 address in brackets, like [2001:db8::1]")]
    Host(String),
    /// The port is no number from 1 to 65535.
    #[error("'{0}' is not a valid port")]
    Port(String),
    /// The target has no iSCSI name.
    #[error("target '{name}': {error}")]
    Target {
        /// As given.
        name: String,
        /// Why.
        error: iscsi_name::NameError,
    },
    /// The LUN is no number from 0 to 16383.
    #[error("'{0}' is not a valid LUN: give a number from 0 to 16383")]
    Lun(String),
}

impl Address {
    /// Whether a text is meant to be an address of this kind, right or wrong.
    pub fn is_meant(text: &str) -> bool {
        text.get(..SCHEME.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(SCHEME))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if !Self::is_meant(text) {
            return Err(AddressError::Form);
        }
        let rest = &text[SCHEME.len()..];
        let (authority, path) = rest.split_once('/').ok_or(AddressError::Form)?;
        let (target, lun) = path.rsplit_once('/').ok_or(AddressError::Form)?;
        let (user, place) = match authority.rsplit_once('@') {
            Some((user, place)) => (Some(user), place),
            None => (None, authority),
        };
        let user = user.map(chap_user).transpose()?;
        let target = &*with_colons(target);
        let (host, port) = host_and_port(place)?;
        let number = lun.parse().ok().and_then(Lun::new);
        iscsi_name::normal(target).map_err(|error| AddressError::Target {
            name: target.to_owned(),
            error,
        })?;
        Ok(Address {
            user,
            host,
            port,
            target: target.to_owned(),
            lun: number.ok_or_else(|| AddressError::Lun(lun.to_owned()))?,
        })
    }
}

/// Refuses the forms that other initiators take: `USER%SECRET` and `USER:SECRET`.
fn chap_user(text: &str) -> Result<String, AddressError> {
    match with_colons(text) {
        user if user.is_empty() => Err(AddressError::Form),
        user if user.contains('%') || has_stray_colon(text) => Err(AddressError::Secret),
        user => Ok(user),
    }
}

/// An iSCSI name has colons of its own, and many arrays use the initiator's name as the user.
fn has_stray_colon(user: &str) -> bool {
    user.contains(':') && iscsi_name::normal(user).is_err()
}

/// Decodes a name in which all colons are written as `%3A`, as tools that build URLs write them.
fn with_colons(text: &str) -> String {
    match text.contains(':') {
        true => text.to_owned(),
        false => text.replace("%3A", ":").replace("%3a", ":"),
    }
}

/// Reads `HOST[:PORT]`.
pub(crate) fn host_and_port(place: &str) -> Result<(String, u16), AddressError> {
    let no_host = || AddressError::Host(place.to_owned());
    let (host, port) = match place.strip_prefix('[') {
        Some(rest) => {
            let (host, after) = rest.split_once(']').ok_or_else(no_host)?;
            host.parse::<Ipv6Addr>().map_err(|_| no_host())?;
            match after {
                "" => (host, None),
                after => (host, Some(after.strip_prefix(':').ok_or_else(no_host)?)),
            }
        }
        None => match place.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (place, None),
        },
    };
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
    if host.is_empty() || !host.chars().all(plain) || port.is_some_and(|port| port.contains(':')) {
        return Err(no_host());
    }
    let port = match port {
        None => DEFAULT_PORT,
        Some(text) => match text.parse() {
            Ok(port) if port > 0 => port,
            _ => return Err(AddressError::Port(text.to_owned())),
        },
    };
    Ok((host.to_lowercase(), port))
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SCHEME)?;
        match &self.user {
            Some(user) if has_stray_colon(user) => write!(f, "{}@", user.replace(':', "%3A"))?,
            Some(user) => write!(f, "{user}@")?,
            None => {}
        }
        match self.host.contains(':') {
            true => write!(f, "[{}]", self.host)?,
            false => f.write_str(&self.host)?,
        }
        if self.port != DEFAULT_PORT {
            write!(f, ":{}", self.port)?;
        }
        write!(f, "/{}/{}", self.target, self.lun.number())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, AddressError> {
        text.parse::<Address>().map(|address| address.to_string())
    }

    #[test]
    fn what_people_write() {
        for (text, same) in [
            ("iscsi://san1/iqn.2001-05.com.example:disk/0", ""),
            (
                "iSCSI://SAN1:3260/IQN.2001-05.com.example:disk/0",
                "iscsi://san1/IQN.2001-05.com.example:disk/0",
            ),
            (
                "iscsi://iqn.1993-08.org.debian:01:ab@san1/iqn.2001-05.com.example:disk/0",
                "",
            ),
            (
                "iscsi://iqn.1993-08.org.debian%3A01%3aab@san1/iqn.2001-05.com.example%3Adisk/0",
                "iscsi://iqn.1993-08.org.debian:01:ab@san1/iqn.2001-05.com.example:disk/0",
            ),
            (
                "iscsi://head7@10.0.0.5:3261/iqn.2001-05.com.example:a/16383",
                "",
            ),
            (
                "iscsi://[2001:db8::1]:860/iqn.2001-05.com.example:a/b/7",
                "",
            ),
        ] {
            let same = if same.is_empty() { text } else { same };
            assert_eq!(read(text).as_deref(), Ok(same));
        }
    }

    #[test]
    fn a_colon_in_a_user_stays_encoded() {
        let text = "iscsi://site%3Aa@san1/iqn.2001-05.com.example:disk/0";
        let address: Address = text.parse().unwrap();
        assert_eq!(address.user.as_deref(), Some("site:a"));
        assert_eq!(address.to_string(), text);
    }

    #[test]
    fn what_is_wrong_is_said() {
        let target = "iqn.2001-05.com.example:disk";
        for (text, error) in [
            ("/dev/sda".to_owned(), AddressError::Form),
            ("iscsi://san1".into(), AddressError::Form),
            (format!("iscsi://san1/{target}"), AddressError::Form),
            (
                format!("iscsi://me%secret@san1/{target}/0"),
                AddressError::Secret,
            ),
            (
                format!("iscsi://me:secret@san1/{target}/0"),
                AddressError::Secret,
            ),
            (
                format!("iscsi://{target}%secret@san1/{target}/0"),
                AddressError::Secret,
            ),
            (
                format!("iscsi://{target}%3Asecret@san1/{target}/0"),
                AddressError::Secret,
            ),
            (
                format!("iscsi://me%3Ayou%secret@san1/{target}/0"),
                AddressError::Secret,
            ),
            (
                format!("iscsi://san1:0/{target}/0"),
                AddressError::Port("0".into()),
            ),
            (
                format!("iscsi:///{target}/0"),
                AddressError::Host("".into()),
            ),
            (
                format!("iscsi://fe80::1/{target}/0"),
                AddressError::Host("fe80::1".into()),
            ),
            (
                format!("iscsi://san1/{target}/x"),
                AddressError::Lun("x".into()),
            ),
            (
                format!("iscsi://san1/{target}/16384"),
                AddressError::Lun("16384".into()),
            ),
        ] {
            assert_eq!(read(&text), Err(error), "{text}");
        }
        assert!(matches!(
            read("iscsi://san1/disk/0"),
            Err(AddressError::Target { .. })
        ));
    }
}
