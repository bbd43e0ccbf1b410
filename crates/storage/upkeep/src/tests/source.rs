//! Errors on the source of a copy job, which has the only valid copy of the regions that are not copied yet.

use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs;
use volume_manager::pool::jobs::JobControl;

/// Two writes fail on the source of a copy job: one in its data, and one in its region log. The source stays attached, because it
/// has the only copy of some regions. Neither write may hang.
#[test]
fn writes_that_fail_in_two_ways_on_the_last_copy_have_their_end() {
    let world = SimWorld::seeded(255);
    world.run(async {
        let (pool, _events) = pool(&world, &[64; 5]).await;
        let on = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 8, 1, &["d0"])
        };
        let volume = pool.volume_create(on).await.unwrap();
        let client = Client::new(&volume);
        client.fill().await;
        client.flush().await;
        jobs::add_mirror(&pool, "v", &names(&["d1"]), Some(2 * MIB))
            .await
            .unwrap();
        let fresh = volume.record().plexes[1].uuid;
        until(&world, 60, "some is copied", || {
            volume.mirror().stale_count(fresh) <= 5
        })
        .await;
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        let clock = world.clock();
        clock.sleep(Duration::from_secs(10)).await;
        let stale = volume.mirror().stale_of(fresh).unwrap();
        assert!(!stale.get(0) && !stale.get(1) && !stale.is_empty());
        let blocks = (MIB / BLOCK) as usize;
        // Region 0 is dirty from here on, region 1 is not.
        assert!(client.write(0).await);
        let source = volume.record().plexes[0].clone();
        let data = source.columns[0].extents[0].offset_bytes;
        let log = source.log.offset_bytes;
        for range in [data..data + MIB, log..log + source.log.length_bytes] {
            let failing = Fault::new(Effect::Error).on(Operations::CHANGES);
            world.inject(0, failing.range(range).once());
        }
        let both = futures_lite::future::zip(client.write(1), client.write(blocks));
        assert!(ends(&world, both).await, "a write hangs");
        client.check_all().await;
    });
}

/// Whether `work` ends within a minute.
async fn ends<T>(world: &SimWorld, work: impl Future<Output = T>) -> bool {
    let clock = world.clock();
    let late = async {
        clock.sleep(Duration::from_secs(60)).await;
        false
    };
    let done = async {
        work.await;
        true
    };
    or(done, late).await
}
