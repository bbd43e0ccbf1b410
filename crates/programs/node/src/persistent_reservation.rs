//! Registering a key with the kernel's `IOC_PR_REGISTER` (`linux/pr.h`). It works for SCSI disks, NVMe namespaces and multipath
//! devices, so the guest needs no other program. The kernel sets APTPL, so the key survives a power loss of the server.
//!
//! Keys are read with the protocols' own commands, which name each key's owner. These ioctls are the crate's only `unsafe` code.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};
use scsi::cdb::{Cdb, PersistentReserveIn, PersistentReserveInAction};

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

/// An ioctl with its argument. Its output is the call's return value, in which some drivers report the disk's status.
struct Request<'a, T>(Opcode, &'a mut T);

// SAFETY: the argument is borrowed mutably for the whole call. Each caller of `ioctl` vouches that it fits the request number.
unsafe impl<T> Ioctl for Request<'_, T> {
    type Output = i32;

    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        self.0
    }

    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::from_mut::<T>(self.1).cast()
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
    let mut registration = Registration {
        old_key: is_nvme.into(),
        new_key: key,
        flags: IGNORE_KEY,
        pad: 0,
    };
    let request = Request(opcode::write::<Registration>(b'p', 200), &mut registration);
    // SAFETY: the structure is that of IOC_PR_REGISTER. A device that does not know the request answers ENOTTY.
    let status = unsafe { ioctl(&file, request) }?;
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

/// How long a command that reads the keys may take. It is Linux's default, because a timeout resets the connection.
const TIMEOUT_MS: u32 = 30_000;

/// `struct sg_io_hdr` of `scsi/sg.h`, with its pointers as addresses.
#[derive(Default)]
#[repr(C)]
struct ScsiCommand {
    interface_id: i32,
    direction: i32,
    cdb_bytes: u8,
    sense_max_bytes: u8,
    vectors: u16,
    data_bytes: u32,
    data: usize,
    cdb: usize,
    sense: usize,
    timeout_ms: u32,
    flags: u32,
    pack_id: i32,
    user: usize,
    status: u8,
    other_status: [u8; 3],
    host_status: u16,
    driver_status: u16,
    statistics: [u32; 3],
}

/// `struct nvme_passthru_cmd` of `linux/nvme_ioctl.h`.
#[derive(Default)]
#[repr(C)]
struct NvmeCommand {
    opcode: u8,
    flags: [u8; 3],
    namespace: u32,
    dwords_2_and_3: [u32; 2],
    metadata: u64,
    data: u64,
    metadata_bytes: u32,
    data_bytes: u32,
    dwords_10_to_15: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

#[cfg(target_pointer_width = "64")]
const _: () = assert!(size_of::<ScsiCommand>() == 88 && size_of::<NvmeCommand>() == 72);

/// Sends PERSISTENT RESERVE IN to a SCSI disk. The data is padded with zeroes.
///
/// # Errors
/// Those of open(2) and the ioctl, or the command has failed.
pub fn reserve_in(disk: &Path, action: PersistentReserveInAction) -> io::Result<Vec<u8>> {
    const SG_IO: Opcode = 0x2285;
    const FROM_DEVICE: i32 = -3;
    const CHECK_CONDITION: u8 = 0x02;
    /// Each pending unit attention fails one command.
    const ATTEMPTS: usize = 16;
    let file = File::open(disk)?;
    let cdb = Cdb::PersistentReserveIn(PersistentReserveIn {
        action,
        allocation_length: u16::MAX,
    })
    .encode();
    let mut data = vec![0u8; u16::MAX.into()];
    for _ in 0..ATTEMPTS {
        let mut command = ScsiCommand {
            interface_id: b'S'.into(),
            direction: FROM_DEVICE,
            cdb_bytes: cdb.len() as u8,
            data_bytes: u16::MAX.into(),
            data: data.as_mut_ptr().expose_provenance(),
            cdb: cdb.as_ptr().expose_provenance(),
            timeout_ms: TIMEOUT_MS,
            ..ScsiCommand::default()
        };
        // SAFETY: the structure is that of SG_IO. `data` and `cdb` have the given lengths, and outlive the call.
        unsafe { ioctl(&file, Request(SG_IO, &mut command)) }?;
        match (command.status, command.host_status) {
            (0, 0) => return Ok(data),
            (CHECK_CONDITION, _) => {}
            (status, host) => {
                return Err(io::Error::other(format!(
                    "status {status:#x}, host status {host:#x}"
                )));
            }
        }
    }
    Err(io::Error::other("the disk refuses the command"))
}

/// Sends Reservation Report to an NVMe namespace, and returns the extended data structure.
///
/// # Errors
/// Those of open(2) and the ioctl, or the command has failed.
pub fn reservation_report(disk: &Path, namespace: u32) -> io::Result<Vec<u8>> {
    const NVME_IOCTL_IO_CMD: Opcode = opcode::read_write::<NvmeCommand>(b'N', 0x43);
    const RESERVATION_REPORT: u8 = 0x0e;
    const EXTENDED: u32 = 1;
    const DATA_BYTES: u32 = 128 << 10;
    let file = File::open(disk)?;
    let mut data = vec![0u8; DATA_BYTES as usize];
    let mut command = NvmeCommand {
        opcode: RESERVATION_REPORT,
        namespace,
        data: data.as_mut_ptr().expose_provenance() as u64,
        data_bytes: DATA_BYTES,
        dwords_10_to_15: [DATA_BYTES / 4 - 1, EXTENDED, 0, 0, 0, 0],
        timeout_ms: TIMEOUT_MS,
        ..NvmeCommand::default()
    };
    // SAFETY: the structure is that of NVME_IOCTL_IO_CMD. `data` has the given length, and outlives the call.
    match unsafe { ioctl(&file, Request(NVME_IOCTL_IO_CMD, &mut command)) }? {
        0 => Ok(data),
        status => Err(io::Error::other(format!("status {status:#x}"))),
    }
}
