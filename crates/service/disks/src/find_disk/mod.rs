//! Finding the pool's disks by their labels, because the kernel's names for them change at a reboot or when one is plugged in
//! again.
//!
//! Files and disks over the network are never looked for. For a block device the rules are:
//!
//! - A stable name, such as one in `/dev/disk/by-id`, that leads to the device's label is used as it is.
//! - Otherwise all disks are read. If two disks have the label, one is a copy, and neither is used.
//! - Several paths to one disk are not copies. None of them is chosen, so that multipath can still claim them.
//! - A device of the device mapper, md, DRBD or bcache is looked for only among its kind. The disks below it show the same label,
//!   and a write to one of them would corrupt it.

mod scan;

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use parking_lot::Mutex;
use scan::{Identity, Labelled, identities, is_below_another, scan};
use uuid::Uuid;

use super::available::Computer;
use super::device_list::{DeviceList, Entry};
use crate::device_list::known::{Known, KnownDevice};

/// How long a scan is used again while the kernel reports no change of any device.
const SCAN_VALID: Duration = Duration::from_secs(60);

/// The kinds of block devices that are built on other block devices. Each entry has the prefix of their kernel names, and the
/// strings that identify their symbolic links in `/dev`.
const STACKED: [(&str, &[&str]); 4] = [
    ("dm-", &["/mapper/", "/dm-", "/lvm-"]),
    ("md", &["/md/", "/md-"]),
    ("drbd", &["/drbd/"]),
    ("bcache", &["/bcache/"]),
];

/// What sort of block device it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A disk or a partition.
    Plain,
    /// A device that is built on others. Holds its kernel name prefix from [`STACKED`].
    Stacked(&'static str),
}

impl Kind {
    fn of_name(kernel_name: &str) -> Self {
        let found = STACKED
            .iter()
            .find(|(start, _)| kernel_name.starts_with(start));
        found.map_or(Self::Plain, |(start, _)| Self::Stacked(start))
    }

    /// The kind of the block device at `path`. If the path no longer exists, its name decides.
    fn of_path(computer: &Computer<'_>, path: &Path) -> Self {
        let path = path
            .canonicalize()
            .unwrap_or_else(|_| in_dev(computer, path));
        let below = path.strip_prefix(computer.dev).unwrap_or(&path);
        let text = format!("/{}", below.display());
        let by_link = STACKED
            .iter()
            .find(|(_, parts)| parts.iter().any(|part| text.contains(part)));
        match (by_link, below.components().count()) {
            (Some((start, _)), _) => Self::Stacked(start),
            (None, 1) => Self::of_name(&text[1..]),
            // A path of the form `/dev/GROUP/VOLUME` is an LVM volume.
            (None, 2) => Self::Stacked("dm-"),
            (None, _) => Self::Plain,
        }
    }
}

/// Returns `path`, or its target if `path` is a symbolic link outside `/dev`.
fn in_dev(computer: &Computer<'_>, path: &Path) -> PathBuf {
    match std::fs::read_link(path) {
        Ok(target) if !path.starts_with(computer.dev) => path.with_file_name("").join(target),
        _ => path.to_owned(),
    }
}

/// Whether `path` is, or was, a block device of this computer.
fn is_disk(computer: &Computer<'_>, path: &Path) -> bool {
    let named = in_dev(computer, path);
    let is_in_dev = named.starts_with(computer.dev) && !named.starts_with(computer.dev.join("shm"));
    is_in_dev || is_block_device(path)
}

/// Whether `path` leads to a block device now.
pub fn is_block_device(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|it| it.file_type().is_block_device())
}

/// Whether `path` leads to the same disk after a reboot. The links that udev derives from a disk's content are not stable,
/// because a copy of the disk can take them over.
fn is_stable(computer: &Computer<'_>, path: &Path) -> bool {
    let path = in_dev(computer, path);
    let folders = [
        "",
        "block",
        "disk/by-uuid",
        "disk/by-label",
        "disk/by-diskseq",
    ];
    let is_in = |folder: &&str| path.parent() == Some(computer.dev.join(folder).as_path());
    !folders.iter().any(is_in)
}

