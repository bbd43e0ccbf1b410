//! Thin volumes after a power cut, which is simulated after every write to the disk.

use super::*;
use block::simulation::{Effect, Fault, Operations, Stop};
use volume_manager::pool::snapshots;

/// Prepares a pool with `setting`, and runs `story` on it. Then it simulates a power cut after each write of `story`, restarts
/// the pool, and runs `check`. `check` gets the last number that `story` has passed to `SimWorld::mark` before the cut, or 0.
fn after_each_write(
    is_hard_disk: bool,
    setting: impl AsyncFn(&TestPool),
    story: impl AsyncFn(&SimWorld, &TestPool),
    check: impl AsyncFn(&SimWorld, &TestPool, u64),
) {
    let world = SimWorld::seeded(5100);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        if is_hard_disk {
            world.hard_disk(0, 400 * MIB);
        }
        // Fill the free space with old data, as deleted volumes leave it.
        let device = config(&pool).await.devices.pop_first().unwrap().1;
        world.overwrite(0, device.data_offset_bytes, &chunk_of(666).repeat(128));
        setting(&pool).await;
        world.clock().sleep(Duration::from_secs(3)).await;
        world.record();
        story(&world, &pool).await;
    });
    let mut marks = BTreeSet::new();
    world.crashes(1, 1, |crash| {
        if !crash.is_in_sample(6) {
            return;
        }
        let (world, mark) = (world.with_images(crash.images), crash.mark.unwrap_or(0));
        marks.insert(mark);
        world.run(async { check(&world, &restart(&world, &[0]).await.0, mark).await });
    });
    assert!(marks.len() > 1);
}

#[test]
fn creating_writing_and_growing_leave_a_volume_that_works() {
    let story = async |world: &SimWorld, pool: &TestPool| {
        let v = pool.volume_create(thin("v", 1, 1, &[])).await.unwrap();
        world.mark(1);
        put(&v, 0..1, 1).await;
        world.mark(2);
        pool.volume_grow("v", 2 * MIB).await.unwrap();
        world.mark(3);
    };
    let check = async |world: &SimWorld, pool: &TestPool, mark: u64| {
        match pool.volume("v") {
            Ok(v) => {
                let (read, data) = v.read(0, aligned_buffer(CHUNK as usize)).await;
                read.unwrap();
                let mut numbers = data.chunks(BLOCK as usize).map(number_of);
                assert!(
                    numbers.all(|it| it == 1 || it == 0 && mark < 2),
                    "after mark {mark}"
                );
                assert!(mark < 3 || v.size_bytes() == 2 * MIB);
                assert_holds(&v, 1..2, 0).await;
                put(&v, 1..2, 2).await;
            }
            Err(_) => assert_eq!(mark, 0),
        }
        delete_all(world, pool).await;
    };
    after_each_write(true, async |_| {}, story, check);
}

#[test]
fn a_deletion_harms_no_other_volume_and_is_completed() {
    let setting = async |pool: &TestPool| {
        for (name, chunks, number) in [("stays", 0..2, 1), ("goes", 0..32, 2)] {
            put(
                &pool.volume_create(thin(name, 4, 1, &[])).await.unwrap(),
                chunks,
                number,
            )
            .await;
        }
    };
    let story = async |world: &SimWorld, pool: &TestPool| {
        pool.volume_delete("goes").await.unwrap();
        world.mark(1);
        until(world, 30, "one slab is left", || {
            volume_manager::pool::thin::slabs(pool).len() == 1
        })
        .await;
        world.clock().sleep(Duration::from_secs(3)).await;
    };
    let check = async |world: &SimWorld, pool: &TestPool, mark: u64| {
        assert_holds(&pool.volume("stays").unwrap(), 0..2, 1).await;
        match pool.volume("goes") {
            Ok(goes) if mark == 0 => assert_holds(&goes, 0..32, 2).await,
            Ok(_) => panic!("a deleted volume is back"),
            Err(_) => until(world, 30, "its slots are free", || used_slots(pool) == 2).await,
        }
        delete_all(world, pool).await;
    };
    after_each_write(false, setting, story, check);
}

#[test]
fn a_merge_changes_no_data() {
    let setting = async |pool: &TestPool| {
        put(
            &pool.volume_create(thin("base", 4, 1, &[])).await.unwrap(),
            0..4,
            1,
        )
        .await;
        take_snapshot(pool, "base", "s", 0).await;
        put(&*clone_of(pool, "base", "s", "v").await, 0..1, 2).await;
        snapshots::delete(pool, &names(&["base"]), "s", false)
            .await
            .unwrap();
    };
    let story = async |world: &SimWorld, pool: &TestPool| {
        pool.volume_delete("base").await.unwrap();
        world.mark(1);
        world.clock().sleep(Duration::from_secs(5)).await;
        assert_eq!(config(pool).await.branches.len(), 1);
    };
    let check = async |world: &SimWorld, pool: &TestPool, mark: u64| {
        let v = pool.volume("v").unwrap();
        for _ in 0..2 {
            assert_holds(&v, 0..1, 2).await;
            assert_holds(&v, 1..4, 1).await;
            world.clock().sleep(Duration::from_secs(5)).await;
        }
        assert!(mark == 0 || config(pool).await.branches.len() == 1);
    };
    after_each_write(true, setting, story, check);
}

