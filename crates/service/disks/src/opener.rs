//! Opening devices: files and block devices of this computer, disks over the network, and images of Ceph.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::failure::{Failure, FailureKind};
use api::model::DeviceCause;
use host::secret;
use iscsi_disk::{IscsiDisk, OpenError as NetworkError, Options};
use links::Links;
use rbd_disk::RbdDisk;
use reactor::{Caching, FileDevice, OpenError, OpenOptions, Reactors};
use volume_manager::Server;

use super::device_list::Entry;
use super::{ceph_errors, place};
use crate::disk::OnTaken;
use crate::disk::{Address, Disk, address};
use crate::on_reactor::on_reactor;

/// The file in which open-iscsi keeps this computer's initiator name.
const INITIATOR_NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";
/// How long `is_there` waits for an iSCSI target to accept a connection.
const KNOCK: Duration = Duration::from_secs(1);
/// For how many paths the last failure is remembered.
const MOST_FAILURES: usize = 1024;

/// Opens devices.
pub struct Opener {
    /// The reactors that run the sessions of network disks.
    reactors: Reactors,
    initiator_name: String,
    /// Distinguishes this daemon's sessions from those of other daemons on the same computer.
    port: String,
    on_taken: OnTaken,
    /// The paths whose last open failed, each with its failure. The oldest is first.
    failures: Mutex<VecDeque<(PathBuf, Failure)>>,
    /// The links to the other servers. Only the opener of a daemon has them.
    links: Option<Arc<Links>>,
}

impl Opener {
    /// Creates an opener that logs in to network disks with the identity of `server`.
    pub fn new(reactors: Reactors, server: &Server) -> Self {
        Self {
            reactors,
            initiator_name: initiator_name(&server.computer),
            port: server.daemon.to_string(),
            on_taken: |_| (),
            failures: Mutex::default(),
            links: None,
        }
    }

    /// Extends the opener for a daemon: it can then open the local disks of other servers, and its disks call `on_taken` when
    /// another server has taken them.
    pub fn in_cluster(self, links: Arc<Links>, on_taken: OnTaken) -> Self {
        Self {
            links: Some(links),
            on_taken,
            ..self
        }
    }

    /// The initiator name with which this opener logs in to iSCSI targets.
    pub fn initiator_name(&self) -> &str {
        &self.initiator_name
    }

    /// Opens the device of an entry. Not to be called on a reactor.
    pub fn open(&self, entry: &Entry) -> Result<Disk, Failure> {
        let opened = self.open_any(entry);
        self.note(&entry.path, opened.as_ref().err());
        opened
    }

    /// As [`Opener::open`], for a caller that only reads. A file or block device is opened read-only.
    pub fn open_read_only(&self, entry: &Entry) -> Result<Disk, Failure> {
        match address(&entry.path)? {
            Some(_) => self.open(entry),
            None => self.open_file(entry, FileDevice::open_read_only),
        }
    }

