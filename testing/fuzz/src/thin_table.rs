//! The header and the table of a slab: any bytes, and valid ones with damage under a right checksum. Nothing panics, and a table
//! that is accepted is the same after another round. Erasing what the index calls unread changes nothing for any reader.

use thin_table::{
    Entry, Geometry, Header, Index, Lineage, Point, SECTOR_BYTES, Table, TableReader, Tree, Usage,
};
use uuid::Uuid;

use crate::damage::damage;

const SLAB: Uuid = Uuid::from_u128(1);
const SLAB_BYTES: u64 = 512 << 10;
/// The recipe changes only the first sectors, so that it often hits an entry.
const DAMAGED_BYTES: usize = 2 * SECTOR_BYTES;

pub fn run(data: &[u8]) {
    let geometry = Geometry::new(SLAB_BYTES, 4096, true).expect("a small slab");
    let header = Header {
        slab: SLAB,
        geometry,
    };
    let _ = Header::decode(data, SLAB, SLAB_BYTES);
    let _ = read(header, &[data]);

    let mut sector = header.encode();
    spoil(&mut sector, data);
    if let Some(found) = Header::decode(&sector, SLAB, SLAB_BYTES) {
        let geometry = found.geometry;
        assert!(
            geometry.slot_offset(geometry.slots()) <= SLAB_BYTES
                && geometry.slots() < geometry.entries()
        );
        assert_eq!(
            Header::decode(&found.encode(), SLAB, SLAB_BYTES),
            Some(found)
        );
    }

    let intact = encode(&mut valid_table(header));
    let mut spoiled = intact.clone();
    spoil(&mut spoiled[..DAMAGED_BYTES], data);
    assert!(
        read(header, &[&spoiled, &intact, data]).is_some(),
        "one copy is intact"
    );
    if let Some(mut table) = read(header, &[&spoiled]) {
        let entries: Vec<_> = table.entries().collect();
        // A sequence at the limit is accepted, but the next one is not.
        if let Some(again) = read(header, &[&encode(&mut table)]) {
            assert!(again.entries().eq(entries.iter().copied()));
        }
        erase_unread(&entries);
    }
}

fn spoil(sectors: &mut [u8], recipe: &[u8]) {
    damage(sectors, recipe);
    for sector in sectors.chunks_exact_mut(SECTOR_BYTES) {
        let (content, checksum) = sector.split_at_mut(SECTOR_BYTES - 4);
        checksum.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
    }
}

fn point(branch: u32, generation: u32) -> Point {
    Point { branch, generation }
}

/// Entries of three branches and several generations, for a few chunks.
fn valid_table(header: Header) -> Table {
    let mut table = Table::new(header);
    for position in 0..50 {
        let (written, chunk) = (point(1 + position % 3, 1 + position % 5), position % 7);
        let entry = match position % 4 {
            0 => Entry::zeroes(written, chunk..chunk + 3),
            _ => Entry::data(written, chunk),
        };
        table.set(position, Some(entry));
    }
    table
}

fn encode(table: &mut Table) -> Vec<u8> {
    let mut bytes = vec![0; table.header().geometry.table_bytes() as usize];
    table.encode(0, &mut bytes);
    bytes
}

fn read(header: Header, copies: &[&[u8]]) -> Option<Table> {
    let mut reader = TableReader::new(header);
    reader.add(0, copies);
    reader.finish().ok().map(|(table, _)| table)
}

fn erase_unread(entries: &[(u32, Entry)]) {
    let tree = Tree::from_iter([(1, None), (2, Some(point(1, 2))), (3, Some(point(2, 3)))]);
    let readers =
        [Point::live(1), point(1, 1), point(2, 3), Point::live(3)].map(|it| tree.lineage(it));
    let mut index = Index::default();
    for (position, entry) in entries {
        index.insert(*entry, *position, |place, other| place < other);
    }
    let content = |index: &Index| {
        let data_of = |reader: &Lineage, chunk| {
            index
                .find(reader, chunk)
                .filter(|(entry, _)| entry.is_data())
        };
        let chunks = entries.iter().map(|(_, entry)| entry.chunk);
        Vec::from_iter(chunks.map(|chunk| readers.each_ref().map(|reader| data_of(reader, chunk))))
    };
    let (before, mut usage, mut next) = (content(&index), Usage::default(), 0);
    while let Some(page) = index.next_page(next) {
        index.count(&readers, page, &mut usage);
        index
            .unread(&readers, page)
            .into_iter()
            .for_each(|placed| assert!(index.remove(placed)));
        next = page + 1;
    }
    assert_eq!(content(&index), before);
}
