//! The format of a store's table. Each sector stands alone, because a crash tears nothing smaller.

use std::ops::Range;

use block::SECTOR_BYTES;
use bytes::{Buf, BufMut};
use uuid::Uuid;

use crate::damage::find_marks;

const MAGIC: [u8; 4] = *b"RFS1";
const HEADER_BYTES: usize = 32;
const ENTRY_BYTES: usize = 16;
/// How many entries a sector holds.
pub(super) const SECTOR_ENTRIES: usize = (SECTOR_BYTES - HEADER_BYTES) / ENTRY_BYTES;
/// Slot 0 has the first piece of the table. So in an entry it means a chunk of zeroes, and in a link the end of the table.
pub(super) const NO_SLOT: u32 = 0;

/// Says where the content is that a chunk had at the instant of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) chunk: u32,
    pub(super) generation: u32,
    pub(super) slot: u32,
    /// The [`content_checksum`]. It is 0 for a chunk of zeroes.
    pub(super) crc: u32,
}

/// The CRC-32C of a chunk. It is inverted if the chunk has lost blocks, which are those with the text of a mark. So the entry
/// keeps them from being read even in a store without checksums.
pub(super) fn content_checksum(content: &[u8], has_lost_blocks: bool) -> u32 {
    let crc = crc32c::crc32c(content);
    if has_lost_blocks { !crc } else { crc }
}

/// The lost blocks of a chunk, or `None` if it fails the checksum of its entry.
pub(super) fn verify_content(content: &[u8], crc: u32) -> Option<Vec<Range<u64>>> {
    match content_checksum(content, false) {
        found if found == crc => Some(Vec::new()),
        found if found == !crc => Some(find_marks(0, content)).filter(|it| !it.is_empty()),
        _ => None,
    }
}

/// Where a sector belongs. One that is found anywhere else is damaged.
#[derive(Clone, Copy)]
pub(super) struct Address {
    pub(super) store: Uuid,
    /// The slot of its piece.
    pub(super) slot: u32,
    /// Its number in the piece.
    pub(super) number: u32,
}

/// The slots of a piece of the table. Both have the same bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Site {
    pub(super) slot: u32,
    /// [`NO_SLOT`] if the piece is stored once.
    pub(super) duplicate: u32,
}

impl Site {
    pub(super) fn slots(self) -> impl Iterator<Item = u32> {
        [self.slot]
            .into_iter()
            .chain(Some(self.duplicate).filter(|it| *it != NO_SLOT))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sector {
    /// The number of the last batch that added an entry.
    pub(super) batch: u64,
    /// In the first sector of a piece: where the next piece is.
    pub(super) next: Site,
    /// In the first sector of the first piece: the slot of that piece's duplicate.
    pub(super) first_duplicate: u32,
    pub(super) entries: Vec<Entry>,
}

fn checksum(store: Uuid, sector: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(store.as_bytes()), &sector[4..])
}

impl Sector {
    /// Fills `bytes`, which is one sector of zeroes.
    pub(super) fn encode(&self, address: Address, bytes: &mut [u8]) {
        let mut rest = &mut bytes[4..];
        rest.put_slice(&MAGIC);
        rest.put_u64_le(self.batch);
        for word in [
            self.entries.len() as u32,
            self.next.slot,
            address.slot,
            address.number,
        ] {
            rest.put_u32_le(word);
        }
        if address.number == 0 {
            rest.put_u32_le(self.next.duplicate);
            rest.put_u32_le(self.first_duplicate);
        }
        for entry in &self.entries {
            for word in [entry.chunk, entry.generation, entry.slot, entry.crc] {
                rest.put_u32_le(word);
            }
        }
        let crc = checksum(address.store, bytes);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
    }

