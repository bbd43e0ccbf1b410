//! From the creation of a thin volume to its deletion.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::*;
use block::simulation::{Effect, Fault, Operations, Stop};
use volume_manager::pool::Feature;
use volume_manager::pool::{devices, jobs, snapshots, thin};

#[test]
fn a_thin_volume_is_written_grown_reopened_and_leaves_nothing() {
    for copies in [1, 2] {
        let world = SimWorld::seeded(5000);
        let world = world.run(async {
            let (pool, _) = thin_pool(&world, &[64; 3]).await;
            let v = pool
                .volume_create(thin("v", 1 << 20, copies, &[]))
                .await
                .unwrap();
            assert!(thin::slabs(&pool).is_empty());
            assert_holds(&v, 0..2, 0).await;
            put(&v, 0..70, 1).await;
            let end = v.size_bytes() / CHUNK;
            pool.volume_grow("v", 2 << 40).await.unwrap();
            put(&v, end..end + 1, 2).await;
            assert_eq!(used_slots(&pool), 71);
            for slab in thin::slabs(&pool) {
                assert_eq!(
                    thin::slab(&pool, slab.number)
                        .unwrap()
                        .record()
                        .plexes
                        .len(),
                    copies
                );
            }
            world.after(Stop::PowerCut, 1)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[0, 1, 2]).await;
            let v = pool.volume("v").unwrap();
            v.private_region().unwrap().commit(&keys(1)).await.unwrap();
            let end = v.size_bytes() / CHUNK / 2;
            assert_holds(&v, 0..70, 1).await;
            assert_holds(&v, end..end + 1, 2).await;
            assert_holds(&v, end + 1..end + 3, 0).await;
            delete_all(&world, &pool).await;
        });
    }
}

#[test]
fn a_pool_is_exported_and_imported_in_one_process() {
    let world = SimWorld::seeded(5007);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        put(
            &pool.volume_create(thin("v", 8, 1, &[])).await.unwrap(),
            0..4,
            1,
        )
        .await;
        world.clock().sleep(Duration::from_secs(3)).await;
        pool.close().await.unwrap();
        pool.export().await.unwrap();
        assert!(!thin::is_in_use(&pool) && thin::slabs(&pool).is_empty());
        pool.import(vec![source(&world, 0)]).await.unwrap();
        let v = pool.volume("v").unwrap();
        put(&v, 4..50, 2).await;
        assert_holds(&v, 0..4, 1).await;
        delete_all(&world, &pool).await;
    });
}

#[test]
fn the_failure_of_any_commit_loses_nothing_and_leaks_nothing() {
    for skip in random::Sample::one_in(6).of(0..40) {
        let world = SimWorld::seeded(5008);
        let world = world.run(async {
            let (pool, _) = thin_pool(&world, &[48]).await;
            let v = pool.volume_create(thin("v", 8, 1, &[])).await.unwrap();
            let device = config(&pool).await.devices.pop_first().unwrap().1;
            let area = pool_device::label::CONFIG_OFFSET_BYTES..device.data_offset_bytes;
            let fault = Fault::new(Effect::Error)
                .on(Operations::CHANGES)
                .range(area);
            world.inject(0, fault.after(skip).once());
            put(&v, 0..40, 1).await;
            v.write_zeroes(0, 40 * CHUNK, true).await.unwrap();
            world.clock().sleep(Duration::from_secs(10)).await;
            put(&v, 0..40, 2).await;
            world.clear_faults(0);
            world.after(Stop::PowerCut, skip)
        });
        world.run(async {
            let (pool, _) = restart(&world, &[0]).await;
            assert_holds(&pool.volume("v").unwrap(), 0..40, 2).await;
            delete_all(&world, &pool).await;
        });
    }
}

