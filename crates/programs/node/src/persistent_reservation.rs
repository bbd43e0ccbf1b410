//! Registering a key with the kernel's `IOC_PR_REGISTER` (`linux/pr.h`). It works for SCSI disks, NVMe namespaces and multipath
//! devices, so the guest needs no other program. The kernel sets APTPL, so the key survives a power loss of the server.
//!
//! This ioctl is the crate's only `unsafe` code.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, opcode};

/// `struct pr_registration` of `linux/pr.h`.
#[repr(C)]
struct Registration {
    old_key: u64,
    new_key: u64,
    flags: u32,
    pad: u32,
}

/// `PR_FL_IGNORE_KEY`: REGISTER AND IGNORE EXISTING KEY (SPC-4 5.12.7).
const IGNORE_KEY: u32 = 1;

// SAFETY: the request number says that the kernel reads `size_of::<Registration>()` bytes, which is the structure that
// `as_ptr` points to; it is borrowed for the whole call and the kernel writes nothing into it. The layout is that of
// `linux/pr.h`, by `repr(C)` and without implicit padding.
unsafe impl Ioctl for Registration {
    type Output = i32;

    const IS_MUTATING: bool = false;

    fn opcode(&self) -> Opcode {
        opcode::write::<Registration>(b'p', 200)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::from_mut(self).cast()
    }

    unsafe fn output_from_ptr(output: IoctlOutput, _: *mut c_void) -> rustix::io::Result<i32> {
        Ok(output)
    }
}

/// Registers `key` on a disk, whatever was registered before; 0 ends the registration.
///
/// # Errors
/// Those of open(2) and the ioctl; `PermissionDenied` for a reservation conflict: this member is fenced.
pub fn register(disk: &Path, key: u64) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(disk)?;
    // With an old key, Linux sends NVMe's Replace, which is the one that ignores what was registered before.
    let is_nvme = disk
        .file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme"));
    let registration = Registration {
        old_key: is_nvme.into(),
        new_key: key,
        flags: IGNORE_KEY,
        pad: 0,
    };
    // SAFETY: see the implementation of `Ioctl`; a device that does not know the request answers ENOTTY.
    let status = unsafe { rustix::ioctl::ioctl(file.as_fd(), registration) }?;
    match status {
        0 => Ok(()),
        // PR_STS_RESERVATION_CONFLICT
        0x18 => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "reservation conflict",
        )),
        status => Err(io::Error::other(format!(
            "the disk returned status {status:#x}"
        ))),
    }
}
