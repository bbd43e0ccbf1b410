use std::collections::BTreeMap;

use proptest::prelude::*;
use tools::format_page::assert_offsets;
use uuid::Uuid;

use crate::*;

const SLAB: Uuid = Uuid::from_u128(0x51ab);

fn header() -> Header {
    Header {
        slab: SLAB,
        geometry: Geometry::new(1 << 20, 4096, true).unwrap(),
    }
}

fn entry() -> impl Strategy<Value = Entry> {
    let number = || prop_oneof![0u32..3, any::<u32>()];
    (
        number(),
        number(),
        0..MAX_CHUNKS,
        prop::option::of(1..=PAGE_CHUNKS),
    )
        .prop_map(|(branch, generation, chunk, run)| {
            let (point, room) = (
                Point { branch, generation },
                PAGE_CHUNKS - chunk % PAGE_CHUNKS,
            );
            run.map_or(Entry::data(point, chunk), |run| {
                Entry::zeroes(point, chunk..chunk + run.min(room))
            })
        })
}

/// A table after some changes, and the entries that it must have.
fn table() -> impl Strategy<Value = (Vec<u8>, BTreeMap<u32, Entry>)> {
    let (geometry, change) = (header().geometry, prop::option::weighted(0.8, entry()));
    let position = prop_oneof![0..8u32, 0..geometry.entries()];
    prop::collection::vec((position, change), 0..60).prop_map(move |changes| {
        let (mut table, mut expected) = (Table::new(header()), BTreeMap::new());
        for (position, entry) in changes {
            let entry = entry.filter(|it| position < geometry.slots() || !it.is_data());
            table.set(position, entry);
            expected.remove(&position);
            expected.extend(entry.map(|it| (position, it)));
        }
        let mut counts = BTreeMap::<u32, u32>::new();
        expected
            .values()
            .for_each(|it| *counts.entry(it.point.branch).or_default() += 1);
        assert_eq!(
            BTreeMap::from_iter(
                table
                    .branches()
                    .into_iter()
                    .map(|it| (it, table.count_of(it)))
            ),
            counts
        );
        (encoded(&mut table), expected)
    })
}

fn encoded(table: &mut Table) -> Vec<u8> {
    let mut bytes = vec![0; table.header().geometry.table_bytes() as usize];
    table.encode(0, &mut bytes);
    bytes
}

/// The entries and the sectors to repair, or the lost sectors.
type Outcome = Result<(BTreeMap<u32, Entry>, Vec<u32>), Vec<u32>>;

fn read(header: Header, copies: &[&[u8]]) -> Outcome {
    let mut reader = TableReader::new(header);
    reader.add(0, copies);
    reader
        .finish()
        .map(|(table, repairs)| (table.entries().collect(), repairs))
}

proptest! {
    #[test]
    fn a_table_is_read_as_it_was_written((bytes, expected) in table()) {
        prop_assert_eq!(read(header(), &[&bytes, &bytes]), Ok((expected, vec![])));
        let other = Header { slab: Uuid::nil(), ..header() };
        prop_assert_eq!(read(other, &[&bytes]), Err(Vec::from_iter(0..header().geometry.sectors())));
    }

    #[test]
    fn a_damaged_sector_is_never_taken_for_empty((bytes, expected) in table(), at: usize, how in 0u8..10) {
        let (mut bad, at) = (bytes.clone(), at % bytes.len());
        let (number, start) = ((at / SECTOR_BYTES) as u32, at / SECTOR_BYTES * SECTOR_BYTES);
        let neighbour = start ^ SECTOR_BYTES;
        match how {
            8 => bad[start..][..SECTOR_BYTES].fill(0),
            9 => bad.copy_within(neighbour..neighbour + SECTOR_BYTES, start),
            bit => bad[at] ^= 1 << bit,
        }
        prop_assert_eq!(read(header(), &[&bad, &bad]), Err(vec![number]));
        for copies in [[&bad[..], &bytes], [&bytes, &bad]] {
            prop_assert_eq!(read(header(), &copies), Ok((expected.clone(), vec![number])));
        }
    }

    #[test]
    fn a_sector_with_any_entries_and_a_right_checksum_is_refused_or_can_be_indexed(
        noise in prop::collection::vec((16usize..508, prop_oneof![0u8..4, any::<u8>()]), 0..6),
        (mut bytes, _) in table(),
    ) {
        let first = bytes.first_chunk_mut().unwrap();
        noise.into_iter().for_each(|(at, byte)| first[at] = byte);
        fields::seal(first);
        let mut index = Index::default();
        for (position, entry) in read(header(), &[&bytes]).map(|it| it.0).unwrap_or_default() {
            prop_assert!(entry.is_valid());
            index.insert(entry, position, |one, other| one < other);
            prop_assert!(index.entries(page_of(entry.chunk)).any(|it| it == (entry, position)));
        }
    }

    #[test]
    fn the_parts_of_a_slab_do_not_overlap(blocks in 0u64..10_000_000, shift in 10u32..22, is_twice: bool) {
        let size_bytes = blocks * 4096;
        if let Some(geometry) = Geometry::new(size_bytes, 1 << shift, is_twice) {
            let mut parts = Vec::from_iter(Header::offsets(size_bytes).map(|at| at..at + 4096));
            parts.extend(geometry.table_offsets().map(|at| at..at + geometry.table_bytes()));
            parts.push(geometry.slot_offset(0)..geometry.slot_offset(geometry.slots()));
            parts.sort_by_key(|it| it.start);
            prop_assert!(parts.windows(2).all(|two| two[0].end <= two[1].start) && parts[parts.len() - 1].end == size_bytes);
            prop_assert!(geometry.entries() - geometry.slots() >= geometry.slots() / 16);
            let header = Header { slab: SLAB, geometry };
            prop_assert_eq!(Header::decode(&header.encode(), SLAB, size_bytes), Some(header));
        }
    }

    #[test]
    fn a_damaged_or_foreign_header_is_refused(at in 0..SECTOR_BYTES, bit in 0u8..8) {
        let mut bytes = header().encode();
        prop_assert_eq!(Header::decode(&bytes, Uuid::nil(), 1 << 20), None);
        prop_assert_eq!(Header::decode(&bytes, SLAB, 2 << 20), None);
        prop_assert_eq!(Header::decode(&bytes[..at], SLAB, 1 << 20), None);
        bytes[at] ^= 1 << bit;
        prop_assert_eq!(Header::decode(&bytes, SLAB, 1 << 20), None);
    }
}

