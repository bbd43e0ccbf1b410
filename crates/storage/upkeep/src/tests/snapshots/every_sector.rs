//! Each used sector of a pool's metadata is damaged in turn. Data, keys, grants and fences must stay as they were.

use block::simulation::{Damage, Image};
use page_store::ReplicaHealth;
use pool_config::{Access, DocumentRecord};

use super::*;
use crate::tests::thin::{prepare, thin};
use volume_manager::pool::{documents, jobs, quorum, snapshots};

const DISK_MIB: u64 = 64;
const GUEST: &str = "iqn.2026-11.test:a";
const DOMAIN: Uuid = Uuid::from_u128(0xd0);
const VOLUMES: [&str; 3] = ["plain", "summed", "thin"];

/// The keys after a PREEMPT has removed every registrant but one.
fn preempted() -> Keys {
    keys(2)
}

/// Creates a pool with every kind of metadata. The last change to the keys, to the fence domain's quorum region and to the
/// configuration each takes access away. So [`check`] notices if damage makes the pool use an older version of one of them.
async fn fill_pool(world: &SimWorld, disks: usize) -> (TestPool, Arc<EventList>) {
    let (pool, events) = pool(world, &vec![DISK_MIB; disks]).await;
    prepare(&pool).await;
    pool.store_sizes().step_bytes = MIB;
    for name in VOLUMES {
        let request = CreateVolume {
            size_bytes: 2 * CHUNK,
            thin: name == "thin",
            checksums: Some(name == "summed"),
            ..thin(name, 0, disks, &[])
        };
        let volume = pool.volume_create(request).await.unwrap();
        overwrite(&volume, 1).await;
        snapshots::create(&pool, &names(&[name]), &new("s"))
            .await
            .unwrap();
        volume.write(0, numbered(2, CHUNK)).await.unwrap();
        let mut both = preempted();
        let (mut loser, registrant) = keys(7).registrants.pop_first().unwrap();
        loser.target_port = 2;
        both.registrants.insert(loser, registrant);
        for state in [both, preempted()] {
            volume
                .private_region()
                .unwrap()
                .commit(&state)
                .await
                .unwrap();
        }
        pool.grant(name, GUEST, Access::Rw).await.unwrap();
    }
    let extent = quorum::reserve(&pool, "d0", DOMAIN).await.unwrap();
    for state in ["member", "fenced"] {
        let document = DocumentRecord {
            uuid: DOMAIN,
            kind: "domain".into(),
            name: "web".into(),
            extents: vec![extent],
            body: state.into(),
        };
        documents::put(&pool, document).await.unwrap();
        quorum::write(&pool, DOMAIN, state.as_bytes())
            .await
            .unwrap();
    }
    for device in pool.device_view().await.devices.values() {
        device.count(pool.recorded(), true).await.unwrap();
    }
    world.clock().sleep(Duration::from_secs(10)).await;
    for name in VOLUMES {
        pool.grant(name, GUEST, Access::None).await.unwrap();
    }
    (pool, events)
}

/// Opens the pool. Returns an error that names the first difference from the state that [`fill_pool`] has created.
async fn check(world: &SimWorld) -> Result<(), Box<dyn std::error::Error>> {
    check_open(&opened(world).await?).await
}

async fn opened(world: &SimWorld) -> Result<TestPool, PoolError> {
    let sources = (0..world.disks()).map(|disk| source(world, disk)).collect();
    let pool = Arc::new(Pool::open(sources, BOOT, world.clock()).await?);
    keep(&pool);
    Ok(pool)
}

async fn check_open(pool: &TestPool) -> Result<(), Box<dyn std::error::Error>> {
    let ensure = |holds: bool, what: &str| holds.then_some(()).ok_or(format!("wrong {what}"));
    let sectors = |first, second| [[first; 128], [second; 128]].concat();
    for name in VOLUMES {
        let volume = pool.volume(name)?;
        ensure(volume.record().grants[GUEST] == Access::None, "grant")?;
        ensure(
            volume.private_region()?.load().await? == preempted(),
            "keys",
        )?;
        ensure(live(&volume).await? == sectors(2, 1), "data")?;
        ensure(content(&volume, "s").await? == sectors(1, 1), "snapshot")?;
    }
    let domain = documents::get(pool, "domain", "web").await;
    ensure(domain.is_some_and(|it| it.body == b"fenced"), "fence")?;
    Ok(ensure(
        quorum::read(pool, DOMAIN).await? == b"fenced",
        "quorum region",
    )?)
}

