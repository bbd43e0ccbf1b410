//! Copies go to different physical disks, and to a failing disk last.

use super::thin::{prepare, put, thin};
use super::*;
use volume_manager::pool::DisksBelow;
use volume_manager::pool::{devices, filling, jobs, placement};

/// A pool whose devices have these sizes and lie on these disks. A disk with `!` in its name is failing.
async fn pool_on(world: &SimWorld, devices: &[(u64, &str)]) -> TestPool {
    let (pool, _) = pool(world, &Vec::from_iter(devices.iter().map(|it| it.0))).await;
    for (at, (_, disk)) in devices.iter().enumerate() {
        let device = devices::get(&pool, &format!("d{at}")).await.unwrap().uuid;
        let below = DisksBelow {
            names: [(*disk).to_owned()].into(),
            is_failing: disk.contains('!'),
            is_file: false,
        };
        placement::set_disks(&pool, [(device, below)].into()).await;
    }
    pool
}

/// The devices of each copy, like `d0+d1 d2`.
pub(super) async fn copies(pool: &TestPool, volume: &str) -> String {
    let plexes = jobs::plexes(pool, volume).await.unwrap().into_iter();
    let mut all = Vec::from_iter(plexes.map(|mut it| {
        it.devices.sort();
        it.devices.join("+")
    }));
    all.sort();
    all.join(" ")
}

#[test]
fn data_keys_slabs_and_added_copies_go_to_different_disks() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let pool = pool_on(&world, &[(256, "a"), (192, "a"), (128, "b"), (64, "c")]).await;
        let db = pool.volume_create(request("db", 2, 2, &[])).await.unwrap();
        assert_eq!(copies(&pool, "db").await, "d0 d2");
        assert_eq!(
            placement::placement_warnings(&pool, &db.record()).await,
            [""; 0]
        );
        pool.volume_create(request("one", 2, 1, &[])).await.unwrap();
        jobs::add_mirror(&pool, "one", &[], None).await.unwrap();
        assert_eq!(copies(&pool, "one").await, "d0 d2");
        prepare(&pool).await;
        put(
            &pool.volume_create(thin("t", 8, 2, &[])).await.unwrap(),
            0..2,
            1,
        )
        .await;
        assert_eq!(copies(&pool, "t").await, "d0 d2");
        assert_eq!(devices::get(&pool, "d1").await.unwrap().volumes, [""; 0]);

        jobs::evacuate(&pool, "d2", None).await.unwrap();
        until(&world, 60, "the evacuation", || is_whole(&db)).await;
        assert_eq!(copies(&pool, "db").await, "d0 d3");
    });
}

#[test]
fn a_repair_avoids_the_disk_of_the_other_copy() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let pool = pool_on(&world, &[(256, "a"), (192, "a"), (128, "b"), (64, "c")]).await;
        let db = pool.volume_create(request("db", 2, 2, &[])).await.unwrap();
        testing::change_repair(&pool, |it| it.after = pool_config::RepairAfter::NEW_POOL)
            .await
            .unwrap();
        devices::fail(&pool, "d2").await.unwrap();
        until(&world, 700, "the repair", || is_whole(&db)).await;
        assert_eq!(copies(&pool, "db").await, "d0 d3");
    });
}

#[test]
fn a_stripe_leaves_a_disk_for_the_other_copy() {
    let world = SimWorld::seeded(3);
    world.run(async {
        let pool = pool_on(&world, &[(64, "a"), (64, "b"), (64, "a"), (64, "b")]).await;
        let layout = LayoutRequest::Striped {
            columns: None,
            stripe_unit_bytes: None,
        };
        pool.volume_create(CreateVolume {
            layout,
            ..request("db", 4, 2, &[])
        })
        .await
        .unwrap();
        assert_eq!(copies(&pool, "db").await, "d0+d2 d1+d3");
    });
}

