//! The signature that makes `blkid`, and the tools that ask it, see that a device is in use.
//!
//! libblkid does not know ringfence's label. The signature is the superblock of an external ext journal (`TYPE="jbd"`) with no
//! blocks, named `ringfence`. libblkid gives that type the usage "other": no kernel mounts it, no udev rule activates it, and
//! `e2fsck` refuses to open it. It lies in the 4 KiB block of the first label, so it is written and erased with that label, also
//! by versions that do not know it. ringfence never relies on it.

use std::ops::Range;

use uuid::Uuid;

/// The bytes of a device that hold the signature: one sector, which no crash tears.
pub const PLACE: Range<usize> = 1024..1536;

/// Fields of the ext superblock.
const OFFSET_MAGIC: usize = 0x38;
const OFFSET_REVISION: usize = 0x4c;
const OFFSET_INCOMPATIBLE: usize = 0x60;
const OFFSET_UUID: usize = 0x68;
const OFFSET_NAME: usize = 0x78;

const MAGIC: u16 = 0xef53;
/// The revision that has feature flags.
const DYNAMIC_REVISION: u32 = 1;
/// The incompatible feature `journal_dev`.
const JOURNAL_DEVICE: u32 = 0x8;

/// The signature of the device with this identity.
pub fn signature(device: Uuid) -> [u8; PLACE.end - PLACE.start] {
    let mut sector = [0; PLACE.end - PLACE.start];
    let mut put = |at: usize, bytes: &[u8]| sector[at..at + bytes.len()].copy_from_slice(bytes);
    put(OFFSET_MAGIC, &MAGIC.to_le_bytes());
    put(OFFSET_REVISION, &DYNAMIC_REVISION.to_le_bytes());
    put(OFFSET_INCOMPATIBLE, &JOURNAL_DEVICE.to_le_bytes());
    put(OFFSET_UUID, device.as_bytes());
    put(OFFSET_NAME, b"ringfence");
    sector
}

/// Whether the bytes of [`PLACE`] are exactly such a signature. A real journal has blocks, so it never is.
pub fn is_ours(sector: &[u8]) -> bool {
    let device = sector.get(OFFSET_UUID..OFFSET_NAME).map(Uuid::from_slice);
    matches!(device, Some(Ok(device)) if sector == signature(device))
}
