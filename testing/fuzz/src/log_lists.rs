//! The lists of a region log: any content under a right CRC. What is read can be written and read again.

use uuid::Uuid;
use volume_manager::volume::regions::Ranges;
use volume_manager::volume::regions::lists::{
    ACTIVE_LIST_BYTES, LISTS_BYTES, Listed, Lists, MISSED_LIST_BYTES, encode_active, encode_missed,
};

use crate::damage::damage;

const VOLUME: Uuid = Uuid::from_u128(5);
const HEADER_BYTES: usize = 40;

/// The first 12 bytes change a sector of the active list, the next 3 the header of the missed list, and the rest are its runs.
pub fn run(data: &[u8]) {
    let Some((recipe, runs)) = data.split_at_checked(15) else {
        return;
    };
    let runs = &runs[..runs.len().min(MISSED_LIST_BYTES - HEADER_BYTES)];
    let mut listed = Listed::default();
    listed[0].push(7);
    let mut bytes = encode_active(VOLUME, 1, 1, 22, &listed).repeat(2);
    damage(&mut bytes[..508], &recipe[..12]);
    let crc = crc32c::crc32c(&bytes[..508]);
    bytes[508..512].copy_from_slice(&crc.to_le_bytes());

    let empty = encode_missed(VOLUME, 1, &Ranges::default(), None);
    let mut missed = [&empty[..32], &(runs.len() as u64).to_le_bytes()[..], runs].concat();
    damage(&mut missed[..HEADER_BYTES], &recipe[12..]);
    let crc = crc32c::crc32c(&missed[8..]);
    missed[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes.extend(missed);
    bytes.resize(LISTS_BYTES, 0);

    let lists = Lists::decode(&bytes, VOLUME);
    assert!(
        !lists.is_damaged && lists.extents.contains(&(22, 7)),
        "the second copy is intact"
    );
    assert!(lists.active().all(|bytes| !bytes.is_empty()));
    if let Some((sequence, ranges)) = &lists.missed {
        let again = encode_missed(VOLUME, *sequence, ranges, lists.exact);
        bytes[2 * ACTIVE_LIST_BYTES..][..again.len()].copy_from_slice(&again);
        assert_eq!(Lists::decode(&bytes, VOLUME).missed, lists.missed);
    }
}
