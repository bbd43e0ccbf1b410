//! Writes that are atomic across a power cut. An intent is durable before the data is written in place, and is erased before
//! the write is acknowledged.
//!
//! The intent area has one slot for each atomic write in flight. A slot is a header page and room for [`MAX_ATOMIC_BYTES`] of
//! data. A write has three steps, each followed by a flush: write header and data to a free slot, write the data in place, and
//! zero the header. After a crash, an intact intent is replayed. A damaged one is ignored, because its write in place had not
//! begun.

use bytes::{Bytes, BytesMut};
use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::MAX_ATOMIC_BYTES;
use block::aligned_buffer;

/// Length of an intent's header in bytes.
pub const HEADER_BYTES: usize = 4096;
/// Length of a slot in bytes.
pub const INTENT_SLOT_BYTES: u64 = HEADER_BYTES as u64 + MAX_ATOMIC_BYTES;
/// The number of slots, which limits the concurrent atomic writes of a volume.
pub const INTENT_SLOTS: u64 = 4;
/// Length of the intent area in bytes.
pub const AREA_BYTES: u64 = INTENT_SLOTS * INTENT_SLOT_BYTES;

const MAGIC: [u8; 8] = *b"RINGFAW\0";
const VERSION: u32 = 1;

pub(crate) const OFFSET_VERSION: usize = 8;
pub(crate) const OFFSET_DATA_CRC32C: usize = 12;
pub(crate) const OFFSET_VOLUME: usize = 16;
pub(crate) const OFFSET_OFFSET: usize = 32;
pub(crate) const OFFSET_LENGTH: usize = 40;
pub(crate) const OFFSET_CRC32C: usize = 508;

/// The record of an atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// Its offset in the public region.
    pub offset_bytes: u64,
    /// Its data.
    pub data: Bytes,
}

impl Intent {
    /// Header and data as they go into a slot, in whole pages of an aligned buffer.
    pub fn encode(&self, volume: Uuid) -> Bytes {
        let mut buf: BytesMut =
            aligned_buffer(HEADER_BYTES + self.data.len().next_multiple_of(4096));
        let mut put = |offset: usize, bytes: &[u8]| {
            buf[offset..offset + bytes.len()].copy_from_slice(bytes);
        };
        put(0, &MAGIC);
        put(OFFSET_VERSION, &VERSION.to_le_bytes());
        let data_crc = crc32c::crc32c(&self.data);
        put(OFFSET_DATA_CRC32C, &data_crc.to_le_bytes());
        put(OFFSET_VOLUME, volume.as_bytes());
        put(OFFSET_OFFSET, &self.offset_bytes.to_le_bytes());
        put(OFFSET_LENGTH, &(self.data.len() as u64).to_le_bytes());
        put(HEADER_BYTES, &self.data);
        let crc = crc32c::crc32c(&buf[..OFFSET_CRC32C]);
        buf[OFFSET_CRC32C..OFFSET_CRC32C + 4].copy_from_slice(&crc.to_le_bytes());
        buf.freeze()
    }

    /// The offset, length and checksum of the data, from a header. `None` for a slot without an intent.
    pub fn decode_header(header: &[u8], volume: Uuid) -> Option<(u64, u64, u32)> {
        let header = header.get(..512)?;
        let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| header[at + i]));
        let u64_at =
            |at: usize| u64::from_le_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|i| header[at + i]));
        let whole = header[..8] == MAGIC
            && crc32c::crc32c(&header[..OFFSET_CRC32C]) == u32_at(OFFSET_CRC32C)
            && u32_at(OFFSET_VERSION) == VERSION
            && header[OFFSET_VOLUME..OFFSET_OFFSET] == *volume.as_bytes();
        let length = u64_at(OFFSET_LENGTH);
        (whole && length > 0 && length <= MAX_ATOMIC_BYTES)
            .then(|| (u64_at(OFFSET_OFFSET), length, u32_at(OFFSET_DATA_CRC32C)))
    }

    /// The intent in a slot, if it is intact.
    pub fn decode(slot: &[u8], volume: Uuid) -> Option<Intent> {
        let (offset_bytes, length, crc) = Intent::decode_header(slot, volume)?;
        let data = slot.get(HEADER_BYTES..)?.get(..length as usize)?;
        (crc32c::crc32c(data) == crc).then(|| Intent {
            offset_bytes,
            data: Bytes::copy_from_slice(data),
        })
    }
}

/// The slots that are free.
pub(crate) struct IntentSlots {
    free: Mutex<Vec<u64>>,
    released: Event,
}

/// A reserved slot. Dropping it frees the slot.
pub(crate) struct IntentSlot<'a> {
    intent_slots: &'a IntentSlots,
    number: u64,
}

impl Default for IntentSlots {
    fn default() -> Self {
        IntentSlots {
            free: Mutex::new((0..INTENT_SLOTS).collect()),
            released: Event::new(),
        }
    }
}

impl IntentSlots {
    /// A free slot, if there is one.
    pub fn take(&self) -> Option<IntentSlot<'_>> {
        let number = self.free.lock().pop()?;
        Some(IntentSlot {
            intent_slots: self,
            number,
        })
    }

    /// Reserves the slot with this number. Returns false if it is not free.
    pub fn reserve(&self, number: u64) -> bool {
        let mut free = self.free.lock();
        let position = free.iter().position(|it| *it == number);
        position.map(|it| free.remove(it)).is_some()
    }

    /// Listens for a released slot. Call it before [`IntentSlots::take`], so that no release is missed.
    pub fn listen(&self) -> EventListener {
        self.released.listen()
    }

    /// Wakes all tasks that wait for a slot.
    pub fn notify(&self) {
        self.released.notify(usize::MAX);
    }

    /// Frees a slot that was kept with [`IntentSlot::keep`].
    pub fn release(&self, number: u64) {
        self.free.lock().push(number);
        self.released.notify(1);
    }
}

impl IntentSlot<'_> {
    /// First byte of the slot in the intent area.
    pub fn offset_bytes(&self) -> u64 {
        self.number * INTENT_SLOT_BYTES
    }

    /// Returns the slot's number, and keeps it reserved until [`IntentSlots::release`].
    pub fn keep(self) -> u64 {
        let number = self.number;
        std::mem::forget(self);
        number
    }
}

impl Drop for IntentSlot<'_> {
    fn drop(&mut self) {
        self.intent_slots.release(self.number);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VOLUME: Uuid = Uuid::from_u128(3);

    proptest! {
        #[test]
        fn what_is_written_is_read_and_damage_is_no_intent(
            offset_bytes: u64, length in 1usize..=MAX_ATOMIC_BYTES as usize, byte: u8, at: usize, bit in 0u8..8,
        ) {
            let intent = Intent { offset_bytes, data: vec![byte; length].into() };
            let mut slot = intent.encode(VOLUME).to_vec();
            prop_assert_eq!(Intent::decode(&slot, VOLUME), Some(intent));
            prop_assert_eq!(Intent::decode(&slot, Uuid::from_u128(4)), None);
            // Any bit of the header's sector or of the data.
            let at = at % (512 + length);
            let at = if at < 512 { at } else { at - 512 + HEADER_BYTES };
            slot[at] ^= 1 << bit;
            prop_assert_eq!(Intent::decode(&slot, VOLUME), None);
        }

        #[test]
        fn noise_is_no_intent(mut slot in prop::collection::vec(any::<u8>(), 0..9000)) {
            if slot.len() > 8 {
                slot[..8].copy_from_slice(&MAGIC);
            }
            prop_assert_eq!(Intent::decode(&slot, VOLUME), None);
        }
    }
}
