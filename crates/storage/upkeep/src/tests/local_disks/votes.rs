//! Scripted cases: where votes and keys are, and what happens when a disk or a computer fails.

use super::*;
use volume_manager::pool::Recovery;
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{devices, jobs, recover_keys, repair, servers};

/// The computers of `paths`.
fn letters(paths: &[String]) -> String {
    paths.iter().map(|path| computer_of(path)).collect()
}

/// Waits until the votes, and the keys of `v`, are on these computers.
async fn settles(site: &Site, votes: &str, keys: &str) -> Server {
    let is_so = async |pool: &LentPool| {
        let places = Places::of(pool).await;
        letters(&places.voters) == votes && letters(&places.keys("v")) == keys
    };
    let what = format!("votes on {votes} and keys on {keys}");
    site.until(&what, is_so).await;
    // They must stay there.
    site.net.sleep(ms(7000)).await;
    let server = site.server().await;
    assert!(is_so(&server.pool).await, "{what}\n{}", site.story());
    server
}

/// Creates a pool of `disks` that `a` serves. Its volume `v` has a copy on `a` and one on `b`. No standby is started, so the
/// other computers only lend their disks.
pub(super) async fn protected(world: &SimWorld, disks: &str) -> (Rc<Site>, Server) {
    let site = Site::new(world, disks, 64, "a1").await;
    let server = site.server().await;
    for name in disks.split(' ').skip(1) {
        server.add(name).await.unwrap();
    }
    let on = names(&["b1"]);
    jobs::add_mirror(&server.pool, "v", &on, None)
        .await
        .unwrap();
    site.until("the pool is protected", is_protected).await;
    (site, server)
}

pub(super) async fn write(server: &Server, offset_bytes: u64, number: u64) {
    let volume = server.pool.volume("v").unwrap();
    let written = server.answer(volume.write(offset_bytes, filled(number)));
    written.await.unwrap().unwrap();
}

pub(super) async fn read(server: &Server, offset_bytes: u64) -> u64 {
    let volume = server.pool.volume("v").unwrap();
    let read = server.answer(number_at(&volume, offset_bytes));
    read.await.unwrap().unwrap()
}

async fn commit_keys(server: &Server, generation: u32) {
    let volume = server.pool.volume("v").unwrap();
    let region = volume.private_region().unwrap();
    region.commit(&keys(generation)).await.unwrap();
}

async fn keys_generation(server: &Server) -> u32 {
    let volume = server.pool.volume("v").unwrap();
    let region = volume.private_region().unwrap();
    region.load().await.unwrap().generation
}

/// How many bytes the server has read from a device, and written to it.
pub(super) async fn traffic(server: &Server, name: &str) -> (u64, u64) {
    let inner = server.pool.lock().await;
    let device = inner
        .devices()
        .values()
        .find(|it| it.name() == name)
        .unwrap();
    let mut done = device.figures();
    let reads = done.of_mut(figures::Kind::Read).bytes;
    (reads, done.of_mut(figures::Kind::Write).bytes)
}

#[test]
fn votes_and_keys_stay_on_the_first_server_until_there_are_three_computers() {
    // Each case has the disks of `a`, and the computer of each vote while `a` is alone. Two disks have three votes, because `a`
    // then adds a tiebreaker file.
    for (seed, (own, home)) in (0..).zip([("a1", "a"), ("a1 a2", "aaa"), ("a1 a2 a3", "aaa")]) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let site = Site::new(&world, &format!("{own} b1 b2 w1"), 64, own).await;
            let server = site.server().await;
            commit_keys(&server, 7).await;
            server.add("b1").await.unwrap();
            server.add("b2").await.unwrap();
            jobs::add_mirror(&server.pool, "v", &[], None)
                .await
                .unwrap();
            settles(&site, home, home).await;
            site.net.power_off('b');
            write(&server, 0, 1).await;
            commit_keys(&server, 8).await;
            site.net.power_on('b');

            server.add("w1").await.unwrap();
            settles(&site, "abw", "abw").await;
            let surplus = devices::witnesses_to_remove(&server.pool).await;
            assert_eq!(surplus.len(), usize::from(own == "a1 a2"));
            site.until("the pool is protected", is_protected).await;
            site.start('b');
            site.net.power_off('a');
            let next = site.server().await;
            assert_eq!((next.computer, read(&next, 0).await), ('b', 1));
            assert_eq!(keys_generation(&next).await, 8);
        });
    }
}

