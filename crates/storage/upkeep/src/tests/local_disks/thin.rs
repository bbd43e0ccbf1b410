//! Thin volumes on two servers.

use super::super::thin::{assert_holds, prepare, put, thin};
use super::votes::protected;
use super::*;
use volume_manager::pool::thin::on_two_servers;
use volume_manager::pool::{Surviving, Survivor};
use volume_manager::pool::{block_checksums, devices, jobs};

#[test]
fn the_other_server_takes_over_and_its_new_slabs_get_their_second_copy_later() {
    let world = SimWorld::seeded(5400);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        site.start('b');
        prepare(&server.pool).await;
        let request = CreateVolume {
            writes: Writes::Durable,
            ..thin("t", 1024, 2, &[])
        };
        put(&server.pool.volume_create(request).await.unwrap(), 0..4, 1).await;
        let copies = |pool: &LentPool| {
            let slabs = volume_manager::pool::thin::slabs(pool).into_iter();
            let slabs =
                slabs.filter_map(|slab| volume_manager::pool::thin::slab(pool, slab.number));
            Vec::from_iter(slabs.map(|slab| slab.record().plexes.len()))
        };
        assert_eq!(copies(&server.pool), [2]);

        site.net.power_off(server.computer);
        let next = site.server().await;
        prepare(&next.pool).await;
        let t = next.pool.volume("t").unwrap();
        assert_holds(&t, 0..4, 1).await;
        put(&t, 4..40, 2).await;
        assert_eq!(copies(&next.pool), [2, 1]);

        site.net.power_on(server.computer);
        site.until("every slab is on both servers", async |pool| {
            let is_busy = !jobs::list(pool).await.is_empty();
            copies(pool) == [2, 2] && !is_busy
        })
        .await;
        site.net.sleep(ms(10_000)).await;
        site.net.power_off(next.computer);
        assert_holds(&site.server().await.pool.volume("t").unwrap(), 4..40, 2).await;
    });
}

#[test]
fn a_failover_onto_a_damaged_sector_of_a_table_loses_nothing() {
    // `rest_ms` is the time between the writes and the failover. With 0, the checksum of the block with the slab's table is not
    // stored yet, so it is in doubt. After 7 s it is stored.
    for rest_ms in [0, 7000] {
        let world = SimWorld::seeded(5402);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            site.start('b');
            prepare(&server.pool).await;
            let request = CreateVolume {
                writes: Writes::Durable,
                ..thin("t", 8, 2, &[])
            };
            let t = server.pool.volume_create(request).await.unwrap();
            block_checksums::set(&server.pool, "t", true).await.unwrap();
            site.net.sleep(ms(5000)).await;
            put(&t, 0..4, 1).await;
            site.net.sleep(ms(rest_ms)).await;
            let slab = volume_manager::pool::thin::slab(&server.pool, 0)
                .unwrap()
                .record();
            let b1 = devices::get(&server.pool, "b1").await.unwrap().uuid;
            let plex = slab.plexes.iter().find(|it| it.is_on(b1)).unwrap();
            let table = plex.columns[0].extents[0].offset_bytes + 4096;

            site.net.power_off('a');
            world.damage(site.net.disk("b1"), table + 16, damage::kind());
            assert_holds(&site.server().await.pool.volume("t").unwrap(), 0..4, 1).await;
            site.net.power_on('a');
            site.until("the pool is protected", is_protected).await;
            site.net.sleep(ms(10_000)).await;
            site.net.power_off('b');
            assert_holds(&site.server().await.pool.volume("t").unwrap(), 0..4, 1).await;
        });
    }
}

