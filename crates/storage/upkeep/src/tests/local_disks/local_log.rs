//! A write has reached only the active server's own copy, and only the log of that copy records it.

use super::votes::{protected, read, write};
use super::*;
use volume::regions::Regions;
use volume::regions::log_page::{self, Geometry, Kind, LOG_OFFSET, PAGE_BYTES};
use volume_manager::pool::{devices, jobs};

/// The offset in bytes of the half-finished write. It lies in a region that has not been written before.
const AT: u64 = 2 * MIB;

/// Direct access to the disks of `v`, without the pool.
struct Copies {
    site: Rc<Site>,
    record: VolumeRecord,
}

impl Copies {
    const DISKS: [&str; 2] = ["a1", "b1"];

    /// Server `a` writes the number 2 while the disk of `b` hangs. Then both daemons die, and the write to `b` is lost.
    async fn after_half_a_write(world: &SimWorld, (site, server): (Rc<Site>, Server)) -> Copies {
        write(&server, 0, 1).await;
        let volume = server.pool.volume("v").unwrap();
        let copies = Copies {
            site,
            record: VolumeRecord::clone(&volume.record()),
        };
        let net = &copies.site.net;
        world.hang(net.disk("b1"));
        let writing = async {
            let _ = volume.write(AT, filled(2)).await;
            panic!("a write was answered without the other copy");
        };
        let crashing = async {
            net.sleep(ms(300)).await;
            copies.site.stop('a');
            net.kill('a');
            net.power_off('b');
        };
        or(writing, crashing).await;
        world.resume(net.disk("b1"));
        assert_eq!(
            copies.numbers(),
            [2, 0],
            "the write has waited for the log of the other server"
        );
        copies
    }

    fn numbers(&self) -> [u64; 2] {
        [0, 1].map(|plex| {
            let extent = &self.record.plexes[plex].columns[0].extents[0];
            let (net, mut block) = (&self.site.net, [0; BLOCK as usize]);
            net.world
                .image(net.disk(Self::DISKS[plex]))
                .read(extent.offset_bytes + AT, &mut block);
            number_of(&block)
        })
    }

    /// Replaces both copies of a page in the log of a plex. Page 0 has the dirty regions, and page `1 + n` the stale regions of
    /// plex `n`.
    fn overwrite(&self, plex: usize, number: usize, page: &[u8]) {
        let (net, log) = (&self.site.net, &self.record.plexes[plex].log);
        net.world.overwrite(
            net.disk(Self::DISKS[plex]),
            log.offset_bytes + LOG_OFFSET + (2 * number * PAGE_BYTES) as u64,
            &page.repeat(2),
        );
    }

    /// Waits until the pool is protected again, and returns the number that both copies then have.
    async fn settled(&self) -> u64 {
        let server = self.site.until("the pool is protected", is_protected).await;
        let number = read(&server, AT).await;
        assert_eq!(self.numbers(), [number; 2], "{}", self.site.story());
        assert_eq!(read(&server, 0).await, 1);
        number
    }

    /// Starts server `b` while `a` stays down. Checks that `b` serves the old data, because it never got the write.
    async fn take_over(&self) -> Server {
        self.site.net.power_on('b');
        self.site.start('b');
        let server = self.site.server().await;
        assert_eq!(read(&server, AT).await, 0);
        server
    }

    async fn restart_both(&self) -> u64 {
        self.site.net.power_on('b');
        self.site.start('a');
        self.settled().await
    }
}

fn each_seed(seeds: u64, check: impl AsyncFn(Copies, u64)) {
    for seed in 0..seeds {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let pool = protected(&world, "a1 b1 w1").await;
            check(Copies::after_half_a_write(&world, pool).await, seed).await;
        });
    }
}

#[test]
fn the_copies_are_made_equal_if_both_servers_return() {
    each_seed(3, async |copies, _| {
        copies.restart_both().await;
    });
}

#[test]
fn the_write_is_undone_if_the_other_server_has_served_without_it() {
    each_seed(3, async |copies, _| {
        copies.take_over().await;
        copies.site.net.start('a');
        assert_eq!(copies.settled().await, 0);
    });
}

#[test]
fn the_write_is_undone_after_a_power_cut_at_any_step_of_the_return() {
    each_seed(random::tries(64, 16).into(), async |copies, seed| {
        let (server, net) = (copies.take_over().await, &copies.site.net);
        net.start('a');
        while !devices::get(&server.pool, "a1").await.unwrap().online {
            net.sleep(ms(1)).await;
        }
        net.world.landings(seed % 16).await;
        for computer in ['a', 'b'] {
            net.power_off(computer);
            net.power_on(computer);
        }
        assert_eq!(copies.settled().await, 0);
    });
}

#[test]
fn the_write_is_undone_if_another_disk_of_its_copy_is_replaced() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        for name in ["a2", "b2"] {
            site.net.plug(name, 64);
            server.add(name).await.unwrap();
        }
        server.pool.volume_grow("v", 70 * MIB).await.unwrap();
        site.net.plug("a3", 64);
        server.add("a3").await.unwrap();
        let copies = Copies::after_half_a_write(&world, (site, server)).await;
        let server = copies.take_over().await;
        world.die(copies.site.net.disk("a2"));
        copies.site.net.start('a');
        copies
            .site
            .until("a is back", async |pool| {
                devices::get(pool, "a3").await.unwrap().online
            })
            .await;
        jobs::evacuate(&server.pool, "a2", None).await.unwrap();
        assert_eq!(copies.settled().await, 0);
    });
}

/// Server `b` may have written a newer, clean region log and then crashed, before it could record that the copy on `a` is
/// detached. The dirty region in the older log of `a` must still be settled.
#[test]
fn a_newer_log_of_the_other_server_does_not_hide_the_write() {
    each_seed(3, async |copies, _| {
        let record = &copies.record;
        let geometry = Geometry::new(record.size_bytes, record.region_bytes).unwrap();
        let clean = Regions::new(geometry.count, false);
        copies.overwrite(
            1,
            0,
            &log_page::encode(record.uuid, Kind::Dirty, 1 << 40, geometry, &clean, false),
        );
        copies.restart_both().await;
    });
}

/// Each server has begun to detach the other's copy, and has failed before the commit.
#[test]
fn the_copies_are_made_equal_if_each_log_calls_the_other_copy_stale() {
    each_seed(3, async |copies, _| {
        let record = &copies.record;
        let geometry = Geometry::new(record.size_bytes, record.region_bytes).unwrap();
        let all = Regions::new(geometry.count, true);
        for (plex, other) in [(0, 1), (1, 0)] {
            let kind = Kind::Stale(record.plexes[other].uuid);
            copies.overwrite(
                plex,
                1 + other,
                &log_page::encode(record.uuid, kind, 1 << 40, geometry, &all, false),
            );
        }
        copies.restart_both().await;
    });
}

#[test]
fn a_copy_whose_log_is_damaged_is_copied_from_the_other() {
    each_seed(3, async |copies, _| {
        copies.overwrite(0, 0, &[0x5a; PAGE_BYTES]);
        assert_eq!(copies.restart_both().await, 0);
    });
}

#[test]
fn a_local_disk_that_hangs_in_the_log_is_detached() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        world.hang(site.net.disk("a1"));
        write(&server, AT, 1).await;
        assert!(!server.pool.volume("v").unwrap().record().plexes[0].is_attached());
        assert_eq!(read(&server, AT).await, 1);
    });
}
