//! Checks the path of a device's file against the mounts of this process: private temporary folders and read-only mounts.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::failure::Failure;

use crate::disk::address;

/// The prefix of the folders that systemd creates for a service with `PrivateTmp=`.
const PRIVATE: &str = "systemd-private-";
/// File systems in memory.
const MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

/// One line of /proc/PID/mountinfo, proc_pid_mountinfo(5).
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    /// The folder inside the file system that appears at the mount point.
    root: String,
    /// The mount point.
    point: PathBuf,
    read_only: bool,
    file_system: String,
    /// The source of the mount. For most file systems it is a block device.
    source: PathBuf,
}

/// Refuses a file in a private /tmp or /var/tmp, which systemd creates for this service alone and deletes when the service stops.
pub fn check(path: &Path) -> Result<(), Failure> {
    if address(path)?.is_some() {
        return Ok(());
    }
    match std::fs::read_to_string("/proc/self/mountinfo") {
        Ok(mounts) if is_private(&mounts, &resolved(path), differs_from_the_computer) => {
            let message = format!(
                "{} is in a folder that only this service sees, and that systemd deletes when the service stops (PrivateTmp=)",
                path.display()
            );
            let advice = "put it somewhere else, such as /srv/ringfence; or install the current unit, which has no PrivateTmp=, and \
                 restart the service";
            Err(Failure::refused(message).advise(advice))
        }
        _ => Ok(()),
    }
}

/// Returns a failure with advice if `path` is on a mount that is read-only for this process.
pub fn read_only(path: &Path) -> Option<Failure> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let path = resolved(path);
    let mount = mount_of(&mounts, &path).filter(|mount| mount.read_only)?;
    let point = mount.point.display();
    // If the mount is writable for process 1, it is the service's unit that makes it read-only.
    let computer = std::fs::read_to_string("/proc/1/mountinfo").ok();
    let computer = computer
        .as_deref()
        .and_then(|mounts| mount_of(mounts, &path));
    let failure = Failure::refused(format!("{point} is mounted read-only for the daemon"));
    Some(match computer {
        Some(computer) if !computer.read_only => failure.advise(format!(
            "its systemd unit sets that (ProtectSystem=, ProtectHome=): choose another folder, or allow this one with 'systemctl edit \
             ringfence': [Service] ReadWritePaths={point}; then restart the daemon"
        )),
        _ => failure.advise(format!(
            "choose another folder, or mount it for writing: mount -o remount,rw {point}"
        )),
    })
}

/// The type and the source of the file system that holds `path`.
pub(crate) fn file_system_of(path: &Path) -> Option<(String, PathBuf)> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    mount_of(&mounts, &resolved(path)).map(|mount| (mount.file_system, mount.source))
}

/// Resolves the symbolic links in the part of `path` that exists.
fn resolved(path: &Path) -> PathBuf {
    let existing = path.ancestors().find_map(|folder| {
        let real = folder.canonicalize().ok()?;
        Some(match path.strip_prefix(folder) {
            Ok(rest) if !rest.as_os_str().is_empty() => real.join(rest),
            _ => real,
        })
    });
    existing.unwrap_or_else(|| path.to_owned())
}

/// Whether process 1 sees a different directory at `folder` than this process does.
fn differs_from_the_computer(folder: &Path) -> bool {
    let Ok(below) = folder.strip_prefix("/") else {
        return false;
    };
    let identity = |path: &Path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    match (
        identity(folder),
        identity(&Path::new("/proc/1/root").join(below)),
    ) {
        (Some(ours), Some(theirs)) => ours != theirs,
        _ => false,
    }
}

fn is_private(mounts: &str, path: &Path, differs: impl Fn(&Path) -> bool) -> bool {
    let Some(mount) = mount_of(mounts, path) else {
        return false;
    };
    let bound = mount.root.split('/').any(|part| part.starts_with(PRIVATE));
    // With `PrivateTmp=disconnected`, the service gets its own in-memory file system.
    let temporary = ["/tmp", "/var/tmp"].map(Path::new);
    let disconnected = temporary.contains(&mount.point.as_path())
        && MEMORY.contains(&mount.file_system.as_str())
        && differs(&mount.point);
    bound || disconnected
}