/// The computer's disks, which are read when they are first needed.
struct Disks<'a> {
    computer: Computer<'a>,
    scanned: std::cell::OnceCell<Arc<Vec<Labelled>>>,
    /// Whether an earlier scan may be reused if no device has changed since.
    recent: bool,
}

impl<'a> Disks<'a> {
    fn new(computer: Computer<'a>, recent: bool) -> Self {
        Self {
            computer,
            scanned: std::cell::OnceCell::new(),
            recent,
        }
    }

    fn labelled(&self) -> &[Labelled] {
        /// A cached scan: the kernel's count of device events before the scan, the time of the scan, and the labelled disks
        /// found.
        type Scanned = (String, Instant, Arc<Vec<Labelled>>);
        static LAST: Mutex<Option<Scanned>> = Mutex::new(None);
        self.scanned.get_or_init(|| {
            let events = std::fs::read_to_string(self.computer.sys.join("kernel/uevent_seqnum"));
            let (Ok(events), true) = (events, self.recent) else {
                return Arc::new(scan(&self.computer));
            };
            let mut last = LAST.lock();
            last.take_if(|(then, at, _)| *then != events || at.elapsed() > SCAN_VALID);
            let fresh = || (events, Instant::now(), Arc::new(scan(&self.computer)));
            Arc::clone(&last.get_or_insert_with(fresh).2)
        })
    }

