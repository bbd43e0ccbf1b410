//! The disks of an emulated guest, and their arguments for QEMU.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tools::process::{command, run};

/// A disk that a guest has beside its root.
#[derive(Debug, Clone)]
pub enum GuestDisk {
    /// An archive or a file system; the guest cannot write to it.
    Archive(PathBuf),
    /// A raw image. The guest's flushes cost nothing: only the guest can lose its power.
    Raw(PathBuf),
    /// A raw image behind another device than virtio-blk.
    Emulated {
        /// The image.
        image: PathBuf,
        /// The controller that the device needs, as QEMU's `-device` takes it.
        controller: Option<&'static str>,
        /// The device in the same form, without its drive.
        device: &'static str,
    },
    /// A raw image with a log of what reached it, and when it was told to make that durable: see [`crate::vm::disk_log`].
    Logged {
        /// The image.
        image: PathBuf,
        /// The log, made anew.
        log: PathBuf,
        /// It is a SCSI SSD with FUA instead of a virtio disk. A guest can have one such disk.
        has_fua: bool,
    },
}

impl GuestDisk {
    /// An archive with a program for `/usr/sbin`, without what only debuggers read.
    ///
    /// # Errors
    /// It cannot be made in `folder`.
    pub fn program(program: &Path, folder: &Path) -> Result<Self> {
        let name = program.file_name().context("a program is a file")?;
        let (stripped, tar) = (folder.join(name), folder.join("tools.tar"));
        run(command("strip", ["-o"]).arg(&stripped).arg(program))?;
        let pack = ["--transform=s,^,usr/sbin/,", "-C"];
        run(command("tar", pack)
            .arg(folder)
            .arg("-cf")
            .arg(&tar)
            .arg(name))?;
        Ok(Self::Archive(tar))
    }

    /// What is behind disk number `index` of a guest, for QEMU.
    pub(super) fn arguments(&self, index: usize) -> [String; 2] {
        match self {
            Self::Archive(tar) => [
                "-drive".into(),
                format!(
                    "file={},format=raw,if=none,id=disk{index},readonly=on",
                    tar.display()
                ),
            ],
            Self::Raw(image) | Self::Emulated { image, .. } => [
                "-drive".into(),
                format!(
                    "file={},format=raw,if=none,id=disk{index},cache=unsafe",
                    image.display()
                ),
            ],
            Self::Logged { image, log, .. } => [
                "-blockdev".into(),
                format!(
                    "driver=blklogwrites,node-name=disk{index},file.driver=file,file.filename={},log.driver=file,log.filename={}",
                    image.display(),
                    log.display()
                ),
            ],
        }
    }
}
