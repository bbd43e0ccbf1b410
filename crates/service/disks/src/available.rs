//! Lists the unused disks of this computer, which could be added to the pool.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use api::model::AvailableDisk;
use rustix::fs::OFlags;
use volume_manager::label::{self, LABEL_AREA_BYTES, LabelError, MIN_DEVICE_BYTES};
use volume_manager::pool::{Ends, PROBE_BYTES, recognise};

/// The unit of the sizes in sysfs, regardless of the disk's block size.
const SECTOR_BYTES: u64 = 512;
/// Name prefixes of the block devices that are not disks.
const NO_DISKS: [&str; 5] = ["ram", "zram", "sr", "fd", "mtdblock"];
/// Prefixes of the links in `/dev/disk/by-id` that hold only an identifier. Other links are preferred, because they tell a person
/// which disk it is.
const NUMBERS: [&str; 4] = ["wwn-", "nvme-eui.", "scsi-3", "lvm-pv-uuid-"];

/// The folders in which the kernel and udev show this computer's block devices. Tests substitute their own folders.
pub struct Computer<'a> {
    /// `/sys`
    pub sys: &'a Path,
    /// `/dev`
    pub dev: &'a Path,
}

impl Default for Computer<'_> {
    fn default() -> Self {
        Self {
            sys: Path::new("/sys"),
            dev: Path::new("/dev"),
        }
    }
}

impl Computer<'_> {
    /// Lists the disks that could be added to a pool, sorted by path. Disks that are in use or cannot be read are left out.
    ///
    /// # Errors
    /// The list of block devices in sysfs cannot be read.
    pub fn available(&self) -> io::Result<Vec<AvailableDisk>> {
        let links = self.links();
        let names = self.names()?;
        let disks = names.iter().filter_map(|name| self.look(name, &links));
        let mut disks: Vec<AvailableDisk> = disks.collect();
        disks.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(disks)
    }

    /// The kernel's names of all block devices, sorted.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(self.sys.join("class/block"))? {
            names.extend(entry?.file_name().into_string());
        }
        names.sort();
        Ok(names)
    }

    /// The folder of a block device in sysfs.
    pub(super) fn about(&self, name: &str) -> PathBuf {
        self.sys.join("class/block").join(name)
    }

    /// The trimmed content of `file` in the sysfs folder of the block device `name`. `None` if it is missing or empty.
    pub(super) fn fact(&self, name: &str, file: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.about(name).join(file)).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// The path of a block device in `/dev`.
    pub(super) fn node(&self, name: &str) -> PathBuf {
        // sysfs writes a slash in a device's name as an exclamation mark.
        self.dev.join(name.replace('!', "/"))
    }

    /// The size of a block device that could be a device of a pool; `None` for all others.
    pub(super) fn size_bytes(&self, name: &str) -> Option<u64> {
        let sectors: u64 = self.fact(name, "size")?.parse().ok()?;
        let size_bytes = sectors.checked_mul(SECTOR_BYTES)?;
        let is_no_disk = NO_DISKS.iter().any(|kind| name.starts_with(kind));
        let is_set = |flag: &str| self.fact(name, flag).is_some_and(|value| value != "0");
        let is_unfit =
            size_bytes < MIN_DEVICE_BYTES || is_no_disk || is_set("hidden") || is_set("ro");
        (!is_unfit).then_some(size_bytes)
    }

    fn look(&self, name: &str, links: &[(PathBuf, PathBuf)]) -> Option<AvailableDisk> {
        let size_bytes = self.size_bytes(name)?;
        let node = self.node(name);
        let (content, of_pool) = content(&node, size_bytes).ok()?;
        // Leave out LUKS containers: a locked one may hold a device of this pool.
        if self.container(&node).is_some() {
            return None;
        }
        let named = links.iter().find(|(_, to)| *to == node);
        Some(AvailableDisk {
            path: named.map_or(node, |(link, _)| link.clone()),
            kernel_name: name.to_owned(),
            size_bytes,
            model: self.model(name),
            serial: self.serial(name),
            content,
            of_pool,
        })
    }

    /// The links in `/dev/disk/by-id`, each with its target. Links with readable names come first.
    pub(super) fn links(&self) -> Vec<(PathBuf, PathBuf)> {
        let Ok(folder) = std::fs::read_dir(self.dev.join("disk/by-id")) else {
            return Vec::new();
        };
        let mut links: Vec<(PathBuf, PathBuf)> = folder
            .filter_map(|entry| {
                let link = entry.ok()?.path();
                let to = link.canonicalize().ok()?;
                Some((link, to))
            })
            .collect();
        links.sort_by_cached_key(|(link, _)| {
            let name = link.file_name().unwrap_or_default().to_string_lossy();
            let is_number = NUMBERS.iter().any(|kind| name.starts_with(kind));
            (is_number, name.into_owned())
        });
        links
    }
}

