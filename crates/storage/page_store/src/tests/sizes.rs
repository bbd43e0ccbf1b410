//! Replicas of different sizes. Nothing is ever written past the area of a replica.

use super::*;

/// The third replica, with a quarter of the usual area. The rest belongs to others.
fn small(world: &SimWorld) -> Replica<SimDevice> {
    Replica {
        length_bytes: AREA_BYTES / 4,
        ..replicas(world, &[2]).remove(0)
    }
}

fn of_others(world: &SimWorld) -> Vec<u8> {
    let start = 8192 + AREA_BYTES / 4;
    let mut data = vec![0; (AREA_BYTES - AREA_BYTES / 4) as usize];
    world.image(2).read(start, &mut data);
    data
}

#[test]
fn a_replica_that_is_too_small_is_not_written_and_the_others_continue() {
    let world = world(3);
    block_on(async {
        let mut all = replicas(&world, &[0, 1]);
        all.push(small(&world));
        let made = PageStore::format(IDENTITY, all.clone(), record(0)).await;
        let room = made.unwrap().capacity_pages();
        world.overwrite(2, 8192 + AREA_BYTES / 4, &[0x5a; 128 * 1024]);
        let before = of_others(&world);
        // While the small replica is missing, its capacity is unknown.
        let mut store = open(&world, &[0, 1]).await.unwrap();
        let beyond = |value| vec![(room, PageChange::Write(page(value)))];
        store.commit(record(1), beyond(1)).await.unwrap();
        store.rejoin(small(&world)).unwrap();
        let uuid = Uuid::from_u128(3);
        assert!(matches!(
            store.repair(uuid).await,
            Err(StoreError::NotRepairable { .. })
        ));
        let findings = store.verify(true).await.unwrap();
        assert!(findings.len() == 1 && !findings[0].repaired, "{findings:?}");
        store.commit(record(2), beyond(2)).await.unwrap();
        for settle in [false, true] {
            let store = PageStore::open(IDENTITY, all.clone(), settle).await;
            let mut store = store.unwrap();
            assert_eq!(contents(&store).await, (2, [(room, 2)].into()));
            store.commit(record(2), beyond(2)).await.unwrap();
        }
        assert!(of_others(&world) == before);
    });
}

#[test]
fn an_access_past_the_area_is_refused() {
    let world = world(3);
    let small = small(&world);
    let size = small.length_bytes;
    assert_eq!(small.place(size - 1, 1).unwrap(), 8192 + size - 1);
    for (offset, length) in [(size, 1), (size - 1, 2), (u64::MAX, 1), (1, u64::MAX)] {
        assert!(matches!(
            small.place(offset, length),
            Err(VolumeError::OutOfBounds { .. })
        ));
    }
}

#[test]
fn the_configuration_of_a_large_device_has_room_for_many_pages() {
    let areas = pool_device::label::Areas::of(1 << 40).unwrap();
    let geometry = crate::Geometry::of(areas.config_length_bytes);
    assert!(geometry.unwrap().capacity_pages > 30_000);
}
