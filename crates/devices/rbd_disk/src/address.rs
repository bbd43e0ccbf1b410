//! Which image is meant: `rbd://[USER@]POOL[/NAMESPACE]/IMAGE`.

use std::fmt;
use std::str::FromStr;

const SCHEME: &str = "rbd://";
/// As QEMU and libvirt begin it.
const SHORT_SCHEME: &str = "rbd:";
/// Who asks when nobody is named, as for Ceph's own programs.
const DEFAULT_USER: &str = "admin";
/// What separates options in the names that QEMU and libvirt have for images.
const OPTIONS: char = ':';

/// An image of the cluster that this computer's `ceph.conf` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The user, without `client.`.
    pub user: String,
    /// The pool of the cluster.
    pub pool: String,
    /// A namespace of the pool.
    pub namespace: Option<String>,
    /// The image.
    pub image: String,
}

/// Why a text is no image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// It is none at all, or a part is missing.
    #[error("the address of a Ceph image is rbd://[USER@]POOL[/NAMESPACE]/IMAGE")]
    Form,
    /// Options belong into `ceph.conf`.
    #[error(
        "'{0}' has options: remove them; put the user before the pool (rbd://USER@POOL/IMAGE), and other options in ceph.conf"
    )]
    Options(String),
    /// Only the newest state of an image can be written.
    #[error("'{0}' is a snapshot: name the image itself, or a clone of the snapshot")]
    Snapshot(String),
}

impl Address {
    /// The image as the `rbd` command takes it: `POOL[/NAMESPACE]/IMAGE`.
    pub fn spec(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{}/{namespace}/{}", self.pool, self.image),
            None => format!("{}/{}", self.pool, self.image),
        }
    }

    /// Whether a text is meant to be an image, right or wrong.
    pub fn is_meant(text: &str) -> bool {
        text.get(..SHORT_SCHEME.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(SHORT_SCHEME))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if !Self::is_meant(text) {
            return Err(AddressError::Form);
        }
        let rest = &text[SHORT_SCHEME.len()..];
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        if rest.contains(OPTIONS) {
            return Err(AddressError::Options(rest.to_owned()));
        }
        let (first, path) = rest.split_once('/').ok_or(AddressError::Form)?;
        let (user, pool) = match first.split_once('@') {
            Some((user, pool)) => (user.strip_prefix("client.").unwrap_or(user), pool),
            None => (DEFAULT_USER, first),
        };
        let (namespace, image) = match path.split_once('/') {
            Some((namespace, image)) => (Some(namespace), image),
            None => (None, path),
        };
        let parts = [user, pool, namespace.unwrap_or(image), image];
        if parts.iter().any(|part| part.is_empty()) || image.contains('/') {
            return Err(AddressError::Form);
        }
        if image.contains('@') {
            return Err(AddressError::Snapshot(image.to_owned()));
        }
        if parts.iter().any(|part| part.contains(char::is_control)) {
            return Err(AddressError::Form);
        }
        Ok(Address {
            user: user.to_owned(),
            pool: pool.to_owned(),
            namespace: namespace.map(str::to_owned),
            image: image.to_owned(),
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SCHEME)?;
        if self.user != DEFAULT_USER {
            write!(f, "{}@", self.user)?;
        }
        f.write_str(&self.spec())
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
            ("rbd://rbd/disk1", ""),
            ("rbd:rbd/disk1", "rbd://rbd/disk1"),
            ("RBD://rbd/Disk1", "rbd://rbd/Disk1"),
            ("rbd://admin@rbd/disk1", "rbd://rbd/disk1"),
            ("rbd://client.head@rbd/disk1", "rbd://head@rbd/disk1"),
            ("rbd://head@pool.1/tenant-a/vm-100-disk-0", ""),
        ] {
            let same = if same.is_empty() { text } else { same };
            assert_eq!(read(text).as_deref(), Ok(same));
        }
    }

    #[test]
    fn what_is_wrong_is_said() {
        for text in [
            "/dev/rbd0",
            "rbd://disk1",
            "rbd://rbd/",
            "rbd:///disk1",
            "rbd://@rbd/disk1",
            "rbd://rbd/a//disk1",
            "rbd://rbd/a/b/disk1",
            "rbd://rbd/di\nsk",
        ] {
            assert_eq!(read(text), Err(AddressError::Form), "{text}");
        }
        assert!(matches!(
            read("rbd:rbd/disk1:id=admin:conf=/etc/ceph/ceph.conf"),
            Err(AddressError::Options(_))
        ));
        assert!(matches!(
            read("rbd://rbd/disk1@monday"),
            Err(AddressError::Snapshot(_))
        ));
    }
}
