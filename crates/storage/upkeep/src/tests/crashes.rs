//! Crashes during each kind of job. After the restart no data is lost, and the job continues or rolls back without a command.

use super::*;
use block::simulation::Stop;
use volume_manager::pool::jobs::{JobControl, Migrate};
use volume_manager::pool::{devices, jobs, repair};

/// What happens to the volume while clients write.
#[derive(Clone, Copy, Debug)]
enum Story {
    AddMirror,
    Migrate,
    Evacuate,
    Replace,
    Cancel,
    Detach,
    Grow,
    Repair,
    RepairAbandoned,
}

const STORIES: [Story; 9] = [
    Story::AddMirror,
    Story::Migrate,
    Story::Evacuate,
    Story::Replace,
    Story::Cancel,
    Story::Detach,
    Story::Grow,
    Story::Repair,
    Story::RepairAbandoned,
];

async fn run_story(story: Story, pool: &TestPool, world: &SimWorld) {
    let clock = world.clock();
    match story {
        Story::AddMirror => {
            let on = names(&["d3"]);
            drop(jobs::add_mirror(pool, "v", &on, None).await.unwrap());
        }
        Story::Migrate => {
            let request = Migrate {
                to: names(&["d2", "d3"]),
                mirrors: Some(2),
                ..Migrate::default()
            };
            drop(jobs::migrate(pool, "v", request).await.unwrap());
        }
        Story::Evacuate => drop(jobs::evacuate(pool, "d0", None).await.unwrap()),
        Story::Replace => drop(jobs::replace(pool, "d0", "d3", None).await.unwrap()),
        Story::Cancel => {
            let request = Migrate {
                to: names(&["d2", "d3"]),
                ..Migrate::default()
            };
            jobs::migrate(pool, "v", request).await.unwrap();
            clock
                .sleep(Duration::from_millis(world.chance(0..200)))
                .await;
            // The cancellation fails if the job has already ended.
            let _ = jobs::control(pool, "v", JobControl::Cancel).await;
        }
        Story::Detach => {
            devices::fail(pool, "d1").await.unwrap();
            clock.sleep(Duration::from_millis(50)).await;
            devices::online(pool, "d1", source(world, 1)).await.unwrap();
        }
        // There is nothing more to do: `begin_repair` has already made the automatic repair due.
        Story::Repair => {}
        Story::RepairAbandoned => {
            drop(devices::online(pool, "d1", source(world, 1)).await.unwrap())
        }
        Story::Grow => {
            let on = names(&["d3"]);
            jobs::add_mirror(pool, "v", &on, None).await.unwrap();
            pool.volume_grow("v", 6 * MIB).await.unwrap();
        }
    }
}

/// Fails a device, and returns just before its copy is rebuilt. For `RepairAbandoned`, it returns when the rebuild has begun.
async fn begin_repair(story: Story, pool: &TestPool, world: &SimWorld) {
    let after = pool_config::RepairAfter::Seconds(1);
    repair::set_after(pool, after).await.unwrap();
    repair::suspend(pool, 0).await.unwrap();
    devices::fail(pool, "d1").await.unwrap();
    world.clock().sleep(Duration::from_secs(2)).await;
    repair::resume(pool).await.unwrap();
    if matches!(story, Story::RepairAbandoned) {
        let volume = pool.volume("v").unwrap();
        for _ in (0..10_000).take_while(|_| volume.record().job.is_none()) {
            world.clock().sleep(Duration::from_millis(1)).await;
        }
        jobs::control(pool, "v", JobControl::Pause).await.unwrap();
    }
}

/// Checks that the free space of each device is exactly the space that no volume's record uses.
pub(super) async fn space_adds_up(pool: &TestPool) -> Result<(), String> {
    let mut used: BTreeMap<Uuid, u64> = BTreeMap::new();
    for volume in pool.volumes() {
        let record = volume.record();
        let mut extents: Vec<_> = record.extents().copied().collect();
        extents.sort_by_key(|extent| (extent.device, extent.offset_bytes));
        extents.dedup();
        for extent in extents {
            *used.entry(extent.device).or_default() += extent.length_bytes;
        }
    }
    for info in devices::list(pool).await {
        let used = used.get(&info.uuid).copied().unwrap_or(0);
        if info.free_bytes + used != info.capacity_bytes {
            return Err(format!("{info:?}: {used} bytes used"));
        }
    }
    Ok(())
}