    /// Reads the label at `path`. `None` if the path does not exist, has no label, or lies below a stacked device.
    fn at(&self, path: &Path) -> std::io::Result<Option<Identity>> {
        if is_below_another(&self.computer, path) {
            return Ok(None);
        }
        match identities(&[path.to_owned()]).remove(0) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            read => read,
        }
    }

    /// The UUIDs of the devices of `pool` whose labels are on this computer's disks, without duplicates.
    fn devices_of(&self, pool: Uuid) -> Vec<Uuid> {
        let of_pool = self.labelled().iter().filter(|it| it.identity.pool == pool);
        let mut devices: Vec<Uuid> = of_pool.map(|it| it.identity.device).collect();
        devices.sort_unstable();
        devices.dedup();
        devices
    }

    /// Finds the current path of the device `wanted`, which was last at `path`. `there` is the result of reading the label at
    /// `path` now.
    fn locate(
        &self,
        wanted: Identity,
        path: &Path,
        there: &std::io::Result<Option<Identity>>,
    ) -> Result<PathBuf, Failure> {
        let is_there = matches!(there, Ok(Some(found)) if *found == wanted);
        if is_there && is_stable(&self.computer, path) {
            return Ok(path.to_owned());
        }
        let kind = Kind::of_path(&self.computer, path);
        let found = self.labelled().iter().filter(|it| it.identity == wanted);
        let found: Vec<&Labelled> = found
            .filter(|it| kind == Kind::Plain || it.kind == kind)
            .collect();
        let nodes = || {
            let nodes = found.iter().map(|it| it.node.display().to_string());
            nodes.collect::<Vec<_>>().join(" and ")
        };
        match found.as_slice() {
            [first, others @ ..] if others.iter().any(|it| it.disk != first.disk) => Err(Failure::refused(format!(
                "{} have the same label: one is a copy of the other, so neither is used",
                nodes()
            ))
            .advise("detach the copy, or name the original: ringfence device online NAME --path /dev/disk/by-id/...")),
            _ if is_there => Ok(path.to_owned()),
            [only] => Ok(only.path.clone()),
            [_, ..] => Err(Failure::not_found(format!(
                "{} are paths to its disk, and no multipath device joins them",
                nodes()
            ))
            .advise("start multipathd, or choose a path: ringfence device online NAME --path PATH")),
            // The old path cannot be read. Return it anyway, so that opening it reports the real error.
            [] if there.is_err() => Ok(path.to_owned()),
            [] => Err(Failure::not_found(format!(
                "{} does not have the device's label, and neither does any other disk of this server",
                path.display()
            ))
            .advise("attach the disk; 'ringfence device available' shows the disks and their labels")),
        }
    }

    /// The pool that the labels at the paths of `entries` name. `None` if there is no label, or the labels disagree. This is used
    /// when `device-labels.json` does not say which pool the list belongs to.
    fn pool_at(entries: &[Entry]) -> Option<Uuid> {
        let local = entries.iter().filter(|entry| entry.path.is_absolute());
        let paths: Vec<PathBuf> = local.map(|entry| entry.path.clone()).collect();
        let identities = identities(&paths).into_iter().flatten().flatten();
        let mut pools = identities.map(|identity| identity.pool);
        let first = pools.next()?;
        pools.all(|pool| pool == first).then_some(first)
    }

    /// Adds to `known` the disks among `entries` that it lacks. If the disk at an entry's path has a label of the pool, the label
    /// says which device it is. Otherwise the disk may have been renamed, so the entry is paired with a device of the pool that
    /// is on some other disk and is not in `known` yet.
    fn complete(&self, known: &mut Known, entries: &[Entry]) {
        let mut vacant = Vec::new();
        for entry in entries {
            if known.devices.iter().any(|device| device.path == entry.path) {
                continue;
            }
            let there = entry.path.is_absolute().then(|| self.at(&entry.path));
            match there {
                Some(Ok(Some(found))) if found.pool == known.pool => {
                    let is_new = !known.has(found.device);
                    let device = is_new.then(|| KnownDevice::at(found.device, entry));
                    known.devices.extend(device);
                }
                Some(Ok(_)) if !entry.unsettled && is_disk(&self.computer, &entry.path) => {
                    vacant.push(entry)
                }
                _ => {}
            }
        }
        for entry in vacant {
            let mut unknown = self.devices_of(known.pool).into_iter();
            // If the scan found no further device of the pool, use a random UUID. No label has it, so the entry is reported as
            // missing.
            let device = unknown.find(|device| !known.has(*device));
            let device = device.unwrap_or_else(Uuid::new_v4);
            known.devices.push(KnownDevice::at(device, entry));
        }
    }

    /// Returns the device list with corrected paths, and the devices to open. The list keeps the entry of a missing disk until
    /// another disk of the pool appears at that entry's path.
    fn relocate(&self, entries: &[Entry], known: Option<Known>) -> (Vec<Entry>, AtStart) {
        let (mut list, mut missing) = (entries.to_vec(), Vec::new());
        let unchanged = || {
            let (entries, missing) = (entries.to_vec(), Vec::new());
            (entries.clone(), AtStart { entries, missing })
        };
        let paths = known
            .iter()
            .flat_map(|known| &known.devices)
            .map(|it| &it.path);
        let mut paths = paths.chain(entries.iter().map(|entry| &entry.path));
        if !paths.any(|path| is_disk(&self.computer, path)) {
            return unchanged();
        }
        let Some(mut known) = known.or_else(|| Some(Known::empty(Self::pool_at(entries)?))) else {
            return unchanged();
        };
        self.complete(&mut known, entries);
        let mut found = Vec::new();
        for device in known
            .devices
            .iter()
            .filter(|it| !it.is_left_out && is_disk(&self.computer, &it.path))
        {
            let wanted = Identity {
                pool: known.pool,
                device: device.uuid,
            };
            let listed = entries.iter().find(|entry| entry.path == device.path);
            let entry = |path: PathBuf| match listed {
                Some(listed) if listed.path == path => listed.clone(),
                _ => Entry {
                    path,
                    direct: device.direct,
                    ..Entry::default()
                },
            };
            match self.locate(wanted, &device.path, &self.at(&device.path)) {
                Ok(path) => {
                    if path != device.path {
                        let (from, to) = (device.path.display(), path.display());
                        tracing::warn!(%from, %to, "a disk of the pool has changed its name");
                        list.retain(|entry| entry.path != device.path);
                    }
                    found.push(entry(path));
                }
                Err(failure) => missing.push((device.path.clone(), failure)),
            }
        }
        // Put each disk that was found into the list. It replaces an entry that leads to the same device node, which may be the
        // old entry of a missing disk.
        let node = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        for entry in &found {
            match list
                .iter()
                .position(|other| node(&other.path) == node(&entry.path))
            {
                Some(position) => list[position] = entry.clone(),
                None => list.push(entry.clone()),
            }
        }
        let is_missing = |entry: &Entry| missing.iter().any(|(path, _)| *path == entry.path);
        let entries = list
            .iter()
            .filter(|entry| found.contains(entry) || !is_missing(entry));
        let entries = entries.cloned().collect();
        (list, AtStart { entries, missing })
    }
}

