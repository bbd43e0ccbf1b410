//! This guest's member, incarnation and key.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use fencing::mailbox::{Directory, ServerArea};
use uuid::Uuid;

use crate::error::NodeError;

const INITIATOR_NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";
const HOST_NQN_FILE: &str = "/etc/nvme/hostnqn";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
const RANDOM_DEVICE: &str = "/dev/urandom";

/// This guest's slot. It is found by the given name, or else by the iSCSI initiator name or the host NQN.
///
/// # Errors
/// [`NodeError::NoMember`], or [`NodeError::Member`] if the guest has none of these names.
pub fn slot(
    named: Option<&str>,
    server: &ServerArea,
    directory: &Directory,
) -> Result<u16, NodeError> {
    let names = || {
        let names = server.members.values().map(|member| member.name.as_str());
        names.collect::<Vec<_>>().join(", ")
    };
    if let Some(name) = named {
        return server.slot_of(name).ok_or_else(|| {
            NodeError::NoMember(format!(
                "{} has no member {name}; it has: {}",
                server.name,
                names()
            ))
        });
    }
    let own = own_names();
    if own.is_empty() {
        return Err(NodeError::Member(format!(
            "neither {INITIATOR_NAME_FILE} nor {HOST_NQN_FILE} shows which member this is: give --member, one of {}",
            names()
        )));
    }
    own.iter().find_map(|name| directory.slot_of_initiator(name)).ok_or_else(|| {
        let initiator = own.join(",");
        NodeError::NoMember(format!(
            "the initiator {initiator} is not a member of {}: add it with `{}`, or give --member, one of {}",
            server.name,
            advice::command!("domain member add {} NAME --initiator {}", server.name, initiator),
            names()
        ))
    })
}

/// The name of this guest's iSCSI initiator, where it has one.
fn own_initiator_name() -> Option<String> {
    initiator_name(Path::new(INITIATOR_NAME_FILE))
}

/// The names that this guest has: that of its iSCSI initiator, and its host NQN.
pub fn own_names() -> Vec<String> {
    own_initiator_name()
        .into_iter()
        .chain(own_host_nqn())
        .collect()
}

/// The NQN of this guest as an NVMe host, where it has one.
fn own_host_nqn() -> Option<String> {
    let text = fs::read_to_string(HOST_NQN_FILE).ok()?;
    text.lines()
        .map(str::trim)
        .find(|line| line.starts_with("nqn."))
        .map(str::to_owned)
}

fn initiator_name(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let mut names = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("InitiatorName="));
    names.next().map(|name| name.trim().to_owned())
}

/// The member's incarnation in this boot.
///
/// # Errors
/// The boot ID cannot be read.
pub fn incarnation(domain: Uuid, member: &str) -> Result<Uuid, NodeError> {
    Ok(fencing::incarnation(domain, boot_id()?, member))
}

/// The kernel's boot ID.
///
/// # Errors
/// It cannot be read.
pub fn boot_id() -> Result<Uuid, NodeError> {
    let fault = |error| NodeError::File {
        what: "the kernel's boot id",
        path: BOOT_ID_FILE.into(),
        error,
    };
    let text = fs::read_to_string(BOOT_ID_FILE).map_err(fault)?;
    let boot = text.trim().parse();
    boot.map_err(|error| fault(io::Error::other(error)))
}

/// This boot's key, which is never 0. It is created on first use, in a directory that a reboot clears.
///
/// # Errors
/// When the file cannot be read or written.
pub fn key(run_dir: &Path, domain: Uuid, member: &str) -> Result<u64, NodeError> {
    let path = run_dir.join(format!("{domain}-{member}.key"));
    let fault = |error| NodeError::File {
        what: "this boot's key file",
        path: path.display().to_string(),
        error,
    };
    make_directory(run_dir).map_err(fault)?;
    match fs::read_to_string(&path) {
        Ok(text) => {
            let digits = text.trim().trim_start_matches("0x");
            let key = u64::from_str_radix(digits, 16).ok().filter(|key| *key != 0);
            key.ok_or_else(|| {
                fault(io::Error::other(
                    "it does not contain a valid key; remove the file",
                ))
            })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = random()?.max(1);
            let temporary = path.with_extension("new");
            let written = fs::OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&temporary)
                .and_then(|mut file| writeln!(file, "{key:#018x}"))
                .and_then(|()| fs::rename(&temporary, &path));
            written.map_err(fault)?;
            Ok(key)
        }
        Err(error) => Err(fault(error)),
    }
}

/// A random number that must be unique, but need not be secret.
///
/// It does not wait for entropy, which an idle guest without RDRAND may never collect. The crate `getrandom` does so in a program
/// that is linked statically with glibc.
///
/// # Errors
/// The device cannot be read.
pub fn random() -> Result<u64, NodeError> {
    let mut bytes = [0; 8];
    let read = fs::File::open(RANDOM_DEVICE).and_then(|mut it| it.read_exact(&mut bytes));
    read.map_err(|error| NodeError::File {
        what: "the source of random numbers",
        path: RANDOM_DEVICE.into(),
        error,
    })?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Makes a directory, unless it is there.
///
/// # Errors
/// Those of mkdir(2).
pub fn make_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_changes_only_with_a_reboot() {
        let run = tempfile::tempdir().unwrap();
        let domain = Uuid::from_u128(5);
        let first = key(&run.path().join("ringfence"), domain, "vm1").unwrap();
        assert_ne!(first, 0);
        assert_eq!(
            key(&run.path().join("ringfence"), domain, "vm1").unwrap(),
            first
        );
        assert_ne!(
            key(&run.path().join("ringfence"), domain, "vm2").unwrap(),
            first
        );
        assert_ne!(
            key(&run.path().join("other"), domain, "vm1").unwrap(),
            first
        );
        fs::write(
            run.path()
                .join("ringfence")
                .join(format!("{domain}-vm1.key")),
            "0",
        )
        .unwrap();
        assert!(key(&run.path().join("ringfence"), domain, "vm1").is_err());
        assert_eq!(
            incarnation(domain, "vm1").unwrap(),
            incarnation(domain, "vm1").unwrap()
        );
        assert_ne!(
            incarnation(domain, "vm1").unwrap(),
            incarnation(domain, "vm2").unwrap()
        );
    }

    #[test]
    fn the_initiators_name_is_found() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(
            file.path(),
            "## comment\nInitiatorName=iqn.2026-11.com.example:vm1\n",
        )
        .unwrap();
        assert_eq!(
            initiator_name(file.path()).as_deref(),
            Some("iqn.2026-11.com.example:vm1")
        );
        fs::write(file.path(), "#InitiatorName=x\n").unwrap();
        assert_eq!(initiator_name(file.path()), None);
    }
}
