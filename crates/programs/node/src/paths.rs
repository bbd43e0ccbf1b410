//! The paths on which a disk is reached.
//!
//! The kernel registers a key on all paths of a multipath device or on none: where one of them is dead it takes the key from the
//! others again. So each path is registered by itself.
//!
//! Paths are found by the identifier that the kernel has read from them. The names that udev and multipathd give to a disk differ
//! between distributions.

use std::fs;
use std::path::{Path, PathBuf};

/// ASSOCIATION and DESIGNATOR TYPE of a logical unit's EUI-64 and of its NAA identifier (SPC-4 7.8.6.1).
const UNIT_IDENTIFIERS: [u8; 2] = [0x02, 0x03];

/// The directories in which the kernel describes disks.
#[derive(Debug, Clone)]
pub struct Paths {
    /// `/dev/disk/by-id`, for disks whose identifier is not in sysfs.
    pub by_id: PathBuf,
    /// `/sys/class/block`: disks by their names.
    pub block: PathBuf,
    /// `/dev`.
    pub dev: PathBuf,
}

impl Paths {
    /// The standard directories, and `by_id`.
    pub fn new(by_id: PathBuf) -> Self {
        Self {
            by_id,
            block: "/sys/class/block".into(),
            dev: "/dev".into(),
        }
    }

    /// The working paths of the volume with an NAA identifier or an EUI-64. `None` if the guest does not have that volume.
    pub fn of(&self, naa: &str) -> Option<Vec<PathBuf>> {
        let disks = fs::read_dir(&self.block).into_iter().flatten().flatten();
        let disks: Vec<PathBuf> = disks.map(|disk| disk.path()).collect();
        let scsi = disks.iter().filter(|disk| is_scsi_path(disk, naa));
        let scsi: Vec<PathBuf> = scsi.cloned().collect();
        let scsi = match scsi.is_empty() {
            true => self.named_by_udev(naa),
            false => Some(self.working(&scsi)),
        };
        // A member that has the disk over both protocols is two registrants. The paths below NVMe's own multipath device have no
        // device file.
        let namespaces = disks.iter().filter(|disk| is_namespace(disk, naa));
        let mut all: Vec<PathBuf> = namespaces.map(|disk| self.device_file(disk)).collect();
        all.retain(|file| file.exists());
        if scsi.is_none() && all.is_empty() {
            return None;
        }
        all.extend(scsi.unwrap_or_default());
        all.sort();
        Some(all)
    }

    /// The working paths of a disk without page 83h in sysfs. Old kernels do not show that page.
    fn named_by_udev(&self, naa: &str) -> Option<Vec<PathBuf>> {
        let link = |prefixes: &[&str]| {
            let mut links = prefixes
                .iter()
                .map(|prefix| self.by_id.join(format!("{prefix}{naa}")));
            links.find(|link| link.exists())
        };
        // udev writes 3 before an NAA identifier, and 2 before an EUI-64.
        let Some(map) = link(&["dm-uuid-mpath-3", "dm-uuid-mpath-2"]) else {
            return link(&["wwn-0x", "scsi-3", "scsi-2"]).map(|disk| vec![disk]);
        };
        let map = map.canonicalize().unwrap_or_default();
        let map = self.block.join(map.file_name().unwrap_or_default());
        let below = fs::read_dir(map.join("slaves"))
            .into_iter()
            .flatten()
            .flatten();
        let below: Vec<PathBuf> = below
            .map(|disk| self.block.join(disk.file_name()))
            .collect();
        Some(self.working(&below))
    }

    /// The device files of those disks in sysfs that work. A disk that has no state is tried.
    fn working(&self, disks: &[PathBuf]) -> Vec<PathBuf> {
        let working = disks.iter().filter(|disk| {
            let state = fs::read_to_string(disk.join("device/state"));
            state.map_or(true, |state| matches!(state.trim(), "running" | "live"))
        });
        working.map(|disk| self.device_file(disk)).collect()
    }

    fn device_file(&self, disk: &Path) -> PathBuf {
        let name = disk.file_name().unwrap_or_default().to_string_lossy();
        // sysfs has an exclamation mark for a slash in the name of a device.
        self.dev.join(name.replace('!', "/"))
    }
}