#[test]
fn bad_requests_and_older_servers_are_refused() {
    let world = SimWorld::seeded(5001);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let chunked = |bytes, request| CreateVolume {
            chunk_bytes: Some(bytes),
            ..request
        };
        for (request, reason) in [
            (
                chunked(65_536, request("v", 1, 1, &[])),
                "only a thin volume",
            ),
            (chunked(1000, thin("v", 1, 1, &[])), "64K or 256K"),
            (thin("v", 256 << 20, 1, &[]), "at most 255 TiB"),
        ] {
            let refusal = pool.volume_create(request).await.map(drop).unwrap_err();
            assert!(refusal.to_string().contains(reason), "{refusal}");
        }
        pool.withhold([Feature::Thin].into());
        let refusal = pool.volume_create(thin("v", 1, 1, &[])).await.map(drop);
        assert!(matches!(refusal, Err(PoolError::ServerTooOld { .. })));
        pool.withhold(BTreeSet::new());
        let v = pool
            .volume_create(chunked(256 << 10, thin("v", 256 << 20, 1, &[])))
            .await;
        put(&v.unwrap(), 0..4, 1).await;
        // The count may be higher for a moment, because slots that are being zeroed for later writes do not count as free.
        until(&world, 1, "one slot is used", || used_slots(&pool) == 1).await;
        let refusal = pool.volume_grow("v", 1 << 50).await;
        assert!(matches!(refusal, Err(PoolError::InvalidSize { .. })));
        delete_all(&world, &pool).await;
    });
}

#[test]
fn volumes_share_slabs_only_with_those_of_the_same_shape() {
    let world = SimWorld::seeded(5002);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64; 3]).await;
        let mut groups = Vec::new();
        for request in [
            thin("a", 8, 1, &[]),
            thin("b", 16, 1, &[]),
            thin("c", 8, 2, &[]),
            thin("d", 8, 1, &["d2"]),
        ] {
            let volume = pool.volume_create(request).await.unwrap();
            put(&volume, 0..1, 1).await;
            groups.push(volume.record().thin.unwrap().group);
        }
        assert_eq!(groups[0], groups[1]);
        assert_eq!(BTreeSet::from_iter(&groups).len(), 3);
        let slabs = thin::slabs(&pool);
        assert_eq!(slabs.len(), 3);
        let confined = slabs.iter().find(|slab| slab.group == groups[3]).unwrap();
        let record = thin::slab(&pool, confined.number).unwrap().record();
        let d2 = devices::get(&pool, "d2").await.unwrap().uuid;
        assert_eq!(record.placement, [d2]);
        assert!(record.plexes[0].extents().all(|extent| extent.device == d2));
    });
}

#[test]
fn the_next_slab_is_there_before_a_write_needs_it_and_empty_ones_go() {
    let world = SimWorld::seeded(5003);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let v = pool.volume_create(thin("v", 64, 1, &[])).await.unwrap();
        put(&v, 0..27, 1).await;
        world.clock().sleep(Duration::from_secs(3)).await;
        let branch = v.record().thin.unwrap().branch;
        assert_eq!(config(&pool).await.branches[&branch].slabs.len(), 2);
        put(&v, 27..200, 1).await;
        assert!(thin::slabs(&pool).len() >= 7);
        v.write_zeroes(0, 200 * CHUNK, true).await.unwrap();
        until(&world, 30, "one slab is left", || {
            thin::slabs(&pool).len() == 1
        })
        .await;
        assert_holds(&v, 0..200, 0).await;
    });
}

