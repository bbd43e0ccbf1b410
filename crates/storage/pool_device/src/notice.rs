//! The notice: a message from the active server to the standbys, stored on each device after the [mark](crate::mark). This
//! crate does not interpret the text. Layout: `docs/on-disk-format.md`.
//!
//! It is rarely written. A crash may tear it, and then there is no notice until the next write.

use block::{IO_ALIGNMENT_BYTES, aligned_buffer};
use bytes::Bytes;
use uuid::Uuid;

use crate::mark::MARK_OFFSET_BYTES;

/// First bytes of a notice.
pub const MAGIC: [u8; 8] = *b"RINGFNT\0";
/// Version of the format. A later one adds to the text.
pub const VERSION: u32 = 1;
/// Where it is on a device, in bytes.
pub const NOTICE_OFFSET_BYTES: u64 = MARK_OFFSET_BYTES + 4096;
/// Room for it, in bytes.
pub const NOTICE_BYTES: usize = 64 * 1024;
/// The longest text in bytes.
pub const MAX_TEXT_BYTES: usize = NOTICE_BYTES - OFFSET_TEXT;

pub(crate) const OFFSET_VERSION: usize = 8;
pub(crate) const OFFSET_LENGTH: usize = 12;
pub(crate) const OFFSET_POOL: usize = 16;
pub(crate) const OFFSET_OPENING: usize = 32;
pub(crate) const OFFSET_NUMBER: usize = 40;
pub(crate) const OFFSET_CRC32C: usize = 48;
pub(crate) const OFFSET_TEXT: usize = 64;

/// A notice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The pool that it is about.
    pub pool: Uuid,
    /// The opening that it was written in, as in the mark.
    pub opening: u64,
    /// Grows with each change in an opening.
    pub number: u64,
    /// What it says, at most [`MAX_TEXT_BYTES`].
    pub text: Vec<u8>,
}

impl Notice {
    /// The stored form, in whole blocks; `None` when the text is too long.
    pub fn encode(&self) -> Option<Bytes> {
        let length = self.text.len();
        if length > MAX_TEXT_BYTES {
            return None;
        }
        let mut out = aligned_buffer((OFFSET_TEXT + length).next_multiple_of(IO_ALIGNMENT_BYTES));
        let mut put = |offset: usize, bytes: &[u8]| {
            out[offset..offset + bytes.len()].copy_from_slice(bytes);
        };
        put(0, &MAGIC);
        put(OFFSET_VERSION, &VERSION.to_le_bytes());
        put(OFFSET_LENGTH, &(length as u32).to_le_bytes()); // at most 64 KiB
        put(OFFSET_POOL, self.pool.as_bytes());
        put(OFFSET_OPENING, &self.opening.to_le_bytes());
        put(OFFSET_NUMBER, &self.number.to_le_bytes());
        put(OFFSET_TEXT, &self.text);
        let crc = crc32c::crc32c(&out[..OFFSET_TEXT + length]);
        out[OFFSET_CRC32C..OFFSET_CRC32C + 4].copy_from_slice(&crc.to_le_bytes());
        Some(out.freeze())
    }

    /// Decodes a notice, even one of a later version. `None` when it is absent or damaged.
    pub fn decode(bytes: &[u8]) -> Option<Notice> {
        let head = bytes.get(..OFFSET_TEXT)?;
        let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| head[at + i]));
        let u64_at = |at: usize| u64::from_le_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|i| head[at + i]));
        let length = u32_at(OFFSET_LENGTH) as usize;
        if !head.starts_with(&MAGIC) || length > MAX_TEXT_BYTES {
            return None;
        }
        let text = bytes.get(OFFSET_TEXT..OFFSET_TEXT + length)?;
        let mut plain = [0; OFFSET_TEXT];
        plain.copy_from_slice(head);
        plain[OFFSET_CRC32C..OFFSET_CRC32C + 4].fill(0);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&plain), text);
        (crc == u32_at(OFFSET_CRC32C)).then(|| Notice {
            pool: Uuid::from_bytes(std::array::from_fn(|at| head[OFFSET_POOL + at])),
            opening: u64_at(OFFSET_OPENING),
            number: u64_at(OFFSET_NUMBER),
            text: text.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_notice_is_read_as_it_was_written_and_no_damaged_one_is(
            text in prop::collection::vec(any::<u8>(), 0..9000), pool in any::<u128>(), numbers in any::<[u64; 2]>(),
            at in any::<prop::sample::Index>(), flip in 1_u8..,
        ) {
            let [opening, number] = numbers;
            let notice = Notice { pool: Uuid::from_u128(pool), opening, number, text };
            let mut bytes = notice.encode().unwrap().to_vec();
            prop_assert_eq!(Notice::decode(&bytes), Some(notice.clone()));
            let at = at.index(OFFSET_TEXT + notice.text.len());
            bytes[at] ^= flip;
            prop_assert_eq!(Notice::decode(&bytes), None);
        }

        #[test]
        fn other_bytes_are_no_notice(mut bytes in prop::collection::vec(any::<u8>(), 0..200), magic in any::<bool>()) {
            if magic && bytes.len() > 8 {
                bytes[..8].copy_from_slice(&MAGIC);
            }
            prop_assert_eq!(Notice::decode(&bytes), None);
        }
    }

    #[test]
    fn a_text_that_is_too_long_is_refused() {
        let notice = |length| Notice {
            pool: Uuid::nil(),
            opening: 1,
            number: 1,
            text: vec![b'x'; length],
        };
        assert_eq!(notice(MAX_TEXT_BYTES).encode().unwrap().len(), NOTICE_BYTES);
        assert!(notice(MAX_TEXT_BYTES + 1).encode().is_none());
    }
}
