//! Checksums on two servers, through a failover and the return of the first server.

use super::votes::{protected, read, write};
use super::*;
use block::simulation::{Effect, Fault, Operations};
use volume_manager::pool::jobs::JobControl;
use volume_manager::pool::{block_checksums, integrity, servers};

#[test]
fn the_server_that_takes_over_settles_its_only_copy_and_calls_no_write_damaged() {
    for seed in 0..6 {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            block_checksums::set(&server.pool, "v", true).await.unwrap();
            site.start('b');
            site.net.sleep(ms(5000)).await;
            write(&server, 0, 1).await;
            write(&server, 2 * MIB, 1).await;
            site.net.sleep(ms(7000)).await;
            // The checksum of this write is only in the memory of the server that fails.
            write(&server, 2 * MIB, 2).await;
            site.net.sleep(ms(seed * 700)).await;
            site.net.power_off('a');

            let is_settled = async |pool: &LentPool| {
                let volume = pool.volume("v").unwrap();
                !volume.record().plexes[0].is_attached() && volume.mirror().dirty().is_empty()
            };
            let server = site.until("b has settled its copy", is_settled).await;
            assert_eq!(
                [read(&server, 0).await, read(&server, 2 * MIB).await],
                [1, 2]
            );
            let volume = server.pool.volume("v").unwrap();
            let at = volume.record().plexes[1].columns[0].extents[0].offset_bytes + 2 * MIB;
            let (disk, mut intact) = (site.net.disk("b1"), [0; 4096]);
            world.peek(disk, at, &mut intact);
            world.damage(disk, at + 1000, damage::kind());
            assert!(number_at(&volume, 2 * MIB).await.is_err());
            world.overwrite(disk, at, &intact);

            write(&server, 0, 3).await;
            site.net.power_on('a');
            let server = site.until("the pool is protected", is_protected).await;
            assert_eq!(
                [read(&server, 0).await, read(&server, 2 * MIB).await],
                [3, 2]
            );
        });
    }
}

/// Two servers whose volume has the number 1 in its first block, with a stored checksum.
async fn with_stored_block(world: &SimWorld) -> (Rc<Site>, Server) {
    let (site, server) = protected(world, "a1 b1 w1").await;
    block_checksums::set(&server.pool, "v", true).await.unwrap();
    site.start('b');
    site.net.sleep(ms(5000)).await;
    write(&server, 0, 1).await;
    site.net.sleep(ms(7000)).await;
    (site, server)
}

/// Damages the first block on the standby, and then writes `number` to a nearby block as a guest.
async fn rot_beside_a_write(site: &Site, server: &Server, number: u64) {
    let (plex, disk) = if server.computer == 'a' {
        (1, "b1")
    } else {
        (0, "a1")
    };
    let record = server.pool.volume("v").unwrap().record();
    let at = record.plexes[plex].columns[0].extents[0].offset_bytes;
    site.net
        .world
        .damage(site.net.disk(disk), at + 100, damage::kind());
    write(server, 8192, number).await;
}

/// Waits until the former standby serves the pool, has detached the other copy, and has settled all dirty regions of its own
/// copy. Returns that server, and how many bytes it has accepted as good although they failed their checksums.
async fn after_failover(site: &Rc<Site>) -> (Server, u64) {
    let has_settled = async |pool: &LentPool| {
        let volume = pool.volume("v").unwrap();
        !volume.record().plexes.iter().all(|it| it.is_attached())
            && volume.mirror().dirty().is_empty()
    };
    let server = site
        .until("the standby has settled its copy", has_settled)
        .await;
    let accepted = server.events.all().into_iter().map(|event| match event {
        PoolEvent::BlocksSettled { accepted_bytes, .. } => accepted_bytes,
        _ => 0,
    });
    (server, accepted.sum())
}

#[test]
fn a_living_standby_accepts_no_rot_and_the_returning_server_repairs_it_in_each_failover() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, mut server) = with_stored_block(&world).await;
        for (number, failing) in [(2, 'a'), (3, 'b'), (4, 'a')] {
            rot_beside_a_write(&site, &server, number).await;
            site.net.power_off(failing);
            let (next, accepted_bytes) = after_failover(&site).await;
            assert_eq!((read(&next, 8192).await, accepted_bytes), (number, 0));
            let volume = next.pool.volume("v").unwrap();
            assert!(number_at(&volume, 0).await.is_err());

            site.net.power_on(failing);
            let is_repaired = async |pool: &LentPool| {
                is_protected(pool).await && integrity::counters(pool).repaired_bytes > 0
            };
            server = site.until("the block is repaired", is_repaired).await;
            assert_eq!(read(&server, 0).await, 1);
            site.net.sleep(ms(7000)).await;
            assert!(integrity::damage_of(&server.pool, &volume).is_empty());
        }
    });
}