#[test]
fn a_hard_disk_zeroes_no_slab_and_shows_no_old_data() {
    let world = SimWorld::seeded(5004);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[512]).await;
        world.hard_disk(0, 40 * MIB);
        thin::set_sizes(
            &pool,
            ThinSizes {
                least_slab_bytes: 2048 * MIB,
                ..ThinSizes::default()
            },
        );
        let zeroed = Arc::new(AtomicU64::new(0));
        let counter = zeroed.clone();
        world.observe(move |landing| {
            counter.fetch_add(landing.data.map_or(landing.length_bytes, |_| 0), SeqCst);
        });
        let old = pool.volume_create(thin("old", 4096, 1, &[])).await.unwrap();
        let new = pool.volume_create(thin("new", 4096, 1, &[])).await.unwrap();
        put(&old, 0..64, 7).await;
        assert!(thin::slab(&pool, 0).unwrap().size_bytes() > 100 * MIB);
        pool.volume_delete("old").await.unwrap();
        until(&world, 30, "the slots are free", || used_slots(&pool) == 0).await;
        for chunk in 0..64 {
            new.write(chunk * CHUNK, filled(0)).await.unwrap();
        }
        assert_holds(&new, 0..64, 0).await;
        assert!(zeroed.load(SeqCst) < 16 * MIB, "{zeroed:?}");
    });
}

#[test]
fn a_branch_that_nothing_names_is_merged_into_its_only_child() {
    let world = SimWorld::seeded(5005);
    let world = world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        put(
            &pool.volume_create(thin("v0", 8, 1, &[])).await.unwrap(),
            0..40,
            100,
        )
        .await;
        for step in 1..4 {
            let old = format!("v{}", step - 1);
            take_snapshot(&pool, &old, "s", 0).await;
            put(
                &*clone_of(&pool, &old, "s", &format!("v{step}")).await,
                step..step + 1,
                step,
            )
            .await;
            snapshots::delete(&pool, &names(&[&old]), "s", false)
                .await
                .unwrap();
            pool.volume_delete(&old).await.unwrap();
        }
        world.clock().sleep(Duration::from_secs(20)).await;
        assert_eq!(
            (config(&pool).await.branches.len(), used_slots(&pool)),
            (1, 40)
        );
        world.after(Stop::PowerCut, 1)
    });
    world.run(async {
        let v = restart(&world, &[0]).await.0.volume("v3").unwrap();
        for chunk in 0..40 {
            let number = if (1..4).contains(&chunk) { chunk } else { 100 };
            assert_holds(&v, chunk..chunk + 1, number).await;
        }
    });
}

/// How many records the pool has read so far to update its sums over all volumes, and its map of thin volumes. The tests use this
/// as a measure of the work for a commit.
async fn visits(pool: &TestPool) -> u64 {
    pool.lock().await.visited_records() + thin::map(pool).visited_records()
}

#[test]
fn a_clone_of_a_large_template_with_data_visits_no_other_and_takes_little_space() {
    let world = SimWorld::seeded(5009);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[2048; 3]).await;
        let base = pool
            .volume_create(thin("base", 1 << 20, 2, &[]))
            .await
            .unwrap();
        let chunks = Vec::from_iter((0..64).map(|it| it << 18));
        for chunk in &chunks {
            put(&base, *chunk..chunk + 1, 1).await;
        }
        take_snapshot(&pool, "base", "gold", 0).await;
        world.clock().sleep(Duration::from_secs(10)).await;
        let before = pool.info().await.unwrap();
        let (visits_before, surveys) = (visits(&pool).await, testing::surveys(&pool));
        for number in 0..100 {
            clone_of(&pool, "base", "gold", &format!("c{number}")).await;
        }
        world.clock().sleep(Duration::from_secs(3)).await;
        let (after, visited) = (
            pool.info().await.unwrap(),
            visits(&pool).await - visits_before,
        );
        assert_eq!(after.config_sequence - before.config_sequence, 100);
        assert!(visited <= 5 * 100, "{visited}");
        assert_eq!((testing::surveys(&pool), used_slots(&pool)), (surveys, 64));
        assert!(before.free_bytes - after.free_bytes <= 100 * 2 * 5 * MIB);
        assert_holds(&pool.volume("c99").unwrap(), chunks[63]..chunks[63] + 1, 1).await;
    });
}

