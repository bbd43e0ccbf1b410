//! A store is on the same servers as its volume, and no snapshot is lost because a server is down.

use futures_lite::future::zip;
use pool_config::StoreKind;
use volume_manager::pool::jobs::{JobControl, WhichPlex};
use volume_manager::pool::{NewSnapshot, devices, jobs, servers, snapshots, stores};
use volume_manager::{VolumeError, Writer};

use super::votes::{protected, read, write};
use super::*;

const STORE: &str = "v:snapshots";
const CHUNK: u64 = 64 << 10;
const CHUNKS: u64 = 64;

async fn take(server: &Server, name: &str) -> Result<(), PoolError> {
    let new = NewSnapshot {
        name: name.into(),
        ..NewSnapshot::default()
    };
    snapshots::create(&server.pool, &names(&["v"]), &new).await
}

async fn delete(server: &Server, name: &str) {
    let deleted = snapshots::delete(&server.pool, &names(&["v"]), name, false).await;
    deleted.unwrap();
}

/// The number in the first sector of the snapshot `s`.
async fn in_snapshot(server: &Server) -> u64 {
    let volume = server.pool.volume("v").unwrap();
    let uuid = volume.record().snapshot("s").unwrap().uuid;
    number_of(&volume.read_snapshot(uuid, 0, BLOCK as usize).await.unwrap())
}

/// Waits until the store is current, and has its copies on these computers.
async fn store_settles_on(site: &Site, computers: &str) {
    let is_so = async |pool: &LentPool| {
        Places::of(pool).await.copies(STORE) == computers
            && is_current(&pool.volume(STORE).unwrap()).await
    };
    site.until(&format!("the store is on {computers}"), is_so)
        .await;
}

/// Uses up the free space of a disk, by creating and growing the volume `filler-DISK`.
async fn fill_disk(server: &Server, disk: &str) {
    let name = format!("filler-{disk}");
    let filler = server
        .pool
        .volume_create(durable(&name, 1, 1, &[disk]))
        .await;
    let filler = filler.unwrap();
    let grow = || server.pool.volume_grow(&name, filler.size_bytes() + MIB);
    while grow().await.is_ok() {}
}

/// Creates a pool in which `v` has a copy on `a` and one on `b`. The snapshot `s` of `v` has the number 1 in its first sector.
/// That sector is not in the snapshot store yet, so the next write to it needs the store.
async fn with_snapshot(world: &SimWorld, disks: &str) -> (Rc<Site>, Server) {
    let (site, server) = protected(world, disks).await;
    server.pool.store_sizes().step_bytes = MIB;
    // A chunk of zeroes would take no room in the store.
    for chunk in 0..CHUNKS {
        write(&server, chunk * CHUNK, 1).await;
    }
    take(&server, "s").await.unwrap();
    store_settles_on(&site, "ab").await;
    (site, server)
}

/// Leaves the only copy of `v` on `a`, and that of its store on `b`, as earlier versions could. `a` has no room for the store.
async fn with_store_on_the_standby(world: &SimWorld) -> (Rc<Site>, Server) {
    let (site, server) = protected(world, "a1 b1 w1").await;
    server.pool.store_sizes().step_bytes = MIB;
    write(&server, 0, 1).await;
    jobs::remove_mirror(&server.pool, "v", WhichPlex::On("a1".into()))
        .await
        .unwrap();
    take(&server, "s").await.unwrap();
    // Add the copy on `a` slowly. The keeper does not move a store while its volume has a job, so there is time to fill the disk
    // of `a` first.
    jobs::add_mirror(&server.pool, "v", &names(&["a1"]), Some(4096))
        .await
        .unwrap();
    fill_disk(&server, "a1").await;
    jobs::control(&server.pool, "v", JobControl::Rate(None))
        .await
        .unwrap();
    site.until("the copy is added", async |pool| {
        is_current(&pool.volume("v").unwrap()).await
    })
    .await;
    jobs::remove_mirror(&server.pool, "v", WhichPlex::On("b1".into()))
        .await
        .unwrap();
    site.net.sleep(ms(5000)).await;
    let places = Places::of(&server.pool).await;
    assert_eq!([places.copies("v"), places.copies(STORE)], ["a", "b"]);
    (site, server)
}

/// Checks that a write to the first sector is still waiting after a minute, and that it completes once `release` has run.
async fn write_waits_for(site: &Site, server: &Server, release: impl Future<Output = ()>) {
    let has_ended = Cell::new(false);
    let writing = async {
        write(server, 0, 2).await;
        has_ended.set(true);
    };
    let releasing = async {
        site.net.sleep(ms(60_000)).await;
        assert!(!has_ended.get(), "{}", site.story());
        release.await;
        site.until("the write ends", async |_| has_ended.get())
            .await;
    };
    zip(writing, releasing).await;
    assert_eq!(read(server, 0).await, 2);
}

