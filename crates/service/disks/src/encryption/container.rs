//! Recognizing a LUKS container: the disk below a dm-crypt mapping, which must not become a device itself.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use api::failure::{Code, Failure};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use volume_manager::label::{self, LABEL_AREA_BYTES};

use crate::available::Computer;
use crate::disk::threads;
use crate::stack::names_in;

/// How long the headers may take to be read.
const PATIENCE: Duration = Duration::from_secs(3);
/// Where LUKS2 may have its secondary header, in KiB (LUKS2 On-Disk Format Specification, table 1).
const SECONDARY_KIB: [u64; 9] = [16, 32, 64, 128, 256, 512, 1024, 2048, 4096];
/// The byte ranges of two fields of a LUKS header. LUKS1 and LUKS2 have the UUID at the same place. Only LUKS2 has the field with
/// the header's own offset.
const UUID: std::ops::Range<usize> = 168..204;
const OWN_OFFSET: std::ops::Range<usize> = 256..264;

/// A LUKS container: a disk or file with encrypted data, which is used through a dm-crypt mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// The name of its mapping, if it is open or `/etc/crypttab` lists it.
    pub mapping: Option<String>,
    /// Whether it is unlocked.
    pub is_open: bool,
    /// The disk has not answered in time, so it is not known whether it is a container.
    pub is_silent: bool,
}

impl Container {
    /// Why the container at `path` cannot become a device, or `None` if it can. `force` overrides the refusal only for a
    /// container that is neither open nor listed in `/etc/crypttab`.
    pub fn refusal(&self, path: &str, force: bool) -> Option<Failure> {
        if self.is_silent && self.mapping.is_none() {
            // Without `force`, no refusal is needed here: the pool later refuses a disk that has any content, such as a LUKS
            // header. With `force`, the pool would erase the disk, so refuse it now.
            let failure = Failure::refused(format!(
                "{path} is slow to answer, and may be a LUKS container"
            ));
            return force.then(|| {
                failure
                    .with_code(Code::TryAgain)
                    .advise("try again when the disk has spun up")
            });
        }
        let advice = match (&self.mapping, self.is_open) {
            (Some(name), true) => format!("add its mapping /dev/mapper/{name} instead"),
            (Some(name), false) => format!(
                "unlock it ('{}'), and add its mapping /dev/mapper/{name} instead; if nobody needs it, remove \
                 it from /etc/crypttab first",
                advice::other_program!("cryptsetup open DISK {}", name)
            ),
            (None, _) if force => return None,
            (None, _) => "unlock it ('cryptsetup open DISK NAME'), and add its mapping /dev/mapper/NAME instead; if nobody needs it, \
                          --force erases it, and the device is then not encrypted"
                .to_owned(),
        };
        Some(Failure::refused(format!("{path} is a LUKS container")).advise(advice))
    }
}

impl Computer<'_> {
    /// Checks whether `path` is a LUKS container, and describes it if so. If the disk does not answer within `PATIENCE`, returns
    /// a container with `is_silent` set.
    pub fn container(&self, path: &Path) -> Option<Container> {
        self.container_with(
            path,
            &std::fs::read_to_string("/etc/crypttab").unwrap_or_default(),
        )
    }

    fn container_with(&self, path: &Path, crypttab: &str) -> Option<Container> {
        let node = path.canonicalize().ok()?;
        if let Some(mapping) = self.mapping_on(&node) {
            return Some(Container {
                mapping: Some(mapping),
                is_open: true,
                is_silent: false,
            });
        }
        let ((sender, receiver), owned) = (mpsc::channel(), node.clone());
        // Sending fails if the caller has stopped waiting.
        let started = threads::start(path, move || drop(sender.send(luks_uuid(&owned))));
        let answer = started
            .ok()
            .and_then(|()| receiver.recv_timeout(PATIENCE).ok());
        let (is_silent, uuid) = (answer.is_none(), answer.flatten());
        // A container with a detached header can be recognized only by its entry in `/etc/crypttab`.
        let listed = host::mounts::table(crypttab).find_map(|fields| {
            let (name, source) = (fields.first()?, fields.get(1)?);
            let has_uuid = uuid
                .as_deref()
                .is_some_and(|uuid| source.strip_prefix("UUID=") == Some(uuid));
            let is_this = has_uuid
                || self
                    .source_path(source)
                    .canonicalize()
                    .is_ok_and(|it| it == node);
            is_this.then(|| (*name).to_owned())
        });
        (is_silent || uuid.is_some() || listed.is_some()).then_some(Container {
            is_silent,
            mapping: listed,
            is_open: false,
        })
    }

    /// The name of the mapping that cryptsetup has opened on `node`.
    fn mapping_on(&self, node: &Path) -> Option<String> {
        let name = node.strip_prefix(self.dev).ok()?.to_str()?;
        let holders = names_in(&self.about(name).join("holders"));
        let is_crypt =
            |uuid: String| uuid.starts_with("CRYPT-LUKS") || uuid.starts_with("CRYPT-PLAIN-");
        let holder = holders
            .iter()
            .find(|holder| self.fact(holder, "dm/uuid").is_some_and(is_crypt))?;
        self.fact(holder, "dm/name")
    }

    /// The path of a source of `/etc/crypttab`, such as `PARTUUID=...`.
    fn source_path(&self, source: &str) -> PathBuf {
        match source.split_once('=').filter(|_| !source.starts_with('/')) {
            Some((tag, value)) => self
                .dev
                .join(format!("disk/by-{}/{value}", tag.to_lowercase())),
            None => source.into(),
        }
    }
}

