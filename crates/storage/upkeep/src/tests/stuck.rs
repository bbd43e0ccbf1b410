//! A write fails on one copy and hangs on the only other one. The write waits, and the volume reports which copy it waits for.

use super::*;
use block::simulation::{Effect, Fault, Operations};

#[test]
fn a_write_that_fails_on_one_copy_and_hangs_on_the_other_is_told_of() {
    let world = SimWorld::seeded(310);
    world.run(async {
        let (pool, events) = pool(&world, &[64; 5]).await;
        let request = CreateVolume {
            keys_on: names(&["d2", "d3", "d4"]),
            ..request("v", 8, 2, &["d0", "d1"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        // This write makes the region dirty, so the next write goes straight to the data.
        volume.write(0, vec![1; 4096].into()).await.unwrap();
        for (disk, effect) in [(0, Effect::Error), (1, Effect::Hang(None))] {
            let data = volume.record().plexes[disk].columns[0].extents[0];
            let range = data.offset_bytes..data.offset_bytes + data.length_bytes;
            let fault = Fault::new(effect)
                .on(Operations::CHANGES)
                .range(range)
                .once();
            world.inject(disk, fault);
        }
        let writing = {
            let volume = volume.clone();
            spawn(async move { volume.write(0, vec![7; 4096].into()).await })
        };
        event(&world, &events, "word", |event| {
            matches!(event, PoolEvent::LastCopyFails { plex: 1, reason, .. }
                if reason.contains("does not answer") && reason.contains("writes wait"))
        })
        .await;
        assert!(!writing.is_done());
        let awaited = volume.awaited().unwrap();
        assert_eq!(awaited.plex, volume.record().plexes[1].uuid);
        world.resume(1);
        // The copy that finally answered has the write, and the other copy is detached.
        writing.await.unwrap();
        assert_eq!(volume.awaited(), None);
        assert!(!volume.record().plexes[0].is_attached());
        let (result, read) = volume.read(0, aligned_buffer(4096)).await;
        assert!(result.is_ok() && read.iter().all(|byte| *byte == 7));
    });
}