#[test]
fn votes_and_keys_return_to_one_server_when_a_computer_is_removed() {
    let cases = [('w', false), ('w', true), ('b', false), ('b', true)];
    for (seed, (leaving, is_off)) in (0..).zip(cases) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 b2 w1").await;
            commit_keys(&server, 3).await;
            if is_off {
                site.net.power_off(leaving);
                write(&server, 0, 1).await;
            }
            let removed = server.remove(leaving).await;
            assert!(
                removed.is_ok(),
                "{leaving} {is_off} {removed:?}\n{}",
                site.story()
            );
            settles(&site, "a", "a").await;
            assert_eq!(servers::states(&server.pool).await.len(), 2);
            site.net.power_off('b');
            site.net.power_off('w');
            write(&server, 0, 2).await;
            assert_eq!(keys_generation(&server).await, 3);
            commit_keys(&server, 4).await;
            assert_eq!(site.takeovers.get(), 1);
        });
    }
}

#[test]
fn a_full_disk_does_not_hold_up_the_removal_of_a_computer() {
    for (seed, leaving) in (0..).zip(['w', 'b']) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, server) = protected(&world, "a1 a2 a3 b1 w1").await;
            commit_keys(&server, 3).await;
            for mib in (1..64).rev() {
                let filler = durable("filler", mib, 1, &["a3"]);
                if server.pool.volume_create(filler).await.is_ok() {
                    break;
                }
            }
            let removed = server.remove(leaving).await;
            assert!(removed.is_ok(), "{leaving} {removed:?}\n{}", site.story());
            // Disk a3 is full, so the keys cannot have three replicas. They keep only one, because with two the majority would
            // need both disks.
            settles(&site, "aaa", "a").await;
            assert_eq!(keys_generation(&server).await, 3);
            let shortage = server.pool.keys_shortage().await.unwrap();
            assert_eq!(shortage.full.unwrap().name, "a3");
            // The keys get their three replicas when there is room again.
            server.pool.volume_delete("filler").await.unwrap();
            settles(&site, "aaa", "aaa").await;
        });
    }
}

/// The pool has not yet noticed the silent computer when the removal begins.
#[test]
fn a_removal_does_not_make_the_pool_depend_on_a_computer_that_has_just_fallen_silent() {
    for (seed, (leaving, silent)) in (0..).zip([('b', 'w'), ('w', 'b')]) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            site.net.power_off(silent);
            server.remove(leaving).await.unwrap();
            settles(&site, "a", "a").await;
            commit_keys(&server, 4).await;
            assert_eq!(site.takeovers.get(), 1);
        });
    }
}

#[test]
fn a_computer_that_is_being_removed_stays_closed_when_it_returns() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 c1 w1").await;
        site.net.power_off('b');
        write(&server, 0, 1).await;
        assert_eq!(servers::release(&server.pool, "b").await.unwrap(), ["b1"]);
        site.net.power_on('b');
        settles(&site, "acw", "acw").await;
        let device = devices::get(&server.pool, "b1").await.unwrap();
        assert!(device.online && device.closed.is_some());
        let refused = server.pool.volume_create(durable("x", 1, 1, &["b1"])).await;
        assert!(matches!(refused, Err(PoolError::DeviceUnusable { .. })));
        // The operator cancels the removal, by letting the disk accept data again.
        devices::reopen(&server.pool, "b1").await.unwrap();
        settles(&site, "abcw", "acw").await;
    });
}

#[test]
fn a_computer_with_the_only_copy_is_not_released() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (_site, server) = protected(&world, "a1 b1 w1").await;
        let request = durable("x", 1, 1, &["b1"]);
        server.pool.volume_create(request).await.unwrap();
        let before = Places::of(&server.pool).await.config;
        let refused = servers::release(&server.pool, "b").await.unwrap_err();
        assert!(refused.to_string().contains("volume x"), "{refused}");
        assert_eq!(Places::of(&server.pool).await.config, before);
    });
}