/// Reads the UUID from a LUKS header of the disk or file. Returns `None` for a device of a pool, even if a secondary LUKS header
/// is left from earlier use.
fn luks_uuid(path: &Path) -> Option<String> {
    // The flags of open(2) never use the top bit, so they fit into an `i32`.
    let flags = OFlags::NONBLOCK.bits() as i32;
    let kind = std::fs::metadata(path).ok()?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return None;
    }
    let disk = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .ok()?;
    let read = |offset_bytes: u64, length_bytes: usize| {
        let mut bytes = vec![0; length_bytes];
        disk.read_exact_at(&mut bytes, offset_bytes)
            .ok()
            .map(|()| bytes)
    };
    let primary = read(0, OWN_OFFSET.end).filter(|header| header.starts_with(b"LUKS\xba\xbe"));
    let header = primary.or_else(|| {
        if read(0, LABEL_AREA_BYTES as usize).is_some_and(|area| label::verdict(&area).is_ok()) {
            return None;
        }
        SECONDARY_KIB.into_iter().find_map(|kib| {
            let is_header = |it: &Vec<u8>| {
                it.starts_with(b"SKUL\xba\xbe") && it[OWN_OFFSET] == (kib << 10).to_be_bytes()
            };
            read(kib << 10, OWN_OFFSET.end).filter(is_header)
        })
    })?;
    Some(String::from_utf8_lossy(&header[UUID]).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use tools::process::{command, run};

    use super::*;

    const ID: &str = "0a1b2c3d-0000-4000-8000-123456789abc";

    fn locked(mapping: Option<&str>) -> Option<Container> {
        Some(Container {
            mapping: mapping.map(str::to_owned),
            ..Container::default()
        })
    }

    #[test]
    #[ignore = "needs cryptsetup"]
    fn what_cryptsetup_formats_is_a_container_even_without_its_primary_header() {
        let (folder, computer) = (tempfile::tempdir().unwrap(), Computer::default());
        let (path, key) = (folder.path().join("disk"), folder.path().join("key"));
        std::fs::write(&key, "passphrase").unwrap();
        let sizes = [16, 512, 1024, 4096].map(|kib| {
            format!("--type=luks2 --luks2-keyslots-size=1m --luks2-metadata-size={kib}k")
        });
        for options in sizes.iter().map(String::as_str).chain(["--type=luks1"]) {
            let disk = File::create(&path).unwrap();
            disk.set_len(32 << 20).unwrap();
            assert_eq!(computer.container_with(&path, ""), None);
            let format = [
                "luksFormat",
                "--batch-mode",
                "--pbkdf=pbkdf2",
                "--pbkdf-force-iterations=1000",
                "--uuid",
                ID,
            ];
            run(command("/usr/sbin/cryptsetup", format)
                .args(options.split(' '))
                .arg(&path)
                .arg(&key))
            .unwrap();
            assert_eq!(
                computer.container_with(&path, ""),
                locked(None),
                "{options}"
            );
            if options.contains("luks2") {
                disk.write_all_at(&[0; 16 << 10], 0).unwrap();
            }
            let crypttab =
                format!("# old UUID={ID}\nother UUID=1 none\n\na1 UUID={ID} none luks\n");
            assert_eq!(
                computer.container_with(&path, &crypttab),
                locked(Some("a1")),
                "{options}"
            );
        }
    }

    #[test]
    fn a_disk_without_a_header_is_known_by_its_entry_or_its_mapping() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let (sys, dev) = (root.join("sys"), root.join("dev"));
        let computer = Computer {
            sys: &sys,
            dev: &dev,
        };
        let write = |path: PathBuf, text: &str| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let disk = dev.join("sdb");
        write(disk.clone(), "");
        std::fs::create_dir_all(dev.join("disk/by-partlabel")).unwrap();
        std::os::unix::fs::symlink(&disk, dev.join("disk/by-partlabel/data")).unwrap();
        assert_eq!(
            computer.container_with(&disk, "a1 PARTLABEL=data none header=/boot/a1"),
            locked(Some("a1"))
        );

        write(computer.about("sdb").join("holders/dm-0"), "");
        write(computer.about("dm-0").join("dm/name"), "b1\n");
        write(computer.about("dm-0").join("dm/uuid"), "LVM-1\n");
        assert_eq!(computer.container_with(&disk, ""), None);
        write(computer.about("dm-0").join("dm/uuid"), "CRYPT-PLAIN-b1\n");
        let refusal = computer
            .container_with(&disk, "")
            .unwrap()
            .refusal("/dev/sdb", true)
            .unwrap();
        assert_eq!(
            refusal.advice.unwrap(),
            "add its mapping /dev/mapper/b1 instead"
        );
    }

    #[test]
    fn force_does_not_erase_a_disk_that_has_not_answered() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        // Use up all threads for this path, as if earlier calls hung on the disk.
        let _releases = [(); threads::MOST_THREADS].map(|()| {
            let (release, released) = mpsc::channel::<()>();
            threads::start(disk.path(), move || assert!(released.recv().is_err())).unwrap();
            release
        });
        let container = Computer::default().container_with(disk.path(), "").unwrap();
        assert_eq!(
            container.refusal("/dev/sdb", true).unwrap().code,
            Code::TryAgain
        );
    }

    #[test]
    fn force_erases_only_a_container_that_its_server_does_not_know() {
        let is_refused = |mapping, force| {
            locked(mapping)
                .unwrap()
                .refusal("/dev/sdb", force)
                .is_some()
        };
        assert!(is_refused(None, false) && is_refused(Some("a1"), true) && !is_refused(None, true));
    }
}
