//! Commands that give a volume its first region log, and the checksums that a volume gets with its second copy.

use futures_lite::future::or;

use super::*;
use volume_manager::pool::Convert;
use volume_manager::pool::jobs::{Command, CommandKind, Migrate};
use volume_manager::pool::{jobs, moves};

async fn add_copy(pool: &TestPool, checksums: bool) -> Result<Option<&'static str>, PoolError> {
    let command = Command {
        kind: CommandKind::AddCopy,
        request: Migrate::onto(&names(&["d1"]), None),
        checksums,
        may_wait: false,
    };
    Ok(jobs::submit(pool, "v", command).await?.why_no_checksums)
}

/// Creates the volume `wanted`, and runs a `command` that gives it its first region log. Meanwhile, slow commits keep replacing
/// the volume's layout, as the keeper does when it adds a copy of the keys. Checks that the new log survives such a commit, and
/// returns the volume's record.
fn beside_commits(
    wanted: CreateVolume,
    command: impl AsyncFn(&TestPool) -> Result<(), PoolError>,
) -> Arc<pool_config::VolumeRecord> {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, _) = pool(&world, &[64; 2]).await;
        let (volume, have_met) = (pool.volume_create(wanted).await.unwrap(), Cell::new(false));
        all_rest(&world, &pool).await;
        let commits = async {
            while !have_met.get() {
                let (inner, record) = (pool.lock().await, volume.record());
                assert_eq!(
                    volume.mirror().regions(),
                    0,
                    "the log came between two commits"
                );
                let layout = volume
                    .mirror()
                    .prepare_layout(&record, inner.devices())
                    .unwrap();
                world.clock().sleep(Duration::from_millis(500)).await;
                have_met.set(volume.mirror().regions() > 0);
                volume.publish((*record).clone(), layout);
                drop(inner);
                world.clock().sleep(Duration::from_nanos(1)).await;
            }
            std::future::pending().await
        };
        or(Box::pin(command(&pool)), commits).await.unwrap();
        assert!(have_met.get() && volume.mirror().regions() > 0);
        volume.record()
    })
}

#[test]
fn a_commit_of_the_keeper_keeps_the_log_of_a_second_copy() {
    for checksums in [false, true] {
        let record = beside_commits(request("v", 1, 1, &["d0"]), async |pool| {
            add_copy(pool, checksums).await.map(drop)
        });
        assert_eq!(
            (record.plexes.len(), record.has_checksum_areas()),
            (2, checksums)
        );
    }
}

#[test]
fn a_commit_of_the_keeper_keeps_the_log_of_a_conversion() {
    let thin = CreateVolume {
        thin: true,
        ..summed("v", 1, &["d0"])
    };
    let record = beside_commits(thin, async |pool| {
        moves::convert(pool, "v", Convert::Thick, None)
            .await
            .map(drop)
    });
    assert!(record.has_checksum_areas());
}

#[test]
fn only_a_lack_of_room_leaves_the_checksums_out_and_that_is_an_event() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, events) = pool(&world, &[32; 2]).await;
        let volume = pool
            .volume_create(request("v", 1, 1, &["d0"]))
            .await
            .unwrap();
        let d0 = volume.record().plexes[0].log.device;
        let _rest = pool.lock().await.take_room(d0, 32 * MIB).unwrap();
        let reason = add_copy(&pool, true).await.unwrap();
        assert_eq!(reason, Some("there is no room for them"));
        assert!(volume.record().plexes.len() == 2 && volume.record().checksums.is_none());
        assert!(events.any(|it| matches!(it, PoolEvent::ChecksumsSkipped { .. })));
    });
}