#[test]
fn a_standby_that_has_restarted_reports_the_rot_that_it_accepts() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        rot_beside_a_write(&site, &server, 2).await;
        site.net.power_off('a');
        site.net.kill('b');
        let (server, accepted_bytes) = after_failover(&site).await;
        // Two blocks are accepted: the newly written one and the damaged one. If the damage is an unreadable sector, that block
        // has no data to accept, so only one is.
        let expected_bytes = if damage::is_rot() { 8192 } else { 4096 };
        assert_eq!(
            (read(&server, 8192).await, accepted_bytes),
            (2, expected_bytes)
        );
    });
}

#[test]
fn a_sector_that_fails_late_stops_a_lent_disk_only_for_the_first_digests() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        let record = server.pool.volume("v").unwrap().record();
        let extent = &record.plexes[1].columns[0].extents[0];
        let (device, at) = (
            server.pool.handle_of(extent.device).unwrap(),
            extent.offset_bytes + 2 * MIB,
        );
        let now = || server.pool.clock().now();
        let digests = async || device.digests(at..at + MIB, ms(5000)).await;
        assert_eq!(digests().await.unwrap().len(), 256);

        world.damage(site.net.disk("b1"), at + 8192, damage::Damage::LATE);
        let began = now();
        assert_eq!(digests().await, None);
        assert_eq!(device.abandoned(), 0);
        site.net.sleep(ms(4000)).await;
        // This lets a copy return at once that a write has detached meanwhile.
        assert!(device.has_slow_error_since(began));

        let began = now();
        assert_eq!((digests().await, now()), (None, began));
    });
}

#[test]
fn a_clean_stop_just_after_a_failover_accepts_no_rot() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        rot_beside_a_write(&site, &server, 2).await;
        site.net.power_off('a');
        // Keep the new server's keeper from working. It would settle the dirty region and store its checksums before the clean
        // stop.
        site.on_opening(|server| server.pool.hold_keeper());
        let server = site.server().await;
        site.on_opening(|_| {});
        assert!(!server.pool.volume("v").unwrap().mirror().dirty().is_empty());
        server.pool.close().await.unwrap();
        site.net.kill('b');

        let server = site.server().await;
        assert_eq!(read(&server, 8192).await, 2);
        assert!(
            number_at(&server.pool.volume("v").unwrap(), 0)
                .await
                .is_err()
        );
    });
}

/// The disk of server `b`, and the bytes there of the block at this offset of the volume.
fn on_b(site: &Site, server: &Server, offset_bytes: u64) -> (usize, std::ops::Range<u64>) {
    let record = server.pool.volume("v").unwrap().record();
    let at = record.plexes[1].columns[0].extents[0].offset_bytes + offset_bytes;
    (site.net.disk("b1"), at..at + 4096)
}

fn make_unreadable(world: &SimWorld, (disk, bytes): (usize, std::ops::Range<u64>)) {
    world.inject(
        disk,
        Fault::new(Effect::Error).on(Operations::READS).range(bytes),
    );
}

#[test]
fn a_last_write_that_the_standby_has_damaged_lost_or_cannot_read_comes_back_with_the_other_server()
{
    for fault in ["rot", "lost", "unreadable", "unreadable after a restart"] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = with_stored_block(&world).await;
            let (disk, block) = on_b(&site, &server, 0);
            if fault == "lost" {
                world.inject(
                    disk,
                    Fault::new(Effect::Lose)
                        .on(Operations::CHANGES)
                        .range(block.clone())
                        .once(),
                );
            }
            write(&server, 0, 2).await;
            site.net.power_off('a');
            match fault {
                "lost" => {}
                "rot" => world.damage(disk, block.start, damage::kind()),
                _ => make_unreadable(&world, (disk, block)),
            }
            if fault.ends_with("restart") {
                site.net.kill('b');
            }
            let (server, accepted_bytes) = after_failover(&site).await;
            let volume = server.pool.volume("v").unwrap();
            assert!(
                accepted_bytes == 0 && number_at(&volume, 0).await.is_err(),
                "{fault}"
            );
            site.net.power_on('a');
            let server = site.until(fault, is_protected).await;
            assert_eq!(read(&server, 0).await, 2, "{fault}");
        });
    }
}

