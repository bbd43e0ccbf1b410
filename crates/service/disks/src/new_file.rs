//! Making the file of a new device.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use api::failure::{Code, Failure};
use api::size::HumanSize;
use rustix::fs::{FallocateFlags, IFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};

use super::place;

/// `BTRFS_SUPER_MAGIC`, statfs(2).
const BTRFS: i64 = 0x9123_683e;

/// When the file system allocates the space of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// As the file is written.
    Sparse,
    /// When the file is created.
    Taken,
}

/// Creates a file of `size_bytes` that reads as zeroes. The file and its directory entry are durable on return. After an error,
/// the new file is removed.
pub fn create(path: &Path, size_bytes: u64, space: Space) -> Result<(), Failure> {
    place::check(path)?;
    let made = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .and_then(|file| {
            fill(&file, size_bytes, space)
                .and_then(|()| sync_parent(path))
                .inspect_err(|_| {
                    // The file is new and holds no data. If it cannot be removed, the error below still names its path.
                    let _ = std::fs::remove_file(path);
                })
        });
    made.map_err(|error| explain(path, size_bytes, &error))
}

fn fill(file: &File, size_bytes: u64, space: Space) -> io::Result<()> {
    overwrite_in_place(file)?;
    file.set_len(size_bytes)?;
    if space == Space::Taken {
        fallocate(file, FallocateFlags::empty(), 0, size_bytes)?;
    }
    file.sync_all()
}

/// Turns off copy-on-write for the file on btrfs, which is possible only while the file is empty. With copy-on-write each
/// overwrite needs new space, so a fence could not write its keys once guests have filled the file system.
fn overwrite_in_place(file: &File) -> io::Result<()> {
    if fstatfs(file)?.f_type as i64 != BTRFS {
        return Ok(());
    }
    let flags = ioctl_getflags(file)?;
    Ok(ioctl_setflags(file, flags | IFlags::NOCOW)?)
}

fn explain(path: &Path, size_bytes: u64, error: &io::Error) -> Failure {
    let shown = path.display();
    match error.kind() {
        ErrorKind::AlreadyExists => Failure::exists(format!("{shown} already exists"))
            .advise("omit --size to use the existing file, or name a file that does not exist"),
        ErrorKind::NotFound => {
            let failure = Failure::refused(format!("the directory of {shown} is missing"));
            match path.parent() {
                // An older command-line client mistakes `SERVER:/path` for a relative path. The path then contains a folder that
                // does not exist, and whose name has a colon.
                Some(folder) if lacks_directory_with_colon(folder) => failure.advise(
                    "for a path on another server, write SERVER:/path; an older command line needs --head SERVER and the absolute path",
                ),
                Some(folder) => {
                    failure.advise(format!("make it with: {}", advice::other_program!("mkdir -p {}", folder.display())))
                }
                None => failure,
            }
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            Failure::refused(format!(
                "there is no room for {} at {shown}",
                HumanSize(size_bytes)
            ))
            .with_code(Code::NoSpace)
            .advise("choose a smaller --size, or another file system ('df -h' shows them)")
        }
        ErrorKind::Unsupported => Failure::refused(format!(
            "the file system of {shown} cannot preallocate space"
        ))
        .advise("omit --preallocate and monitor the free space, or use another file system"),
        _ => {
            let failure = place::read_only(path).filter(|_| {
                matches!(
                    error.kind(),
                    ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied
                )
            });
            failure.unwrap_or_else(|| Failure::failed(format!("{shown} cannot be made: {error}")))
        }
    }
}

fn lacks_directory_with_colon(folder: &Path) -> bool {
    let missing = folder.ancestors().take_while(|it| !it.exists());
    missing
        .filter_map(Path::file_name)
        .any(|name| name.as_encoded_bytes().contains(&b':'))
}

/// Makes the name of a new file durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn space_is_taken_where_that_is_asked_for() {
        let folder = tempfile::tempdir().unwrap();
        let taken = |space| {
            let path = folder.path().join(format!("{space:?}"));
            create(&path, 1 << 20, space).unwrap();
            let metadata = std::fs::metadata(&path).unwrap();
            assert_eq!(metadata.len(), 1 << 20);
            metadata.blocks() * 512
        };
        assert!(taken(Space::Sparse) < 1 << 20);
        assert!(taken(Space::Taken) >= 1 << 20);
    }

    #[test]
    fn what_cannot_be_made_leaves_nothing_and_says_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let failure = create(&path, 1 << 60, Space::Taken).unwrap_err();
        assert!(failure.advice.is_some(), "{failure}");
        assert!(!path.exists());
        let failure = create(&path.join("below"), 1 << 20, Space::Sparse).unwrap_err();
        assert!(failure.advice.unwrap().contains("mkdir -p"));
        let failure =
            create(&folder.path().join("b:/srv/disk"), 1 << 20, Space::Sparse).unwrap_err();
        let advice = failure.advice.unwrap();
        assert!(
            advice.contains("--head SERVER") && !advice.contains("mkdir"),
            "{advice}"
        );
    }
}