#[test]
fn what_is_promised_follows_each_commit_and_also_one_that_fails() {
    let world = SimWorld::seeded(5010);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let promised = async || {
            let bytes = pool.lock().await.promised_bytes().unwrap();
            bytes / u128::from(MIB)
        };
        for (name, sum) in [("a", 8), ("b", 16)] {
            pool.volume_create(thin(name, 8, 1, &[])).await.unwrap();
            assert_eq!(promised().await, sum);
        }
        pool.volume_grow("a", 20 * MIB).await.unwrap();
        pool.volume_delete("b").await.unwrap();
        assert_eq!(promised().await, 20);
        let (a, label) = (pool.volume("a").unwrap(), "x".repeat(4 << 20));
        let mut too_long = pool_config::VolumeRecord::clone(&a.record());
        too_long.size_bytes *= 2;
        too_long.labels.insert("n".into(), label);
        let change = Change::Volume(Box::new(too_long));
        assert!(
            pool.lock()
                .await
                .commit_records(vec![change])
                .await
                .is_err()
        );
        assert_eq!(promised().await, 20);
    });
}

#[test]
fn small_volumes_with_one_copy_depend_on_one_disk_and_take_little_of_it() {
    let world = SimWorld::seeded(5011);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[8192; 3]).await;
        thin::set_sizes(&pool, ThinSizes::default());
        pool.volume_create(thin("first", 8, 1, &[])).await.unwrap();
        let v = pool.volume_create(thin("v", 8, 1, &[])).await.unwrap();
        put(&v, 0..2, 1).await;
        take_snapshot(&pool, "v", "s", 0).await;
        clone_of(&pool, "v", "s", "clone").await;
        pool.volume_create(thin("last", 8, 1, &[])).await.unwrap();
        world.clock().sleep(Duration::from_secs(60)).await;
        let records = config(&pool).await.volumes.into_values();
        let plexes = Vec::from_iter(records.flat_map(|it| it.plexes));
        let extents = plexes.iter().flat_map(Plex::extents);
        assert_eq!(BTreeSet::from_iter(extents.map(|it| it.device)).len(), 1);
        assert_eq!(thin::slabs(&pool).len(), 1);
        assert_eq!(thin::slab(&pool, 0).unwrap().size_bytes(), 18 * MIB);
    });
}

/// A pool of one disk whose volume `v` has four chunks in a slab of 1 GiB.
async fn with_large_slab(world: &SimWorld) -> (TestPool, Arc<EventList>, Arc<Volume<SimDevice>>) {
    let (pool, events) = thin_pool(world, &[8192]).await;
    thin::set_sizes(
        &pool,
        ThinSizes {
            least_slab_bytes: 16384 * MIB,
            ..ThinSizes::default()
        },
    );
    let v = pool
        .volume_create(thin("v", 4096, 1, &["d0"]))
        .await
        .unwrap();
    put(&v, 0..4, 1).await;
    (pool, events, v)
}

#[test]
fn a_write_gets_the_free_slots_of_a_slab_that_is_being_emptied() {
    let world = SimWorld::seeded(5014);
    world.run(async {
        let (pool, _, v) = with_large_slab(&world).await;
        let mib = pool.info().await.unwrap().free_bytes / MIB - 16;
        pool.volume_create(request("rest", mib, 1, &[]))
            .await
            .unwrap();
        // The job engine will run only one job at a time. Occupy it with a slow job, so that the job that empties the large slab
        // stays queued.
        world.add(8192 * MIB, 512);
        add(&pool, &world, 1).await;
        jobs::set_limit(&pool, Some(1)).await.unwrap();
        pool.volume_create(request("slow", 64, 1, &["d1"]))
            .await
            .unwrap();
        world.add(128 * MIB, 512);
        add(&pool, &world, 2).await;
        put(&pool.volume("slow").unwrap(), 0..1024, 1).await;
        jobs::add_mirror(&pool, "slow", &names(&["d2"]), Some(8 * CHUNK))
            .await
            .unwrap();
        thin::set_sizes(&pool, ThinSizes::default());
        let is_sealed = || thin::slabs(&pool).iter().any(|it| it.is_sealed);
        until(&world, 60, "the slab is being emptied", is_sealed).await;

        put(&v, 4..8, 2).await;
        assert!(thin::shortages(&pool).is_empty());
        assert_holds(&v, 0..4, 1).await;
        assert_holds(&v, 4..8, 2).await;
    });
}

