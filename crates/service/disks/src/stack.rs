//! Follows a file or a block device down to its disks, through sysfs.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::{fmt, io};

use crate::available::Computer;
use crate::place;

/// The most layers that are followed. Real stacks have a few.
const MAX_DEPTH: usize = 16;

/// A block device of the kernel, with everything that it lies on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelDevice {
    /// The kernel's name, such as `sda1` or `dm-0`.
    pub name: String,
    /// The UUID of a device-mapper device. It begins with its kind, such as `CRYPT-LUKS2-`, `LVM-` or `mpath-`.
    pub dm_uuid: Option<String>,
    /// The disk of a partition, the members of a device-mapper or md device, or the devices below the file of a loop device. It
    /// is empty for a disk, and for a loop device whose file cannot be followed.
    pub below: Vec<KernelDevice>,
}

impl KernelDevice {
    /// The kernel names of the disks at the bottom of this stack. A disk that is reached through several devices appears once for
    /// each.
    pub fn disks(&self) -> Vec<&str> {
        match self.below.is_empty() {
            true => vec![self.name.as_str()],
            false => self.below.iter().flat_map(Self::disks).collect(),
        }
    }
}

/// Why the block devices below a path are not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoStack {
    /// The file is on a file system of this type, which shows no block device. Examples are `tmpfs`, `nfs4` and `zfs`.
    FileSystem(String),
    /// The path or sysfs cannot be read, for this reason.
    Unreadable(String),
}

impl fmt::Display for NoStack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FileSystem(kind) => write!(
                f,
                "its file system ({kind}) does not show which disks it uses"
            ),
            Self::Unreadable(why) => write!(f, "its disks cannot be found: {why}"),
        }
    }
}

fn unreadable(path: &Path, error: &io::Error) -> NoStack {
    NoStack::Unreadable(format!("{}: {error}", path.display()))
}

/// The sorted names in a folder. A missing folder has none.
pub(crate) fn names_in(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort();
    names
}

fn last_name(path: &Path) -> Option<String> {
    Some(path.file_name()?.to_str()?.to_owned())
}

