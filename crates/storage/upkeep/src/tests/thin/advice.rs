//! When a command is refused because of a slab, following the advice in the error works.

use pool_device::counter::Counters;

use super::super::rolled_back::start;
use super::loss::with_three_volumes;
use super::*;
use block::simulation::Stop;
use volume_manager::pool::{devices, jobs, thin};

fn assert_says<T>(result: Result<T, PoolError>, parts: &[&str]) {
    let text = result.map(drop).unwrap_err().to_string();
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn a_device_with_a_slab_is_removed_after_its_evacuation_or_the_deletion_of_the_volumes() {
    for is_evacuated in [true, false] {
        let world = SimWorld::seeded(5400);
        world.run(async {
            let pool = with_three_volumes(&world).await;
            let advice = "in use by a (chunks), b (chunks), c (keys); first move them with `ringfence device evacuate d0`";
            assert_says(devices::remove(&pool, "d0").await, &[advice]);
            assert_says(pool.volume_delete("slab:0").await, &["instead: a, b"]);
            assert_says(pool.volume_accept_rollback("slab:0", None).await, &["instead: a, b"]);
            if is_evacuated {
                jobs::evacuate(&pool, "d0", None).await.unwrap();
                let is_done = || pool.volumes_and_stores().iter().all(|it| is_whole(it));
                until(&world, 60, "the jobs end", is_done).await;
            } else {
                for name in ["a", "b", "c"] {
                    pool.volume_delete(name).await.unwrap();
                }
            }
            devices::remove(&pool, "d0").await.unwrap();
            assert_eq!(thin::slab(&pool, 0).is_some(), is_evacuated);
            for volume in pool.volume("a").iter() {
                assert_holds(volume, 0..2, 1).await;
            }
        });
    }
}

#[test]
fn a_lost_device_with_a_slab_is_evacuated_after_the_slab_is_given_up() {
    for is_running in [true, false] {
        let world = SimWorld::seeded(5401);
        world.run(async {
            let mut pool = with_three_volumes(&world).await;
            if is_running {
                let published = pool.published();
                let d0 = published.devices.values().find(|it| it.name() == "d0");
                d0.unwrap().fail("it is gone");
            } else {
                let next = world.after(Stop::Kill, 1);
                pool = start(&next, &[1, 2, 3], Counters::new()).await.0;
            }
            world.clock().sleep(Duration::from_secs(3)).await;
            let advice = [
                "chunks of a, b;",
                "accept-older-data a --without-lost-slabs",
            ];
            assert_says(jobs::evacuate(&pool, "d0", None).await, &advice);
            thin::give_up_lost_slabs(&pool, "a").await.unwrap();
            pool.volume_accept_rollback("a", None).await.unwrap();
            jobs::evacuate(&pool, "d0", None).await.unwrap();
        });
    }
}

#[test]
fn a_lost_device_with_only_own_copies_is_evacuated_without_losing_a_chunk() {
    let world = SimWorld::seeded(5402);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        pool.volume_delete("filler").await.unwrap();
        world.after(Stop::Kill, 1)
    });
    world.run(async {
        let (pool, _) = start(&world, &[0, 1, 2], Counters::new()).await;
        for (name, number) in [("a", 1), ("b", 2)] {
            let advice = format!("accept-older-data {name} --without-lost-slabs");
            assert_says(
                jobs::evacuate(&pool, "d3", None).await,
                &["none of their chunks", &advice],
            );
            thin::give_up_lost_slabs(&pool, name).await.unwrap();
            let volume = pool.volume_accept_rollback(name, None).await.unwrap();
            assert_holds(&volume, 0..2, number).await;
        }
        jobs::evacuate(&pool, "d3", None).await.unwrap();
    });
}