/// The disks that are failed, and the copies of data, keys and configuration that are not current.
async fn incomplete(pool: &TestPool) -> Vec<String> {
    let mut found = Vec::new();
    for device in devices::list(pool).await {
        if !device.online || !device.config_current {
            found.push(format!("{device:?}"));
        }
    }
    for volume in pool.volumes_and_stores() {
        let keys = volume.private_region().unwrap().health().await;
        if !is_whole(&volume) || keys.iter().any(|it| it.health != ReplicaHealth::Current) {
            found.push(format!("volume {}: {keys:?}", volume.record().name));
        }
    }
    found
}

/// The offsets of the first disk's sectors that hold metadata. Zeroes and the guests' test data are recognized by their repeating
/// 8 bytes, and are left out.
fn metadata_sectors(world: &SimWorld) -> Vec<u64> {
    let mut found = Vec::new();
    world.each_written(0, 0..DISK_MIB * MIB, |start, bytes| {
        for (sector, at) in bytes
            .chunks(BLOCK as usize)
            .zip((start..).step_by(BLOCK as usize))
        {
            if sector[8..] != sector[..sector.len() - 8] {
                found.push(at);
            }
        }
    });
    found.sort_unstable();
    found
}

/// Makes a block of the first disk unreadable until it is written, as on a real disk.
fn make_unreadable(world: &SimWorld, at: u64) {
    world.inject(
        0,
        Fault::new(Effect::Error)
            .on(Operations::READS)
            .range(at..at + 4096),
    );
    let is_written = Arc::new(AtomicBool::new(false));
    let (seen, world) = (is_written.clone(), world.clone());
    world.observe(move |it| {
        let range = it.offset_bytes..it.offset_bytes + it.length_bytes;
        seen.fetch_or(it.disk == 0 && range.contains(&at), Ordering::Relaxed);
    });
    spawn(async move {
        while !is_written.load(Ordering::Relaxed) {
            world.landings(1).await;
        }
        world.clear_faults(0);
    });
}

