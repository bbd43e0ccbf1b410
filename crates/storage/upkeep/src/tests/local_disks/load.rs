//! Guests keep far more requests in flight than the hard disks of two servers can take. The witness is down.

use block::join::boxed;
use volume::Work;

use super::super::thin::thin;
use super::*;
use volume_manager::pool::{NewSnapshot, jobs, servers, snapshots};

const GUESTS: usize = 32;
const DEPTH: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Load {
    Writes,
    Mixed,
    AfterSnapshot,
    Thin,
    /// Writes that bypass the queue which limits the requests in flight on each disk.
    Unbounded,
}

/// Whether the active server keeps its lease during the load, and afterwards until its region logs are clean.
fn lease_holds(load: Load, seed: u64) -> bool {
    let world = SimWorld::seeded(seed);
    world.run(async {
        let site = Site::new(&world, "a1 b1 w1", 1 << 18, "a1").await;
        let (server, net) = (site.server().await, &site.net);
        let pool = &server.pool;
        server.add("b1").await.unwrap();
        server.add("w1").await.unwrap();
        jobs::add_mirror(pool, "v", &[], None).await.unwrap();
        let (names, mut volumes) = (
            Vec::from_iter((0..GUESTS).map(|it| format!("v{it}"))),
            Vec::new(),
        );
        for name in &names {
            let kind = if load == Load::Thin { thin } else { request };
            let wanted = CreateVolume {
                checksums: Some(true),
                writes: Writes::Durable,
                ..kind(name, 1024, 2, &[])
            };
            volumes.push(pool.volume_create(wanted).await.unwrap());
        }
        site.until("the volumes are zeroed", async |_| {
            volumes.iter().all(|it| it.record().origin.is_none())
        })
        .await;
        if load == Load::AfterSnapshot {
            let new = NewSnapshot {
                name: "s".into(),
                ..NewSnapshot::default()
            };
            snapshots::create(pool, &names, &new).await.unwrap();
        }
        site.until("the pool is protected", is_protected).await;
        for disk in ["a1", "b1"].map(|it| net.disk(it)) {
            world.hard_disk(disk, 150_000_000);
            world.seek_time(disk, ms(8));
        }
        net.power_off('w');

        let (end, slowest) = (world.time() + ms(10_000), Cell::new(Duration::ZERO));
        let guest = async |number: usize| {
            let volume = &volumes[number % GUESTS];
            while world.time() < end {
                let (began, at) = (world.time(), world.chance(0..1024 * MIB / BLOCK) * BLOCK);
                let work = if load == Load::Mixed && world.chance(0..10) < 7 {
                    Work::Read
                } else {
                    Work::Write
                };
                let _place = match load {
                    Load::Unbounded => None,
                    _ => volume
                        .wait_for_disks(work, at, BLOCK, || Ok::<(), ()>(()))
                        .await
                        .unwrap(),
                };
                match work {
                    Work::Read => _ = number_at(volume, at).await.unwrap(),
                    _ => volume.write(at, filled(1)).await.unwrap(),
                }
                slowest.set(slowest.get().max(world.time() - began));
            }
        };
        let ended = async {
            let guests = (0..GUESTS * DEPTH).map(|it| boxed(guest(it)));
            futures_util::future::join_all(guests).await;
            site.until("the logs are empty", async |pool| {
                volume_manager::pool::region_logs::dirty_bytes(pool) == 0
            })
            .await;
            println!("{load:?}: the slowest request took {:?}", slowest.get());
            let is_detach = |event: &PoolEvent| matches!(event, PoolEvent::PlexDetached { .. });
            assert!(!server.events.any(is_detach), "{}", site.story());
            true
        };
        let lapsed = async {
            while servers::lease(pool).is_in_force(pool.clock().now()) {
                net.sleep(ms(20)).await;
            }
            println!(
                "{load:?}: the lease has lapsed at {:?}; the load ends at {end:?}",
                world.time()
            );
            false
        };
        or(lapsed, ended).await
    })
}

#[test]
fn writes_need_the_queue() {
    assert!(lease_holds(Load::Writes, 1) && !lease_holds(Load::Unbounded, 1));
}

#[test]
fn reads_and_writes_keep_the_lease() {
    // A short run uses seed 6, which loses the lease if a disk's queue initially allows 32 requests in flight.
    for seed in if random::is_long() { 1..=30 } else { 6..=6 } {
        assert!(lease_holds(Load::Mixed, seed), "seed {seed}");
    }
}

#[test]
fn writes_after_a_snapshot_keep_the_lease() {
    assert!(lease_holds(Load::AfterSnapshot, 1));
}

#[test]
fn first_writes_to_thin_volumes_keep_the_lease() {
    assert!(lease_holds(Load::Thin, 1));
}
