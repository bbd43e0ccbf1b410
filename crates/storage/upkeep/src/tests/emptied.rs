//! An evacuated device gets no new data until an operator asks for that, even after a restart. A device whose evacuation did not
//! finish is used like any other.

use super::*;
use block::simulation::Stop;
use volume_manager::pool::jobs::JobControl;
use volume_manager::pool::{CreateVolume, DeviceClosed};
use volume_manager::pool::{devices, jobs};

async fn closed(pool: &TestPool, device: &str) -> Option<DeviceClosed> {
    devices::get(pool, device).await.unwrap().closed
}

/// Names of the devices that hold keys of a volume.
async fn keys_on(pool: &TestPool, volume: &str) -> Vec<String> {
    let region = pool.volume(volume).unwrap();
    let health = region.private_region().unwrap().health_now().await.unwrap();
    let mut names: Vec<String> = health.into_iter().map(|info| info.device_name).collect();
    names.sort();
    names
}

async fn wait(world: &SimWorld, seconds: u64) {
    world.clock().sleep(Duration::from_secs(seconds)).await;
}

async fn no_job(world: &SimWorld, pool: &TestPool) {
    until(world, 600, "the end of all jobs", || {
        let volumes = pool.volumes();
        volumes.iter().all(|volume| volume.record().job.is_none())
    })
    .await;
}

#[test]
fn an_evacuated_device_takes_nothing_by_itself_until_it_is_taken_into_use() {
    let world = SimWorld::seeded(260);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d2"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        jobs::evacuate(&pool, "d2", None).await.unwrap();
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptying));
        no_job(&world, &pool).await;
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptied));
        // The volume wants three copies of its keys. d2 has room for the third, but must not get it.
        wait(&world, 30).await;
        assert!(!keys_on(&pool, "v").await.contains(&"d2".to_owned()));
        client.flush().await;
        drop((pool, volume));

        let (pool, _events) = open(&world, &[0, 1, 2]).await;
        keep(&pool);
        wait(&world, 30).await;
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptied));
        assert!(!keys_on(&pool, "v").await.contains(&"d2".to_owned()));
        // d2 has the most free space, but the new volume does not go there.
        let other = pool.volume_create(request("w", 8, 1, &[])).await.unwrap();
        let d2 = devices::get(&pool, "d2").await.unwrap();
        assert_eq!(d2.volumes, [""; 0]);
        pool.volume_grow("v", 130 * MIB).await.unwrap_err();
        let mirror = jobs::add_mirror(&pool, "w", &[], None).await;
        mirror.unwrap();
        no_job(&world, &pool).await;
        let third = jobs::add_mirror(&pool, "w", &[], None).await.unwrap_err();
        assert!(third.to_string().contains("no space") || third.to_string().contains("devices"));
        assert!(!other.record().plexes.iter().any(|plex| plex.is_on(d2.uuid)));

        devices::reopen(&pool, "d2").await.unwrap();
        assert_eq!(closed(&pool, "d2").await, None);
        wait(&world, 30).await;
        assert_eq!(keys_on(&pool, "v").await, ["d0", "d1", "d2"]);
        let again = devices::reopen(&pool, "d2").await.unwrap_err();
        assert!(matches!(again, PoolError::Job(JobError::InService { .. })));
        client.again(&pool.volume("v").unwrap()).check_all().await;
    });
}

#[test]
fn what_is_named_is_opened_and_what_is_being_emptied_is_not() {
    let world = SimWorld::seeded(261);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 4]).await;
        pool.volume_create(request("v", 8, 1, &["d2"]))
            .await
            .unwrap();
        // No volume has data on d3.
        let begun = jobs::evacuate(&pool, "d3", None).await;
        // The evacuation has only keys to move.
        begun.unwrap();
        no_job(&world, &pool).await;
        assert_eq!(closed(&pool, "d3").await, Some(DeviceClosed::Emptied));
        jobs::evacuate(&pool, "d2", Some(1 << 20)).await.unwrap();
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        for refused in [
            pool.volume_create(request("w", 4, 1, &["d2"])).await.err(),
            pool.volume_create(CreateVolume {
                keys_on: names(&["d2"]),
                ..request("w", 4, 1, &["d0"])
            })
            .await
            .err(),
            jobs::replace(&pool, "d0", "d2", None).await.err(),
            devices::reopen(&pool, "d2").await.err(),
        ] {
            let refused = refused.unwrap().to_string();
            assert!(refused.contains("being emptied"), "{refused}");
        }
        // When the pool chooses the devices, it avoids both d2, which is being emptied, and d3, which is empty.
        let chosen = pool.volume_create(request("w", 4, 1, &[])).await.unwrap();
        let on = |name: &'static str| {
            let (pool, chosen) = (pool.clone(), chosen.clone());
            async move {
                let uuid = devices::get(&pool, name).await.unwrap().uuid;
                let record = chosen.record();
                record.extents().any(|extent| extent.device == uuid)
            }
        };
        assert!(!on("d2").await && !on("d3").await);
        // Naming an emptied device in a command makes it accept new data again.
        let named = pool
            .volume_create(request("x", 4, 1, &["d3"]))
            .await
            .unwrap();
        assert_eq!(closed(&pool, "d3").await, None);
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptying));
        jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
        no_job(&world, &pool).await;
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptied));
        drop(named);
        devices::remove(&pool, "d2").await.unwrap();
    });
}

