//! Whether dm-crypt encrypts what is written to a path.
//!
//! The name and the UUID of a mapping prove nothing: cryptsetup gives the same kind to a mapping with the null cipher, and to one
//! that is only partly encrypted yet. Only the mapping's table shows whether data is encrypted. `dmsetup` prints it without the
//! key, so no key enters this process.

pub mod container;
pub mod locks;

use std::path::Path;
use std::time::Duration;

use api::model::Encryption;

use crate::available::Computer;
use crate::stack::KernelDevice;

/// How long `dmsetup` may take.
const PATIENCE: Duration = Duration::from_secs(4);

/// Returns the table of the device-mapper device that has the given kernel name.
type Tables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Computer<'_> {
    /// Whether dm-crypt encrypts all data that is written to the block devices in `stack`.
    pub(crate) fn encryption(&self, stack: &[KernelDevice]) -> Encryption {
        worst(
            stack
                .iter()
                .map(|device| self.encryption_of(device, &|name| self.table(name))),
        )
    }

    fn table(&self, name: &str) -> Option<String> {
        let number = self.fact(name, "dev")?;
        let (major, minor) = number.split_once(':')?;
        let arguments = ["table", "--major", major, "--minor", minor];
        match host::program::run_with(
            Path::new("dmsetup"),
            &arguments,
            &[],
            String::new(),
            PATIENCE,
        ) {
            Ok(Some(ended)) if ended.status.success() => return Some(ended.output),
            Ok(Some(ended)) => tracing::debug!(name, reason = ended.reason(), "dmsetup has failed"),
            Ok(None) => tracing::debug!(name, "dmsetup has not finished"),
            Err(error) => tracing::debug!(name, %error, "dmsetup cannot be run"),
        }
        None
    }

    fn encryption_of(&self, device: &KernelDevice, tables: Tables<'_>) -> Encryption {
        let of = |lower: &KernelDevice| self.encryption_of(lower, tables);
        // These devices send their data to other computers, whose encryption cannot be seen from here.
        if ["nbd", "rbd", "drbd"]
            .iter()
            .any(|kind| device.name.starts_with(kind))
        {
            return Encryption::Unknown;
        }
        if device.below.is_empty() {
            return match device.name.starts_with("loop") {
                true => Encryption::Unknown,
                false => Encryption::Plain,
            };
        }
        let below = worst(device.below.iter().map(of));
        // The mappings of LVM, multipath and kpartx have these UUID prefixes, and never encrypt.
        let is_other_kind = |uuid: &str| {
            ["LVM-", "mpath-", "part"]
                .iter()
                .any(|kind| uuid.starts_with(kind))
        };
        if below == Encryption::Encrypted
            || !device.name.starts_with("dm-")
            || device.dm_uuid.as_deref().is_some_and(is_other_kind)
        {
            return below;
        }
        let Some(table) = tables(&device.name) else {
            return Encryption::Unknown;
        };
        worst(table.lines().map(|line| {
            // A line of a device-mapper table is `START LENGTH TARGET ARGUMENTS...`. Devices in the arguments are written as
            // `MAJOR:MINOR`.
            match Vec::from_iter(line.split_whitespace()).as_slice() {
                [_, _, "crypt", cipher, ..] if !cipher.contains("cipher_null") => {
                    Encryption::Encrypted
                }
                fields => {
                    let is_used = |lower: &&KernelDevice| {
                        self.fact(&lower.name, "dev")
                            .is_some_and(|it| fields.contains(&it.as_str()))
                    };
                    worst(device.below.iter().filter(is_used).map(of))
                }
            }
        }))
    }
}

/// The encryption of a device that consists of `parts`: that of its least protected part.
fn worst(parts: impl Iterator<Item = Encryption>) -> Encryption {
    let rank = |part: &Encryption| match part {
        Encryption::Encrypted => 0,
        Encryption::Unknown => 1,
        Encryption::Plain => 2,
    };
    parts.max_by_key(rank).unwrap_or(Encryption::Unknown)
}

#[cfg(test)]
mod tests {
    use Encryption::{Encrypted, Plain, Unknown};

    use super::*;
    use crate::stack::tests::Sysfs;

    pub(super) fn on(name: &str, dm_uuid: &str, below: &[&KernelDevice]) -> KernelDevice {
        KernelDevice {
            name: name.to_owned(),
            dm_uuid: (!dm_uuid.is_empty()).then(|| dm_uuid.to_owned()),
            below: below.iter().copied().cloned().collect(),
        }
    }

    #[test]
    fn a_device_is_encrypted_if_every_way_to_a_disk_passes_a_cipher() {
        let sysfs = Sysfs::new();
        sysfs.add("pci/block/sda", &[("dev", "8:0\n")]);
        sysfs.add("virtual/block/dm-0", &[("dev", "253:0\n")]);
        let crypt = |cipher: &str| {
            format!(
                "0 2048 crypt {cipher} :64:logon:cryptsetup:1-d0 0 8:0 32768 1 allow_discards\n"
            )
        };
        let aes = crypt("aes-xts-plain64");
        // `judge` returns the encryption of `device`. `dm-0` always has an AES device-mapper table, and other mappings have
        // `table`.
        let judge = |device: &KernelDevice, table: Option<&str>| {
            let tables = |name: &str| {
                if name == "dm-0" {
                    Some(aes.clone())
                } else {
                    table.map(str::to_owned)
                }
            };
            sysfs.computer().encryption_of(device, &tables)
        };
        let disk = on("sda", "", &[]);
        let luks = on("dm-0", "CRYPT-LUKS2-1-a", &[&disk]);
        for (device, expected) in [
            (disk.clone(), Plain),
            (luks.clone(), Encrypted),
            (on("dm-1", "LVM-1", &[&luks]), Encrypted),
            (on("dm-1", "LVM-1", &[&luks, &disk]), Plain),
            (on("dm-1", "part1-CRYPT-LUKS2-1-a", &[&luks]), Encrypted),
            (
                on("md0p1", "", &[&on("md0", "", &[&luks, &luks])]),
                Encrypted,
            ),
            (on("md0", "", &[&luks, &disk]), Plain),
            (on("loop0", "", &[&luks]), Encrypted),
            (on("loop0", "", &[]), Unknown),
            (on("drbd0", "", &[&luks]), Unknown),
            (on("md0", "", &[&luks, &on("rbd0", "", &[])]), Unknown),
        ] {
            assert_eq!(judge(&device, None), expected, "{device:?}");
        }

        let mapping = on("dm-1", "CRYPT-LUKS2-2-b", &[&disk]);
        for (table, expected) in [
            (crypt("capi:xts(aes)-plain64"), Encrypted),
            (crypt("aes-cbc-null"), Encrypted),
            (crypt("cipher_null-ecb"), Plain),
            (crypt("capi:ecb(cipher_null)"), Plain),
            (
                "0 2048 integrity 8:0 0 4 J 1 internal_hash:crc32c\n".to_owned(),
                Plain,
            ),
            // The device is being encrypted in place, so a part of it is still plain.
            (format!("{aes}2048 2048 linear 8:0 34816\n"), Plain),
            (String::new(), Unknown),
        ] {
            assert_eq!(judge(&mapping, Some(&table)), expected, "{table}");
        }
        assert_eq!(judge(&mapping, None), Unknown, "without dmsetup");
        // The device's key is being changed, and a part of the device lies on another encrypted mapping.
        let table = format!("{aes}2048 2048 linear 253:0 0\n");
        assert_eq!(
            judge(&on("dm-1", "CRYPT-SUBDEV-2", &[&disk, &luks]), Some(&table)),
            Encrypted
        );
    }
}