#[test]
fn a_block_that_no_copy_has_costs_only_that_block() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        site.net.power_off('a');
        let block = on_b(&site, &server, 0);
        let (server, _) = after_failover(&site).await;
        write(&server, 0, 2).await;
        write(&server, 4096, 3).await;
        make_unreadable(&world, block);
        site.net.power_on('a');
        let server = site.until("the resync has ended", is_protected).await;
        let damage = integrity::damage_of(&server.pool, &server.pool.volume("v").unwrap());
        assert_eq!(
            Vec::from_iter(damage.iter().map(|it| (it.offset_bytes, it.length_bytes))),
            [(0, 4096)]
        );
        // Server `a` still has the old bytes of the lost block. Make the block's extent dirty with a nearby write, and restart
        // `a` alone. Settling the extent must not accept those old bytes as good data.
        write(&server, 8192, 4).await;
        site.net.power_off('b');
        site.net.kill('a');
        let (server, _) = after_failover(&site).await;
        assert_eq!(
            [read(&server, 4096).await, read(&server, 8192).await],
            [3, 4]
        );
        assert!(
            number_at(&server.pool.volume("v").unwrap(), 0)
                .await
                .is_err()
        );
    });
}

#[test]
fn after_a_restart_of_both_the_later_server_wins_with_a_few_blocks_that_nobody_has_read() {
    // Each case has: the number of blocks with flipped bits on `b`, whether a guest reads the first of them before `a` returns,
    // and whether the data of `a` then replaces them.
    for (blocks, is_read, wins) in [(1, false, true), (1, true, false), (17, false, false)] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = with_stored_block(&world).await;
            let (disk, first) = on_b(&site, &server, 0);
            (0..blocks).for_each(|number| world.rot(disk, first.start + number * 4096 + 1000, 0));
            write(&server, MIB / 2, 2).await;
            site.net.power_off('a');
            site.net.kill('b');
            let (server, _) = after_failover(&site).await;
            let (volume, mut rotten) = (server.pool.volume("v").unwrap(), [0; 4096]);
            world.peek(disk, first.start, &mut rotten);
            let save: volume::reports::SaveBlock = Box::new(move |_, at, data| {
                assert!(data[..] == rotten);
                Box::pin(async move { Ok(Some(format!("at {at}"))) })
            });
            server
                .pool
                .keeper()
                .reports()
                .save_block
                .get_or_init(|| save);
            let is_rotten = async || {
                let (read, data) = volume.read(0, aligned_buffer(4096)).await;
                read.map(|()| data[..] == rotten).unwrap()
            };
            assert!(!is_read || is_rotten().await);
            site.net.power_on('a');
            site.until("the resync has ended", is_protected).await;
            site.net.sleep(ms(3000)).await;
            assert_eq!(
                (is_rotten().await, read(&server, MIB / 2).await),
                (!wins, 2)
            );
            let reported = server
                .events
                .all()
                .into_iter()
                .rev()
                .find_map(|event| match event {
                    PoolEvent::BlocksSettled {
                        differing_bytes,
                        saved,
                        ..
                    } => Some((differing_bytes, saved.concat())),
                    _ => None,
                });
            assert_eq!(
                reported,
                Some((blocks * 4096, if wins { "at 0" } else { "" }.into()))
            );
        });
    }
}

#[test]
fn after_a_power_cut_of_both_servers_a_disk_that_has_lost_its_last_writes_overwrites_nothing() {
    for (plex, disk) in [(0, "a1"), (1, "b1")] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = with_stored_block(&world).await;
            let record = server.pool.volume("v").unwrap().record();
            let (disk, start) = (
                site.net.disk(disk),
                record.plexes[plex].columns[0].extents[0].offset_bytes,
            );
            let losing = Fault::new(Effect::Lose).on(Operations::CHANGES);
            world.inject(disk, losing.range(start..start + MIB));
            for block in 0..200 {
                write(&server, block * 4096, 2).await;
            }
            ['a', 'b'].into_iter().for_each(|it| site.net.power_off(it));
            world.clear_faults(disk);
            ['a', 'b'].into_iter().for_each(|it| site.net.power_on(it));
            let is_settled = async |pool: &LentPool| {
                is_protected(pool).await && !pool.volume("v").unwrap().mirror().is_settling()
            };
            let server = site.until("the volume is settled", is_settled).await;
            for block in 0..200 {
                assert_eq!(read(&server, block * 4096).await, 2, "{plex}");
            }
        });
    }
}