    /// `None` if it is damaged.
    pub(super) fn decode(address: Address, bytes: &[u8; SECTOR_BYTES]) -> Option<Sector> {
        let mut rest = &bytes[..];
        let (crc, magic, batch) = (rest.get_u32_le(), rest.get_u32_le(), rest.get_u64_le());
        let [count, next, slot, number] = std::array::from_fn(|_| rest.get_u32_le());
        let is_whole = crc == checksum(address.store, bytes)
            && magic.to_le_bytes() == MAGIC
            && (slot, number) == (address.slot, address.number)
            && count as usize <= if number == 0 { 0 } else { SECTOR_ENTRIES };
        let [duplicate, first_duplicate] = std::array::from_fn(|_| {
            if number == 0 {
                rest.get_u32_le()
            } else {
                NO_SLOT
            }
        });
        let entry = |_| {
            let [chunk, generation, slot, crc] = std::array::from_fn(|_| rest.get_u32_le());
            Entry {
                chunk,
                generation,
                slot,
                crc,
            }
        };
        is_whole.then(|| Sector {
            batch,
            next: Site {
                slot: next,
                duplicate,
            },
            first_duplicate,
            entries: (0..count).map(entry).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ADDRESS: Address = Address {
        store: Uuid::from_u128(7),
        slot: 3,
        number: 5,
    };

    #[test]
    fn the_bytes_are_those_of_the_format_page() {
        let entry = Entry {
            chunk: 0x11,
            generation: 0x12,
            slot: 0x13,
            crc: 0x14,
        };
        let mut bytes = [0; SECTOR_BYTES];
        Sector {
            batch: 9,
            next: Site {
                slot: 2,
                duplicate: NO_SLOT,
            },
            first_duplicate: NO_SLOT,
            entries: vec![entry],
        }
        .encode(ADDRESS, &mut bytes);
        let words = [9u32, 0, 1, 2, 3, 5, 0x11, 0x12, 0x13, 0x14].map(u32::to_le_bytes);
        assert_eq!(bytes[4..48], [b"RFS1", words.as_flattened()].concat());
        let summed = [&ADDRESS.store.as_bytes()[..], &bytes[4..]].concat();
        assert_eq!(bytes[..4], crc32c::crc32c(&summed).to_le_bytes());
    }

    #[test]
    fn the_first_sector_of_a_piece_names_the_duplicates() {
        let (address, mut bytes) = (
            Address {
                number: 0,
                ..ADDRESS
            },
            [0; SECTOR_BYTES],
        );
        let sector = Sector {
            next: Site {
                slot: 6,
                duplicate: 7,
            },
            first_duplicate: 8,
            ..Sector::default()
        };
        sector.encode(address, &mut bytes);
        assert_eq!(
            &bytes[20..40],
            [6u32, 3, 0, 7, 8].map(u32::to_le_bytes).as_flattened()
        );
        assert_eq!(Sector::decode(address, &bytes), Some(sector));
    }

    proptest! {
        #[test]
        fn only_an_unchanged_sector_at_its_own_address_is_read(
            words in prop::collection::vec(any::<[u32; 4]>(), 0..=SECTOR_ENTRIES),
            batch: u64,
            bit in 0..SECTOR_BYTES * 8,
        ) {
            let entries = words.iter().map(|&[chunk, generation, slot, crc]| Entry { chunk, generation, slot, crc });
            let sector = Sector { batch, entries: entries.collect(), ..Sector::default() };
            let mut bytes = [0; SECTOR_BYTES];
            prop_assert_eq!(Sector::decode(ADDRESS, &bytes), None);
            sector.encode(ADDRESS, &mut bytes);
            prop_assert_eq!(Sector::decode(ADDRESS, &bytes), Some(sector));
            for other in [Address { slot: 4, ..ADDRESS }, Address { number: 4, ..ADDRESS }, Address { store: Uuid::nil(), ..ADDRESS }] {
                prop_assert_eq!(Sector::decode(other, &bytes), None);
            }
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(Sector::decode(ADDRESS, &bytes), None);
        }
    }
}
