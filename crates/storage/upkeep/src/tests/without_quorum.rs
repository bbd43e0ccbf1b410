//! Operators' commands get an answer even while the configuration has no quorum.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs::{JobControl, Migrate};
use volume_manager::pool::{devices, jobs};

/// The quorum is lost at each step of a cancellation in turn. The command always gets an answer. Whether or not the job is
/// cancelled, no data is lost and no space leaks.
#[test]
fn whoever_cancels_without_a_quorum_is_answered() {
    let (mut not_known, mut cancelled) = (0, 0);
    for skip in 0..10 {
        let world = SimWorld::seeded(200 + skip);
        world.run(async {
            let (pool, _) = pool(&world, &[64; 3]).await;
            let volume = pool
                .volume_create(request("v", 8, 1, &["d0"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            let free = free_of(&pool).await;
            jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(1 << 20))
                .await
                .unwrap();
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            for disk in [1, 2] {
                let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
                world.inject(disk, hang.after(skip));
            }
            let began = world.time();
            match jobs::control(&pool, "v", JobControl::Cancel).await {
                Ok(_) => cancelled += 1,
                Err(PoolError::Job(JobError::NotKnown { .. })) => not_known += 1,
                Err(_) => {}
            }
            let took = world.time() - began;
            assert!(took < Duration::from_secs(120), "{took:?}");
            world.resume(1);
            world.resume(2);
            world.clock().sleep(Duration::from_secs(90)).await;
            if volume.record().job.is_some() {
                jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
            }
            assert_eq!(volume.record().plexes.len(), 1);
            for _ in 0..60 {
                world.clock().sleep(Duration::from_secs(1)).await;
            }
            assert_eq!(free_of(&pool).await, free);
            assert!(client.write(1).await);
            client.check_all().await;
        });
    }
    assert!(not_known > 0 && cancelled > 0, "{not_known} {cancelled}");
}

async fn free_of(pool: &TestPool) -> Vec<u64> {
    let devices = devices::list(pool).await;
    devices.iter().map(|info| info.free_bytes).collect()
}

/// A detach that waits for a quorum keeps the volume's plexes locked. A cancellation needs that lock, and must be refused in time
/// instead of hanging.
#[test]
fn a_job_is_not_cancelled_while_a_copy_cannot_be_taken_out() {
    let world = SimWorld::seeded(220);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 2]).await;
        let volume = pool
            .volume_create(request("v", 8, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        let request = Migrate {
            to: names(&["d0"]),
            mirrors: Some(1),
            rate: Some(1 << 20),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        world.die(1);
        assert!(!client.write(3).await, "refused, not silent");
        event(&world, &events, "quorum lost", |event| {
            matches!(event, PoolEvent::QuorumLost { .. })
        })
        .await;
        let began = world.time();
        let refused = jobs::control(&pool, "v", JobControl::Cancel).await;
        assert!(
            matches!(refused, Err(PoolError::Job(JobError::NotNow { .. }))),
            "{refused:?}"
        );
        assert!(world.time() - began < Duration::from_secs(60));
        assert_eq!(volume.record().plexes.len(), 3, "as it was");
        world.revive(1);
        devices::online(&pool, "d1", source(&world, 1))
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(10)).await;
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        until(&world, 60, "whole", || is_whole(&volume)).await;
        assert_eq!(volume.record().plexes.len(), 2);
        assert!(client.write(4).await);
        client.check_all().await;
    });
}

/// Waits until the dead disk d1 is out of use and the volume refuses writes. Then brings that disk back.
async fn bring_back_second_copy(world: &SimWorld, pool: &TestPool, volume: &Volume<SimDevice>) {
    until(world, 60, "out of use", || {
        pool.handle_of(volume.record().plexes[1].log.device)
            .is_some_and(|device| !device.is_online())
    })
    .await;
    assert!(volume.writes_refused().is_some());
    world.revive(1);
    devices::online(pool, "d1", source(world, 1)).await.unwrap();
}