#[test]
fn damage_that_is_pinned_before_settling_keeps_the_remembered_checksum() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        let (disk, block) = on_b(&site, &server, 0);
        world.inject(
            disk,
            Fault::new(Effect::Lose)
                .on(Operations::CHANGES)
                .range(block)
                .once(),
        );
        write(&server, 0, 2).await;
        // Make the standby's lender forget what a nearby block holds. If it remembered all blocks of the chunk, the takeover
        // would settle the chunk at once, and this test needs it unsettled.
        site.net.forget(on_b(&site, &server, 8192));
        site.net.power_off('a');
        site.on_opening(|server| server.pool.hold_keeper());
        let volume = site.server().await.pool.volume("v").unwrap();
        assert!(volume.mirror().is_settling() && number_at(&volume, 0).await.is_err());
        let damaged = volume.mirror().checksum_status().unwrap().damaged;
        volume.mirror().pin_damage(&damaged).await.unwrap();
        assert!(number_at(&volume, 0).await.is_err());
    });
}

struct Unpaced;

impl job_engine::Pace for Unpaced {
    type Permit = ();

    async fn permit(&self, _bytes: u64) -> Option<()> {
        Some(())
    }
}

/// Two servers, of which `b` has returned with a stale first block. That block is damaged on `a`, and nobody has read it. The
/// keeper does nothing, so the test runs the resync itself.
async fn before_a_resync_of_damage(world: &SimWorld) -> (Server, Arc<Volume<Lent>>) {
    let (site, server) = with_stored_block(world).await;
    let volume = server.pool.volume("v").unwrap();
    let is_attached = async |_: &LentPool| volume.record().plexes[1].is_attached();
    site.net.power_off('b');
    write(&server, 0, 2).await;
    site.net.sleep(ms(7000)).await;
    assert!(!is_attached(&server.pool).await);
    let at = volume.record().plexes[0].columns[0].extents[0].offset_bytes;
    world.damage(site.net.disk("a1"), at, damage::Damage::Rot);
    server.pool.control_resync(volume.uuid(), JobControl::Pause);
    site.net.power_on('b');
    site.until("the copy is attached", is_attached).await;
    server.pool.hold_keeper();
    assert!(
        volume
            .mirror()
            .checksum_status()
            .unwrap()
            .damaged
            .is_empty()
    );
    (server, volume)
}

#[test]
fn a_region_with_copied_damage_waits_for_its_pin_before_it_becomes_valid() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (_server, volume) = before_a_resync_of_damage(&world).await;
        let mirror = volume.mirror();
        mirror.sync_region(0, &Unpaced).await.unwrap();
        let finished = world.clock().at_most(ms(2000), mirror.finish(&[0])).await;
        assert!(finished.is_none(), "{finished:?}");
    });
}

#[test]
fn a_server_without_a_lease_neither_reports_damage_nor_copies_it() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (server, volume) = before_a_resync_of_damage(&world).await;
        // No heartbeat reaches this voter.
        servers::lease(&server.pool).devices([Uuid::nil()].into_iter());
        let (read, _) = volume.read(0, aligned_buffer(4096)).await;
        assert!(read.unwrap_err().is_outage());
        volume.mirror().sync_region(0, &Unpaced).await.unwrap_err();
    });
}

