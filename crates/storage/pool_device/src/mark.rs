//! The mark of the active server: one sector on each device that names the server, which rewrites it as long as it serves the
//! pool. Layout: `docs/on-disk-format.md`.
//!
//! The mark warns other servers that want to open the pool. It is not a fence: a frozen server continues to write when it
//! resumes, unless the devices were [taken](block::BlockDevice::take) from it. The mark has no timestamp, because clocks
//! differ. A reader finds out whether the server is alive by watching the mark for changes.

use uuid::Uuid;

use crate::label::LABEL_AREA_BYTES;

/// First bytes of a mark.
pub const MAGIC: [u8; 8] = *b"RINGFSL\0";
/// Version of the format. A later one adds fields and moves none.
pub const VERSION: u32 = 1;
/// Length of a mark in bytes: one sector, which no crash tears. The rest of its 4 KiB is zero.
pub const MARK_BYTES: usize = 512;
/// Where it is on a device, in bytes.
pub const MARK_OFFSET_BYTES: u64 = LABEL_AREA_BYTES;
/// Longest name of a server in bytes. A longer one is truncated.
pub const MAX_COMPUTER_BYTES: usize = 64;

pub(crate) const OFFSET_VERSION: usize = 8;
pub(crate) const OFFSET_STATE: usize = 12;
pub(crate) const OFFSET_POOL: usize = 16;
pub(crate) const OFFSET_BOOT: usize = 32;
pub(crate) const OFFSET_DAEMON: usize = 48;
pub(crate) const OFFSET_OPENING: usize = 64;
pub(crate) const OFFSET_COUNTER: usize = 72;
pub(crate) const OFFSET_COMPUTER_LENGTH: usize = 80;
pub(crate) const OFFSET_COMPUTER: usize = 84;
pub(crate) const OFFSET_KEY: usize = 152;
pub(crate) const OFFSET_HEIR: usize = 160;
pub(crate) const OFFSET_NOTICE: usize = 168;
pub(crate) const OFFSET_CRC32C: usize = MARK_BYTES - 4;

const SERVING: u32 = 1;

/// The identity of a daemon on a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The server's name, for people.
    pub computer: String,
    /// The kernel's identity of this boot.
    pub boot: Uuid,
    /// Distinguishes the daemons of one boot, and stays the same when a daemon restarts. Two running daemons never share it.
    pub daemon: Uuid,
}

impl Server {
    /// Whether the running daemon `self` is a restart of `other`, which proves that `other` has ended.
    pub fn succeeds(&self, other: &Server) -> bool {
        (self.boot, self.daemon) == (other.boot, other.daemon)
    }
}

/// A mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServingMark {
    /// Who wrote it.
    pub server: Server,
    /// The pool that it serves.
    pub pool: Uuid,
    /// Number of the opening of the pool. Each later opening has a higher one.
    pub opening: u64,
    /// Grows with each write.
    pub counter: u64,
    /// False after a clean stop.
    pub serving: bool,
    /// The key with which the server has taken the device; 0 when only the mark keeps other servers away.
    pub key: u64,
    /// The key of the server that is to serve next; 0 for any.
    pub heir: u64,
    /// Number of the [notice](crate::notice) that is on the device; 0 for none.
    pub notice: u64,
}

impl ServingMark {
    /// The stored form.
    pub fn encode(&self) -> [u8; MARK_BYTES] {
        let mut out = [0; MARK_BYTES];
        let mut put = |offset: usize, bytes: &[u8]| {
            out[offset..offset + bytes.len()].copy_from_slice(bytes);
        };
        let computer = &self.server.computer;
        let computer = &computer.as_bytes()[..computer.floor_char_boundary(MAX_COMPUTER_BYTES)];
        let state = if self.serving { SERVING } else { 0 };
        put(0, &MAGIC);
        put(OFFSET_VERSION, &VERSION.to_le_bytes());
        put(OFFSET_STATE, &state.to_le_bytes());
        put(OFFSET_POOL, self.pool.as_bytes());
        put(OFFSET_BOOT, self.server.boot.as_bytes());
        put(OFFSET_DAEMON, self.server.daemon.as_bytes());
        put(OFFSET_OPENING, &self.opening.to_le_bytes());
        put(OFFSET_COUNTER, &self.counter.to_le_bytes());
        put(
            OFFSET_COMPUTER_LENGTH,
            &(computer.len() as u32).to_le_bytes(),
        );
        put(OFFSET_COMPUTER, computer);
        put(OFFSET_KEY, &self.key.to_le_bytes());
        put(OFFSET_HEIR, &self.heir.to_le_bytes());
        put(OFFSET_NOTICE, &self.notice.to_le_bytes());
        let crc = crc32c::crc32c(&out[..OFFSET_CRC32C]);
        out[OFFSET_CRC32C..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a mark, even one of a later version. `None` when it is absent or damaged; [`is_marked`] distinguishes the two.
    pub fn decode(bytes: &[u8]) -> Option<ServingMark> {
        let bytes = bytes.get(..MARK_BYTES)?;
        let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| bytes[at + i]));
        let u64_at =
            |at: usize| u64::from_le_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|i| bytes[at + i]));
        let uuid_at = |at: usize| Uuid::from_bytes(std::array::from_fn(|i| bytes[at + i]));
        if !is_marked(bytes) || crc32c::crc32c(&bytes[..OFFSET_CRC32C]) != u32_at(OFFSET_CRC32C) {
            return None;
        }
        let length = (u32_at(OFFSET_COMPUTER_LENGTH) as usize).min(MAX_COMPUTER_BYTES);
        let computer = &bytes[OFFSET_COMPUTER..OFFSET_COMPUTER + length];
        Some(ServingMark {
            server: Server {
                computer: String::from_utf8_lossy(computer).into_owned(),
                boot: uuid_at(OFFSET_BOOT),
                daemon: uuid_at(OFFSET_DAEMON),
            },
            pool: uuid_at(OFFSET_POOL),
            opening: u64_at(OFFSET_OPENING),
            counter: u64_at(OFFSET_COUNTER),
            // An unknown state counts as serving, which is the safe choice.
            serving: u32_at(OFFSET_STATE) != 0,
            key: u64_at(OFFSET_KEY),
            heir: u64_at(OFFSET_HEIR),
            notice: u64_at(OFFSET_NOTICE),
        })
    }
}

/// Whether the bytes begin like a mark. Devices that older versions added may have arbitrary data there.
pub fn is_marked(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_mark_is_read_as_it_was_written_and_no_damaged_one_is(
            computer in "\\PC{0,40}", ids in any::<[u128; 3]>(), numbers in any::<[u64; 5]>(),
            serving in any::<bool>(), at in 8..MARK_BYTES, flip in 1_u8..,
        ) {
            let [pool, boot, daemon] = ids.map(Uuid::from_u128);
            let [opening, counter, key, heir, notice] = numbers;
            let server = Server { computer, boot, daemon };
            let mut mark = ServingMark { server, pool, opening, counter, serving, key, heir, notice };
            let mut bytes = mark.encode();
            let cut = mark.server.computer.floor_char_boundary(MAX_COMPUTER_BYTES);
            mark.server.computer.truncate(cut);
            prop_assert_eq!(ServingMark::decode(&bytes), Some(mark));
            bytes[at] ^= flip;
            prop_assert_eq!(ServingMark::decode(&bytes), None);
            prop_assert!(is_marked(&bytes));
        }

        #[test]
        fn other_bytes_are_no_mark(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            prop_assert_eq!(ServingMark::decode(&bytes), None);
        }
    }
}