#[test]
fn a_large_slab_with_little_data_is_replaced_by_a_small_one() {
    for chunks in [0, 3] {
        let world = SimWorld::seeded(5012);
        world.run(async {
            let (pool, _, v) = with_large_slab(&world).await;
            let sizes = || {
                let slabs = pool
                    .volumes_and_stores()
                    .into_iter()
                    .filter(|it| it.is_store());
                Vec::from_iter(slabs.map(|it| it.size_bytes() / MIB))
            };
            assert_eq!(sizes(), [1024]);
            thin::set_sizes(&pool, ThinSizes::default());
            v.write_zeroes(chunks * CHUNK, (4 - chunks) * CHUNK, true)
                .await
                .unwrap();
            world.clock().sleep(Duration::from_secs(60)).await;
            assert!(
                sizes() == [64] || chunks == 0 && sizes().is_empty(),
                "{:?}",
                sizes()
            );
            assert_holds(&v, 0..chunks, 1).await;
            put(&v, 0..4, 2).await;
        });
    }
}

#[test]
fn a_large_slab_that_its_volumes_are_leaving_gets_no_job_of_its_own() {
    let world = SimWorld::seeded(5013);
    world.run(async {
        let (pool, events, v) = with_large_slab(&world).await;
        let regroup = pool.change_settings(&v, |record| {
            record.thin.as_mut().unwrap().group = Uuid::from_u128(7);
            Ok(())
        });
        regroup.await.unwrap();
        thin::set_sizes(&pool, ThinSizes::default());
        world.clock().sleep(Duration::from_secs(60)).await;
        assert!(!events.any(|it| matches!(it, PoolEvent::JobStarted { .. })));
    });
}

#[test]
fn many_volumes_cost_one_commit_each_and_nothing_at_rest() {
    let count = u64::from(random::tries(2000, 200));
    let world = SimWorld::seeded(5006);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64 << 10]).await;
        thin::set_sizes(
            &pool,
            ThinSizes {
                chunk_bytes: 4096,
                ..ThinSizes::default()
            },
        );
        let commits = async || pool.info().await.unwrap().config_sequence;
        let (before, visits_before) = (commits().await, visits(&pool).await);
        for number in 0..count {
            pool.volume_create(thin(&format!("v{number}"), 1024, 1, &[]))
                .await
                .unwrap();
        }
        assert_eq!(commits().await - before, count);
        let visited = visits(&pool).await - visits_before;
        assert!(visited <= 5 * count, "{visited}");
        assert!(testing::surveys(&pool) <= 1);
        let (before, volumes) = (commits().await, pool.volumes());
        let writes = volumes
            .iter()
            .map(|it| block::join::boxed(it.write(0, filled(1))));
        assert!(
            block::join::join_all(writes)
                .await
                .iter()
                .all(Result::is_ok)
        );
        assert!(
            commits().await - before < 10,
            "{}",
            commits().await - before
        );
        assert_eq!(thin::slabs(&pool).len(), 1);

        world.clock().sleep(Duration::from_secs(20)).await;
        let before = (commits().await, testing::surveys(&pool));
        world.record();
        world.clock().sleep(Duration::from_secs(20)).await;
        assert_eq!((commits().await, testing::surveys(&pool)), before);
        assert_eq!(world.history(), (0, 0));
        pool.grant("v7", "iqn.2026-11.test:a", pool_config::Access::Rw)
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(2)).await;
        assert_eq!(testing::surveys(&pool), before.1);
    });
}