fn run(test: impl AsyncFnOnce(&SimWorld)) {
    let world = SimWorld::seeded(1);
    world.run(test(&world));
}

#[test]
fn a_write_waits_while_the_server_of_the_store_reboots() {
    run(async |world| {
        let (site, server) = with_store_on_the_standby(world).await;
        site.net.power_off('b');
        write_waits_for(&site, &server, async { site.net.power_on('b') }).await;
        assert_eq!(in_snapshot(&server).await, 1);
    });
}

#[test]
fn a_write_waits_if_the_store_is_away_when_the_pool_opens() {
    run(async |world| {
        let (site, server) = with_store_on_the_standby(world).await;
        site.net.power_off('b');
        site.net.kill('a');
        assert!(!server.is_alive());
        let server = site.server().await;
        write_waits_for(&site, &server, async { site.net.power_on('b') }).await;
        assert_eq!(in_snapshot(&server).await, 1);
    });
}

#[test]
fn a_write_that_waits_for_the_store_is_withdrawn_by_a_fence_and_released_by_a_deletion() {
    run(async |world| {
        let (site, server) = with_store_on_the_standby(world).await;
        site.net.power_off('b');
        let (volume, fenced_at) = (server.pool.volume("v").unwrap(), world.time() + ms(40_000));
        let is_fenced = || world.time() > fenced_at;
        let written = volume
            .write_waiting(0, filled(9), Writer::Guest(&is_fenced))
            .await;
        assert!(
            matches!(written, Err(VolumeError::Withdrawn)),
            "{written:?}"
        );
        assert!(world.time() < fenced_at + ms(10));
        assert_eq!(read(&server, 0).await, 1);
        write_waits_for(&site, &server, delete(&server, "s")).await;
        assert!(server.pool.volume(STORE).is_err());
    });
}

#[test]
fn an_operator_who_fails_the_absent_disk_of_the_store_gives_the_snapshots_up() {
    run(async |world| {
        let (site, server) = with_store_on_the_standby(world).await;
        site.net.power_off('b');
        let failing = async { drop(devices::fail_forced(&server.pool, "b1").await.unwrap()) };
        write_waits_for(&site, &server, failing).await;
        let record = server.pool.volume("v").unwrap().record();
        assert_eq!(
            record.snapshots[0].state,
            pool_config::SnapshotState::Failed
        );
    });
}

/// Powers `b` off, and makes it miss a write to the store but none to the volume.
async fn let_b_miss_a_write_to_the_store(site: &Site, server: &Server) {
    site.net.sleep(ms(10_000)).await;
    site.net.power_off('b');
    let (volume, store) = ["v", STORE]
        .map(|it| server.pool.volume(it).unwrap())
        .into();
    let is_detached = |it: &Volume<Lent>| !it.record().plexes.iter().all(Plex::is_attached);
    site.until("the copies are detached", async |_| {
        is_detached(&volume) && is_detached(&store)
    })
    .await;
    // The last slot of the store is free, so this write harms no snapshot.
    let at = store.size_bytes() - BLOCK;
    store.write(at, filled(7)).await.unwrap();
}

#[test]
fn a_failover_during_the_resync_of_the_store_costs_no_snapshot() {
    run(async |world| {
        let (site, server) = with_snapshot(world, "a1 b1 w1").await;
        let_b_miss_a_write_to_the_store(&site, &server).await;
        site.net.slow_down('b', ms(20));
        site.net.power_on('b');
        while jobs::control(&server.pool, STORE, JobControl::Pause)
            .await
            .is_err()
        {
            site.net.sleep(ms(1)).await;
        }
        site.until("the volume is current", is_protected).await;
        let a = servers::states(&server.pool).await.remove(0);
        assert!(a.is_resync_source && a.without_it.examples[0].0 == STORE);
        site.start('b');
        site.net.power_off('a');
        let server = site.server().await;
        assert_eq!((server.computer, read(&server, 0).await), ('b', 1));
        write_waits_for(&site, &server, async { site.net.power_on('a') }).await;
        assert_eq!(in_snapshot(&server).await, 1);
    });
}

#[test]
fn a_clean_stop_attaches_a_volume_and_its_store_again_together_or_not_at_all() {
    for missed in [None, Some("v"), Some(STORE)] {
        run(async |world| {
            let (site, server) = with_snapshot(world, "a1 b1 w1").await;
            // This write saves the first chunk in the store. So the later write to the same chunk changes only the volume, and
            // not the store.
            write(&server, 0, 2).await;
            if missed == Some(STORE) {
                let_b_miss_a_write_to_the_store(&site, &server).await;
            } else {
                site.net.sleep(ms(10_000)).await;
                site.net.power_off('b');
                site.net.sleep(ms(10_000)).await;
            }
            if missed == Some("v") {
                write(&server, 0, 3).await;
            }
            server.pool.close().await.unwrap();
            servers::leave(&server.pool).await;
            let places = Places::of(&server.pool).await;
            let are_attached =
                ["v", STORE].map(|it| places.volume(it).plexes.iter().all(Plex::is_attached));
            assert_eq!(are_attached, [missed.is_none(); 2], "{missed:?}");
        });
    }
}