fn one_crash(story: Story, seed: u64, stop: Stop) {
    let world = SimWorld::seeded(seed);
    let (after, client, generation) = world.run(async {
        let (pool, _) = pool(&world, &[32; 4]).await;
        let repairs = matches!(story, Story::Repair | Story::RepairAbandoned);
        let on: &[&str] = if repairs { &[] } else { &["d0", "d1"] };
        let volume = pool.volume_create(request("v", 4, 2, on)).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        if repairs {
            begin_repair(story, &pool, &world).await;
        }
        client.load(&world, 3, Duration::from_micros(500));
        let generation = Rc::new(Cell::new(0));
        {
            let (volume, generation, clock) = (volume.clone(), generation.clone(), world.clock());
            spawn(async move {
                let region = volume.private_region().unwrap();
                for next in 1.. {
                    if region.commit(&keys(next)).await.is_err() {
                        return;
                    }
                    generation.set(next);
                    clock.sleep(Duration::from_millis(7)).await;
                }
            });
        }
        let told = {
            let (pool, world) = (pool.clone(), world.clone());
            spawn(async move { run_story(story, &pool, &world).await })
        };
        let longest = match story {
            // The keeper scans only once a second, so allow more time before the crash for it to abandon the repair.
            Story::RepairAbandoned => 1_500_000,
            _ => 700_000,
        };
        let wait = Duration::from_micros(world.chance(0..longest));
        world.clock().sleep(wait).await;
        drop(told);
        (world.after(stop, seed), client, generation.get())
    });
    assert_eq!(client.errors.get(), 0);
    let world = after;
    world.run(async {
        let (pool, events) = open(&world, &[0, 1, 2, 3]).await;
        let volume = pool.volume("v").unwrap();
        assert_eq!(volume.fault(), None);
        let found = volume.private_region().unwrap().load().await.unwrap();
        assert!(
            found == keys(generation) || found == keys(generation + 1) || generation == 0,
            "{} after {generation}",
            found.generation
        );
        let client = client.again(&volume);
        if stop == Stop::PowerCut {
            client.model.borrow_mut().power_failed();
        }
        space_adds_up(&pool).await.unwrap();
        client.check_all().await;
        keep(&pool);
        if !matches!(story, Story::Repair)
            && devices::get(&pool, "d1")
                .await
                .is_ok_and(|info| info.failed.is_some())
        {
            devices::online(&pool, "d1", source(&world, 1))
                .await
                .unwrap();
        }
        client.load(&world, 3, Duration::from_millis(5));
        for _ in 0..4000 {
            if is_whole(&volume) {
                break;
            }
            world.clock().sleep(Duration::from_millis(50)).await;
        }
        assert!(
            is_whole(&volume),
            "{story:?} {seed} {stop:?}: {:#?} {:#?} {:#?}",
            jobs::list(&pool).await,
            jobs::plexes(&pool, "v").await,
            events.all()
        );
        client.stop();
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(client.errors.get(), 0, "{:#?}", events.all());
        until(&world, 60, "whole", || is_whole(&volume)).await;
        plexes_are_the_same(&world, &pool, &volume).await;
        client.check_all().await;
        for _ in 0..60 {
            // The keeper may still be moving keys, which holds some space for a while.
            world.clock().sleep(Duration::from_secs(1)).await;
            if space_adds_up(&pool).await.is_ok() {
                break;
            }
        }
        space_adds_up(&pool).await.unwrap();
        let again = volume.private_region().unwrap().load().await.unwrap();
        assert_eq!(again, found, "no key changes by itself");
    });
}

#[test]
fn a_crash_in_any_job_loses_nothing_and_the_job_goes_on_or_rolls_back() {
    for (number, story) in STORIES.into_iter().enumerate() {
        for seed in random::any_seeds(0..20, 2) {
            let stop = if seed % 3 == 0 {
                Stop::Kill
            } else {
                Stop::PowerCut
            };
            one_crash(story, 1000 * (number as u64 + 1) + seed, stop);
        }
    }
}

#[test]
fn a_repair_that_was_told_of_outlives_a_power_cut() {
    for seed in 0..8 {
        let world = SimWorld::seeded(seed);
        let cut = world.run(async {
            let (pool, _) = pool(&world, &[64; 4]).await;
            let volume = pool
                .volume_create(request("v", 4, 2, &["d0", "d1"]))
                .await
                .unwrap();
            let client = Client::new(&volume);
            client.fill().await;
            until(&world, 30, "idle", || volume.mirror().dirty().is_empty()).await;
            let damaged = volume.record().plexes[1].columns[0].extents[0].offset_bytes;
            world.damage(1, damaged + MIB, damage::kind());
            let verified = volume_repair_believing(&pool, "v", "d0").await.unwrap();
            assert!(verified.repaired_bytes > 0);
            world.after(Stop::PowerCut, seed)
        });
        cut.run(async {
            let (pool, _) = open(&cut, &[0, 1, 2, 3]).await;
            let verified = jobs::verify(&pool, "v", false).await.unwrap();
            assert_eq!(verified.mismatched_bytes, 0, "seed {seed}");
        });
    }
}

::damage::also_unreadable! {
    a_repair_that_was_told_of_outlives_a_power_cut,
}