#[test]
fn a_recovery_on_one_server_judges_a_thin_volume_by_its_slabs() {
    let world = SimWorld::seeded(5401);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        prepare(&server.pool).await;
        let mirrored = server.pool.volume_create(thin("mirrored", 8, 2, &[])).await;
        put(&mirrored.unwrap(), 0..2, 1).await;
        // Put the thin volume `single` on `b` and its slab on `a`. A new volume or slab goes to the emptier server. So `on-a`
        // first uses space on `a`, which sends the volume's own plex to `b`. `on-b` then makes `b` the fuller server.
        server
            .pool
            .volume_create(request("on-a", 4, 1, &["a1"]))
            .await
            .unwrap();
        let single = server
            .pool
            .volume_create(thin("single", 8, 1, &[]))
            .await
            .unwrap();
        server
            .pool
            .volume_create(request("on-b", 12, 1, &["b1"]))
            .await
            .unwrap();
        put(&single, 0..2, 2).await;
        let to_a = volume_manager::pool::jobs::Migrate {
            to: names(&["a1"]),
            ..Default::default()
        };
        jobs::migrate(&server.pool, "slab:1", to_a).await.unwrap();
        site.until("the slab has moved", async |pool| {
            jobs::list(pool).await.is_empty()
        })
        .await;
        let places = Places::of(&server.pool).await;
        let place_of = |name| places.path(&places.volume(name).plexes[0].log);
        assert_eq!([place_of("single"), place_of("slab:1")], ["b1", "a1"]);
        site.net.sleep(ms(5_000)).await;
        site.stop('a');

        let devices = vec![site.net.plain("b1")];
        let survivor = Survivor::survey(devices, false, world.clock())
            .await
            .unwrap();
        let data_of = |name| {
            survivor
                .volumes
                .iter()
                .find(|it| it.volume == name)
                .unwrap()
                .data
        };
        assert_eq!(
            ["mirrored", "single"].map(data_of),
            [Surviving::Complete, Surviving::Nothing]
        );
        survivor.go_on().await.unwrap();
        let devices = vec![site.net.plain("b1")];
        let again = Survivor::survey(devices, false, world.clock())
            .await
            .unwrap();
        assert!(again.config().pool.reclaim_held);
    });
}

#[test]
fn a_copy_stays_within_one_server_until_that_is_full() {
    let world = SimWorld::seeded(5402);
    world.run(async {
        let (_site, server) = protected(&world, "a1 b1 w1").await;
        prepare(&server.pool).await;
        let devices = async |name| {
            jobs::plexes(&server.pool, name)
                .await
                .unwrap()
                .remove(0)
                .devices
        };
        let t = server
            .pool
            .volume_create(thin("t", 128, 1, &[]))
            .await
            .unwrap();
        let home = devices("t").await;
        server
            .pool
            .volume_create(request("big", 36, 1, &[&home[0]]))
            .await
            .unwrap();
        put(&t, 0..40, 1).await;
        assert_eq!(devices("t").await, home);

        // The next thin volume has all its data on the other server, which is emptier.
        let u = server
            .pool
            .volume_create(thin("u", 8, 1, &[]))
            .await
            .unwrap();
        put(&u, 0..2, 2).await;
        let other = devices("u").await;
        assert!(other.len() == 1 && other != home, "{other:?}");

        assert_eq!(on_two_servers(&server.pool).await, [""; 0]);
        let mut end = 40;
        while devices("t").await == home {
            put(&t, end..end + 1, 1).await;
            end += 1;
        }
        // The volume must spill over only when its first server is full. That server may still have a few MiB free: slabs leave
        // 4 MiB unused, and the smallest slab needs room for its log too.
        let free_bytes = devices::get(&server.pool, &home[0])
            .await
            .unwrap()
            .free_bytes;
        assert!(free_bytes < 7 * MIB, "{free_bytes} bytes are free");
        assert_eq!(on_two_servers(&server.pool).await, ["t"]);
        assert_holds(&t, 0..end, 1).await;
    });
}

#[test]
fn the_first_write_succeeds_with_a_slow_standby_and_without_either_other_computer() {
    for down in [None, Some('b'), Some('w')] {
        let world = SimWorld::seeded(5403);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            prepare(&server.pool).await;
            let request = CreateVolume {
                writes: Writes::Durable,
                checksums: Some(true),
                ..thin("t", 8, 2, &[])
            };
            let t = server.pool.volume_create(request).await.unwrap();
            match down {
                Some(computer) => site.net.power_off(computer),
                None => site.net.slow_down('b', ms(700)),
            }
            let began = world.time();
            let never_full = async {
                while volume_manager::pool::thin::shortages(&server.pool).is_empty() {
                    site.net.sleep(ms(20)).await;
                }
                panic!("{down:?}: the pool counts as full");
            };
            futures_lite::future::or(put(&t, 0..1, 1), never_full).await;
            let pause = world.time() - began;
            println!("{down:?}: {pause:?}");
            assert!(pause < ms(25_000), "{down:?}: {pause:?}");
            assert_holds(&t, 0..1, 1).await;
        });
    }
}

::damage::also_unreadable! {
    a_failover_onto_a_damaged_sector_of_a_table_loses_nothing,
}