/// One of two disks without a tiebreaker dies, and is brought back. Until then the configuration has no quorum to record that the
/// disk has failed.
#[test]
fn one_of_two_disks_is_taken_back_without_a_restart() {
    for seed in 0..6 {
        let world = SimWorld::seeded(230 + seed);
        world.run(async {
            let (pool, events) = pool(&world, &[64; 2]).await;
            let volume = pool
                .volume_create(request("v", 8, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            for block in 0..seed as usize {
                assert!(client.write(block).await);
            }
            world.die(1);
            assert!(!client.write(3).await, "refused, not silent");
            event(&world, &events, "quorum lost", |event| {
                matches!(event, PoolEvent::QuorumLost { .. })
            })
            .await;
            bring_back_second_copy(&world, &pool, &volume).await;
            event(&world, &events, "detach", |event| {
                matches!(event, PoolEvent::PlexDetached { .. })
            })
            .await;
            until(&world, 60, "whole", || is_whole(&volume)).await;
            assert!(client.write(1).await);
            client.check_all().await;
            drop(pool);
            let (again, _) = open(&world, &[0, 1]).await;
            let client = client.again(&again.volume("v").unwrap());
            client.check_all().await;
        });
    }
}

/// The return of a disk records the detach of its copy. Writes then do not wait for the keeper's next attempt to record it.
#[test]
fn writes_are_taken_as_soon_as_the_detach_is_recorded() {
    let world = SimWorld::seeded(236);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        let volume = pool
            .volume_create(request("v", 8, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let write = async || volume.write(0, vec![1; 4096].into()).await;
        world.die(1);
        write().await.unwrap_err();
        bring_back_second_copy(&world, &pool, &volume).await;
        write().await.unwrap();
    });
}

/// One of two disks without a tiebreaker stalls for longer than a write and the commit of the detach wait for it.
#[test]
fn a_write_waits_for_a_stalled_disk_that_the_majority_needs() {
    let world = SimWorld::seeded(237);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        let volume = pool
            .volume_create(request("v", 8, 2, &["d0", "d1"]))
            .await
            .unwrap();
        world.hang(1);
        let stall = async {
            world.clock().sleep(Duration::from_millis(8500)).await;
            world.resume(1);
        };
        let writing = volume.write(0, vec![1; 4096].into());
        futures_lite::future::zip(writing, stall).await.0.unwrap();
    });
}

/// A fault on the writes to the configuration area. A commit writes its pages first, and then its header.
pub(super) fn on_config(effect: Effect) -> Fault {
    let areas = pool_device::label::Areas::of(64 * MIB).unwrap();
    let start = areas.config_offset_bytes;
    Fault::new(effect)
        .on(Operations::CHANGES)
        .range(start..start + areas.config_length_bytes)
}

/// The commit that removes a copy seems to fail, and is later found to have succeeded. As with any removal, the copy's space is
/// freed only when no write can land there any more.
#[test]
fn nobody_gets_the_space_of_a_removed_copy_while_a_write_may_land_there() {
    let world = SimWorld::seeded(230);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let data = |byte: u8| bytes::Bytes::from(vec![byte; 4096]);
        volume.write(0, data(1)).await.unwrap();
        let place = volume.record().plexes[1].columns[0].extents[0].offset_bytes;
        let late = Fault::new(Effect::Hang(Some(Duration::from_secs(4)))).on(Operations::CHANGES);
        world.inject(1, late.range(place..place + 4096).once());
        let writing = {
            let volume = volume.clone();
            spawn(async move { volume.write(0, data(2)).await })
        };
        world.clock().sleep(Duration::from_millis(10)).await;
        // Let the commit's header reach only one disk of three, so that the outcome of the commit is unknown.
        for disk in [1, 2] {
            world.inject(disk, on_config(Effect::Error).after(1).once());
        }
        let which = volume_manager::pool::jobs::WhichPlex::On("d1".into());
        let removed = jobs::remove_mirror(&pool, "v", which).await;
        assert!(removed.is_err(), "it is not known");
        let other = pool
            .volume_create(request("w", 8, 1, &["d1"]))
            .await
            .unwrap();
        assert_eq!(volume.record().plexes.len(), 1, "it has happened");
        writing.await.unwrap();
        let whole = block::aligned_buffer(8 << 20);
        let (result, found) = other.read(0, whole).await;
        result.unwrap();
        assert!(block::is_zero(&found), "somebody else's write");
        let free = free_of(&pool).await;
        world.clock().sleep(Duration::from_secs(20)).await;
        assert!(free_of(&pool).await[1] > free[1], "now it is free");
    });
}