#[test]
fn an_evacuated_disk_stays_closed_when_its_computer_restarts() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 b2 w1").await;
        jobs::evacuate(&server.pool, "b1", None).await.unwrap();
        site.until("the job is done", is_protected).await;
        site.net.power_off('b');
        write(&server, 0, 1).await;
        site.net.power_on('b');
        settles(&site, "abw", "abw").await;
        let device = devices::get(&server.pool, "b1").await.unwrap();
        assert!(device.online && device.closed.is_some());
    });
}

#[test]
fn a_dead_voter_is_replaced_by_another_disk_of_its_computer() {
    for (seed, (dead, sibling)) in (0..).zip([("a1", "a2"), ("b1", "b2")]) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            site.net.plug(sibling, 64);
            server.add(sibling).await.unwrap();
            let after = RepairAfter::Seconds(1);
            repair::set_after(&server.pool, after).await.unwrap();
            world.die(site.net.disk(dead));
            write(&server, 0, 1).await;
            site.until("the pool is protected", is_protected).await;
            settles(&site, "abw", "abw").await;
            let places = Places::of(&server.pool).await;
            assert!(places.voters.contains(&sibling.to_owned()), "{places}");
            assert_eq!(places.copies("v"), "ab");
            assert_eq!(site.takeovers.get(), 1);
        });
    }
}

#[test]
fn a_fourth_computer_loses_its_vote_with_its_last_disk() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 c1 w1").await;
        devices::fail(&server.pool, "c1").await.unwrap();
        settles(&site, "abw", "abw").await;
        server.bring_online("c1", "c1").await.unwrap();
        settles(&site, "abcw", "abw").await;
    });
}

#[test]
fn a_voter_passes_its_vote_on_before_it_is_removed() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        site.net.plug("b2", 64);
        server.add("b2").await.unwrap();
        site.net.sleep(ms(1000)).await;
        jobs::replace(&server.pool, "b1", "b2", None).await.unwrap();
        while devices::get(&server.pool, "b1").await.is_ok() {
            site.net.sleep(ms(1)).await;
        }
        assert_eq!(Places::of(&server.pool).await.voters, ["a1", "b2", "w1"]);
    });
}

#[test]
fn the_keys_of_a_mirror_are_not_evacuated_from_their_third_computer() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (_site, server) = protected(&world, "a1 b1 c1").await;
        let refused = jobs::evacuate(&server.pool, "c1", None).await;
        assert!(matches!(refused, Err(PoolError::Computers { .. })));
    });
}

#[test]
fn each_server_reads_its_own_copy() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, mut server) = protected(&world, "a1 b1 w1").await;
        site.start('b');
        for (near, far) in [("a1", "b1"), ("b1", "a1")] {
            assert_eq!(server.computer, computer_of(near));
            let before = (
                traffic(&server, near).await.0,
                traffic(&server, far).await.0,
            );
            let volume = server.pool.volume("v").unwrap();
            let reads = (0..64).map(|at| block::join::boxed(number_at(&volume, at << 16)));
            assert!(block::join::join_all(reads).await.iter().all(Result::is_ok));
            assert!(traffic(&server, near).await.0 >= before.0 + 64 * BLOCK);
            assert_eq!(traffic(&server, far).await.0, before.1);
            site.net.power_off(server.computer);
            site.server().await;
            site.net.power_on(server.computer);
            server = site.until("the pool is protected", is_protected).await;
        }
    });
}