#[test]
fn deleted_ancestors_do_not_each_rewrite_the_oldest_entries() {
    let world = SimWorld::seeded(5006);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        put(
            &pool.volume_create(thin("v0", 8, 1, &[])).await.unwrap(),
            0..70,
            100,
        )
        .await;
        let slabs = thin::slabs(&pool);
        let full = slabs.iter().find(|it| it.free_slots == 0).unwrap().number;
        for step in 1..=8 {
            let old = format!("v{}", step - 1);
            take_snapshot(&pool, &old, "s", 0).await;
            let clone = clone_of(&pool, &old, "s", &format!("v{step}")).await;
            put(&clone, 70 + step..71 + step, step).await;
            snapshots::delete(&pool, &names(&[&old]), "s", false)
                .await
                .unwrap();
        }
        for step in 0..8 {
            pool.volume_delete(&format!("v{step}")).await.unwrap();
        }
        let (mut owners, deadline) = (
            std::collections::BTreeSet::new(),
            world.time() + Duration::from_secs(20),
        );
        while config(&pool).await.branches.len() > 1 {
            assert!(world.time() < deadline, "the branches were not merged");
            let slabs = thin::slabs(&pool).into_iter();
            owners.extend(
                slabs
                    .filter(|it| it.number == full)
                    .flat_map(|it| it.branches),
            );
            world.clock().sleep(Duration::from_millis(2)).await;
        }
        assert!(
            owners.len() <= 3,
            "the oldest entries passed through {owners:?}"
        );
        let last = pool.volume("v8").unwrap();
        assert_holds(&last, 0..70, 100).await;
        for step in 1..=8 {
            assert_holds(&last, 70 + step..71 + step, step).await;
        }
    });
}

#[test]
fn deleted_volumes_and_stores_leave_no_records_and_no_checksums_in_memory() {
    let world = SimWorld::seeded(5007);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[256, 256]).await;
        let (mut records, mut cached) = (Vec::new(), Vec::new());
        for _ in 0..4 {
            let mirror = CreateVolume {
                checksums: Some(true),
                ..request("v", 1, 2, &[])
            };
            let volume = pool.volume_create(mirror).await.unwrap();
            take_snapshot(&pool, "v", "s", 0).await;
            put(&volume, 0..1, 1).await;
            snapshots::delete(&pool, &names(&["v"]), "s", false)
                .await
                .unwrap();
            world.clock().sleep(Duration::from_secs(2)).await;
            records.push(Arc::downgrade(&volume.record()));
            let memory = volume.mirror().checksum_memory().clone();
            assert!(memory.usage().cached_bytes > 0);
            drop(volume);
            pool.volume_delete("v").await.unwrap();
            world.clock().sleep(Duration::from_secs(2)).await;
            cached.push(memory.usage().cached_bytes);
        }
        assert_eq!(cached, [0; 4]);
        // Skip the last volume, because the pool may keep its record in memory until another volume is deleted.
        let references = Vec::from_iter(records.iter().map(|it| it.strong_count()));
        assert_eq!(references[..3], [0; 3]);
    });
}

#[test]
fn a_cached_thin_volume_loses_its_cache_only_with_the_last_copy_of_a_slab() {
    for (on, losses) in [(&["d1"][..], 1), (&["d1", "d2"], 0)] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (pool, _events) = pool(&world, &[48; 3]).await;
            prepare(&pool).await;
            let request = thin("v", 2, on.len(), on);
            let volume = pool.volume_create(request).await.unwrap();
            volume.write(0, vec![1; 4096].into()).await.unwrap();
            let cache = volume.mirror().write_cache();
            cache.note_write();
            devices::fail_forced(&pool, "d1").await.unwrap();
            let returned = devices::online(&pool, "d1", source(&world, 1));
            returned.await.unwrap();
            assert_eq!(cache.losses(), losses);
        });
    }
}