/// Describes the content of an unused disk, or returns `None` for an empty one. Also returns whether the disk is a device of a
/// pool.
///
/// # Errors
/// The disk is in use, or cannot be read.
fn content(node: &Path, size_bytes: u64) -> io::Result<(Option<String>, bool)> {
    // Test whether the disk is in use with an exclusive open (open(2)). Close it at once, so that other users are not locked out.
    drop(
        OpenOptions::new()
            .read(true)
            .custom_flags(flags(OFlags::EXCL | OFlags::NONBLOCK))
            .open(node)?,
    );
    let disk = OpenOptions::new()
        .read(true)
        .custom_flags(flags(OFlags::NONBLOCK))
        .open(node)?;
    let length_bytes = PROBE_BYTES.min(size_bytes);
    let head = read(&disk, 0, length_bytes)?;
    let tail = read(&disk, size_bytes - length_bytes, length_bytes)?;
    let area = head.get(..LABEL_AREA_BYTES as usize).unwrap_or_default();
    let verdict = label::verdict(area);
    let of_pool = !matches!(verdict, Err(LabelError::Empty | LabelError::Foreign));
    let content = match verdict {
        Ok(label) => Some(format!(
            "device {} of the ringfence pool {}",
            label.name, label.pool
        )),
        Err(LabelError::Empty | LabelError::Foreign) => recognise(Ends {
            size_bytes,
            head: &head,
            tail: &tail,
        }),
        Err(_) => Some("a damaged device of a ringfence pool".to_owned()),
    };
    Ok((content, of_pool))
}

fn flags(flags: OFlags) -> i32 {
    // The flags of open(2) never use the top bit, so they fit into an `i32`.
    flags.bits() as i32
}

fn read(disk: &File, offset_bytes: u64, length_bytes: u64) -> io::Result<Vec<u8>> {
    // The length is at most `PROBE_BYTES`, so it fits into a `usize`.
    let mut bytes = vec![0; length_bytes as usize];
    disk.read_exact_at(&mut bytes, offset_bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Adds a fake disk below `root`: a file as its device node, and files with its sysfs attributes.
    fn add(root: &Path, name: &str, facts: &[(&str, &str)], content: &[u8]) {
        let about = root.join("sys/class/block").join(name);
        std::fs::create_dir_all(about.join("device")).unwrap();
        std::fs::create_dir_all(root.join("dev/disk/by-id")).unwrap();
        let sectors = MIN_DEVICE_BYTES / SECTOR_BYTES;
        std::fs::write(about.join("size"), format!("{sectors}\n")).unwrap();
        for (file, text) in facts {
            std::fs::write(about.join(file), text).unwrap();
        }
        let disk = File::create(root.join("dev").join(name)).unwrap();
        disk.write_all_at(content, 0).unwrap();
        disk.set_len(MIN_DEVICE_BYTES).unwrap();
    }

    #[test]
    fn disks_that_could_be_taken() {
        let root = tempfile::tempdir().unwrap();
        // Resolve symbolic links in the root path, because the code under test compares paths after it has followed links.
        let root = root.path().canonicalize().unwrap();
        add(
            &root,
            "sdb",
            &[("device/model", "Fast 1\n"), ("device/serial", "S7")],
            b"",
        );
        add(&root, "sdc", &[("ro", "0")], b"XFSB");
        add(&root, "sdd", &[("ro", "1")], b"");
        add(&root, "sde", &[("size", "2")], b"");
        add(&root, "sdf", &[("hidden", "1")], b"");
        add(&root, "zram0", &[], b"");
        add(&root, "sdg", &[], b"LUKS\xba\xbe\0\x02");
        for link in ["wwn-0x5000", "ata-Fast_1_S7"] {
            symlink("../../sdb", root.join("dev/disk/by-id").join(link)).unwrap();
        }
        let (sys, dev) = (root.join("sys"), root.join("dev"));
        let computer = Computer {
            sys: &sys,
            dev: &dev,
        };
        let disk = |path: &str, name: &str| AvailableDisk {
            path: dev.join(path),
            kernel_name: name.to_owned(),
            size_bytes: MIN_DEVICE_BYTES,
            model: None,
            serial: None,
            content: None,
            of_pool: false,
        };
        let fast = AvailableDisk {
            model: Some("Fast 1".to_owned()),
            serial: Some("S7".to_owned()),
            ..disk("disk/by-id/ata-Fast_1_S7", "sdb")
        };
        let used = AvailableDisk {
            content: Some("an XFS file system".to_owned()),
            ..disk("sdc", "sdc")
        };
        assert_eq!(computer.available().unwrap(), [fast, used]);
    }
}
