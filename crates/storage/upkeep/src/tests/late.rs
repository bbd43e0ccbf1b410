//! Healthy disks that are slow for a while.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs;

/// The number of the simulated disk behind a device.
async fn disk_of(pool: &TestPool, device: Uuid) -> usize {
    let inner = pool.lock().await;
    let path = inner.devices()[&device].path();
    path.trim_start_matches("/disk").parse().unwrap()
}

/// One device of a striped copy is evacuated. The job's new copy gets a new column in place of that device, and reuses the old
/// copy's other column, where clients keep writing. The job must not copy data to the reused column: its write could time out,
/// and then land after a later write of a client.
#[test]
fn nothing_is_copied_to_where_the_copy_that_is_replaced_has_its_data() {
    let world = SimWorld::seeded(400);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 6]).await;
        let striped = CreateVolume {
            layout: LayoutRequest::Striped {
                columns: Some(2),
                stripe_unit_bytes: Some(65536),
            },
            ..request("v", 8, 2, &["d0", "d1", "d2", "d3"])
        };
        let volume = pool.volume_create(striped).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let clock = world.clock();
        clock.sleep(Duration::from_secs(10)).await;
        let columns = volume.record().plexes[1].columns.clone();
        let stays = columns[0].extents[0];
        let disk = disk_of(&pool, stays.device).await;
        let late = Fault::new(Effect::Hang(Some(Duration::from_secs(20)))).on(Operations::CHANGES);
        let data = stays.offset_bytes..stays.offset_bytes + stays.length_bytes;
        world.inject(disk, late.range(data).once());
        let goes = disk_of(&pool, columns[1].extents[0].device).await;
        jobs::evacuate(&pool, &format!("d{goes}"), None)
            .await
            .unwrap();
        clock.sleep(Duration::from_secs(8)).await;
        assert_eq!(world.going_wrong(disk), 0, "it was copied to");
        for block in (0..client.limit.get()).step_by(64) {
            assert!(client.write(block).await);
        }
        client.flush().await;
        clock.sleep(Duration::from_secs(20)).await;
        client.check_all().await;
        until(&world, 120, "whole", || is_whole(&volume)).await;
        client.check_all().await;
        plexes_are_the_same(&world, &pool, &volume).await;
    });
}

/// A flush is slow when the disk has much to write back. That is no reason to detach a copy.
#[test]
fn no_copy_goes_because_all_disks_take_long_to_flush() {
    let world = SimWorld::seeded(401);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 5]).await;
        let on = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 8, 2, &["d0", "d1"])
        };
        let volume = pool.volume_create(on).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let slow = Effect::Hang(Some(Duration::from_secs(12)));
        for disk in [0, 1] {
            let slow = Fault::new(slow.clone()).on(Operations::FLUSHES);
            world.inject(disk, slow.once());
        }
        until(&world, 60, "swept", || volume.mirror().dirty().is_empty()).await;
        assert!(!events.any(|event| matches!(event, PoolEvent::PlexDetached { .. })));
    });
}

/// Devices differ in how long they take to zero a large range. So the range is zeroed in pieces, and the slower device does not
/// count as hung.
#[test]
fn zeroes_go_to_a_mirror_in_pieces() {
    let world = SimWorld::seeded(402);
    world.run(async {
        let (pool, _events) = pool(&world, &[128; 2]).await;
        let volume = pool
            .volume_create(request("v", 96, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        let data = volume.record().plexes[0].columns[0].extents[0].offset_bytes;
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(3)))).on(Operations::CHANGES);
        world.inject(0, slow.range(data..data + BLOCK).once());
        let zeroing = {
            let volume = volume.clone();
            spawn(async move { volume.write_zeroes(0, volume.size_bytes(), true).await })
        };
        until(&world, 1, "under way", || world.going_wrong(0) > 0).await;
        assert!(client.write(client.limit.get() - 1).await);
        assert_eq!(world.going_wrong(0), 1, "it waited for all zeroes");
        zeroing.await.unwrap();
    });
}

/// One copy lags while the region log of the other copy hangs. The lagging copy cannot be detached then, because that has to be
/// recorded in the other log. It is detached as soon as that log answers, and later attached again.
#[test]
fn a_copy_that_could_not_be_taken_out_in_time_does_not_stay_half_way() {
    let world = SimWorld::seeded(403);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 5]).await;
        let on = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 8, 2, &["d0", "d1"])
        };
        let volume = pool.volume_create(on).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        assert!(client.write(0).await);
        let [first, second] = &volume.record().plexes[..] else {
            unreachable!("two copies")
        };
        let data = first.columns[0].extents[0].offset_bytes;
        let late = Fault::new(Effect::Hang(Some(Duration::from_secs(20)))).on(Operations::CHANGES);
        world.inject(0, late.range(data..data + BLOCK).once());
        let log = second.log.offset_bytes..second.log.offset_bytes + second.log.length_bytes;
        let hangs = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
        world.inject(1, hangs.range(log).once());
        assert!(client.write(0).await);
        let clock = world.clock();
        clock.sleep(Duration::from_secs(120)).await;
        world.resume(1);
        until(&world, 900, "whole", || is_whole(&volume)).await;
        client.check_all().await;
        plexes_are_the_same(&world, &pool, &volume).await;
    });
}