#[test]
fn a_disconnected_disk_is_not_failed_and_gets_only_the_changed_regions() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        server.pool.volume_grow("v", 16 * MIB).await.unwrap();
        for region in 0..16 {
            write(&server, region * MIB, 1).await;
        }
        site.net.sleep(ms(30_000)).await;
        let volume = server.pool.volume("v").unwrap();
        assert!(volume.mirror().dirty().is_empty());

        // An interruption of the link for one second only delays the write. No copy is detached.
        site.net.cut('a', 'b');
        let mend = async {
            site.net.sleep(ms(1000)).await;
            site.net.mend('a', 'b');
        };
        futures_lite::future::zip(write(&server, 3 * MIB, 2), mend).await;
        let is_detach = |event: &PoolEvent| matches!(event, PoolEvent::PlexDetached { .. });
        assert!(!server.events.any(is_detach));

        site.net.cut('a', 'b');
        let began = world.time();
        write(&server, 3 * MIB, 3).await;
        assert!(world.time() - began < ms(2500));
        write(&server, 9 * MIB, 3).await;
        site.net.sleep(ms(10_000)).await;
        let device = devices::get(&server.pool, "b1").await.unwrap();
        assert!(!device.present && device.failed.is_none());
        assert_eq!(volume.mirror().stale_bytes(1), 2 * MIB);

        let (written, began) = (traffic(&server, "b1").await.1, world.time());
        site.net.mend('a', 'b');
        site.until("the pool is protected", is_protected).await;
        assert!(world.time() - began < ms(3000), "{}", site.story());
        assert!(traffic(&server, "b1").await.1 - written < 4 * MIB);
        let is_failure = |event: &PoolEvent| matches!(event, PoolEvent::DeviceFailed { .. });
        assert!(!server.events.any(is_failure));
        site.start('b');
        site.net.power_off('a');
        assert_eq!(read(&site.server().await, 9 * MIB).await, 3);
    });
}

#[test]
fn a_stale_copy_is_not_served_and_a_lone_server_falls_silent() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        site.start('b');
        site.net.cut('a', 'b');
        write(&server, 0, 1).await;
        site.net.sleep(ms(10_000)).await;
        assert_eq!(site.takeovers.get(), 1);
        site.net.cut('a', 'w');
        site.net.sleep(ms(3000)).await;
        assert!(!server.is_alive());
        let next = site.server().await;
        assert!(next.pool.volume("v").unwrap().fault().is_some());
        site.net.mend('a', 'b');
        let is_served = async |pool: &LentPool| pool.volume("v").unwrap().fault().is_none();
        let next = site.until("v is served", is_served).await;
        assert_eq!((next.computer, read(&next, 0).await), ('b', 1));
    });
}

/// When `b` and `w` join, two of the three disks of `a` stop being voters, but keep old copies of the configuration. Those copies
/// must not let `a` open the pool alone.
#[test]
fn the_disks_of_one_server_do_not_open_the_pool_but_can_be_recovered() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let site = Site::new(&world, "a1 a2 a3 b1 w1", 64, "a1 a2 a3").await;
        let server = site.server().await;
        server.add("b1").await.unwrap();
        server.add("w1").await.unwrap();
        settles(&site, "abw", "abw").await;
        server
            .pool
            .volume_create(durable("x", 2, 2, &[]))
            .await
            .unwrap();
        write(&server, 0, 5).await;
        commit_keys(&server, 6).await;
        let keys_on = Places::of(&server.pool).await.keys("v").remove(0);
        "abw".chars().for_each(|it| site.net.power_off(it));
        site.net.power_on('a');
        site.net.sleep(ms(10_000)).await;
        assert!(site.servers().is_empty());
        site.stop('a');

        let disks = || ["a1", "a2", "a3"].map(|name| site.net.plain(name)).into();
        assert!(Pool::open(disks(), BOOT, world.clock()).await.is_err());
        let recovery = Recovery::survey(disks(), None, world.clock())
            .await
            .unwrap();
        let volumes = &recovery.info().volumes;
        assert!(volumes.len() == 2 && volumes.iter().all(|it| it.complete));
        recovery.go_on().await.unwrap();
        let pool = Arc::new(Pool::open(disks(), BOOT, world.clock()).await.unwrap());
        assert!(servers::states(&pool).await.is_empty());
        let token = recover_keys::inspect(&pool, "v").await.unwrap().versions[0].token;
        let recovered = recover_keys::recover(
            &pool,
            "v",
            &keys_on,
            token,
            reservation::LostUntil::Registered,
        );
        let volume = recovered.await.unwrap();
        assert_eq!(number_at(&volume, 0).await, Ok(5));
        or(crate::keep(&pool), site.net.sleep(ms(20_000))).await;
        let places = Places::of(&pool).await;
        assert_eq!(places.voters, ["a1", "a2", "a3"]);
        assert_eq!(places.keys("v"), ["a1", "a2", "a3"]);
    });
}
