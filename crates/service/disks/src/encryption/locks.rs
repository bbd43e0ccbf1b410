//! `STATE/device-locks.json`: the LUKS containers below this server's devices. The record distinguishes a locked disk from a lost
//! one.
//!
//! Nothing on a locked disk can be read, so the containers are recorded while the device is there. A missing device is *locked*
//! while one of its containers is attached and not open, and for a few minutes after all have been opened. Otherwise it is lost,
//! and the pool repairs itself as usual.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use host::mounts::is_mount_point;
use host::state_file::{Layout, StateFile};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::available::Computer;
use crate::stack::KernelDevice;

const FILE: StateFile<BTreeMap<PathBuf, Below>> = StateFile::new("device-locks.json")
    .layout(Layout::Text)
    .without_secrets()
    .advice("a locked disk counts as missing until it has been unlocked once");

/// The most paths that are recorded. At this limit, the paths whose containers are no longer attached are dropped.
const MAX_PATHS: usize = 1024;

/// How long a device's path may take to appear after its LUKS containers are unlocked. After that time the device no longer
/// counts as locked, but as missing.
const APPEARING: Duration = Duration::from_secs(300);

/// The paths that are missing although their containers are unlocked, and since when.
static UNLOCKED: Mutex<BTreeMap<PathBuf, Instant>> = Mutex::new(BTreeMap::new());

/// Held from reading the file until writing it, so that no concurrent change is lost.
static WRITING: Mutex<()> = Mutex::new(());

/// The LUKS containers that must be open, and the file system that must be mounted, before a device's path exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Below {
    containers: Vec<Luks>,
    /// If the device is a file, the mount point of the file system that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount: Option<PathBuf>,
}

/// A LUKS container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Luks {
    uuid: Uuid,
    /// The link that udev makes while the disk is attached.
    path: PathBuf,
    /// The name of the container's dm-crypt mapping when it was last seen open.
    mapping: String,
}

/// The UUID of the container and the name of the mapping, from `CRYPT-LUKS2-UUID-NAME`.
fn luks_of(dm_uuid: &str) -> Option<(Uuid, &str)> {
    let (_version, rest) = dm_uuid.strip_prefix("CRYPT-LUKS")?.split_once('-')?;
    let (uuid, mapping) = rest.split_once('-')?;
    Some((uuid.parse().ok()?, mapping))
}

/// One server's record of the LUKS containers below its devices.
pub struct Locks<'a> {
    state: &'a Path,
    computer: Computer<'a>,
}

impl<'a> Locks<'a> {
    /// The record in the state directory `state`.
    pub fn of(state: &'a Path) -> Self {
        let computer = Computer::default();
        Self { state, computer }
    }

    /// Records the containers below `path`, if it exists. The file is written only when they have changed.
    pub fn remember(&self, path: &Path) {
        if path.is_absolute()
            && let Ok(real) = path.canonicalize()
            && let Ok(stack) = self.computer.stack_of(&real)
        {
            let mut folders = real.ancestors().filter(|_| real.is_file());
            let mount = folders.find(|folder| is_mount_point(folder) == Some(true));
            self.record(path, &stack, mount);
        }
    }

    fn record(&self, path: &Path, stack: &[KernelDevice], mount: Option<&Path>) {
        let (mut containers, mut open) = (Vec::new(), Vec::from_iter(stack));
        while let Some(device) = open.pop() {
            open.extend(&device.below);
            containers.extend(device.dm_uuid.as_deref().and_then(luks_of).map(
                |(uuid, mapping)| Luks {
                    uuid,
                    path: self.computer.dev.join(format!("disk/by-uuid/{uuid}")),
                    mapping: mapping.to_owned(),
                },
            ));
        }
        let mount = mount.map(Path::to_owned);
        let below = (!containers.is_empty()).then_some(Below { containers, mount });
        let _writing = WRITING.lock();
        let mut all = FILE.load_or_ignore(self.state).unwrap_or_default();
        if all.get(path) == below.as_ref() {
            return;
        }
        if all.len() >= MAX_PATHS {
            all.retain(|_, below| below.containers.iter().any(|luks| luks.path.exists()));
        }
        all.remove(path);
        all.extend(below.map(|below| (path.to_owned(), below)));
        if let Err(error) = FILE.write(self.state, &all) {
            tracing::warn!(path = %path.display(), %error, "its LUKS container is not recorded; while it is locked, it counts as missing");
        }
    }

