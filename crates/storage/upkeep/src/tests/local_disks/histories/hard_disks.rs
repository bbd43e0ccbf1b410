//! Two servers whose disks do 40 MB/s and cannot deallocate.

use super::*;
use volume_manager::Writer;
use volume_manager::pool::jobs;

#[test]
fn a_mirror_on_a_hard_disk_ends_unmapping_and_zeroes_survive_a_takeover() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let site = Site::new(&world, "a1 b1 w1", 256, "a1").await;
        let (server, net) = (site.server().await, site.net.clone());
        world.hard_disk(net.disk("b1"), 40_000_000);
        let volume = server
            .pool
            .volume_create(durable("large", 128, 1, &[]))
            .await
            .unwrap();
        assert_eq!(volume.deallocates(), Some(true));
        site.start('b');
        site.start('w');
        server.add("b1").await.unwrap();
        server.add("w1").await.unwrap();
        for name in ["v", "large"] {
            jobs::add_mirror(&server.pool, name, &[], None)
                .await
                .unwrap();
        }
        assert_eq!(volume.deallocates(), Some(false));
        site.until("the pool is protected", is_protected).await;

        let last = 128 * MIB - BLOCK;
        volume.write(last, filled(7)).await.unwrap();
        let begun = world.time();
        volume
            .unmap_as(0, 128 * MIB, Writer::Patient)
            .await
            .unwrap();
        assert_eq!(world.time(), begun);
        assert_eq!(number_at(&volume, last).await, Ok(7));

        // This is the longest possible WRITE SAME. The hard disk must not count as hung, although the other disk is much faster.
        volume.write_zeroes(0, 128 * MIB, true).await.unwrap();
        assert!((3..10).contains(&(world.time() - begun).as_secs()));
        assert!(is_protected(&server.pool).await, "{}", site.story());

        net.power_off('a');
        let serves =
            async |pool: &LentPool| pool.volume("large").is_ok_and(|it| it.fault().is_none());
        let next = site.until("the other server serves", serves).await;
        assert_eq!(next.computer, 'b');
        let volume = next.pool.volume("large").unwrap();
        assert_eq!(number_at(&volume, last).await, Ok(0));
    });
}