/// The devices to open at a start.
pub struct AtStart {
    /// The entries, with the devices' current paths.
    pub entries: Vec<Entry>,
    /// The disks that cannot be used, each with its old path and the reason. These paths are not opened, because they may now
    /// lead to unrelated disks.
    pub missing: Vec<(PathBuf, Failure)>,
}

/// Finds the devices of `list`, and corrects the paths in it.
///
/// # Errors
/// The list cannot be written.
pub fn at_start(list: &mut DeviceList) -> std::io::Result<AtStart> {
    let disks = Disks::new(Computer::default(), false);
    let (entries, at_start) = disks.relocate(list.entries(), list.known().cloned());
    if entries != list.entries() {
        list.replace_all(entries)?;
    }
    Ok(at_start)
}

/// Finds the current path of `device` of `pool`, which was last at `path`. `None` if `path` is not a block device of this
/// computer. With `recent`, a recent scan is reused; this is for callers that ask every few seconds.
pub fn locate(
    pool: Uuid,
    device: Uuid,
    path: &Path,
    recent: bool,
) -> Option<Result<PathBuf, Failure>> {
    let disks = Disks::new(Computer::default(), recent);
    let wanted = Identity { pool, device };
    is_disk(&disks.computer, path).then(|| disks.locate(wanted, path, &disks.at(path)))
}

/// Finds the disk for an entry of a standby's device list. A standby knows its pool's UUID, but not which device each entry is.
/// If the entry's disk holds a device for which `is_wanted` returns true, returns `entry`. Otherwise returns the entry with the
/// path of another disk that holds such a device.
///
/// # Errors
/// Two disks have the label of such a device, or it cannot be used for another reason.
pub fn for_standby(
    entry: &Entry,
    pool: Uuid,
    is_wanted: impl Fn(Uuid) -> bool,
) -> Result<Entry, Failure> {
    Disks::new(Computer::default(), true).for_standby(entry, pool, is_wanted)
}

impl Disks<'_> {
    fn for_standby(
        &self,
        entry: &Entry,
        pool: Uuid,
        is_wanted: impl Fn(Uuid) -> bool,
    ) -> Result<Entry, Failure> {
        if !is_disk(&self.computer, &entry.path) {
            return Ok(entry.clone());
        }
        let there = self.at(&entry.path);
        let is_ours = matches!(&there, Ok(Some(found)) if found.pool == pool);
        let devices = match &there {
            Ok(Some(found)) if is_ours && is_wanted(found.device) => vec![found.device],
            _ => self.devices_of(pool),
        };
        let wanted = devices.into_iter().filter(|device| is_wanted(*device));
        let located =
            wanted.map(|device| self.locate(Identity { pool, device }, &entry.path, &there));
        match located.min_by_key(Result::is_err) {
            Some(path) => Ok(Entry {
                path: path?,
                ..entry.clone()
            }),
            // Return the entry unchanged, so that opening it reports what is wrong with it.
            None if is_ours || there.is_err() => Ok(entry.clone()),
            None => Err(Failure::not_found(format!(
                "{} has no label of the pool, and no other disk of this server is a missing device of the pool",
                entry.path.display()
            ))),
        }
    }
}

#[cfg(test)]
mod tests;
