//! On which devices the pool stores the map of a volume's zeroed chunks, and which free space that map may take.

use super::*;
use volume_manager::pool::plan::{Plan, Wanted};
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{devices, filling, forecast, jobs, repair};

fn devices_of(volume: &TestVolume) -> BTreeSet<Uuid> {
    let record = volume.record();
    let extents = record.plexes.iter().flat_map(Plex::extents);
    extents.map(|extent| extent.device).collect()
}

impl Case {
    fn map(&self) -> TestVolume {
        self.pool.store_of(&self.v, StoreKind::Zeroing).unwrap()
    }

    /// Lets `v` and its map use every device.
    async fn allow_all_devices(&self) {
        let clear = |record: &mut pool_config::VolumeRecord| {
            record.placement.clear();
            Ok(())
        };
        self.pool.change_settings(&self.v, clear).await.unwrap();
        until(&self.world, 5, "the map may use all devices", || {
            self.map().record().placement.is_empty()
        })
        .await;
    }

    async fn move_map(&self, to: &str) {
        let request = Migrate {
            to: names(&[to]),
            ..Migrate::default()
        };
        jobs::migrate(&self.pool, "v:zeroing", request)
            .await
            .unwrap();
    }

    /// Waits until the map of the zeroed chunks is on the same devices as `v`, and checks that it stays there.
    async fn assert_map_follows(&self) {
        until(
            &self.world,
            60,
            "the map is on the volume's devices",
            || {
                let (v, map) = (self.v.record(), self.map().record());
                v.job.is_none()
                    && map.job.is_none()
                    && devices_of(&self.map()) == devices_of(&self.v)
            },
        )
        .await;
        let plexes = self.map().record().plexes.clone();
        self.world.clock().sleep(Duration::from_secs(20)).await;
        assert_eq!(self.map().record().plexes, plexes);
    }
}

#[test]
fn the_map_follows_an_evacuation() {
    unzeroed(8 * MIB, &["d0"], async |case| {
        case.allow_all_devices().await;
        put(&case.v, MIB, 7).await;
        add_disk(&case).await;
        jobs::evacuate(&case.pool, "d0", None).await.unwrap();
        case.assert_map_follows().await;
        devices::remove(&case.pool, "d0").await.unwrap();
        assert_eq!(written(&case.v).await, [(MIB, 7)]);
    });
}

async fn add_disk(case: &Case) {
    case.world.add(48 * MIB, 512);
    add(&case.pool, &case.world, 3).await;
    Disks::Hard.apply(&case.world);
}

#[test]
fn the_map_follows_a_new_copy_and_a_repair() {
    unzeroed(8 * MIB, &["d0"], async |case| {
        case.allow_all_devices().await;
        put(&case.v, MIB, 7).await;
        add_disk(&case).await;
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), None)
            .await
            .unwrap();
        case.assert_map_follows().await;
        repair::set_after(&case.pool, RepairAfter::Seconds(5))
            .await
            .unwrap();
        let lost = testing::device_record(&case.pool, "d1").await.unwrap().uuid;
        case.world.die(1);
        put(&case.v, 2 * MIB, 8).await;
        until(&case.world, 120, "the copy is rebuilt", || {
            !devices_of(&case.v).contains(&lost)
        })
        .await;
        case.assert_map_follows().await;
        assert_eq!(written(&case.v).await, [(MIB, 7), (2 * MIB, 8)]);
    });
}

#[test]
fn a_map_without_room_delays_no_other_step() {
    unzeroed(MIB, &["d0"], async |case| {
        case.allow_all_devices().await;
        // Give `v` a job that does not end, at 1 byte/s. While `v` has a job, the keeper does not move its map back from d2.
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), Some(1))
            .await
            .unwrap();
        case.move_map("d2").await;
        until(&case.world, 60, "the map has left", || {
            case.map().record().job.is_none()
        })
        .await;
        case.world.clock().sleep(Duration::from_secs(2)).await;
        filling::set_sizes(&case.pool, ZeroingSizes::default());
        case.fill_device("d0").await;
        let job = case.v.record().job.as_ref().map(|job| job.uuid);
        jobs::control_of(&case.pool, "v", job, JobControl::Cancel)
            .await
            .unwrap();
        case.world.clock().sleep(Duration::from_secs(70)).await;
        assert_ne!(devices_of(&case.map()), devices_of(&case.v));
        let began = case.world.time();
        case.finish_zeroing().await;
        assert!(
            case.world.time() < began + Duration::from_secs(10),
            "the map was deleted late"
        );
    });
}

#[test]
fn a_map_that_may_have_been_reverted_stays_where_it_is() {
    unzeroed(MIB, &["d0"], async |case| {
        case.allow_all_devices().await;
        let distrust = |record: &mut pool_config::VolumeRecord| {
            record.distrust_stores();
            Ok(())
        };
        case.pool.change_settings(&case.v, distrust).await.unwrap();
        case.move_map("d1").await;
        case.world.clock().sleep(Duration::from_secs(20)).await;
        assert!(devices_of(&case.map()).is_disjoint(&devices_of(&case.v)));
    });
}

#[test]
fn the_new_copy_of_a_map_does_not_queue_behind_other_copies() {
    unzeroed(MIB, &["d0"], async |case| {
        let (pool, on) = (&case.pool, names(&["d1"]));
        filling::set_sizes(pool, ZeroingSizes::default());
        let w = pool
            .volume_create(request("w", 16, 1, &["d0"]))
            .await
            .unwrap();
        overwrite(&w, 1).await;
        pool.engine().set_limit(1);
        jobs::add_mirror(pool, "v", &on, None).await.unwrap();
        jobs::add_mirror(pool, "w", &on, Some(MIB / 2))
            .await
            .unwrap();
        let mut others = BTreeSet::from_iter(pool.lock().await.devices().keys().copied());
        others.remove(&testing::device_record(pool, "d0").await.unwrap().uuid);
        let began = case.world.time();
        loop {
            let forecast = forecast::with(pool, &others).await;
            assert!(forecast.opens);
            if !forecast
                .examples
                .iter()
                .any(|(name, _)| name.starts_with('v'))
            {
                break;
            }
            assert!(
                case.world.time() < began + Duration::from_secs(6),
                "{forecast:?}"
            );
            case.world.clock().sleep(Duration::from_millis(10)).await;
        }
        // The loop ends when the forecast says that `v` would survive the loss of d0. For that its map needs two copies. The map
        // must have got its second copy while the job of `w` is still running.
        assert_eq!(devices_of(&case.map()).len(), 2);
        assert!(w.record().job.is_some());
    });
}

#[test]
fn no_map_takes_the_space_of_a_volume_that_is_still_to_be_restored() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, _events) = pool(&world, &[48]).await;
        Disks::Hard.apply(&world);
        filling::set_sizes(&pool, SIZES);
        pool.engine().set_closed(true);
        let mut volumes = vec![request("a", 4, 1, &[]), request("b", 48, 1, &[])];
        while pool.volumes_fit(volumes.clone()).await.is_err() {
            volumes[1].size_bytes -= MIB;
        }
        let wanted = Wanted {
            volumes: &volumes,
            quorum: &[],
        };
        pool.hold_plan(wanted, &Plan::default()).await.unwrap();
        for request in &volumes {
            pool.volume_create(request.clone()).await.unwrap();
        }
        pool.release_plan().await;
    });
}
