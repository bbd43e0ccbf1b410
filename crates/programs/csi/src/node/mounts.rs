//! File systems and mounts.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use tonic::Status;

use super::programs::{failed, run, run_or};
use crate::grpc::{Result, signed};
use crate::messages::{MountVolume, VolumeUsage};

/// So much at each end of a disk must be zeroes before it is formatted.
const BLANK_BYTES: u64 = 1 << 20;
/// The units of a `VolumeUsage`.
const BYTES: i32 = 1;
const INODES: i32 = 2;

/// The type and the options of what is mounted at `path`.
fn mounted(path: &Path) -> Result<Option<(String, String)>> {
    let found = run_or(
        "findmnt",
        [
            "-nr".as_ref(),
            "-oFSTYPE,OPTIONS".as_ref(),
            "--mountpoint".as_ref(),
            path.as_os_str(),
        ],
        &[1],
    )?;
    Ok(found.and_then(|text| {
        text.lines()
            .last()?
            .split_once(' ')
            .map(|(kind, options)| (kind.to_owned(), options.to_owned()))
    }))
}

pub fn is_mounted(path: &Path) -> Result<bool> {
    Ok(mounted(path)?.is_some())
}

/// Makes sure that a block device takes no writes. A read-only mount of its node does not.
pub fn protect(device: &Path, is_of_one_pod: bool) -> Result<()> {
    if is_of_one_pod {
        return run("blockdev", ["--setro".as_ref(), device]);
    }
    match run_or("blockdev", ["--getro".as_ref(), device], &[])?
        .as_deref()
        .map(str::trim)
    {
        Some("1") => Ok(()),
        _ => Err(Status::failed_precondition(
            "a block volume that is attached for writing cannot be read-only for one pod; use ReadOnlyMany",
        )),
    }
}

fn is_read_only(options: &str) -> bool {
    options.split(',').any(|option| option == "ro")
}

/// Whether `device` is mounted at `path`, as a file system or as a block device. Anything else there is an error.
pub fn has(path: &Path, device: &Path, read_only: Option<bool>) -> Result<bool> {
    let Some((_, options)) = mounted(path)? else {
        return Ok(false);
    };
    let examine = |path: &Path| {
        path.metadata()
            .map_err(failed(format_args!("examine {}", path.display())))
    };
    let found = examine(path)?;
    let number = if found.file_type().is_block_device() {
        found.rdev()
    } else {
        found.dev()
    };
    match number == examine(device)?.rdev()
        && read_only.is_none_or(|wanted| wanted == is_read_only(&options))
    {
        true => Ok(true),
        false => Err(Status::already_exists(format!(
            "{} is mounted with another disk or another access",
            path.display()
        ))),
    }
}

pub fn size_bytes(device: &Path) -> io::Result<u64> {
    File::open(device)?.seek(SeekFrom::End(0))
}

/// The type of the device's file system. `blkid` also finds nothing on a disk that cannot be read, so see [`is_blank`].
pub fn file_system(device: &Path) -> Result<Option<String>> {
    let arguments = ["-p", "-ovalue", "-sTYPE"]
        .map(AsRef::as_ref)
        .into_iter()
        .chain([device.as_os_str()]);
    Ok(run_or("blkid", arguments, &[2])?.filter(|kind| !kind.is_empty()))
}

/// Whether both ends of the device were read, and have only zeroes.
pub fn is_blank(device: &Path) -> io::Result<bool> {
    let (file, size_bytes) = (File::open(device)?, size_bytes(device)?);
    let length = size_bytes.min(BLANK_BYTES);
    let mut data = vec![0; length as usize];
    for offset in [0, size_bytes - length] {
        file.read_exact_at(&mut data, offset)?;
        if data.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(length > 0)
}

pub fn format(device: &Path, kind: &str) -> Result<()> {
    let options: &[&str] = if kind == "xfs" {
        &["-q", "-f"]
    } else {
        &["-q", "-F", "-m0"]
    };
    run(
        &format!("mkfs.{kind}"),
        options
            .iter()
            .map(AsRef::as_ref)
            .chain([device.as_os_str()]),
    )
}

pub fn mount(device: &Path, path: &Path, how: &MountVolume, read_only: bool) -> Result<()> {
    // A clone has the UUID of its original.
    let mut options = vec![if how.fs_type == "xfs" {
        "nouuid"
    } else {
        "defaults"
    }];
    options.extend(
        how.mount_flags
            .iter()
            .map(String::as_str)
            .chain(read_only.then_some("ro")),
    );
    fs::create_dir_all(path).map_err(failed(format_args!("create {}", path.display())))?;
    let options = options.join(",");
    run(
        "mount",
        ["-t", &how.fs_type, "-o", &options]
            .map(AsRef::as_ref)
            .into_iter()
            .chain([device.as_os_str(), path.as_os_str()]),
    )
}

/// Shows a directory or a block device at `path` too.
pub fn bind(source: &Path, path: &Path, read_only: bool) -> Result<()> {
    let created = match source.is_dir() {
        true => fs::create_dir_all(path),
        false => File::options()
            .create(true)
            .append(true)
            .open(path)
            .map(drop),
    };
    created.map_err(failed(format_args!("create {}", path.display())))?;
    run(
        "mount",
        [
            if read_only { "-obind,ro" } else { "-obind" }.as_ref(),
            source,
            path,
        ],
    )
}

pub fn unmount(path: &Path) -> Result<()> {
    while mounted(path)?.is_some() {
        run("umount", [path])?;
    }
    Ok(())
}

/// Makes the file system at `path` as large as its device, if it is mounted for writing.
pub fn grow(device: &Path, path: &Path) -> Result<()> {
    match mounted(path)?.filter(|(_, options)| !is_read_only(options)) {
        Some((kind, _)) if kind == "xfs" => run("xfs_growfs", [path]),
        Some(_) => run("resize2fs", [device]),
        None => Ok(()),
    }
}

pub fn usage(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    if path.metadata()?.file_type().is_block_device() {
        return Ok(vec![VolumeUsage {
            total: signed(size_bytes(path)?),
            unit: BYTES,
            ..VolumeUsage::default()
        }]);
    }
    let found = rustix::fs::statvfs(path)?;
    let one = |unit, each: u64, total: u64, free: u64, available: u64| VolumeUsage {
        available: signed(available * each),
        total: signed(total * each),
        used: signed(total.saturating_sub(free) * each),
        unit,
    };
    Ok(vec![
        one(
            BYTES,
            found.f_frsize,
            found.f_blocks,
            found.f_bfree,
            found.f_bavail,
        ),
        one(INODES, 1, found.f_files, found.f_ffree, found.f_favail),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_at_either_end_is_not_blank() {
        let size_bytes = 3 * BLANK_BYTES;
        for (offset, expected) in [
            (BLANK_BYTES - 1, false),
            (BLANK_BYTES, true),
            (size_bytes - 1, false),
        ] {
            let disk = tempfile::NamedTempFile::new().unwrap();
            assert!(
                !is_blank(disk.path()).unwrap(),
                "a disk that is not ready has no size"
            );
            disk.as_file().set_len(size_bytes).unwrap();
            disk.as_file().write_all_at(&[1], offset).unwrap();
            assert_eq!(is_blank(disk.path()).unwrap(), expected, "{offset}");
        }
    }
}