#[test]
fn the_newer_copy_of_a_sector_counts_and_later_writes_are_newer_still() {
    let (mut table, entry) = (Table::new(header()), Entry::data(Point::first(1), 5));
    let old = encoded(&mut table);
    table.set(31, Some(entry));
    let mut new = old.clone();
    table.encode(0, &mut new[..BLOCK_BYTES]);
    let first_block = Vec::from_iter(0..BLOCK_SECTORS);
    for copies in [[&old[..], &new], [&new, &old]] {
        assert_eq!(
            read(header(), &copies),
            Ok(([(31, entry)].into(), first_block.clone()))
        );
    }
    let mut reader = TableReader::new(header());
    reader.add(0, &[&new, &[]]);
    let mut table = reader.finish().unwrap().0;
    table.set(31, None);
    assert_eq!(
        read(header(), &[&new, &encoded(&mut table)]).unwrap().0,
        [].into()
    );
    assert_eq!(
        read(header(), &[&new[..BLOCK_BYTES]]),
        Err(Vec::from_iter(BLOCK_SECTORS..16))
    );
}

#[test]
fn the_page_has_the_offsets_of_the_code() {
    let crc = (fields::OFFSET_CRC32C, "CRC32C");
    assert_offsets(
        "### Header of a slab",
        &[
            (0, "magic `RINGFSL\\0`"),
            (header::OFFSET_VERSION, "version"),
            (header::OFFSET_CHUNK_BYTES, "size of a chunk"),
            (header::OFFSET_SLAB, "slab UUID"),
            (header::OFFSET_SIZE, "size of the slab"),
            (header::OFFSET_TABLES, "number of tables"),
            crc,
        ],
    );
    assert_offsets(
        "### Sector of a table",
        &[
            (sector::OFFSET_SLAB, "slab UUID"),
            (sector::OFFSET_SEQUENCE, "sequence"),
            (sector::OFFSET_NUMBER, "number of the sector"),
            (sector::OFFSET_ENTRIES, "30 entries"),
            crc,
        ],
    );
    assert_offsets(
        "### Entry of a table",
        &[
            (0, "branch"),
            (sector::ENTRY_GENERATION, "generation"),
            (sector::ENTRY_CHUNK, "chunk"),
            (sector::ENTRY_KIND, "kind"),
            (sector::ENTRY_COUNT, "number of chunks"),
        ],
    );
}

/// The numbers of a released format never change. These are the examples of `docs/on-disk-format.md`.
#[test]
fn the_layout_of_a_slab_is_fixed() {
    let layout = |size_bytes, is_twice| {
        let it = Geometry::new(size_bytes, 64 << 10, is_twice).unwrap();
        (
            it.blocks(),
            it.slot_offset(0),
            it.slots(),
            Vec::from_iter(it.table_offsets()),
        )
    };
    assert_eq!(
        layout(1 << 30, true),
        (73, 327_680, 16_374, vec![4096, 1_073_438_720])
    );
    assert_eq!(
        layout(32 << 30, false),
        (2322, 9_568_256, 524_141, vec![4096])
    );
}
