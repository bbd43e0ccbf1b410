//! Checksums on two servers, through a failover and the return of the first server.

use super::votes::{protected, read, write};
use super::*;
use crate::pool::{block_checksums, integrity};

#[test]
fn the_server_that_takes_over_settles_its_only_copy_and_calls_no_write_damaged() {
    for seed in 0..6 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, head) = protected(&world, "a1 b1 w1").await;
            block_checksums::set(&head.pool, "v", true).await.unwrap();
            site.start('b');
            site.net.sleep(ms(5000)).await;
            write(&head, 0, 1).await;
            write(&head, 2 * MIB, 1).await;
            site.net.sleep(ms(7000)).await;
            // The checksum of this write is only in the memory of the server that fails.
            write(&head, 2 * MIB, 2).await;
            site.net.sleep(ms(seed * 700)).await;
            site.net.power_off('a');

            let is_settled = async |pool: &LentPool| {
                let volume = pool.volume("v").unwrap();
                !volume.record().plexes[0].is_attached() && volume.mirror().dirty().is_empty()
            };
            let head = site.until("b has settled its copy", is_settled).await;
            assert_eq!([read(&head, 0).await, read(&head, 2 * MIB).await], [1, 2]);
            let volume = head.pool.volume("v").unwrap();
            let at = volume.record().plexes[1].columns[0].extents[0].offset_bytes + 2 * MIB;
            world.rot(site.net.disk("b1"), at + 1000, 0);
            assert!(number_at(&volume, 2 * MIB).await.is_err());
            world.rot(site.net.disk("b1"), at + 1000, 0);

            write(&head, 0, 3).await;
            site.net.power_on('a');
            let head = site.until("the pool is protected", is_protected).await;
            assert_eq!([read(&head, 0).await, read(&head, 2 * MIB).await], [3, 2]);
        });
    }
}

/// Two servers whose volume has the number 1 in its first block, with a stored checksum.
async fn with_stored_block(world: &SimWorld) -> (Rc<Site>, Head) {
    let (site, head) = protected(world, "a1 b1 w1").await;
    block_checksums::set(&head.pool, "v", true).await.unwrap();
    site.start('b');
    site.net.sleep(ms(5000)).await;
    write(&head, 0, 1).await;
    site.net.sleep(ms(7000)).await;
    (site, head)
}

/// The first block rots on the standby, and a guest writes this number next to it.
async fn rot_beside_a_write(site: &Site, head: &Head, number: u64) {
    let (plex, disk) = if head.machine == 'a' {
        (1, "b1")
    } else {
        (0, "a1")
    };
    let record = head.pool.volume("v").unwrap().record();
    let at = record.plexes[plex].columns[0].extents[0].offset_bytes;
    site.net.world.rot(site.net.disk(disk), at + 100, 0);
    write(head, 8192, number).await;
}

/// Waits until the other server has settled its copy alone. Also returns how much it has accepted against the checksums.
async fn after_failover(site: &Rc<Site>) -> (Head, u64) {
    let has_settled = async |pool: &LentPool| {
        let record = pool.volume("v").unwrap().record();
        !record.plexes.iter().all(|it| it.is_attached())
            && integrity::counters(pool).accepted_bytes > 0
    };
    let head = site
        .until("the standby has settled its copy", has_settled)
        .await;
    let accepted = head.events.all().into_iter().map(|event| match event {
        PoolEvent::BlocksSettled { accepted_bytes, .. } => accepted_bytes,
        _ => 0,
    });
    (head, accepted.sum())
}

#[test]
fn a_living_standby_accepts_no_rot_and_the_returning_server_repairs_it_in_each_failover() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, mut head) = with_stored_block(&world).await;
        for (number, failing) in [(2, 'a'), (3, 'b'), (4, 'a')] {
            rot_beside_a_write(&site, &head, number).await;
            site.net.power_off(failing);
            let (next, accepted_bytes) = after_failover(&site).await;
            assert_eq!((read(&next, 8192).await, accepted_bytes), (number, 4096));
            let volume = next.pool.volume("v").unwrap();
            assert!(number_at(&volume, 0).await.is_err());

            site.net.power_on(failing);
            let is_repaired = async |pool: &LentPool| {
                is_protected(pool).await && integrity::counters(pool).repaired_bytes > 0
            };
            head = site.until("the block is repaired", is_repaired).await;
            assert_eq!(read(&head, 0).await, 1);
            site.net.sleep(ms(7000)).await;
            assert!(integrity::damage_of(&head.pool, &volume).is_empty());
        }
    });
}

#[test]
fn a_standby_that_has_restarted_reports_the_rot_that_it_accepts() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, head) = with_stored_block(&world).await;
        rot_beside_a_write(&site, &head, 2).await;
        site.net.power_off('a');
        site.net.kill('b');
        let (head, accepted_bytes) = after_failover(&site).await;
        assert_eq!((read(&head, 8192).await, accepted_bytes), (2, 8192));
    });
}

#[test]
fn a_clean_stop_just_after_a_failover_accepts_no_rot() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, head) = with_stored_block(&world).await;
        rot_beside_a_write(&site, &head, 2).await;
        site.net.power_off('a');
        // The keeper must not settle the volume first.
        site.on_opening(|head| head.pool.keeper.state.set_closing(true));
        let head = site.head().await;
        site.on_opening(|_| {});
        assert!(head.pool.volume("v").unwrap().mirror().is_settling());
        head.pool.close().await.unwrap();
        site.net.kill('b');

        let head = site.head().await;
        assert_eq!(read(&head, 8192).await, 2);
        assert!(number_at(&head.pool.volume("v").unwrap(), 0).await.is_err());
    });
}