    /// Records why the device at `path` could not be opened or found. `None` clears the recorded failure.
    pub fn note(&self, path: &Path, failure: Option<&Failure>) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|(failed, _)| failed != path);
        if let Some(failure) = failure {
            if failures.len() == MOST_FAILURES {
                failures.pop_front();
            }
            failures.push_back((path.to_owned(), failure.clone()));
        }
    }

    /// Why `path` could not be opened at the last attempt, with advice. `None` if that attempt succeeded, or if a single server's
    /// file is simply missing.
    pub fn why_not_opened(&self, path: &Path) -> Option<(Option<DeviceCause>, String)> {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, failure) = failures.iter().find(|(failed, _)| failed == path)?;
        let cause = match (failure.kind, failure.code) {
            (FailureKind::Unreachable, _) if crate::disk::lent(path).is_some() => {
                Some(DeviceCause::Disconnected)
            }
            // These two codes never come from a failed open; the daemon records them through `note`. It records `WrongState` for
            // a device that it must not try to open, and `Interrupted` for a device whose check has not ended.
            (_, api::failure::Code::WrongState) => Some(DeviceCause::LeftOut),
            (_, api::failure::Code::Interrupted) => Some(DeviceCause::Hung),
            _ => None,
        };
        match &failure.advice {
            Some(advice) => Some((cause, format!("{failure}; {advice}"))),
            None if failure.kind == FailureKind::NotFound && crate::disk::lent(path).is_none() => {
                None
            }
            None => Some((cause, failure.to_string())),
        }
    }

    fn open_any(&self, entry: &Entry) -> Result<Disk, Failure> {
        match address(&entry.path)? {
            Some(Address::Lent(address)) => self.open_lent(&address),
            Some(_) if entry.direct => Err(Failure::usage(
                "--direct is for files and block devices: a disk over the network has no page cache",
            )),
            Some(Address::Iscsi(address)) => self.open_over_network(address, entry),
            Some(Address::Rbd(address)) => self.open_image(address, entry),
            None => self.open_file(entry, FileDevice::open),
        }
    }

    /// A quick check of whether a missing device may be worth opening again: its file exists, or its iSCSI target accepts
    /// connections. Always true for a Ceph image, which can be checked only by opening it.
    pub fn is_there(path: &Path) -> bool {
        match address(path) {
            Ok(Some(Address::Iscsi(address))) => {
                let found = std::net::ToSocketAddrs::to_socket_addrs(&(address.host, address.port));
                found.is_ok_and(|mut portals| {
                    portals
                        .any(|portal| std::net::TcpStream::connect_timeout(&portal, KNOCK).is_ok())
                })
            }
            Ok(Some(Address::Rbd(_))) => true,
            _ => path.exists(),
        }
    }

    fn open_over_network(
        &self,
        address: iscsi_disk::Address,
        entry: &Entry,
    ) -> Result<Disk, Failure> {
        let secret = match (&address.user, &entry.secret_file) {
            (Some(_), Some(file)) => Some(secret::load(file)?),
            (None, None) => None,
            (Some(user), None) => {
                return Err(Failure::usage(format!("the secret of {user} is missing"))
                    .advise("write it to a file, and name the file with --secret-file"));
            }
            (None, Some(_)) => {
                return Err(Failure::usage(
                    "a secret requires a user name, and the address has none",
                )
                .advise("write iscsi://USER@HOST/TARGET/LUN"));
            }
        };
        let options = Options {
            initiator_name: self.initiator_name.clone(),
            port: self.port.clone(),
            secret,
        };
        let home = self.reactors.pick().clone();
        let (there, reactor) = (address.clone(), home.clone());
        let opened = on_reactor(&home, move || async move {
            IscsiDisk::open(there, options, &reactor).await
        })?;
        opened
            .map(|disk| Disk::iscsi(disk, self.on_taken))
            .map_err(|error| self.explain(&address, &error))
    }

    fn open_image(&self, address: rbd_disk::Address, entry: &Entry) -> Result<Disk, Failure> {
        if entry.secret_file.is_some() {
            return Err(Failure::usage(
                "--secret-file is for iSCSI: Ceph's keys are in its keyrings",
            )
            .advise(format!(
                "put the key of client.{user} into /etc/ceph/ceph.client.{user}.keyring",
                user = address.user
            )));
        }
        RbdDisk::open(address.clone(), &self.port)
            .map(|disk| Disk::rbd(disk, self.on_taken))
            .map_err(|error| ceph_errors::explain(&address, &error))
    }

    fn open_lent(&self, address: &links::Address) -> Result<Disk, Failure> {
        let links = self.links.as_ref().ok_or_else(|| {
            Failure::usage(format!("{address} can be opened only by a daemon"))
                .advise("name the path of a disk in this server")
        })?;
        Ok(Disk::lent(links.open(address)?, self.on_taken))
    }

    fn open_file(
        &self,
        Entry { path, direct, .. }: &Entry,
        open: fn(&Path, OpenOptions) -> Result<FileDevice, OpenError>,
    ) -> Result<Disk, Failure> {
        let caching = if *direct {
            Caching::Direct
        } else {
            Caching::PageCache
        };
        open(path, OpenOptions { caching })
            .map(|file| Disk::file(file, self.on_taken))
            .map_err(|error| explain(path, &error))
    }

    fn explain(&self, address: &iscsi_disk::Address, error: &NetworkError) -> Failure {
        let message = format!("the disk {address} cannot be opened: {error}");
        match error {
            NetworkError::Refused(_) => Failure::refused(message).advise(format!(
                "check that the target has that name and allows {} (on another ringfence: 'ringfence grant'); with CHAP, check the user \
                 and secret",
                self.initiator_name
            )),
            NetworkError::Unreachable(_) => Failure::not_found(message).advise(format!(
                "check that the target is running and listens at that address; '{}' lists its targets",
                advice::other_program!("iscsiadm -m discovery -t sendtargets -p {}:{}", address.host, address.port)
            )),
            NetworkError::NotReady(_) => Failure::refused(message)
                .advise("bring the LUN online at its target, or name a portal that serves it"),
            NetworkError::Unsuitable(_) => Failure::refused(message)
                .advise("check the LUN, and that this server may write to it"),
        }
    }
}

