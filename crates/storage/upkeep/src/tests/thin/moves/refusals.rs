//! Commands that are refused while the volume has a job. Their error advises `job wait`, and each must succeed after that job.

use super::*;
use volume_manager::pool::{NewClone, NewSnapshot, ZeroingSizes};
use volume_manager::pool::{block_checksums, filling, jobs, moves, snapshots};

async fn clone_as(pool: &TestPool, volume: &str, name: &str, thin: bool) -> Result<(), PoolError> {
    let new = NewClone {
        volume: volume.into(),
        snapshot: "s".into(),
        reader: pool_config::Reader::Clone,
    };
    let request = CreateVolume {
        thin,
        ..request(name, 0, 1, &[])
    };
    snapshots::create_clone(pool, request, &new).await.map(drop)
}

/// Runs a command on the volume `v`.
async fn run(pool: &TestPool, command: &str) -> Result<(), PoolError> {
    let snapshot = NewSnapshot {
        name: "s".into(),
        ..Default::default()
    };
    match command {
        "create" => pool.volume_create(request("v", 2, 1, &[])).await.map(drop),
        "thick clone" => clone_as(pool, "base", "v", false).await,
        "thin clone" => clone_as(pool, "base", "v", true).await,
        "--thin" => moves::convert(pool, "v", TO_THIN, None).await.map(drop),
        "snapshot" => snapshots::create(pool, &names(&["v"]), &snapshot).await,
        "grow" => pool.volume_grow("v", 3 * MIB).await.map(drop),
        "verify" => jobs::verify(pool, "v", false).await.map(drop),
        "add-copy" => jobs::add_mirror(pool, "v", &[], None).await.map(drop),
        "move" => jobs::migrate(pool, "v", to(&["d2"], None)).await.map(drop),
        "checksums" => block_checksums::set(pool, "v", true).await,
        _ => unreachable!(),
    }
}

#[test]
fn a_command_works_after_the_job_that_its_error_names() {
    for (job, command) in [
        ("--thin", "snapshot"),
        ("--thin", "grow"),
        ("--thin", "verify"),
        ("--thin", "add-copy"),
        ("--thin", "move"),
        ("create", "--thin"),
        ("thick clone", "--thin"),
        ("thin clone", "snapshot"),
        ("move", "checksums"),
        ("add-copy", "checksums"),
    ] {
        let world = SimWorld::seeded(6400);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[128; 3]).await;
            let run = |command| Box::pin(run(&pool, command));
            if job == "create" {
                (0..3).for_each(|disk| world.hard_disk(disk, 100 * MIB));
                filling::set_sizes(
                    &pool,
                    ZeroingSizes {
                        at_once_bytes: 0,
                        chunk_bytes: CHUNK as u32,
                    },
                );
            } else {
                let name = if job.ends_with("clone") { "base" } else { "v" };
                put(
                    &pool.volume_create(request(name, 2, 1, &[])).await.unwrap(),
                    0..8,
                    1,
                )
                .await;
                if name == "base" {
                    take_snapshot(&pool, name, "s", 0).await;
                }
            }
            pool.engine().set_closed(true);
            run(job).await.unwrap();
            let refused = run(command).await.expect_err(job).to_string();
            assert!(
                refused.contains("`ringfence job wait v`"),
                "{job}, {command}: {refused}"
            );
            pool.engine().set_closed(false);
            let began = world.time();
            while let Some(left) = job_of(&pool, "v").await {
                assert!(world.time() < began + ms(60_000), "{left:?}");
                world.clock().sleep(ms(10)).await;
            }
            run(command)
                .await
                .unwrap_or_else(|error| panic!("{job}, {command}: {error}"));
        });
    }
}