fn damage_each_sector(disks: usize) {
    let world = SimWorld::seeded(63);
    world.run(async { fill_pool(&world, disks).await.0.close().await.unwrap() });
    let images: Vec<Image> = (0..disks).map(|disk| world.image(disk)).collect();
    let sectors = metadata_sectors(&world);
    assert!(sectors.len() > 100, "{sectors:?}");
    let mut cases = Vec::new();
    for (number, block) in (disks..).zip(sectors.chunk_by(|a, b| a / 4096 == b / 4096)) {
        let mut of_block = Vec::from_iter(block.iter().map(|at| (*at, "rotten")));
        of_block.push((block[0] / 4096 * 4096, "unreadable"));
        // A long run tries every case of the block, and a short run one of them. So each block of metadata is damaged at least
        // once.
        match random::is_long() {
            true => cases.extend(of_block),
            false => cases.push(of_block[number % of_block.len()]),
        }
    }
    println!("{} cases in {} sectors", cases.len(), sectors.len());
    let mut failures = Vec::new();
    for (at, damage) in cases {
        let world = world.with_images(images.clone());
        let checked = world.run(async {
            match damage {
                "rotten" => world.rot(0, at + 9, 0),
                _ => make_unreadable(&world, at),
            }
            check(&world).await
        });
        if let Err(error) = checked {
            let mut magic = [0; 7];
            images[0].read(at, &mut magic);
            failures.push(format!(
                "{damage} at {at} ({}): {error}",
                magic.escape_ascii()
            ));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn no_bad_sector_undoes_anything_on_one_disk() {
    damage_each_sector(1);
}

#[test]
fn no_bad_sector_undoes_anything_on_two_disks() {
    damage_each_sector(2);
}

/// If a disk takes long to report a read error, the pool may open without the copy on that disk. That copy must become current
/// again without an operator's command.
#[test]
fn a_sector_that_fails_late_undoes_nothing_and_costs_no_copy() {
    let mut failures = Vec::new();
    for disks in 1..=3 {
        let world = SimWorld::seeded(63);
        world.run(async { fill_pool(&world, disks).await.0.close().await.unwrap() });
        let images: Vec<Image> = (0..disks).map(|disk| world.image(disk)).collect();
        let sectors = metadata_sectors(&world);
        let mut kinds = BTreeMap::<_, u32>::new();
        for block in sectors.chunk_by(|a, b| a / 4096 == b / 4096) {
            let (at, mut magic) = (block[0], [0; 7]);
            images[0].read(at, &mut magic);
            // Group the blocks by their magic number, and by the MiB of the disk that they are in (all from 5 MiB on count as
            // one). A short run damages only the first two blocks of each group.
            let kind = if magic.starts_with(b"R") {
                magic
            } else {
                [0; 7]
            };
            let count = kinds.entry((kind, (at / MIB).min(5))).or_default();
            *count += 1;
            if *count > 2 && !random::is_long() {
                continue;
            }
            let world = world.with_images(images.clone());
            let problems = world.run(async {
                world.damage(0, at, Damage::LATE);
                let (pool, mut problems) = (opened(&world).await.unwrap(), Vec::new());
                for _ in 0..30 {
                    problems = match check_open(&pool).await {
                        Ok(()) => incomplete(&pool).await,
                        Err(error) => vec![error.to_string()],
                    };
                    // Try again after an error, because requests may fail while the disk retries the sector. Wrong content is
                    // never allowed, so it ends the loop at once.
                    if problems.first().is_none_or(|it| it.starts_with("wrong")) {
                        break;
                    }
                    world.clock().sleep(Duration::from_secs(10)).await;
                }
                problems
            });
            let magic = magic.escape_ascii();
            let describe = |it: &String| format!("{disks} disks, at {at} ({magic}): {it}");
            failures.extend(problems.first().map(describe));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The other disks have a majority of the configuration, so opening the pool does not wait for the slow error of this disk.
#[test]
fn a_late_error_in_the_configuration_closes_no_volume_whose_keys_are_only_on_that_disk() {
    let world = SimWorld::seeded(63);
    world.run(async {
        let (pool, _) = pool(&world, &[DISK_MIB; 3]).await;
        let request = CreateVolume {
            keys_on: names(&["d0"]),
            ..request("v", 1, 1, &["d0"])
        };
        let volume = pool.volume_create(request).await.unwrap();
        volume
            .private_region()
            .unwrap()
            .commit(&preempted())
            .await
            .unwrap();
        pool.close().await.unwrap();
    });
    let images = Vec::from_iter((0..3).map(|disk| world.image(disk)));
    let in_config = metadata_sectors(&world)
        .into_iter()
        .filter(|at| (MIB..2 * MIB).contains(at) && at % 4096 == 0);
    for at in in_config {
        let world = world.with_images(images.clone());
        world.run(async {
            world.damage(0, at, Damage::LATE);
            let volume = opened(&world).await.unwrap().volume("v").unwrap();
            let keys = volume
                .private_region()
                .unwrap_or_else(|error| panic!("at {at}: {error}"));
            assert_eq!(keys.load().await.unwrap(), preempted());
        });
    }
}

/// Damages the label, the configuration and the keys of an open pool, and expects `verify` to repair them.
fn damage_is_repaired_by(verify: impl AsyncFnOnce(&SimWorld, &TestPool)) {
    let world = SimWorld::seeded(64);
    world.run(async {
        let (pool, events) = fill_pool(&world, 1).await;
        let keys = pool.volume("plain").unwrap().record().keys[0].extent;
        // The label, both copies of the first page of the configuration, and both headers of the keys.
        let places = [0, MIB + 16384, MIB + 20480, keys.offset_bytes, keys.offset_bytes + 4096];
        // If the damage makes sectors unreadable, spare the second header of the keys. The pool never overwrites two unreadable
        // headers, because they may belong to a later commit.
        for at in places.into_iter().take(if damage::is_rot() { 5 } else { 4 }) {
            world.damage(0, at + 70, damage::kind());
        }
        verify(&world, &pool).await;
        for wanted in ["label", "configuration", "keys"] {
            let is = |it: &PoolEvent| matches!(it, PoolEvent::MetadataRepaired { what, .. } if what == wanted);
            event(&world, &events, wanted, is).await;
        }
        pool.close().await.unwrap();
    });
    let world = world.with_images(vec![world.image(0)]);
    world.rot(0, 65536 + 70, 0);
    world.run(check(&world)).unwrap();
}

#[test]
fn a_verification_repairs_metadata_from_memory() {
    damage_is_repaired_by(async |_, pool| drop(jobs::verify(pool, "plain", true).await.unwrap()));
}

#[test]
fn an_open_pool_repairs_metadata_without_a_command() {
    damage_is_repaired_by(async |world, _| world.clock().sleep(Duration::from_secs(3600)).await);
}

#[test]
fn a_damaged_slot_for_atomic_writes_stops_no_volume() {
    let world = SimWorld::seeded(65);
    let slots = world.run(async {
        let pool = fill_pool(&world, 1).await.0;
        let slots = VOLUMES.map(|name| {
            let map = pool.volume(name).unwrap().map();
            map.translate(Area::Log { plex: 0 }, 0, 1).unwrap()[0].device_offset_bytes
        });
        pool.close().await.unwrap();
        slots
    });
    for (name, at) in VOLUMES.into_iter().zip(slots) {
        let world = world.with_images(vec![world.image(0)]);
        let checked = world.run(async {
            world.damage(0, at, damage::kind());
            check(&world).await
        });
        assert!(checked.is_ok(), "{name}: {checked:?}");
    }
}

::damage::also_unreadable! {
    a_damaged_slot_for_atomic_writes_stops_no_volume,
    a_verification_repairs_metadata_from_memory,
    an_open_pool_repairs_metadata_without_a_command,
}