/// The mount that holds `path`, which must have no symbolic links. The longest matching mount point wins, and among equal ones
/// the last, which hides the others.
fn mount_of(mounts: &str, path: &Path) -> Option<Mount> {
    let over = mounts.lines().filter_map(parse);
    over.filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.components().count())
}

fn parse(line: &str) -> Option<Mount> {
    let (mount, system) = line.split_once(" - ")?;
    let mut fields = mount.split(' ').skip(3);
    let (root, point, options) = (fields.next()?, fields.next()?, fields.next()?);
    let mut system = system.split(' ');
    let (file_system, source) = (system.next()?, system.next().unwrap_or_default());
    let of_all = system.next().unwrap_or_default();
    let says = |options: &str| options.split(',').any(|option| option == "ro");
    Some(Mount {
        root: unescaped(root),
        point: PathBuf::from(unescaped(point)),
        read_only: says(options) || says(of_all),
        file_system: file_system.to_owned(),
        source: PathBuf::from(unescaped(source)),
    })
}

/// Decodes a field of mountinfo, in which spaces, tabs, newlines and backslashes are written as `\` and three octal digits.
fn unescaped(field: &str) -> String {
    [
        (r"\040", " "),
        (r"\011", "\t"),
        (r"\012", "\n"),
        (r"\134", "\\"),
    ]
    .iter()
    .fold(field.to_owned(), |text, (from, to)| text.replace(from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPUTER: &str = "\
22 1 254:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw
30 22 0:25 / /tmp rw,nosuid shared:5 - tmpfs tmpfs rw
31 22 254:2 / /home/my\\040disks rw shared:6 - xfs /dev/vdb ro
32 22 254:3 / /srv ro shared:7 - xfs /dev/vdc rw
";
    const SERVICE: &str = "\
500 499 254:1 / / rw,relatime master:1 - ext4 /dev/vda1 rw
530 500 0:25 / /tmp rw,nosuid master:5 - tmpfs tmpfs rw
540 530 0:25 /systemd-private-3f1c-ringfence.service-Ab12/tmp /tmp rw,nosuid master:5 - tmpfs tmpfs rw
541 500 254:1 /var/tmp/systemd-private-3f1c-ringfence.service-Cd34/tmp /var/tmp rw master:1 - ext4 /dev/vda1 rw
";

    #[test]
    fn a_private_tmp_is_known_whatever_it_is_made_of() {
        let private = |mounts: &str, path: &str, differs: bool| {
            is_private(mounts, Path::new(path), |_| differs)
        };
        for path in ["/tmp/disk", "/var/tmp/a/disk"] {
            assert!(private(SERVICE, path, false), "{path}");
            assert!(!private(COMPUTER, path, false), "{path}");
        }
        assert!(!private(SERVICE, "/var/lib/disk", true));
        assert!(!private(SERVICE, "/tmpfiles/disk", true));
        // `PrivateTmp=disconnected`: the mount has no `systemd-private-` name, but process 1 does not see it.
        assert!(private(COMPUTER, "/tmp/disk", true));
        assert!(!private(COMPUTER, "/srv/disk", true));
    }

    #[test]
    fn mounts_that_cannot_be_written_are_found_by_either_option() {
        let read_only = |path: &str| {
            let mount = mount_of(COMPUTER, Path::new(path)).unwrap();
            (mount.point.display().to_string(), mount.read_only)
        };
        assert_eq!(
            read_only("/home/my disks/a"),
            ("/home/my disks".into(), true)
        );
        assert_eq!(read_only("/srv/a/b"), ("/srv".into(), true));
        assert_eq!(read_only("/home/a"), ("/".into(), false));
    }
}