#[test]
fn an_evacuation_that_leaves_something_behind_leaves_the_device_open() {
    let world = SimWorld::seeded(262);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 4]).await;
        for name in ["v", "w"] {
            pool.volume_create(request(name, 8, 1, &["d2"]))
                .await
                .unwrap();
        }
        jobs::evacuate(&pool, "d2", Some(1 << 20)).await.unwrap();
        // The job of `v` is cancelled, but that of the other volume continues. So the device is still being emptied.
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        assert_eq!(closed(&pool, "d2").await, Some(DeviceClosed::Emptying));
        no_job(&world, &pool).await;
        assert_eq!(closed(&pool, "d2").await, None);
        jobs::evacuate(&pool, "d2", Some(1 << 20)).await.unwrap();
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        assert_eq!(closed(&pool, "d2").await, None);
        drop(pool);
        let (pool, _events) = open(&world, &[0, 1, 2, 3]).await;
        assert_eq!(closed(&pool, "d2").await, None);
        // An evacuation that cannot begin, because no other device has room.
        pool.volume_create(request("more", 24, 1, &["d2"]))
            .await
            .unwrap();
        pool.volume_create(request("big", 40, 1, &["d0"]))
            .await
            .unwrap();
        pool.volume_create(request("large", 40, 1, &["d1"]))
            .await
            .unwrap();
        pool.volume_create(request("huge", 40, 1, &["d3"]))
            .await
            .unwrap();
        jobs::evacuate(&pool, "d0", None).await.unwrap_err();
        assert_eq!(closed(&pool, "d0").await, None);
    });
}

/// A replacement is cancelled for one volume, so the device stays in the pool. It must not be removed when that volume later
/// moves away for another reason.
#[test]
fn a_replacement_that_was_cancelled_in_part_does_not_take_the_device_away_later() {
    let world = SimWorld::seeded(263);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 5]).await;
        for name in ["v", "w"] {
            pool.volume_create(request(name, 8, 1, &["d2"]))
                .await
                .unwrap();
        }
        jobs::replace(&pool, "d2", "d4", Some(1 << 20))
            .await
            .unwrap();
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        no_job(&world, &pool).await;
        wait(&world, 5).await;
        assert_eq!(closed(&pool, "d2").await, None);
        pool.volume_delete("v").await.unwrap();
        jobs::evacuate(&pool, "d2", None).await.unwrap();
        no_job(&world, &pool).await;
        wait(&world, 30).await;
        assert_eq!(
            closed(&pool, "d2").await,
            Some(DeviceClosed::Emptied),
            "still there"
        );
    });
}

/// Replacing a dead device names the volumes that had their only copy on it. Once they are deleted, the device can be replaced.
#[test]
fn a_dead_device_is_replaced_when_what_was_lost_with_it_is_deleted() {
    let world = SimWorld::seeded(268);
    world.run(async {
        let (first, _) = pool(&world, &[64; 4]).await;
        let on = [("a", "d1"), ("b", "d1"), ("c", "d0")];
        for (name, device) in on {
            first
                .volume_create(request(name, 4, 1, &[device]))
                .await
                .unwrap();
        }
        drop(first);
        let (pool, events) = open(&world, &[0, 2, 3]).await;
        keep(&pool);
        let refused = jobs::replace(&pool, "d1", "d3", None).await.unwrap_err();
        assert!(refused.to_string().contains("part of a, b,"), "{refused}");
        for name in ["a", "b"] {
            pool.volume_delete(name).await.unwrap();
        }
        jobs::replace(&pool, "d1", "d3", None).await.unwrap();
        event(
            &world,
            &events,
            "replaced",
            |event| matches!(event, PoolEvent::DeviceReplaced { device, .. } if device == "d1"),
        )
        .await;
        assert_eq!(pool.volume("c").unwrap().fault(), None);
    });
}

/// The server stops after the last job has ended, but before the device is removed. If the restart did not remove the device, it
/// would count towards the configuration's majority for ever.
#[test]
fn a_replaced_device_leaves_the_pool_after_a_restart() {
    let world = SimWorld::seeded(262);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 4, 1, &["d0"]))
            .await
            .unwrap();
        let old = devices::get(&pool, "d0").await.unwrap().uuid;
        let extent = *volume.record().extents().next().unwrap();
        let held = pool.lock().await.hold(vec![extent]);
        jobs::replace(&pool, "d0", "d2", None).await.unwrap();
        event(&world, &events, "done", |event| {
            matches!(event, PoolEvent::JobDone { .. })
        })
        .await;
        wait(&world, 5).await;
        assert!(!volume.record().extents().any(|extent| extent.device == old));
        assert!(
            devices::get(&pool, "d0").await.is_ok(),
            "something is held there"
        );
        drop(held);
    });
    let world = world.after(Stop::Kill, 1);
    world.run(async {
        let (pool, events) = open(&world, &[0, 1, 2]).await;
        keep(&pool);
        event(&world, &events, "removal", |event| {
            matches!(event, PoolEvent::DeviceReplaced { device, with } if device == "d0" && with == "d2")
        })
        .await;
        assert!(devices::get(&pool, "d0").await.is_err());
    });
}
