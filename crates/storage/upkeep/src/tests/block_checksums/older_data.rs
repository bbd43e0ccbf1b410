//! When a volume continues with older data, or with another copy, its checksums must not report that data as damaged.

use reservation::LostUntil;

use super::super::rolled_back::{RECORDED, start};
use super::*;
use pool_device::counter::Counters;
use volume_manager::pool::{Recovery, Surviving};
use volume_manager::pool::{block_checksums, devices, recover_keys};

#[test]
fn accepted_older_data_is_no_damage_even_if_the_checksums_are_newer() {
    let world = SimWorld::seeded(50);
    let (old, image, area) = world.run(async {
        let (pool, _) = start(&world, &[], Counters::new()).await;
        for disk in 0..3 {
            world.add(32 * MIB, 512);
            add(&pool, &world, disk).await;
        }
        let (volume, client) = written(&pool, 1, &["d0"]).await;
        world.clock().sleep(2 * RECORDED).await;
        let (old, image) = (client.again(&volume), world.image(0));
        client.fill().await;
        world.clock().sleep(2 * RECORDED).await;
        (old, image, area(&volume, 0)[0])
    });
    let mut table = vec![0; area.length_bytes as usize];
    world.image(0).read(area.offset_bytes, &mut table);
    let world = world.after(Stop::Kill, 1);
    world.swap(0, image);
    world.overwrite(0, area.offset_bytes, &table);
    world.run(async {
        let (pool, _) = start(&world, &[0, 1, 2], Counters::new()).await;
        let volume = pool.volume_accept_rollback("v", None).await.unwrap();
        assert!(volume.record().is_computing_checksums());
        is_intact(&pool, &old.again(&volume)).await;
    });
}

#[test]
fn a_recovery_from_a_configuration_that_has_missed_their_end_finds_no_damage() {
    let world = SimWorld::seeded(51);
    let (client, config) = world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let (volume, client) = written(&pool, 1, &["d0"]).await;
        all_rest(&world, &pool).await;
        // Build an image of the disk with the old configuration and checksums, but with the later data.
        let (mut old, data) = (
            world.image(0),
            volume.record().plexes[0].columns[0].extents[0],
        );
        block_checksums::set(&pool, "v", false).await.unwrap();
        all_rest(&world, &pool).await;
        client.fill().await;
        let mut bytes = vec![0; data.length_bytes as usize];
        world.image(0).read(data.offset_bytes, &mut bytes);
        old.write(data.offset_bytes, &bytes);
        (client, old)
    });
    let world = world.after(Stop::Kill, 1);
    world.swap(0, config);
    world.run(async {
        let recovery = Recovery::survey(vec![source(&world, 0)], None, world.clock()).await;
        recovery.unwrap().go_on().await.unwrap();
        let (pool, _) = open(&world, &[0]).await;
        keep(&pool);
        let token = recover_keys::inspect(&pool, "v").await.unwrap().versions[0].token;
        let recovered = recover_keys::recover(&pool, "v", "d0", token, LostUntil::Registered).await;
        let volume = recovered.unwrap();
        assert!(volume.record().has_checksum_areas());
        is_intact(&pool, &client.again(&volume)).await;
    });
}

#[test]
fn a_server_that_continues_with_a_copy_that_has_missed_writes_serves_all_of_it() {
    let world = SimWorld::seeded(52);
    let (old, world) = world.run(async {
        let (pool, _) = pool(&world, &[32; 3]).await;
        let (volume, client) = written(&pool, 2, &["d0", "d1"]).await;
        let old = client.again(&volume);
        devices::fail(&pool, "d1").await.unwrap();
        client.fill().await;
        world.clock().sleep(Duration::from_secs(10)).await;
        // The copy on d1 is attached again, and gets the current directory of checksums. The job engine is closed, so no resync
        // gives it the data that it has missed.
        pool.engine().set_closed(true);
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(10)).await;
        let plex = volume.record().plexes[1].clone();
        assert!(plex.is_attached() && volume.mirror().missing_bytes(plex.uuid) == 2 * MIB);

        let (mut inner, mut changes) = (pool.lock().await, Vec::new());
        let mut here = inner.devices().clone();
        here.retain(|device, _| plex.is_on(*device));
        let found =
            testing::recovered_volumes(inner.config().unwrap(), &here, true, false, &mut changes)
                .await;
        assert_eq!(found.unwrap()[0].data, Surviving::Older);
        inner.commit_records(changes).await.unwrap();
        (old, world.after(Stop::Kill, 1))
    });
    world.run(async {
        let (pool, _) = open(&world, &[0, 1, 2]).await;
        keep(&pool);
        let volume = pool.volume("v").unwrap();
        assert_eq!((volume.fault(), volume.record().plexes.len()), (None, 1));
        is_intact(&pool, &old.again(&volume)).await;
    });
}

#[test]
fn known_damage_stays_unreadable_in_accepted_older_data() {
    let world = SimWorld::seeded(53);
    let image = world.run(async {
        let (pool, _) = start(&world, &[], Counters::new()).await;
        for disk in 0..3 {
            world.add(32 * MIB, 512);
            add(&pool, &world, disk).await;
        }
        let (volume, _) = written(&pool, 1, &["d0"]).await;
        world.clock().sleep(2 * RECORDED).await;
        world.damage(
            0,
            volume.record().plexes[0].columns[0].extents[0].offset_bytes,
            damage::kind(),
        );
        let image = world.image(0);
        assert!(read_block(&volume, 0).await.is_err());
        volume
            .write(8192, aligned_buffer(4096).freeze())
            .await
            .unwrap();
        until(&world, 30, "the damage is recorded", || {
            volume
                .record()
                .checksums
                .iter()
                .any(|it| !it.damaged.is_empty())
        })
        .await;
        world.clock().sleep(2 * RECORDED).await;
        image
    });
    let world = world.after(Stop::Kill, 1);
    world.swap(0, image);
    world.run(async {
        let (pool, _) = start(&world, &[0, 1, 2], Counters::new()).await;
        world.clock().sleep(2 * RECORDED).await;
        let volume = pool.volume_accept_rollback("v", None).await.unwrap();
        for _ in 0..2 {
            let read = read_block(&volume, 0).await.map(drop);
            assert!(matches!(read, Err(VolumeError::Damaged { .. })), "{read:?}");
            read_block(&volume, 4096).await.unwrap();
            world.clock().sleep(Duration::from_secs(20)).await;
        }
        volume
            .write(0, aligned_buffer(4096).freeze())
            .await
            .unwrap();
        read_block(&volume, 0).await.unwrap();
    });
}

::damage::also_unreadable! {
    known_damage_stays_unreadable_in_accepted_older_data,
}