#[test]
fn a_resync_without_checksums_stalls_at_a_lost_block_until_they_are_turned_on() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        block_checksums::set(&server.pool, "v", false)
            .await
            .unwrap();
        let block = on_b(&site, &server, 0);
        site.net.power_off('a');
        let (server, _) = after_failover(&site).await;
        write(&server, 0, 2).await;
        make_unreadable(&world, block);
        site.net.power_on('a');
        site.net.sleep(ms(15_000)).await;
        let volume = server.pool.volume("v").unwrap();
        assert!(volume.record().plexes[0].is_attached() && volume.mirror().stale_bytes(0) > 0);
        let stall = server
            .pool
            .keeper()
            .volume(volume.uuid())
            .copying
            .stall()
            .unwrap();
        assert!(
            stall
                .reason
                .contains("'ringfence volume set v --checksums on'"),
            "{stall:?}"
        );
        block_checksums::set(&server.pool, "v", true).await.unwrap();
        site.until("the resync has ended", async |_: &LentPool| {
            volume.mirror().complete_copies() == 2
        })
        .await;
        assert!(number_at(&volume, 0).await.is_err());
    });
}

#[test]
fn a_damaged_page_of_dirty_regions_costs_nothing_if_the_other_log_confirms_its_second_copy() {
    for copy in 0..2 {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = with_stored_block(&world).await;
            let log = server.pool.volume("v").unwrap().record().plexes[1]
                .log
                .offset_bytes;
            site.stop('b');
            server.pool.close().await.unwrap();
            site.net.kill('a');
            world.damage(
                site.net.disk("b1"),
                log + volume::regions::log_page::LOG_OFFSET + copy * 4096 + 60,
                damage::kind(),
            );
            site.on_opening(|server| server.pool.hold_keeper());
            let volume = site.server().await.pool.volume("v").unwrap();
            assert!(volume.mirror().dirty().is_empty());
            // With `LATE` damage, the read of the log fails only after a long delay. Opening the volume does not wait for it
            // while there is another copy, so only one copy is complete then.
            let is_late = damage::kind() == damage::Damage::LATE;
            assert_eq!(volume.mirror().complete_copies(), 2 - usize::from(is_late));
        });
    }
}

#[test]
fn a_standby_with_a_damaged_page_in_its_log_takes_over_with_its_only_copy() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = with_stored_block(&world).await;
        let record = server.pool.volume("v").unwrap().record();
        let page = record.plexes[1].log.offset_bytes + volume::regions::log_page::LOG_OFFSET;
        world.damage(site.net.disk("b1"), page + 60, damage::kind());
        site.net.power_off('a');
        let (server, _) = after_failover(&site).await;
        assert_eq!(read(&server, 0).await, 1);
    });
}

#[test]
fn a_dirty_block_that_two_current_copies_cannot_read_does_not_stall_a_third() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 c1").await;
        block_checksums::set(&server.pool, "v", true).await.unwrap();
        site.net.sleep(ms(5000)).await;
        write(&server, 0, 1).await;
        write(&server, 4096, 2).await;
        let at =
            server.pool.volume("v").unwrap().record().plexes[0].columns[0].extents[0].offset_bytes;
        make_unreadable(&world, on_b(&site, &server, 0));
        make_unreadable(&world, (site.net.disk("a1"), at..at + 4096));
        site.net.kill('a');
        let server = site.server().await;
        let volume = server.pool.volume("v").unwrap();
        site.net.sleep(ms(5000)).await;
        assert!(!volume.mirror().unsettled().is_empty());
        volume_manager::pool::jobs::add_mirror(&server.pool, "v", &names(&["c1"]), None)
            .await
            .unwrap();
        let has_ended = async |_: &LentPool| {
            volume.mirror().complete_copies() == 3 && volume.mirror().unsettled().is_empty()
        };
        site.until("the third copy is complete", has_ended).await;
        assert!(number_at(&volume, 0).await.is_err());
        write(&server, 8192, 3).await;
        site.net.kill('a');
        let server = site.server().await;
        assert_eq!(read(&server, 4096).await, 2);
        assert!(
            number_at(&server.pool.volume("v").unwrap(), 0)
                .await
                .is_err()
        );
    });
}

::damage::also_unreadable! {
    the_server_that_takes_over_settles_its_only_copy_and_calls_no_write_damaged,
    a_living_standby_accepts_no_rot_and_the_returning_server_repairs_it_in_each_failover,
    a_standby_that_has_restarted_reports_the_rot_that_it_accepts,
    a_clean_stop_just_after_a_failover_accepts_no_rot,
    a_last_write_that_the_standby_has_damaged_lost_or_cannot_read_comes_back_with_the_other_server,
    a_damaged_page_of_dirty_regions_costs_nothing_if_the_other_log_confirms_its_second_copy,
    a_standby_with_a_damaged_page_in_its_log_takes_over_with_its_only_copy,
}
