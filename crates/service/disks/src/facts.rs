//! What a server knows about the disks below one of its paths.

use std::collections::BTreeSet;
use std::path::Path;

use api::model::{Encryption, PhysicalDisk};
use serde::{Deserialize, Serialize};

use crate::available::Computer;
use crate::disk::address;
use crate::encryption::container::Container;
use crate::encryption::locks::Locks;
use crate::smartctl::{self, clean};
use crate::stack::{KernelDevice, names_in};

/// The most disks that are reported for one device.
const MAX_DISKS: usize = 64;

const NETWORK: &str = "it is a network disk; watch its health on the system that provides it";
const VIRTUAL: &str = "it is a virtual disk, which has no SMART data";
const OFF: &str = "SMART is turned off ('serve --smartctl off')";
const NOT_READ: &str = "its SMART data has not been read yet";

/// What a server knows about the disks below a device's path. Servers of different versions send this to each other, so a new
/// field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskFacts {
    /// The disks below the path, sorted by their kernel names.
    pub disks: Vec<PhysicalDisk>,
    /// Why `disks` is empty.
    pub no_disks: Option<String>,
    /// Whether dm-crypt encrypts what is written to the path. This is unknown while the path does not exist.
    pub encryption: Encryption,
    /// If the path is missing because its disk is locked, a message about what it waits for.
    pub locked: Option<String>,
    /// Set if the path is a LUKS container. This is checked only with [`Smart::Skip`].
    pub container: Option<Container>,
}

impl DiskFacts {
    /// The facts about a path whose disks are not known.
    pub fn unknown(why: impl Into<String>) -> Self {
        Self {
            no_disks: Some(why.into()),
            ..Self::default()
        }
    }
}

/// Whether the facts include SMART data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Smart {
    /// smartctl does not run, so the answer comes at once.
    Skip,
    /// smartctl runs too, unless its last answer is recent. That takes at most [`smartctl::PATIENCE`].
    Read,
}

/// The facts about a path of this server, or about the address of a network disk. The LUKS containers below the path are recorded
/// in the state directory `state`. It blocks, so no reactor may call it.
pub fn here(state: &Path, path: &Path, smart: Smart) -> DiskFacts {
    let (computer, locks) = (Computer::default(), Locks::of(state));
    locks.remember(path);
    DiskFacts {
        locked: locks.awaited(path),
        container: (smart == Smart::Skip)
            .then(|| computer.container(path))
            .flatten(),
        ..of(&computer, path, smart)
    }
}

fn of(computer: &Computer<'_>, path: &Path, smart: Smart) -> DiskFacts {
    if !matches!(address(path), Ok(None)) {
        return DiskFacts::unknown(NETWORK);
    }
    let stack = match computer.stack_of(path) {
        Ok(stack) => stack,
        Err(why) => return DiskFacts::unknown(why.to_string()),
    };
    DiskFacts {
        disks: computer.physical_disks(&stack, smart),
        // The folder of a missing file may be a mount point that is not mounted. The disk that holds the folder then says nothing
        // about the file.
        encryption: match path.exists() {
            true => computer.encryption(&stack),
            false => Encryption::Unknown,
        },
        ..DiskFacts::default()
    }
}