/// A migration has moved the volume's keys to the new device, but the commit that ends the job has failed. Cancelling the job
/// must move the keys back.
#[test]
fn a_job_that_is_cancelled_after_its_keys_were_moved_gives_them_back() {
    let world = SimWorld::seeded(240);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 5]).await;
        let volume = pool
            .volume_create(CreateVolume {
                keys_on: names(&["d0", "d1", "d2"]),
                ..request("v", 8, 1, &["d0"])
            })
            .await
            .unwrap();
        let region = volume.private_region().unwrap();
        region.commit(&keys(1)).await.unwrap();
        let held = pool.change_keys(&volume).await;
        let request = Migrate {
            to: names(&["d3"]),
            keys_to: names(&["d3"]),
            ..Migrate::default()
        };
        jobs::migrate(&pool, "v", request).await.unwrap();
        let fresh = volume.record().job.clone().unwrap().keys_fresh;
        until(&world, 30, "copied", || {
            let record = volume.record();
            let mut plexes = record.plexes.iter();
            plexes.all(|plex| plex.is_attached() && volume.mirror().stale_count(plex.uuid) == 0)
        })
        .await;
        let before_last_commit = pool.change_plexes(&volume).await;
        drop(held);
        let members = async || -> Vec<Uuid> {
            let health = region.health_now().await.unwrap();
            health.iter().map(|info| info.uuid).collect()
        };
        for _ in 0..100 {
            world.clock().sleep(Duration::from_millis(100)).await;
            if members().await == fresh {
                break;
            }
        }
        assert_eq!(members().await, fresh, "they were moved");
        for disk in 0..3 {
            world.inject(disk, on_config(Effect::Error));
        }
        drop(before_last_commit);
        world.clock().sleep(Duration::from_millis(100)).await;
        assert!(volume.record().job.is_some(), "and that is not recorded");
        (0..3).for_each(|disk| world.clear_faults(disk));
        jobs::control(&pool, "v", JobControl::Cancel).await.unwrap();
        let record = volume.record();
        assert_eq!(record.job, None);
        let known = |uuid: &Uuid| record.keys.iter().any(|keys| keys.uuid == *uuid);
        let members = members().await;
        assert!(members.len() == 3 && members.iter().all(known));
        region.commit(&keys(2)).await.unwrap();
        drop(pool);
        let (again, _) = open(&world, &[0, 1, 2, 3, 4]).await;
        let volume = again.volume("v").unwrap();
        assert_eq!(volume.fault(), None);
        let found = volume.private_region().unwrap().load().await.unwrap();
        assert_eq!(found, keys(2));
    });
}

/// Deletes v with a commit that reaches one disk of three.
async fn delete_without_a_word(pool: &TestPool, world: &SimWorld) {
    for disk in [1, 2] {
        // The commit of a deletion writes no pages, only its header. So fail the very first write.
        world.inject(disk, on_config(Effect::Error).once());
    }
    assert!(pool.volume_delete("v").await.is_err(), "it is not known");
}

fn late(start: u64, length: u64) -> Fault {
    let effect = Effect::Hang(Some(Duration::from_secs(6)));
    let fault = Fault::new(effect).on(Operations::CHANGES);
    fault.range(start..start + length).once()
}

/// The commit of a deletion seems to fail, and is later found to have succeeded. The pool's lock is not held while the volume's
/// I/O in flight ends, and its space is not reused before then.
#[test]
fn a_deletion_that_is_found_later_holds_nobody_up() {
    let world = SimWorld::seeded(260);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d0"]))
            .await
            .unwrap();
        let free = free_of(&pool).await;
        let place = volume.record().plexes[0].columns[0].extents[0].offset_bytes;
        world.inject(0, late(place, 4096));
        let writing = {
            let volume = volume.clone();
            spawn(async move { volume.write(0, vec![7; 4096].into()).await })
        };
        world.clock().sleep(Duration::from_millis(10)).await;
        delete_without_a_word(&pool, &world).await;
        let began = world.time();
        let other = pool.volume_create(request("w", 8, 1, &["d0"])).await;
        let other = other.unwrap();
        let took = world.time() - began;
        assert!(took < Duration::from_secs(3), "{took:?}");
        assert!(pool.volume("v").is_err(), "it has happened");
        writing.await.unwrap();
        let (result, found) = other.read(0, block::aligned_buffer(8 << 20)).await;
        result.unwrap();
        assert!(block::is_zero(&found), "somebody else's write");
        world.clock().sleep(Duration::from_secs(20)).await;
        assert_eq!(free_of(&pool).await, free, "its space is free");
    });
}

/// A late write to the keys of a deleted volume must not land on the keys of a new volume.
#[test]
fn keys_of_a_deleted_volume_that_land_late_land_on_nobodys() {
    let world = SimWorld::seeded(270);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 3]).await;
        let volume = pool
            .volume_create(request("v", 8, 1, &["d1"]))
            .await
            .unwrap();
        for keys in &volume.record().keys {
            let handles = pool.published().devices.clone();
            let name = handles[&keys.extent.device].name();
            if let Some(disk) = [1, 2].into_iter().find(|disk| name == format!("d{disk}")) {
                let at = keys.extent.offset_bytes;
                world.inject(disk, late(at, keys.extent.length_bytes));
            }
        }
        // This commit of the keys has no majority until the late writes land.
        let committing = {
            let volume = volume.clone();
            spawn(async move { volume.private_region().unwrap().commit(&keys(1)).await })
        };
        world.clock().sleep(Duration::from_millis(10)).await;
        delete_without_a_word(&pool, &world).await;
        let other = pool.volume_create(request("w", 8, 1, &["d1"])).await;
        let other = other.unwrap();
        let region = other.private_region().unwrap();
        region.commit(&keys(5)).await.unwrap();
        committing.await.unwrap();
        drop(pool);
        let (again, _) = open(&world, &[1, 2]).await;
        let other = again.volume("w").unwrap();
        assert_eq!(other.fault(), None);
        let found = other.private_region().unwrap().load().await.unwrap();
        assert_eq!(found, keys(5));
    });
}