impl Computer<'_> {
    /// Returns the block device at `path` with the devices below it. For a file, returns the devices of the file system that
    /// holds it. For a file that does not exist yet, its folder is examined. This blocks while that file system hangs.
    ///
    /// # Errors
    /// [`NoStack`].
    pub fn stack_of(&self, path: &Path) -> Result<Vec<KernelDevice>, NoStack> {
        let is_new_file = !path.starts_with(self.dev) && matches!(path.try_exists(), Ok(false));
        let existing = path.parent().filter(|_| is_new_file).unwrap_or(path);
        self.stack_at(existing, 0)
    }

    fn stack_at(&self, path: &Path, depth: usize) -> Result<Vec<KernelDevice>, NoStack> {
        let names = self.names_at(path)?.into_iter();
        names.map(|name| self.follow(name, depth)).collect()
    }

    fn names_at(&self, path: &Path) -> Result<Vec<String>, NoStack> {
        let metadata = std::fs::metadata(path).map_err(|error| unreadable(path, &error))?;
        let number = match metadata.file_type().is_block_device() {
            true => metadata.rdev(),
            false => metadata.dev(),
        };
        let error = match self.name_with(number) {
            Ok(name) => return Ok(vec![name]),
            Err(error) => error,
        };
        // File systems without one device of their own have the major number 0.
        let mount = place::file_system_of(path).filter(|_| rustix::fs::major(number) == 0);
        let (kind, source) = mount.ok_or(error)?;
        let members = match kind.as_str() {
            "btrfs" => std::fs::metadata(source)
                .ok()
                .and_then(|source| self.name_with(source.rdev()).ok())
                .and_then(|member| self.btrfs_with(&member)),
            _ => None,
        };
        members.ok_or(NoStack::FileSystem(kind))
    }

    /// The name of the block device with this number.
    fn name_with(&self, number: u64) -> Result<String, NoStack> {
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let link = self.sys.join(format!("dev/block/{major}:{minor}"));
        let folder = link
            .canonicalize()
            .map_err(|error| unreadable(&link, &error))?;
        last_name(&folder).ok_or_else(|| unreadable(&link, &io::ErrorKind::InvalidData.into()))
    }

    /// All devices of the btrfs file system that has `member`.
    fn btrfs_with(&self, member: &str) -> Option<Vec<String>> {
        let folder = self.sys.join("fs/btrfs");
        names_in(&folder)
            .into_iter()
            .map(|uuid| names_in(&folder.join(uuid).join("devices")))
            .find(|members| members.iter().any(|name| name == member))
    }

    fn follow(&self, name: String, depth: usize) -> Result<KernelDevice, NoStack> {
        if depth >= MAX_DEPTH {
            return Err(NoStack::Unreadable(format!(
                "{name} lies below more than {MAX_DEPTH} layers"
            )));
        }
        let about = self.about(&name);
        let folder = about
            .canonicalize()
            .map_err(|error| unreadable(&about, &error))?;
        let below = match self.fact(&name, "loop/backing_file") {
            Some(file) => self
                .stack_at(Path::new(&file), depth + 1)
                .unwrap_or_default(),
            None => {
                let names = match folder.join("partition").exists() {
                    true => Vec::from_iter(folder.parent().and_then(last_name)),
                    false => names_in(&folder.join("slaves")),
                };
                let below = names.into_iter().map(|name| self.follow(name, depth + 1));
                below.collect::<Result<_, _>>()?
            }
        };
        Ok(KernelDevice {
            dm_uuid: self.fact(&name, "dm/uuid"),
            name,
            below,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    /// A sysfs made of files.
    pub(crate) struct Sysfs {
        root: tempfile::TempDir,
        sys: PathBuf,
    }

    impl Sysfs {
        pub(crate) fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let sys = root.path().join("sys");
            for folder in ["class/block", "dev/block"] {
                std::fs::create_dir_all(sys.join(folder)).unwrap();
            }
            Self { root, sys }
        }

        pub(crate) fn computer(&self) -> Computer<'_> {
            Computer {
                sys: &self.sys,
                dev: Path::new("/dev"),
            }
        }

        /// Adds a block device in `folder` below `/sys/devices`, with these files.
        pub(crate) fn add(&self, folder: &str, files: &[(&str, &str)]) {
            let folder = self.sys.join("devices").join(folder);
            std::fs::create_dir_all(&folder).unwrap();
            for (file, text) in files {
                let file = folder.join(file);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, text).unwrap();
            }
            symlink(&folder, self.computer().about(&last_name(&folder).unwrap())).unwrap();
        }

        /// A file whose file system is on the device `name`.
        pub(crate) fn file_on(&self, name: &str) -> PathBuf {
            let file = self.root.path().join("disk.img");
            std::fs::write(&file, "").unwrap();
            let number = std::fs::metadata(&file).unwrap().dev();
            let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
            let link = self.sys.join(format!("dev/block/{major}:{minor}"));
            symlink(self.computer().about(name), link).unwrap();
            file
        }
    }

    #[test]
    fn a_file_is_followed_through_lvm_dm_crypt_md_and_partitions() {
        let sysfs = Sysfs::new();
        sysfs.add("pci/block/sda", &[]);
        sysfs.add("pci/block/sda/sda2", &[("partition", "2")]);
        sysfs.add("pci/nvme/nvme0n1", &[]);
        sysfs.add(
            "virtual/block/md0",
            &[("slaves/sda2", ""), ("slaves/nvme0n1", "")],
        );
        sysfs.add(
            "virtual/block/dm-0",
            &[("slaves/md0", ""), ("dm/uuid", "CRYPT-LUKS2-1\n")],
        );
        sysfs.add(
            "virtual/block/dm-1",
            &[("slaves/dm-0", ""), ("dm/uuid", "LVM-2\n")],
        );
        let file = sysfs.file_on("dm-1");
        let stack = sysfs.computer().stack_of(&file).unwrap();
        assert_eq!((stack.len(), stack[0].name.as_str()), (1, "dm-1"));
        assert_eq!(stack[0].below[0].dm_uuid.as_deref(), Some("CRYPT-LUKS2-1"));
        assert_eq!(stack[0].disks(), ["nvme0n1", "sda"]);
        assert_eq!(
            sysfs.computer().stack_of(&file.with_file_name("new.img")),
            Ok(stack)
        );
    }

    #[test]
    fn what_cannot_be_followed_has_a_reason() {
        let sysfs = Sysfs::new();
        let stack = |path: &str| sysfs.computer().stack_of(Path::new(path));
        assert_eq!(
            stack("/proc/version"),
            Err(NoStack::FileSystem("proc".into()))
        );
        // A disk that is absent is not a new file in /dev.
        assert!(matches!(
            stack("/dev/no-such-disk"),
            Err(NoStack::Unreadable(_))
        ));
        sysfs.add("virtual/block/dm-0", &[("slaves/dm-0", "")]);
        let circle = sysfs.computer().stack_of(&sysfs.file_on("dm-0"));
        assert!(
            circle
                .unwrap_err()
                .to_string()
                .contains("more than 16 layers")
        );
    }

    #[test]
    fn a_loop_device_is_followed_to_the_disk_of_its_file() {
        let sysfs = Sysfs::new();
        sysfs.add("pci/block/sda", &[]);
        let file = sysfs.file_on("sda");
        sysfs.add(
            "virtual/block/loop0",
            &[("loop/backing_file", file.to_str().unwrap())],
        );
        sysfs.add(
            "virtual/block/loop1",
            &[("loop/backing_file", "/gone (deleted)")],
        );
        let follow = |name: &str| sysfs.computer().follow(name.into(), 0).unwrap();
        assert_eq!(follow("loop0").disks(), ["sda"]);
        assert_eq!(follow("loop1").disks(), ["loop1"]);
    }

    #[test]
    fn btrfs_has_all_its_devices() {
        let sysfs = Sysfs::new();
        for device in [
            "a/devices/sda",
            "b/devices/sdb",
            "b/devices/sdc1",
            "features/raid56",
        ] {
            std::fs::create_dir_all(sysfs.sys.join("fs/btrfs").join(device)).unwrap();
        }
        assert_eq!(
            sysfs.computer().btrfs_with("sdc1").unwrap(),
            ["sdb", "sdc1"]
        );
        assert_eq!(sysfs.computer().btrfs_with("sdd"), None);
    }
}
