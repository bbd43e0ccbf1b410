//! A power cut after every write and flush of a snapshot, a clone, a rollback and a deletion, and of the keeper's work after
//! them.

use super::*;
use volume_manager::pool::snapshots;

/// The content of every volume and snapshot, by name. In the expected content from [`Step::after`], each number stands for a
/// chunk. In the content that [`views`] reads, each number stands for a sector.
type View = BTreeMap<String, Vec<u64>>;

/// One step of a test: a command, or the write of one chunk (`Put`). A write after a command shows whether it wrongly changes
/// another volume or snapshot that shares the chunk.
#[derive(Clone, Copy, Debug)]
enum Step {
    Put(&'static str, u64, u64),
    Snapshot(&'static [&'static str], &'static str),
    Clone(&'static str, &'static str, &'static str),
    Rollback(&'static [&'static str], &'static str, Option<&'static str>),
    DeleteSnapshot(&'static str, &'static str),
    DeleteVolume(&'static str),
}

impl Step {
    async fn run(self, pool: &TestPool) {
        match self {
            Step::Put(volume, chunk, number) => {
                let volume = pool.volume(volume).unwrap();
                put(&volume, chunk..chunk + 1, number).await;
                Ok(())
            }
            Step::Snapshot(volumes, name) => {
                snapshots::create(pool, &names(volumes), &new(name)).await
            }
            Step::Clone(volume, snapshot, name) => {
                let source = clone_of(volume, snapshot);
                snapshots::create_clone(pool, thin(name, 0, 1, &[]), &source)
                    .await
                    .map(drop)
            }
            Step::Rollback(volumes, to, undo) => {
                snapshots::roll_back(pool, &names(volumes), to, undo.map(new).as_ref()).await
            }
            Step::DeleteSnapshot(volume, name) => {
                snapshots::delete(pool, &names(&[volume]), name, false).await
            }
            Step::DeleteVolume(name) => pool.volume_delete_with(name, true).await,
        }
        .unwrap();
    }

    /// Computes the expected content of all volumes and snapshots after this step, from their content `before` it.
    fn after(self, before: &View) -> View {
        let (mut view, at) = (before.clone(), |volume: &str, name: &str| {
            format!("{volume}@{name}")
        });
        match self {
            Step::Put(volume, chunk, number) => {
                view.get_mut(volume).unwrap()[chunk as usize] = number
            }
            Step::Snapshot(volumes, name) => {
                view.extend(volumes.iter().map(|it| (at(it, name), before[*it].clone())))
            }
            Step::Clone(volume, snapshot, name) => {
                drop(view.insert(name.into(), before[&at(volume, snapshot)].clone()))
            }
            Step::Rollback(volumes, to, undo) => {
                for volume in volumes {
                    view.extend(undo.map(|name| (at(volume, name), before[*volume].clone())));
                    view.insert((*volume).into(), before[&at(volume, to)].clone());
                }
            }
            Step::DeleteSnapshot(volume, name) => drop(view.remove(&at(volume, name))),
            Step::DeleteVolume(name) => view.retain(|key, _| key.split('@').next() != Some(name)),
        }
        view
    }
}

/// The number in each sector of every volume and snapshot.
async fn views(world: &SimWorld, pool: &TestPool) -> View {
    let mut view = View::new();
    for volume in pool.volumes() {
        until(world, 60, "the rollback ends", || !volume.is_restoring()).await;
        let record = volume.record();
        view.insert(record.name.clone(), live(&volume).await.unwrap());
        for snapshot in &record.snapshots {
            let name = format!("{}@{}", record.name, snapshot.name);
            view.insert(name, content(&volume, &snapshot.name).await.unwrap());
        }
    }
    view
}

/// Whether `found` has the same volumes and snapshots as `of[0]`, and each of its sectors holds the number that at least one
/// element of `of` expects there.
fn is_mixture(found: &View, of: &[&View]) -> bool {
    let per_chunk = (CHUNK / BLOCK) as usize;
    found.keys().eq(of[0].keys())
        && found.iter().all(|(name, sectors)| {
            let is_known = |(at, number): (usize, &u64)| {
                of.iter().any(|it| it[name][at / per_chunk] == *number)
            };
            sectors.len() == 4 * per_chunk && sectors.iter().enumerate().all(is_known)
        })
}

/// Runs `steps`, and checks a power cut after each write. The volumes begin with the number 1 in each chunk. They are thin,
/// except the one called `thick`.
fn enumerate(volumes: &[&str], steps: &[Step]) {
    let world = SimWorld::seeded(1);
    let mut expected = vec![View::from_iter(
        volumes.iter().map(|it| ((*it).to_owned(), vec![1; 4])),
    )];
    world.run(async {
        let (pool, _) = pool(&world, &[40]).await;
        pool.store_sizes().step_bytes = MIB;
        use_small_slabs(&pool, CHUNK as u32);
        for name in volumes {
            let wanted = CreateVolume {
                size_bytes: 4 * CHUNK,
                thin: *name != "thick",
                writes: Writes::Durable,
                ..request(name, 0, 1, &[])
            };
            overwrite(&pool.volume_create(wanted).await.unwrap(), 1).await;
        }
        world.clock().sleep(Duration::from_secs(10)).await;
        world.record();
        for (done, step) in (1..).zip(steps) {
            step.run(&pool).await;
            for volume in pool.volumes() {
                until(&world, 60, "the rollback ends", || !volume.is_restoring()).await;
                volume.flush().await.unwrap();
            }
            expected.push(step.after(expected.last().unwrap()));
            world.mark(done);
            world.clock().sleep(Duration::from_millis(1500)).await;
        }
    });
    let mut early = BTreeSet::new();
    world.crashes(random::tries(3, 1), 7, |crash| {
        if !crash.is_in_sample(12) {
            return;
        }
        let (done, world) = (
            crash.mark.unwrap_or(0) as usize,
            world.with_images(crash.images),
        );
        world.run(async {
            let (pool, _) = open(&world, &[0]).await;
            use_small_slabs(&pool, CHUNK as u32);
            keep(&pool);
            let found = views(&world, &pool).await;
            if !is_mixture(&found, &[&expected[done]]) {
                let allowed = match steps[done] {
                    Step::Put(..) => vec![&expected[done], &expected[done + 1]],
                    _ => vec![&expected[done + 1]],
                };
                assert!(is_mixture(&found, &allowed), "during {:?}", steps[done]);
                early.insert(done);
            }
            // The keeper erases the leftovers of the crash, and must not change any volume or snapshot.
            world.clock().sleep(Duration::from_secs(2)).await;
            assert!(views(&world, &pool).await == found, "after step {done}");
        });
    });
    assert_eq!(
        early.len(),
        steps.len(),
        "each step was cut after it had taken effect"
    );
}

#[test]
fn a_power_cut_leaves_a_snapshot_or_a_clone_whole_or_absent() {
    let steps = [
        Step::Snapshot(&["v"], "gold"),
        Step::Put("v", 0, 2),
        Step::Clone("v", "gold", "c"),
        Step::Put("c", 1, 3),
        Step::Put("c", 2, 0),
        Step::DeleteVolume("v"),
        Step::Put("c", 3, 4),
    ];
    enumerate(&["v"], &steps);
}

#[test]
fn a_power_cut_leaves_a_rollback_or_a_deletion_done_or_not_begun() {
    let steps = [
        Step::Snapshot(&["v"], "one"),
        Step::Put("v", 0, 2),
        Step::Put("v", 1, 0),
        Step::Rollback(&["v"], "one", Some("undo")),
        Step::Put("v", 2, 3),
        Step::Rollback(&["v"], "undo", None),
        Step::DeleteSnapshot("v", "one"),
        Step::DeleteSnapshot("v", "undo"),
    ];
    enumerate(&["v"], &steps);
}

#[test]
fn a_power_cut_never_parts_a_group_of_thick_and_thin_volumes() {
    const BOTH: &[&str] = &["v", "thick"];
    let steps = [
        Step::Snapshot(BOTH, "one"),
        Step::Put("v", 0, 2),
        Step::Put("thick", 0, 2),
        Step::Rollback(BOTH, "one", Some("undo")),
        Step::Rollback(BOTH, "undo", None),
    ];
    enumerate(BOTH, &steps);
}