/// Whether the Device Identification page of a disk in sysfs names the volume.
fn is_scsi_path(disk: &Path, naa: &str) -> bool {
    designators(disk)
        .iter()
        .any(|(kind, identifier)| UNIT_IDENTIFIERS.contains(kind) && hex::encode(identifier) == naa)
}

/// The designators in that page, each after its ASSOCIATION and DESIGNATOR TYPE.
pub fn designators(disk: &Path) -> Vec<(u8, Vec<u8>)> {
    let mut found = Vec::new();
    let page = fs::read(disk.join("device/vpd_pg83")).unwrap_or_default();
    let mut rest = page.get(4..).unwrap_or_default();
    while let [_, kind, _, length, after @ ..] = rest {
        let Some((identifier, next)) = after.split_at_checked(usize::from(*length)) else {
            break;
        };
        found.push((kind & 0x3f, identifier.to_vec()));
        rest = next;
    }
    found
}

/// The NGUID of the volume to which a disk in sysfs leads, over either protocol.
pub fn volume_nguid(disk: &Path) -> Option<String> {
    let mut designators = designators(disk).into_iter();
    match designators.find(|(kind, _)| UNIT_IDENTIFIERS.contains(kind)) {
        Some((_, identifier)) => Some(format!("{:0<32}", hex::encode(identifier))),
        None => namespace_nguid(disk),
    }
}

fn namespace_nguid(disk: &Path) -> Option<String> {
    let guid = fs::read_to_string(disk.join("nguid")).ok()?;
    Some(guid.trim().replace('-', ""))
}

/// Whether a disk in sysfs is the volume's NVMe namespace. Its NGUID is the NAA identifier, padded with zeroes.
fn is_namespace(disk: &Path, naa: &str) -> bool {
    namespace_nguid(disk) == Some(format!("{naa:0<32}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With the rules of `sg3_utils`, the map has the T10 identifier as its name, and the WWN leads to one path.
    #[test]
    fn all_paths_are_found_whatever_udev_calls_them() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path();
        let page = |kind: u8, last: u8| {
            let mut page = b"\x00\x83\x00\x1a\x02\x01\x00\x0aRINGFNCEab".to_vec();
            page.extend([1, kind, 0, 8, 0x30, 0, 0, 0, 0, 0, 0, last]);
            page
        };
        for (name, page, state) in [
            ("sda", page(0x03, 1), "running"),
            ("sdb", page(0x03, 1), "running"),
            ("dead-path", page(0x03, 1), "transport-offline"),
            ("same-port-name", page(0x93, 1), "running"),
            ("short-page", page(0x03, 1)[..25].to_vec(), "running"),
            ("imported", page(0x02, 2), "running"),
            ("dead-volume", page(0x03, 3), "blocked"),
        ] {
            let device = at.join("block").join(name).join("device");
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("vpd_pg83"), page).unwrap();
            fs::write(device.join("state"), format!("{state}\n")).unwrap();
        }
        for name in ["wwn-0x3000000000000001", "dm-uuid-mpath-1RINGFNCEab"] {
            fs::write(at.join(name), "").unwrap();
        }
        let paths = Paths {
            by_id: at.into(),
            block: at.join("block"),
            dev: at.into(),
        };
        let both = vec![at.join("sda"), at.join("sdb")];
        assert_eq!(paths.of("3000000000000001"), Some(both));
        assert_eq!(
            paths.of("3000000000000002"),
            Some(vec![at.join("imported")])
        );
        assert_eq!(paths.of("3000000000000003"), Some(Vec::new()));
        assert_eq!(paths.of("3000000000000004"), None);
    }

    #[test]
    fn a_namespace_is_found_by_its_nguid() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path();
        let guid = "3abcdef0-1234-5678-0000-000000000000\n";
        for (name, guid, has_file) in [
            ("nvme0n1", guid, true),
            ("nvme0c0n1", guid, false),
            ("nvme0n2", &guid.replace('3', "6"), true),
        ] {
            fs::create_dir_all(at.join("block").join(name)).unwrap();
            fs::write(at.join("block").join(name).join("nguid"), guid).unwrap();
            if has_file {
                fs::write(at.join(name), "").unwrap();
            }
        }
        let paths = Paths {
            by_id: at.join("by-id"),
            block: at.join("block"),
            dev: at.into(),
        };
        assert_eq!(paths.of("3abcdef012345678"), Some(vec![at.join("nvme0n1")]));
        assert_eq!(paths.of("3abcdef012345679"), None);
    }
}
