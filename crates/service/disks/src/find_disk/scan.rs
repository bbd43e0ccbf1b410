//! Reads the ringfence labels on this computer's disks. The scan writes nothing, opens no disk exclusively, and never waits long
//! for one disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use uuid::Uuid;
use volume_manager::label::{self, LABEL_AREA_BYTES};

use super::Kind;
use crate::available::Computer;
use crate::disk::threads;

/// How long a scan waits for the disks, which are all read at once.
const PATIENCE: Duration = Duration::from_secs(5);

/// The pool and the device that a label names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) pool: Uuid,
    pub(super) device: Uuid,
}

/// A block device with a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Labelled {
    pub(super) identity: Identity,
    /// The device node, such as `/dev/sdb`.
    pub(super) node: PathBuf,
    /// Its link in `/dev/disk/by-id`, or else its node.
    pub(super) path: PathBuf,
    pub(super) kind: Kind,
    /// An identifier of the physical disk, which is the same for all paths to it.
    pub(super) disk: String,
}

/// The labelled block devices of the computer. Devices below another one, such as the paths of a multipath device, are left out.
pub(super) fn scan(computer: &Computer<'_>) -> Vec<Labelled> {
    let names = computer.names().unwrap_or_else(|error| {
        tracing::warn!(%error, "the kernel's list of disks cannot be read");
        Vec::new()
    });
    let names: Vec<String> = names
        .into_iter()
        .filter(|name| computer.size_bytes(name).is_some() && !is_held(computer, name))
        .filter(|name| {
            computer
                .fact(name, "dm/suspended")
                .is_none_or(|is| is == "0")
        })
        .collect();
    let nodes: Vec<PathBuf> = names.iter().map(|name| computer.node(name)).collect();
    let links = computer.links();
    let identities = identities(&nodes);
    let read = names.iter().zip(nodes).zip(identities);
    let labelled = read.filter_map(|((name, node), identity)| {
        let link = links.iter().find(|(_, to)| *to == node);
        Some(Labelled {
            identity: identity.ok()??,
            path: link.map_or(&node, |(link, _)| link).clone(),
            kind: Kind::of_name(name),
            disk: disk_of(computer, name),
            node,
        })
    });
    labelled.collect()
}

/// Whether another block device lies on this one, or on the disk that it is a partition of.
fn is_held(computer: &Computer<'_>, name: &str) -> bool {
    let has_entries = |folder: &str| {
        let entries = std::fs::read_dir(computer.about(name).join(folder));
        entries.is_ok_and(|mut entries| entries.next().is_some())
    };
    has_entries("holders")
        || (computer.fact(name, "partition").is_some() && has_entries("../holders"))
}

/// Whether the block device at `path` lies below another one.
pub(super) fn is_below_another(computer: &Computer<'_>, path: &Path) -> bool {
    let node = path.canonicalize().unwrap_or_default();
    let name = node.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| is_held(computer, name))
}

/// Returns an identifier that differs between disks, but is the same for all paths to one disk.
fn disk_of(computer: &Computer<'_>, name: &str) -> String {
    let start = computer.fact(name, "start");
    let whole = if start.is_some() { "../" } else { "" };
    let fact = |file: &str| computer.fact(name, &format!("{whole}{file}"));
    let of_file = || {
        Some(format!(
            "{} at {}",
            fact("loop/backing_file")?,
            fact("loop/offset")?
        ))
    };
    let disk = fact("device/wwid")
        .or_else(|| fact("wwid"))
        .or_else(of_file);
    disk.map_or_else(|| name.to_owned(), |disk| format!("{disk} {start:?}"))
}

/// Reads the labels at `paths` in parallel. The result for a path without a usable label is `None`.
pub(super) fn identities(paths: &[PathBuf]) -> Vec<io::Result<Option<Identity>>> {
    let late = || Err(io::Error::from(io::ErrorKind::TimedOut));
    let mut found: Vec<_> = paths.iter().map(|_| late()).collect();
    let (sender, receiver) = mpsc::channel();
    for (position, path) in paths.iter().enumerate() {
        let (sender, owned) = (sender.clone(), path.clone());
        // Sending fails if the scan has stopped waiting for this disk; that is harmless.
        let read = move || drop(sender.send((position, read_identity(&owned))));
        if let Err(error) = threads::start(path, read) {
            found[position] = Err(error);
        }
    }
    drop(sender);
    let deadline = Instant::now() + PATIENCE;
    let left = || deadline.saturating_duration_since(Instant::now());
    while let Ok((position, identity)) = receiver.recv_timeout(left()) {
        found[position] = identity;
    }
    found
}

fn read_identity(path: &Path) -> io::Result<Option<Identity>> {
    let open = |more: OFlags| -> io::Result<File> {
        // The flags of open(2) never use the top bit, so they fit into an `i32`.
        let flags = (OFlags::NONBLOCK | more).bits() as i32;
        OpenOptions::new().read(true).custom_flags(flags).open(path)
    };
    // Bypass the page cache, because another server may have written the label. Fall back on file systems without direct I/O.
    let disk = open(OFlags::DIRECT).or_else(|_| open(OFlags::empty()))?;
    let mut area = block::aligned_buffer(LABEL_AREA_BYTES as usize);
    disk.read_exact_at(&mut area, 0)?;
    Ok(label::verdict(&area).ok().map(|label| Identity {
        pool: label.pool,
        device: label.device,
    }))
}
