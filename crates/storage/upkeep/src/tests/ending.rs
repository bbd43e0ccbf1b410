//! The end of a job when a device has died or is slow.

use super::*;
use volume_manager::pool::{devices, jobs};

/// A device that was to get only a new copy of the keys dies before it gets them. The job ends without that device.
#[test]
fn a_job_ends_although_a_device_for_its_new_keys_has_died() {
    let world = SimWorld::seeded(263);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 7]).await;
        let on = CreateVolume {
            keys_on: names(&["d0", "d1", "d2"]),
            ..request("v", 4, 1, &["d0"])
        };
        let volume = pool.volume_create(on).await.unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(3)).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let request = volume_manager::pool::jobs::Migrate {
            to: names(&["d3"]),
            keys_to: names(&["d4", "d5", "d6"]),
            ..Default::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        world.die(5);
        event(&world, &events, "done", |event| {
            matches!(event, PoolEvent::JobDone { .. })
        })
        .await;
        assert_eq!(region.load().await.unwrap(), keys(3));
        region.commit(&keys(4)).await.unwrap();
        let health = region.health_now().await.unwrap();
        let on: std::collections::BTreeSet<&str> =
            health.iter().map(|info| &*info.device_name).collect();
        assert!(
            on.contains("d4") && on.contains("d6") && !on.contains("d0"),
            "{on:?}"
        );
        client.check_all().await;
    });
}

/// The device that the volume has left is slow to deallocate the freed space, or hangs in doing so.
#[test]
fn what_needs_the_room_that_a_job_leaves_waits_for_it() {
    use block::simulation::{Effect, Fault, Operations};

    let to = |device| volume_manager::pool::jobs::Migrate {
        to: names(&[device]),
        ..Default::default()
    };
    for (next, comes) in [
        ("migrate", true),
        ("create", true),
        ("grow", true),
        ("fit", true),
        ("create", false),
    ] {
        let world = SimWorld::seeded(264);
        world.run(async {
            let (pool, _events) = pool(&world, &[32; 3]).await;
            let volume = pool.volume_create(request("v", 16, 1, &["d0"])).await;
            let volume = volume.unwrap();
            let small = pool.volume_create(request("small", 1, 1, &["d0"])).await;
            small.unwrap();
            let zeroes = Operations {
                writes: false,
                ..Operations::CHANGES
            };
            let hang = Effect::Hang(comes.then_some(Duration::from_secs(3)));
            world.inject(0, Fault::new(hang).on(zeroes).once());
            jobs::migrate(&pool, "v", to("d1")).await.unwrap();
            until(&world, 60, "the end", || volume.record().job.is_none()).await;
            let ended = world.time();
            let done = match next {
                "migrate" => jobs::migrate(&pool, "v", to("d0")).await.map(drop),
                "create" => (pool.volume_create(request("w", 16, 1, &["d0"])).await).map(drop),
                "fit" => {
                    let fit = pool.volumes_fit(vec![request("w", 16, 1, &["d0"])]).await;
                    fit.map_err(|(_, error)| error)
                }
                _ => pool.volume_grow("small", 16 << 20).await,
            };
            match comes {
                true => done.unwrap(),
                false => assert!(matches!(done, Err(PoolError::NoSpace { .. }))),
            }
            let waited = (world.time() - ended).as_secs();
            assert!((2..=11).contains(&waited), "{next}: {waited} s");
        });
    }
}

/// The device that the volume has left takes 8 seconds for each discard, and the volume has several extents there.
#[test]
fn the_space_is_free_when_the_job_is_gone() {
    use block::simulation::{Effect, Fault, Operations};
    use volume_manager::pool::jobs::{JobControl, Migrate};

    let to = |device| Migrate {
        to: names(&[device]),
        ..Default::default()
    };
    for how in ["listed", "at once", "cancelled"] {
        let world = SimWorld::seeded(265);
        world.run(async {
            let (pool, _events) = pool(&world, &[32; 3]).await;
            let volume = pool.volume_create(request("v", 16, 1, &["d0"])).await;
            let volume = volume.unwrap();
            let zeroes = Operations {
                writes: false,
                ..Operations::CHANGES
            };
            let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(8)))).on(zeroes);
            let free = async |name| devices::get(&pool, name).await.unwrap().free_bytes;
            if how == "cancelled" {
                let before = free("d1").await;
                jobs::migrate(&pool, "v", to("d1")).await.unwrap();
                jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
                world.clock().sleep(Duration::from_secs(1)).await;
                world.inject(1, slow.times(2));
                jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
                assert_eq!(free("d1").await, before);
                return;
            }
            world.inject(0, slow.times(2));
            jobs::migrate(&pool, "v", to("d1")).await.unwrap();
            until(&world, 60, "the end", || volume.record().job.is_none()).await;
            if how == "listed" {
                assert_eq!(jobs::list(&pool).await.len(), 1);
                while !jobs::list(&pool).await.is_empty() {
                    world.clock().sleep(Duration::from_millis(5)).await;
                }
                assert!(free("d0").await > 16 * MIB);
            }
            jobs::migrate(&pool, "v", to("d0")).await.unwrap();
        });
    }
}
