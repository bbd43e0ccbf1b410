//! Reading a bitmap, such as the map of a clone's filled chunks, from a damaged page. Each sector of a bitmap has a checksum of
//! its own.

use volume::bit_sectors::{BitsError, Damage};

use super::*;

async fn bits(map: &TestVolume) -> Result<Vec<u32>, BitsError> {
    let mut bits = Vec::new();
    map.read_bits(64, Damage::Fail, |bit| bits.push(bit))
        .await
        .map(|()| bits)
}

#[test]
fn the_bits_of_a_damaged_page_come_from_its_intact_sectors() {
    summed(2, 1, &["d0", "d1"], async |case| {
        case.v.write_bits(0..1, |_| 0b101).await.unwrap();
        case.until_idle().await;
        case.damage(&case.v, 0, 0);
        case.damage(&case.v, 1, BLOCK);
        let found = bits(&case.v).await;
        match damage::is_rot() {
            true => assert_eq!(found.unwrap(), [0, 2]),
            // A read from a disk covers at least a page, so one unreadable sector costs the whole page.
            false => assert!(matches!(found, Err(BitsError::Damaged(0))), "{found:?}"),
        }
    });
}

#[test]
fn a_page_that_has_lost_a_write_is_damaged() {
    summed(1, 1, &["d0"], async |case| {
        case.v.write_bits(0..1, |_| 0).await.unwrap();
        let (_, old) = case.v.read(0, aligned_buffer(PAGE as usize)).await;
        case.v.write_bits(0..1, |_| 0b101).await.unwrap();
        case.until_idle().await;
        let (disk, at) = case.place(&case.v, Area::Public { plex: 0 }, 0);
        case.world.overwrite(disk, at, &old);
        assert!(matches!(bits(&case.v).await, Err(BitsError::Damaged(0))));
    });
}

::damage::also_unreadable! {
    the_bits_of_a_damaged_page_come_from_its_intact_sectors,
}