#[test]
fn a_returning_copy_of_a_volume_becomes_current_after_that_of_its_store() {
    run(async |world| {
        let (site, server) = with_snapshot(world, "a1 b1 w1").await;
        let volume = server.pool.volume("v").unwrap();
        let store = server.pool.store_of(&volume, StoreKind::Snapshots).unwrap();
        jobs::set_limit(&server.pool, Some(1)).await.unwrap();
        site.net.power_off('b');
        for chunk in 0..CHUNKS {
            write(&server, chunk * CHUNK, 2).await;
        }
        site.net.slow_down('b', ms(20));
        site.net.power_on('b');
        while !is_current(&volume).await {
            site.net.sleep(ms(1)).await;
        }
        let is_complete = |it: &Plex| it.is_attached() && store.mirror().stale_count(it.uuid) == 0;
        assert!(store.record().plexes.iter().all(is_complete));
    });
}

#[test]
fn a_new_store_goes_to_another_disk_of_its_server_and_never_to_another_server() {
    run(async |world| {
        let (site, server) = protected(world, "a1 b1 w1").await;
        jobs::remove_mirror(&server.pool, "v", WhichPlex::On("b1".into()))
            .await
            .unwrap();
        fill_disk(&server, "a1").await;
        let refusal = take(&server, "s").await.unwrap_err().to_string();
        assert!(refusal.contains("a1"), "{refusal}");
        site.net.plug("a2", 32);
        server.add("a2").await.unwrap();
        take(&server, "s").await.unwrap();
        assert_eq!(Places::of(&server.pool).await.copies(STORE), "a");
    });
}

#[test]
fn a_store_gets_and_loses_copies_on_the_servers_where_its_volume_does() {
    run(async |world| {
        let (site, server) = with_snapshot(world, "a1 b1 w1").await;
        site.net.plug("c1", 128);
        server.add("c1").await.unwrap();
        let follows_to = async |computers: &str| {
            let is_settled = async |pool: &LentPool| {
                let copies = Places::of(pool).await.copies(STORE);
                assert!(!copies.contains('c'), "{}", site.story());
                copies == computers && is_current(&pool.volume(STORE).unwrap()).await
            };
            site.until("the store follows", is_settled).await;
        };
        jobs::remove_mirror(&server.pool, "v", WhichPlex::On("b1".into()))
            .await
            .unwrap();
        follows_to("a").await;
        jobs::add_mirror(&server.pool, "v", &names(&["b1"]), None)
            .await
            .unwrap();
        follows_to("ab").await;
    });
}

#[test]
fn a_store_grows_on_another_disk_of_a_server_that_is_away() {
    run(async |world| {
        let (site, server) = with_snapshot(world, "a1 b1 w1").await;
        site.net.plug("b2", 64);
        server.add("b2").await.unwrap();
        fill_disk(&server, "b1").await;
        site.net.power_off('b');
        for chunk in 0..CHUNKS {
            write(&server, chunk * CHUNK, 2).await;
        }
        assert_eq!(in_snapshot(&server).await, 1);
        site.net.power_on('b');
        store_settles_on(&site, "ab").await;
        site.start('b');
        site.until("the pool is protected", async |pool| {
            is_current(&pool.volume("v").unwrap()).await
        })
        .await;
        site.net.power_off('a');
        assert_eq!(in_snapshot(&site.server().await).await, 1);
    });
}

#[test]
fn a_store_on_another_server_is_reported_until_it_has_moved_to_its_volume() {
    run(async |world| {
        let (site, server) = with_store_on_the_standby(world).await;
        write(&server, 0, 2).await;
        let found = stores::misplaced(&server.pool).await;
        let found = Vec::from_iter(
            found
                .iter()
                .map(|it| [&*it.store, &it.is_on, &it.belongs_on]),
        );
        assert_eq!(found, [[STORE, "b", "a"]]);
        let b = servers::states(&server.pool).await.remove(1);
        assert!(b.without_it.examples.iter().any(|it| it.0 == STORE));
        server.pool.volume_delete("filler-a1").await.unwrap();
        store_settles_on(&site, "a").await;
        assert_eq!(stores::misplaced(&server.pool).await, []);
        site.net.power_off('b');
        write(&server, MIB, 3).await;
        assert_eq!(in_snapshot(&server).await, 1);
    });
}