#[test]
fn a_mirror_on_one_disk_is_named_while_another_disk_has_room() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let pool = pool_on(&world, &[(64, "a"), (64, "a"), (64, "b")]).await;
        pool.volume_create(request("big", 48, 1, &["d2"]))
            .await
            .unwrap();
        let db = pool
            .volume_create(request("db", 16, 2, &["d0", "d1"]))
            .await
            .unwrap();
        let warnings = placement::placement_warnings(&pool, &db.record()).await;
        assert!(
            warnings[0].starts_with("two copies of the data are on the physical disk a"),
            "{warnings:?}"
        );
        assert_eq!(placement::shared_disks(&pool).await.unwrap(), []);

        pool.volume_delete("big").await.unwrap();
        world.clock().sleep(Duration::from_secs(10)).await;
        let found = placement::shared_disks(&pool).await.unwrap().remove(0);
        assert_eq!(
            [&found.disk, &found.device, &found.better],
            ["a", "d1", "d2"]
        );
        assert_eq!(Vec::from_iter(found.volumes), ["db"]);

        jobs::evacuate(&pool, &found.device, None).await.unwrap();
        until(&world, 60, "the evacuation", || is_whole(&db)).await;
        devices::reopen(&pool, &found.device).await.unwrap();
        assert_eq!(placement::shared_disks(&pool).await.unwrap(), []);
    });
}

#[test]
fn a_failing_disk_is_the_last_choice() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let pool = pool_on(&world, &[(256, "a!"), (64, "b"), (48, "c")]).await;
        let db = pool.volume_create(request("db", 2, 1, &[])).await.unwrap();
        assert_eq!(copies(&pool, "db").await, "d1");
        jobs::evacuate(&pool, "d1", None).await.unwrap();
        until(&world, 60, "the evacuation", || is_whole(&db)).await;
        assert_eq!(copies(&pool, "db").await, "d2");
        devices::reopen(&pool, "d1").await.unwrap();
        filling::grow(&pool, "db", 60 * MIB).await.unwrap();
        assert_eq!(copies(&pool, "db").await, "d1+d2");

        let big = pool
            .volume_create(request("big", 64, 1, &[]))
            .await
            .unwrap();
        let warnings = placement::placement_warnings(&pool, &big.record()).await;
        assert!(
            warnings[0].contains("device d0, whose disk is failing"),
            "{warnings:?}"
        );
    });
}

#[test]
fn a_restore_plans_data_and_keys_on_different_healthy_disks() {
    use volume_manager::pool::plan::{Wanted, find};
    let world = SimWorld::seeded(6);
    world.run(async {
        let pool = pool_on(
            &world,
            &[(256, "x!"), (192, "a"), (128, "a"), (64, "b"), (48, "c")],
        )
        .await;
        let wanted = Wanted {
            volumes: &[request("db", 2, 2, &[])],
            quorum: &[],
        };
        let plan = find(wanted, &pool.rooms().await.unwrap()).unwrap();
        assert_eq!(
            Vec::from_iter(plan["db"].copies.iter().map(|it| it.log.as_str())),
            ["d1", "d3"]
        );
        assert_eq!(plan["db"].keys, ["d1", "d3", "d4"]);
    });
}

#[test]
fn keys_with_their_majority_on_one_disk_are_named_until_the_advice_is_followed() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let pool = pool_on(&world, &[(32, "a"), (32, "a"), (32, "b"), (32, "c")]).await;
        let request = CreateVolume {
            keys_on: names(&["d0", "d1", "d2"]),
            ..request("db", 1, 2, &["d1", "d2"])
        };
        let db = pool.volume_create(request).await.unwrap();
        let found = placement::shared_disks(&pool).await.unwrap().remove(0);
        assert_eq!(
            (found.is_keys, &*found.device, &*found.better),
            (true, "d0", "d3")
        );
        jobs::evacuate(&pool, "d0", None).await.unwrap();
        until(&world, 60, "the evacuation", || db.record().job.is_none()).await;
        devices::reopen(&pool, "d0").await.unwrap();
        assert_eq!(placement::shared_disks(&pool).await.unwrap(), []);
    });
}