impl Computer<'_> {
    fn physical_disks(&self, stack: &[KernelDevice], smart: Smart) -> Vec<PhysicalDisk> {
        let names: BTreeSet<&str> = stack.iter().flat_map(KernelDevice::disks).collect();
        let mut seen = BTreeSet::new();
        let mut disks: Vec<PhysicalDisk> = names
            .into_iter()
            // Count a multipath disk once: all its paths have the same WWID.
            .filter(|name| {
                self.fact(name, "device/wwid")
                    .is_none_or(|wwid| seen.insert(wwid))
            })
            .take(MAX_DISKS)
            .map(|name| PhysicalDisk {
                kernel_name: name.to_owned(),
                model: self.model(name),
                serial: self.serial(name),
                smart: None,
                no_smart: self.why_not_asked(name).map(str::to_owned),
            })
            .collect();
        let askable = disks.iter_mut().filter(|disk| disk.no_smart.is_none());
        match smart {
            Smart::Skip => askable.for_each(|disk| disk.no_smart = Some(NOT_READ.to_owned())),
            Smart::Read => smartctl::complete(self, askable.collect()),
        }
        disks
    }

    /// The model of a disk. sysfs has only the first 16 characters of a SATA disk's model.
    pub(crate) fn model(&self, name: &str) -> Option<String> {
        let model = self.fact(name, "device/model")?;
        let vendor = self
            .fact(name, "device/vendor")
            .filter(|vendor| vendor != "ATA" && !model.starts_with(vendor.as_str()));
        clean(&format!("{} {model}", vendor.unwrap_or_default()))
    }

    /// The serial number of a disk.
    pub(crate) fn serial(&self, name: &str) -> Option<String> {
        let text = self
            .fact(name, "device/serial")
            .or_else(|| self.fact(name, "serial"));
        let text = text.or_else(|| {
            // The Unit Serial Number VPD page has a header of four bytes (SPC-4).
            let page = std::fs::read(self.about(name).join("device/vpd_pg80")).ok()?;
            Some(String::from_utf8_lossy(page.get(4..)?).into_owned())
        });
        clean(&text?)
    }

    /// Why smartctl is not run on the disk `name`. `None` if it is run.
    fn why_not_asked(&self, name: &str) -> Option<&'static str> {
        let is_one_of = |kinds: &[&str]| kinds.iter().any(|kind| name.starts_with(kind));
        if is_one_of(&["vd", "xvd", "loop", "ram", "zram", "zd", "ublk", "nullb"]) {
            Some(VIRTUAL)
        } else if is_one_of(&["nbd", "rbd", "drbd"]) || self.is_on_a_fabric(name) {
            Some(NETWORK)
        } else {
            smartctl::program().is_none().then_some(OFF)
        }
    }

    /// Whether the kernel reaches a disk through iSCSI, Fibre Channel or NVMe over Fabrics.
    fn is_on_a_fabric(&self, name: &str) -> bool {
        let folder = self.about(name).canonicalize().unwrap_or_default();
        let mut parts = folder.iter().filter_map(|part| part.to_str());
        // With native multipath, `device` is the NVMe subsystem, which lists its controllers.
        let controllers = names_in(&folder.join("device"))
            .into_iter()
            .filter(|entry| entry.starts_with("nvme"));
        let mut transports = controllers
            .chain([".".to_owned()])
            .filter_map(|controller| self.fact(name, &format!("device/{controller}/transport")));
        parts.any(|part| part.starts_with("session") || part.starts_with("rport-"))
            || transports.any(|it| it != "pcie")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::tests::Sysfs;

    #[test]
    fn sysfs_gives_the_model_the_serial_number_and_the_kind_of_each_disk() {
        let sysfs = Sysfs::new();
        let sata = [
            ("device/vendor", "ATA     \n"),
            ("device/model", "Fast 1  \n"),
            ("device/vpd_pg80", "\0_\0\x05  S1\0"),
        ];
        sysfs.add("pci/ata1/block/sda", &sata);
        let sas = [
            ("device/vendor", "ACME"),
            ("device/model", "Big\x1b[2J"),
            ("device/wwid", "naa.5"),
        ];
        sysfs.add("pci/host2/block/sdb", &sas);
        sysfs.add("pci/host3/block/sdc", &sas);
        sysfs.add("platform/host4/session1/block/sdd", &[]);
        sysfs.add(
            "pci/nvme0/nvme0n1",
            &[("device/transport", "pcie"), ("device/serial", "N1")],
        );
        sysfs.add(
            "virtual/nvme-subsys1/nvme1n1",
            &[("device/nvme1/transport", "tcp")],
        );
        sysfs.add(
            "pci/virtio1/block/vda",
            &[("device/vendor", "0x1af4"), ("serial", "V1")],
        );
        let members = ["sda", "sdb", "sdc", "sdd", "nvme0n1", "nvme1n1", "vda"]
            .map(|name| format!("slaves/{name}"));
        sysfs.add(
            "virtual/block/md0",
            &members.each_ref().map(|file| (file.as_str(), "")),
        );

        let facts = of(&sysfs.computer(), &sysfs.file_on("md0"), Smart::Skip);
        let found = facts
            .disks
            .iter()
            .map(|disk| (disk.to_string(), disk.no_smart.as_deref().unwrap()));
        let expected = [
            ("nvme0n1 (serial number N1)", NOT_READ),
            ("nvme1n1", NETWORK),
            ("sda (Fast 1, serial number S1)", NOT_READ),
            ("sdb (ACME Big[2J)", NOT_READ),
            ("sdd", NETWORK),
            ("vda (serial number V1)", VIRTUAL),
        ];
        assert_eq!(
            Vec::from_iter(found),
            expected.map(|(disk, why)| (disk.to_owned(), why))
        );
    }

    #[test]
    fn a_device_without_disks_has_a_reason() {
        let why = |path: &str| {
            of(&Computer::default(), Path::new(path), Smart::Read)
                .no_disks
                .unwrap()
        };
        assert_eq!(why("iscsi://san/iqn.2001-05.com.example:a/0"), NETWORK);
        assert!(why("/proc/version").contains("(proc)"));
    }
}