#[test]
fn a_snapshot_is_recorded_as_lost_before_its_slots_are_reused() {
    let setting = async |pool: &TestPool| {
        let hold = async |held| {
            let keep = volume_manager::pool::KeepSnapshot {
                held: Some(held),
                ..Default::default()
            };
            let volumes = names(&["v"]);
            snapshots::keep(pool, &volumes, "s", &keep).await.unwrap();
        };
        let v = pool.volume_create(thin("v", 4, 1, &[])).await.unwrap();
        put(&v, 0..2, 1).await;
        take_snapshot(pool, "v", "s", 0).await;
        put(&v, 0..2, 2).await;
        hold(true).await;
        let hog = pool.volume_create(thin("hog", 1024, 1, &[])).await.unwrap();
        super::full::fill_pool(&hog, 0).await;
        hold(false).await;
    };
    let story = async |world: &SimWorld, pool: &TestPool| {
        let v = pool.volume("v").unwrap();
        put(&v, 2..3, 3).await;
        world.mark(1);
        put(&v, 3..4, 3).await;
    };
    let check = async |_: &SimWorld, pool: &TestPool, mark: u64| {
        let (v, snapshot) = snapshots::get(pool, "v", "s").unwrap();
        assert!(mark == 0 || !snapshot.is_good());
        for chunk in (0..2).filter(|_| snapshot.is_good()) {
            let old = v.read_snapshot(snapshot.uuid, chunk * CHUNK, CHUNK as usize);
            assert!(old.await.unwrap() == chunk_of(1));
        }
        assert_holds(&v, 0..2, 2).await;
        let (read, data) = v.read(2 * CHUNK, aligned_buffer(2 * CHUNK as usize)).await;
        read.unwrap();
        let mut numbers = data.chunks(BLOCK as usize).map(number_of);
        assert!(numbers.all(|it| it == 3 || it == 0), "after mark {mark}");
        assert_holds(&v, 2..2 + mark, 3).await;
        put(&v, 2..4, 4).await;
    };
    after_each_write(false, setting, story, check);
}

#[test]
fn a_slab_stays_listed_while_its_entries_are_handed_to_an_heir() {
    let world = SimWorld::seeded(5101);
    let world = world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(thin("v", 4, 1, &[])).await.unwrap();
        put(&v, 0..4, 1).await;
        take_snapshot(&pool, "v", "s", 0).await;
        let (parent, volumes) = (v.record().thin.unwrap().branch, names(&["v"]));
        snapshots::roll_back(&pool, &volumes, "s", None)
            .await
            .unwrap();
        // Put `v` into another thin group, as the start of a migration does. `v` still reads the slab, which stays in the old
        // group.
        let regroup = pool.change_settings(&v, |record| {
            record.thin.as_mut().unwrap().group = Uuid::from_u128(7);
            Ok(())
        });
        regroup.await.unwrap();
        world.clock().sleep(Duration::from_secs(3)).await;
        let extent = volume_manager::pool::thin::slab(&pool, 0)
            .unwrap()
            .record()
            .plexes[0]
            .columns[0]
            .extents[0];
        let geometry = volume::thin::Geometry::new(2 * MIB, CHUNK as u32, true).unwrap();
        for table in geometry.table_offsets().map(|it| extent.offset_bytes + it) {
            let hang = Fault::new(Effect::Hang(None)).on(Operations::CHANGES);
            world.inject(0, hang.range(table..table + geometry.table_bytes()));
        }
        snapshots::delete(&pool, &volumes, "s", false)
            .await
            .unwrap();
        until(&world, 5, "the table is written", || {
            world.going_wrong(0) > 0
        })
        .await;
        let surveys = testing::surveys(&pool);
        pool.volume_create(thin("w", 4, 1, &[])).await.unwrap();
        pool.volume_delete("w").await.unwrap();
        until(&world, 3, "a survey", || testing::surveys(&pool) > surveys).await;
        assert!(config(&pool).await.branches[&parent].slabs.contains(&0));
        world.after(Stop::PowerCut, 1)
    });
    world.clear_faults(0);
    world.run(async {
        let (pool, _) = restart(&world, &[0]).await;
        world.clock().sleep(Duration::from_secs(10)).await;
        assert_holds(&pool.volume("v").unwrap(), 0..4, 1).await;
        assert_eq!(config(&pool).await.branches.len(), 1);
    });
}