    /// If the device at `path` is locked, returns a message about what it waits for and what to do. `None` if the device exists,
    /// or is missing for another reason.
    pub fn awaited(&self, path: &Path) -> Option<String> {
        self.awaited_at(path, Instant::now())
    }

    fn awaited_at(&self, path: &Path, now: Instant) -> Option<String> {
        let Below { containers, mount } = FILE.read(self.state).ok()??.remove(path)?;
        let is_mounted = mount
            .as_deref()
            .is_some_and(|point| is_mount_point(point) != Some(false));
        if is_mounted || path.exists() {
            UNLOCKED.lock().remove(path);
            return None;
        }
        let names = self.computer.names().unwrap_or_default();
        let dm_uuids = names
            .iter()
            .filter_map(|name| self.computer.fact(name, "dm/uuid"));
        let open: Vec<Uuid> = dm_uuids.filter_map(|it| Some(luks_of(&it)?.0)).collect();
        let is_attached = |luks: &Luks| luks.path.exists();
        if let Some(luks) = containers
            .iter()
            .find(|luks| is_attached(luks) && !open.contains(&luks.uuid))
        {
            UNLOCKED.lock().remove(path);
            let command =
                advice::other_program!("cryptsetup open {} {}", luks.path.display(), luks.mapping)
                    .set_off();
            return Some(format!(
                "its LUKS container is locked; {command} unlocks it by hand"
            ));
        }
        if !containers.iter().all(is_attached) {
            return None;
        }
        let since = *UNLOCKED.lock().entry(path.to_owned()).or_insert(now);
        (now.saturating_duration_since(since) < APPEARING).then(|| match mount {
            Some(point) => format!(
                "its LUKS container is unlocked, but {} is not mounted",
                point.display()
            ),
            None => format!(
                "its LUKS container is unlocked, but {} has not appeared",
                path.display()
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::on;
    use super::*;

    const ID: &str = "0a1b2c3d-0000-4000-8000-123456789abc";
    const DM_UUID: &str = "CRYPT-LUKS2-0a1b2c3d000040008000123456789abc-a-1";

    #[test]
    fn a_missing_device_is_awaited_only_while_its_container_is_attached() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let (sys, dev) = (root.join("sys"), root.join("dev"));
        let locks = Locks {
            state: root,
            computer: Computer {
                sys: &sys,
                dev: &dev,
            },
        };
        let write = |path: &Path, text: &str| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let disk = on("sda", "", &[]);
        let stack = [on("dm-1", "LVM-1", &[&on("dm-0", DM_UUID, &[&disk])])];
        let (volume, file, deleted) = (
            dev.join("group/volume"),
            root.join("mnt/file"),
            Path::new("/proc/file"),
        );
        locks.record(&volume, &stack, None);
        locks.record(&file, &stack, Some(&root.join("mnt")));
        locks.record(deleted, &stack, Some(Path::new("/proc")));
        assert_eq!(locks.awaited(&volume), None, "the disk is gone");

        let container = dev.join("disk/by-uuid").join(ID);
        write(&container, "");
        let command = format!("'cryptsetup open {} a-1'", container.display());
        assert!(
            [&volume, &file]
                .iter()
                .all(|path| locks.awaited(path).unwrap().contains(&command))
        );
        assert_eq!(locks.awaited(&dev.join("other")), None);

        write(&locks.computer.about("dm-7").join("dm/uuid"), DM_UUID);
        assert!(
            locks
                .awaited(&volume)
                .unwrap()
                .ends_with("volume has not appeared")
        );
        assert!(
            locks
                .awaited(&file)
                .unwrap()
                .ends_with("mnt is not mounted")
        );
        assert_eq!(locks.awaited(deleted), None, "its file system is mounted");
        assert_eq!(
            locks.awaited_at(&file, Instant::now() + APPEARING),
            None,
            "it never mounts"
        );
        // A stripe over two containers, of which one is gone.
        let (stripe, gone) = (
            dev.join("md0"),
            on("dm-2", &DM_UUID.replace("0a1b", "ffff"), &[&disk]),
        );
        locks.record(&stripe, &[on("md0", "", &[&stack[0], &gone])], None);
        assert_eq!(locks.awaited(&stripe), None);
        write(&volume, "");
        assert_eq!(locks.awaited(&volume), None);

        // An unencrypted disk has replaced the container below the file.
        locks.record(&file, &[disk], None);
        assert_eq!(locks.awaited(&file), None);
    }
}
