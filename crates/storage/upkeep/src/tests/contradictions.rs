//! Records that contradict each other: in a commit, and in a pool that is opened.

use pool_config::{BranchRecord, Change, Config, Guard, VolumeRecord};

use super::*;
use block::simulation::Stop;
use volume_manager::pool::testing::ACTS_AS_RELEASE;

struct Unguarded;

impl Guard for Unguarded {
    fn check(&mut self, _: &Config, _: &[Change]) -> Result<(), String> {
        Ok(())
    }

    fn committed(&mut self) {}
}

/// A pool with the volumes `a` and `b`, the thin volume `t`, and the mirror `m`.
async fn sound_pool(world: &SimWorld) -> TestPool {
    let (pool, _) = pool(world, &[64; 3]).await;
    for (name, on) in [
        ("a", &["d0"][..]),
        ("b", &["d0"]),
        ("t", &["d0"]),
        ("m", &["d1", "d2"]),
    ] {
        let wanted = CreateVolume {
            thin: name == "t",
            ..request(name, 1, on.len(), on)
        };
        pool.volume_create(wanted).await.unwrap();
    }
    pool
}

/// Changes that make the records contradict each other. Each comes with words from the expected error, and with the one-letter
/// names of the volumes that it affects.
fn bugs(config: &Config) -> Vec<(Change, &'static str, &'static str)> {
    let record = |name: &str| config.volumes.values().find(|it| it.name == name).unwrap();
    let of_b = |change: &dyn Fn(&mut VolumeRecord)| {
        let mut b = record("b").clone();
        change(&mut b);
        Change::Volume(Box::new(b))
    };
    let (a, branch) = (record("a"), config.branches.values().next().unwrap());
    let with_slab = BranchRecord {
        slabs: [99].into(),
        ..branch.clone()
    };
    vec![
        (
            of_b(&|b| b.plexes[0].columns = a.plexes[0].columns.clone()),
            "shares bytes",
            "ab",
        ),
        (
            of_b(&|b| b.plexes[0].columns[0].extents[0].offset_bytes -= 4096),
            "shares bytes",
            "ab",
        ),
        (
            of_b(&|b| b.plexes[0].log.offset_bytes = 0),
            "needs bytes 0",
            "b",
        ),
        (of_b(&|b| b.lun = a.lun), "shares LUN", "ab"),
        (of_b(&|b| b.name = "a".into()), "shares the name", "ab"),
        (of_b(&|b| b.size_bytes *= 2), "the extents hold", "b"),
        (Change::Remove(branch.uuid), "volume t needs", "t"),
        (Change::Branch(with_slab), "needs slab 99", "t"),
        (of_b(&|b| b.plexes.clear()), "volume b", "b"),
    ]
}

/// Checks that committing the change with this index in [`bugs`] is refused, and then commits it with the check turned off. It
/// then opens the pool again, and passes the pool to `check`.
fn with_bug(number: usize, check: impl AsyncFn(&SimWorld, TestPool)) {
    ACTS_AS_RELEASE.set(true);
    let world = SimWorld::seeded(1);
    let (world, words, concerned) = world.run(async {
        let pool = sound_pool(&world).await;
        let a = pool.volume("a").unwrap();
        a.write(0, filled(7)).await.unwrap();
        let mut inner = pool.lock().await;
        let before = inner.config().unwrap().clone();
        let (change, words, concerned) = bugs(&before).swap_remove(number);
        for _ in 0..2 {
            let refusal = inner
                .commit_records(vec![change.clone()])
                .await
                .unwrap_err();
            assert!(refusal.to_string().contains(words), "{words}: {refusal}");
        }
        assert_eq!(*inner.config().unwrap(), before);
        inner.store().set_guard(Box::new(Unguarded));
        inner.commit_records(vec![change]).await.unwrap();
        (world.after(Stop::Kill, 1), words, concerned)
    });
    world.run(async {
        // d2 is missing, so opening the pool must commit the detach of a copy of the mirror.
        let (pool, _) = open(&world, &[0, 1]).await;
        keep(&pool);
        world.clock().sleep(2 * TICK).await;
        let problems = pool.contradictions();
        assert!(
            problems.iter().any(|it| it.contains(words)),
            "{words}: {problems:?}"
        );
        for volume in pool.volumes() {
            let (record, fault) = (volume.record(), volume.fault());
            assert_eq!(
                fault.is_some(),
                concerned.contains(&record.name),
                "{words}: {}: {fault:?}",
                record.name
            );
        }
        check(&world, pool).await;
    });
    ACTS_AS_RELEASE.set(false);
}

#[test]
fn a_new_contradiction_is_refused_and_a_stored_one_stops_only_its_volumes() {
    for number in 0..9 {
        with_bug(number, async |_, pool| {
            let mirror = pool.volume("m").unwrap();
            assert!(mirror.record().plexes.iter().any(|it| !it.is_attached()));
            mirror.write(0, filled(1)).await.unwrap();
            // A volume's settings can still be changed, even if the volume is not served. Granting or revoking access depends on
            // that.
            for volume in pool.volumes() {
                let changed = pool.change_settings(&volume, |record| {
                    record.pool_verify.is_exempt = true;
                    Ok(())
                });
                changed.await.unwrap();
            }
            pool.volume_create(request("new", 1, 1, &["d0"]))
                .await
                .unwrap();
        });
    }
}

#[test]
fn deleting_one_of_two_owners_keeps_the_data_of_the_other() {
    with_bug(0, async |world, pool| {
        pool.volume_delete("b").await.unwrap();
        pool.volume_create(request("new", 1, 1, &["d0"]))
            .await
            .unwrap();
        let world = world.after(Stop::Kill, 2);
        world.run(async {
            let (pool, _) = open(&world, &[0, 1]).await;
            assert_eq!(pool.contradictions(), [""; 0]);
            let (read, data) = pool
                .volume("a")
                .unwrap()
                .read(0, aligned_buffer(BLOCK as usize))
                .await;
            read.unwrap();
            assert_eq!(number_of(&data), 7);
        });
    });
}

#[test]
fn a_volume_without_any_copy_can_be_deleted() {
    with_bug(8, async |_, pool| {
        pool.volume_delete("b").await.unwrap();
    });
}