/// Whether a new device bypasses the page cache, given `--direct`, `--page-cache` and the default for its kind.
///
/// # Errors
/// The options contradict each other, or the device cannot have a page cache.
pub fn is_direct(path: &Path, direct: bool, page_cache: bool) -> Result<bool, Failure> {
    let is_local = address(path)?.is_none();
    match (direct, page_cache) {
        (true, true) => Err(Failure::usage("give either --direct or --page-cache")),
        (false, true) if !is_local => Err(Failure::usage(
            "network disks and the disks of a pool of several servers have no page cache",
        )
        .advise("omit --page-cache")),
        (false, false) => Ok(is_local && Caching::default_for(path) == Caching::Direct),
        _ => Ok(direct),
    }
}

/// Opens a disk of this computer for the servers of its pool. It bypasses the page cache, unless its file system cannot.
pub fn open_to_lend(path: &Path) -> Result<FileDevice, Failure> {
    place::check(path)?;
    let open = |caching| FileDevice::open(path, OpenOptions { caching });
    let opened = match open(Caching::Direct) {
        Err(OpenError::NoDirectIo { .. }) => {
            tracing::info!(path = %path.display(), "its file system has no direct I/O; the page cache is used");
            open(Caching::PageCache)
        }
        opened => opened,
    };
    opened.map_err(|error| explain(path, &error))
}

/// Returns this computer's initiator name from open-iscsi, so that a target's existing grants apply to the daemon too. Without
/// one, derives a name from the host name `computer`.
fn initiator_name(computer: &str) -> String {
    let file = std::fs::read_to_string(INITIATOR_NAME_FILE).unwrap_or_default();
    named_in(&file).unwrap_or_else(|| {
        let computer = computer.to_lowercase();
        let plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
        format!(
            "iqn.2026-11.dev.ringfence.initiator:{}",
            computer.chars().filter(plain).collect::<String>()
        )
    })
}

fn named_in(file: &str) -> Option<String> {
    file.lines()
        .filter_map(|line| line.trim().strip_prefix("InitiatorName="))
        .map(str::trim)
        .find(|name| iscsi_name::normal(name).is_ok())
        // Do not normalize the name: tgt compares the names in its access lists case-sensitively.
        .map(str::to_owned)
}

fn explain(path: &Path, error: &OpenError) -> Failure {
    let message = format!("the device cannot be opened: {error}");
    match error {
        OpenError::InUse { .. } => Failure::busy(message)
            .advise("another daemon is using it (only one daemon can use a device), or it is mounted or otherwise in use"),
        OpenError::Unsuitable { .. } => Failure::refused(message)
            .advise("a device must be a regular file or a block device"),
        OpenError::NoDirectIo { .. } => {
            Failure::refused(message).advise("omit --direct, or use another file system")
        }
        OpenError::ReadOnly { .. } => place::read_only(path).unwrap_or_else(|| {
            Failure::refused(message).advise(format!(
                "remove its write protection (on the disk itself, or with {}), or name another device",
                advice::other_program!("blockdev --setrw {}", path.display()).set_off()
            ))
        }),
        OpenError::LargeBlocks { .. } => Failure::refused(message).advise(
            "reformat it with 4096-byte or 512-byte blocks if it supports that ('nvme format --lbaf', 'sg_format'), or create a file \
             system on it and use a file there as the device",
        ),
        OpenError::Io { source, .. } => match source.kind() {
            std::io::ErrorKind::NotFound => Failure::not_found(message),
            _ => Failure::failed(message),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_computer_keeps_its_name_as_an_initiator() {
        let file = "## DO NOT EDIT\nInitiatorName=iqn.1993-08.org.debian:01:AB\n";
        assert_eq!(
            named_in(file).as_deref(),
            Some("iqn.1993-08.org.debian:01:AB")
        );
        assert_eq!(
            named_in("#InitiatorName=iqn.1993-08.org.debian:01:ab"),
            None
        );
        assert_eq!(named_in("InitiatorName=nonsense"), None);
    }
}
