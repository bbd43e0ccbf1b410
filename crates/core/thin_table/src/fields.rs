//! The fields and the checksum of a sector, for headers and tables alike.

use crate::geometry::SECTOR_BYTES;

pub(crate) const OFFSET_CRC32C: usize = 508;

pub(crate) type Sector = [u8; SECTOR_BYTES];

pub(crate) fn field<const N: usize>(sector: &Sector, at: usize) -> [u8; N] {
    std::array::from_fn(|index| sector[at + index])
}

pub(crate) fn put(sector: &mut Sector, at: usize, bytes: &[u8]) {
    sector[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Writes the checksum of a sector.
pub(crate) fn seal(sector: &mut Sector) {
    let crc = crc32c::crc32c(&sector[..OFFSET_CRC32C]);
    put(sector, OFFSET_CRC32C, &crc.to_le_bytes());
}

pub(crate) fn is_sealed(sector: &Sector) -> bool {
    crc32c::crc32c(&sector[..OFFSET_CRC32C]) == u32::from_le_bytes(field(sector, OFFSET_CRC32C))
}
