//! Pools on simulated disks: what operators do, what is refused, and what a restart finds.

use block::simulation::block_on;
use reservation::{InitiatorPort, Key, Nexus, Registrant, State};

use super::*;
use block::aligned_buffer;
use block::simulation::{Effect, Fault, Operations, SimDevice, SimWorld, Stop};
use pool_config::{Access, BlockSize};
use volume::translate::Area;

mod crashes;
mod data_path;
mod devices;
mod documents;
mod layout_crashes;
mod layouts;
mod moving;
mod promise_four;
mod recover_keys;
mod replacing;
mod scale;
mod together;
mod witnesses;

const MIB: u64 = 1 << 20;
const BOOT: Uuid = Uuid::from_u128(0xb007);

/// Disks of `sizes` MiB.
fn world(sizes: &[u64]) -> SimWorld {
    let world = SimWorld::default();
    for size in sizes {
        world.add(size * MIB, 4096);
    }
    world
}

/// Whether all bytes have this value: millions of them, in a build that is not optimized.
fn is_all(bytes: &[u8], value: u8) -> bool {
    bytes.is_empty() || bytes[0] == value && bytes[1..] == bytes[..bytes.len() - 1]
}

fn source(world: &SimWorld, disk: usize) -> DeviceSource<SimDevice> {
    DeviceSource {
        path: format!("/disk{disk}"),
        device: world.device(disk),
    }
}

async fn open(world: &SimWorld, disks: &[usize]) -> Result<Pool<SimDevice>, PoolError> {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    Pool::open(sources, BOOT, world.clock()).await
}

/// A pool on all disks of the world, named d0, d1, ...
async fn pool(world: &SimWorld, disks: usize) -> Pool<SimDevice> {
    let pool = open(world, &[]).await.unwrap();
    for disk in 0..disks {
        super::devices::add(&pool, &format!("d{disk}"), source(world, disk))
            .await
            .unwrap();
    }
    pool
}

fn request(name: &str, mib: u64) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        size_bytes: mib * MIB,
        ..CreateVolume::default()
    }
}

async fn read(volume: &Volume<SimDevice>, offset: u64, length: usize) -> Vec<u8> {
    let (result, buf) = volume.read(offset, aligned_buffer(length)).await;
    result.unwrap();
    buf.to_vec()
}

fn state(generation: u32) -> State {
    let nexus = Nexus {
        initiator: InitiatorPort {
            name: "iqn.2026-11.test:a".into(),
            isid: [1; 6],
            host: None,
        },
        target_port: 1,
    };
    let registrant = Registrant {
        key: Key(u64::from(generation)),
        all_target_ports: false,
    };
    State {
        generation,
        registrants: [(nexus, registrant)].into(),
        ..State::default()
    }
}

#[test]
fn a_lun_that_is_asked_for_is_given_or_refused_with_the_name_of_its_volume() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let with = |name: &str, lun| CreateVolume {
            lun: Some(lun),
            ..request(name, 1)
        };
        let named = pool.volume_create(with("named", 5)).await.unwrap();
        assert_eq!(named.lun(), 5);
        let error = pool.volume_create(with("other", 5)).await.err().unwrap();
        assert_eq!(error.kind(), PoolErrorKind::Refused);
        assert!(error.to_string().contains("volume named"), "{error}");
        let error = pool.volume_create(with("other", 16_384)).await.err();
        assert_eq!(error.unwrap().kind(), PoolErrorKind::Usage);
        // The others get what is left, as without it.
        for name in ["a", "b", "c", "d", "e", "f"] {
            let chosen = pool.volume_create(request(name, 1)).await.unwrap();
            assert_ne!(chosen.lun(), 5);
        }
        drop(pool);
        let pool = open(&world, &[0]).await.unwrap();
        assert_eq!(pool.volume("named").unwrap().lun(), 5);
    });
}

#[test]
fn a_volume_is_made_with_the_identity_and_the_grants_of_one_that_is_gone() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let first = pool.volume_create(request("v", 1)).await.unwrap();
        let before = first.record();
        let again = |name: &str| CreateVolume {
            identity: Some(VolumeIdentity {
                naa: before.naa.clone(),
                serial: before.serial.clone(),
            }),
            grants: [("iqn.x:a".to_owned(), Access::Ro)].into(),
            ..request(name, 1)
        };
        let error = pool.volume_create(again("w")).await.err().unwrap();
        assert_eq!(error.kind(), PoolErrorKind::Refused);
        assert!(error.to_string().contains("volume v"), "{error}");
        pool.volume_delete("v").await.unwrap();
        pool.volume_create(again("w")).await.unwrap();
        drop(pool);
        let after = open(&world, &[0]).await.unwrap().volume("w").unwrap();
        let record = after.record();
        assert_ne!(record.uuid, before.uuid);
        assert_eq!((&record.naa, &record.serial), (&before.naa, &before.serial));
        assert_eq!(after.access_of("iqn.x:a"), Access::Ro);
    });
}

#[test]
fn volumes_that_would_fit_are_told_and_nothing_is_taken() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let free = pool.info().await.unwrap().free_bytes;
        let identity = VolumeIdentity {
            naa: "3000000000000001".into(),
            serial: "1".into(),
        };
        let known = |name: &str, lun| CreateVolume {
            lun: Some(lun),
            identity: Some(identity.clone()),
            ..request(name, 1)
        };
        let why = async |requests: Vec<CreateVolume>| {
            let (position, error) = pool.volumes_fit(requests).await.unwrap_err();
            assert_eq!(pool.info().await.unwrap().free_bytes, free);
            format!("{position}: {error}")
        };
        // One by one each would fit.
        let told = why(vec![request("v", 30), request("w", 30)]).await;
        assert!(told.starts_with("1: no space for a copy"), "{told}");
        let told = why(vec![request("v", 1), request("v", 1)]).await;
        assert!(
            told.starts_with("1: ") && told.contains("volume named v"),
            "{told}"
        );
        let told = why(vec![known("v", 1), known("w", 2)]).await;
        assert!(
            told.starts_with("1: ") && told.contains("identity"),
            "{told}"
        );
        let other = CreateVolume {
            identity: None,
            ..known("w", 1)
        };
        let told = why(vec![known("v", 1), other]).await;
        assert!(told.starts_with("1: LUN 1"), "{told}");
        let all = vec![known("v", 1), request("w", 30)];
        pool.volumes_fit(all.clone()).await.unwrap();
        assert!(pool.volumes().is_empty());
        for request in all {
            pool.volume_create(request).await.unwrap();
        }
    });
}

#[test]
fn everything_is_found_again() {
    let world = world(&[64, 64, 64]);
    block_on(async {
        let pool = pool(&world, 3).await;
        let volume = pool
            .volume_create(CreateVolume {
                on: vec!["d1".into()],
                keys_on: vec!["d0".into(), "d1".into(), "d2".into()],
                block_size: BlockSize::B4096,
                ..request("v", 20)
            })
            .await
            .unwrap();
        pool.grant("v", "iqn.2026-11.Test:A", Access::Ro)
            .await
            .unwrap();
        pool.grant("v", "*", Access::Rw).await.unwrap();
        volume.write(8192, vec![7u8; 8192].into()).await.unwrap();
        volume
            .private_region()
            .unwrap()
            .commit(&state(3))
            .await
            .unwrap();
        let before = volume.record();
        let devices = super::devices::list(&pool).await;
        for disks in [vec![0, 1, 2], vec![2, 1], vec![1, 0]] {
            let pool = open(&world, &disks).await.unwrap();
            let volume = pool.volume("v").unwrap();
            assert_eq!(volume.fault(), None);
            assert_eq!(volume.record(), before);
            assert_eq!(read(&volume, 8192, 8192).await, [7; 8192]);
            assert_eq!(
                volume.private_region().unwrap().load().await.unwrap(),
                state(3)
            );
            assert_eq!(volume.access_of("iqn.2026-11.test:a"), Access::Ro);
            assert_eq!(volume.access_of("iqn.2026-11.test:b"), Access::Rw);
        }
        assert_eq!(
            super::devices::list(&open(&world, &[0, 1, 2]).await.unwrap()).await,
            devices
        );
    });
}

#[test]
fn missing_devices_have_clear_consequences() {
    let world = world(&[64, 64, 64]);
    block_on(async {
        let pool = pool(&world, 3).await;
        for device in ["d0", "d1"] {
            pool.volume_create(CreateVolume {
                on: vec![device.into()],
                ..request(&format!("on-{device}"), 4)
            })
            .await
            .unwrap();
        }
        let degraded = open(&world, &[1, 2]).await.unwrap();
        assert_eq!(degraded.volume("on-d1").unwrap().fault(), None);
        let gone = degraded.volume("on-d0").unwrap();
        assert!(gone.fault().unwrap().contains("missing"));
        assert!(gone.read(0, aligned_buffer(512)).await.0.is_err());
        assert!(!super::devices::get(&degraded, "d0").await.unwrap().present);
        let error = open(&world, &[1]).await.err().unwrap().to_string();
        assert!(error.contains("only 1 of 3 copies"), "{error}");
        // A change while d0 is away; it comes back stale and is repaired, not believed.
        degraded.grant("on-d1", "*", Access::Rw).await.unwrap();
        let whole = open(&world, &[0, 1, 2]).await.unwrap();
        assert_eq!(whole.volume("on-d1").unwrap().access_of("x"), Access::Rw);
        assert!(
            super::devices::get(&whole, "d0")
                .await
                .unwrap()
                .config_current
        );
        let back = open(&world, &[0, 2]).await.unwrap();
        assert_eq!(back.volume("on-d1").unwrap().access_of("x"), Access::Rw);
    });
}

/// Each refused request and a part of what it says.
#[test]
fn refusals_say_what_to_do() {
    let world = world(&[64, 64, 15, 64, 64]);
    block_on(async {
        let pool = pool(&world, 2).await;
        pool.volume_create(request("v", 20)).await.unwrap();
        let create = |name: &str, size_bytes: u64, on: &[&str], keys_on: &[&str]| {
            let request = CreateVolume {
                name: name.into(),
                size_bytes,
                on: on.iter().map(|name| (*name).into()).collect(),
                keys_on: keys_on.iter().map(|name| (*name).into()).collect(),
                ..CreateVolume::default()
            };
            block_on(pool.volume_create(request))
                .err()
                .unwrap()
                .to_string()
        };
        world.overwrite(3, 1080, b"ext");
        let other = open(&world, &[]).await.unwrap();
        super::devices::add(&other, "x", source(&world, 4))
            .await
            .unwrap();
        let add = |name: &str, disk| {
            block_on(super::devices::add(&pool, name, source(&world, disk)))
                .err()
                .unwrap()
                .to_string()
        };
        for (said, expected) in [
            (create("v", MIB, &[], &[]), "already a volume named v"),
            (create("-v", MIB, &[], &[]), "'-v' cannot be the name"),
            (create("a b", MIB, &[], &[]), "'a b' cannot be the name"),
            (create("w", 0, &[], &[]), "at least one block"),
            (create("w", 5000, &[], &[]), "multiple of 512"),
            (create("w", u64::MAX - 4095, &[], &[]), "at most 1 EiB"),
            (create("w", MIB, &["d9"], &[]), "no device named d9"),
            (create("w", MIB, &[], &["d0", "d0"]), "named twice"),
            (create("w", 200 * MIB, &[], &[]), "d0 has"),
            (create("w", 200 * MIB, &[], &[]), "in use by v"),
            (
                create("w", 50 * MIB, &["d0"], &[]),
                "no space for a copy of the volume",
            ),
            (add("d0", 3), "already a device named d0"),
            (add("d2", 2), "needs at least 16777216"),
            (add("d2", 3), "data of an unknown kind"),
            (add("d2", 1), "is device d1 of this pool already"),
            (add("d2", 4), "belongs to pool"),
            (
                super::devices::remove(&pool, "d0")
                    .await
                    .err()
                    .unwrap()
                    .to_string(),
                "in use by v",
            ),
            (
                super::devices::remove(&pool, "d7")
                    .await
                    .err()
                    .unwrap()
                    .to_string(),
                "no device named d7",
            ),
            (
                pool.volume_grow("v", 20 * MIB)
                    .await
                    .err()
                    .unwrap()
                    .to_string(),
                "larger size",
            ),
            (
                pool.volume_grow("v", 900 * MIB)
                    .await
                    .err()
                    .unwrap()
                    .to_string(),
                "no space",
            ),
            (
                pool.volume_grow("w", MIB).await.err().unwrap().to_string(),
                "no volume named w",
            ),
            (
                pool.grant("v", "a b", Access::Rw)
                    .await
                    .err()
                    .unwrap()
                    .to_string(),
                "initiator name",
            ),
            (
                open(&world, &[0, 4]).await.err().unwrap().to_string(),
                "one pool at a time",
            ),
            (
                open(&world, &[0, 0]).await.err().unwrap().to_string(),
                "is a copy of the other",
            ),
            (
                open(&world, &[3]).await.err().unwrap().to_string(),
                "none of the devices",
            ),
        ] {
            assert!(
                said.contains(expected),
                "{said:?} does not say {expected:?}"
            );
        }
        // And nothing of it happened.
        assert_eq!(pool.volumes().len(), 1);
        assert_eq!(super::devices::list(&pool).await.len(), 2);
    });
}

#[test]
fn luns_are_not_reused_at_once_and_names_are_free_again() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let mut luns = Vec::new();
        for _ in 0..3 {
            let volume = pool.volume_create(request("v", 1)).await.unwrap();
            luns.push(volume.lun());
            pool.volume_delete("v").await.unwrap();
            assert!(volume.read(0, aligned_buffer(512)).await.0.is_err());
            assert!(volume.write(0, vec![0; 512].into()).await.is_err());
        }
        assert_eq!(luns, [0, 1, 2]);
        let info = super::devices::get(&pool, "d0").await.unwrap();
        assert_eq!(info.free_bytes, info.capacity_bytes);
        super::devices::remove(&pool, "d0").await.unwrap();
        assert!(super::devices::list(&pool).await.is_empty());
        assert!(matches!(
            pool.volume_create(request("v", 1)).await,
            Err(PoolError::NoDevice)
        ));
        super::devices::add(&pool, "again", source(&world, 0))
            .await
            .unwrap();
    });
}

#[test]
fn luns_below_256_are_used_first_and_none_that_somebody_may_have() {
    let world = world(&[1024]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let create = async |name: &str, held: &[u16]| {
            let luns_held = held.iter().copied().collect();
            let request = CreateVolume {
                luns_held,
                ..request(name, 1)
            };
            pool.volume_create(request).await.unwrap().lun()
        };
        // Every low LUN was used once. LUN 255 is never chosen.
        for number in 0..255 {
            assert_eq!(create("v", &[]).await, number);
            pool.volume_delete("v").await.unwrap();
        }
        assert_eq!(create("first", &[]).await, 0);
        assert_eq!(create("second", &[1, 2]).await, 3);
        for number in 4..255 {
            assert_eq!(create(&format!("v{number}"), &[]).await, number);
        }
        assert_eq!(create("v1", &[2]).await, 1);
        assert_eq!(create("beyond", &[2]).await, 256);
        assert_eq!(create("last", &[]).await, 2);
        assert_eq!(create("more", &[]).await, 257);
        pool.volume_delete("v9").await.unwrap();
        assert_eq!(create("again", &[]).await, 9);
    });
}

#[test]
fn a_removed_device_is_not_asked_any_more() {
    let world = world(&[64, 64, 64]);
    block_on(async {
        let pool = pool(&world, 3).await;
        pool.volume_create(CreateVolume {
            on: vec!["d2".into()],
            keys_on: vec!["d2".into()],
            ..request("v", 4)
        })
        .await
        .unwrap();
        super::devices::remove(&pool, "d0").await.unwrap();
        super::devices::remove(&pool, "d1").await.unwrap();
        let pool = open(&world, &[2]).await.unwrap();
        assert_eq!(super::devices::list(&pool).await.len(), 1);
        assert_eq!(pool.volume("v").unwrap().fault(), None);
        assert!(open(&world, &[0, 1]).await.is_err());
        super::devices::add(&pool, "back", source(&world, 0))
            .await
            .unwrap();
    });
}

#[test]
fn grow_is_online_and_adds_zeroes_only() {
    let world = world(&[32, 32]);
    block_on(async {
        let pool = pool(&world, 2).await;
        // Something that was written before must not shine through.
        let old = pool.volume_create(request("old", 22)).await.unwrap();
        old.write(0, vec![9; 22 << 20].into()).await.unwrap();
        pool.volume_delete("old").await.unwrap();
        let volume = pool.volume_create(request("v", 2)).await.unwrap();
        volume.write(0, vec![5; 2 << 20].into()).await.unwrap();
        for size in [2 * MIB + 4096, 10 * MIB, 40 * MIB] {
            let before = volume.size_bytes();
            pool.volume_grow("v", size).await.unwrap();
            assert_eq!(volume.size_bytes(), size);
            assert!(
                read(&volume, 0, 2 << 20)
                    .await
                    .iter()
                    .all(|byte| *byte == 5)
            );
            let new = read(&volume, before, (size - before) as usize).await;
            assert!(block::is_zero(&new));
        }
        let again = open(&world, &[0, 1]).await.unwrap();
        assert_eq!(again.volume("v").unwrap().record(), volume.record());
        let map = volume.map();
        let ranges = map
            .translate(Area::Public { plex: 0 }, 0, map.size_bytes())
            .unwrap();
        assert_eq!(
            ranges.len(),
            2,
            "one extent grew in place, one is on the other disk"
        );
    });
}

#[test]
fn a_private_region_that_cannot_be_trusted_is_a_fault() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let volume = pool.volume_create(request("v", 4)).await.unwrap();
        pool.volume_create(request("w", 4)).await.unwrap();
        volume
            .private_region()
            .unwrap()
            .commit(&state(1))
            .await
            .unwrap();
        let keys = volume.record().keys[0].extent;
        world.overwrite(0, keys.offset_bytes, &vec![0; 8192]);
        let pool = open(&world, &[0]).await.unwrap();
        let volume = pool.volume("v").unwrap();
        assert!(
            volume.fault().unwrap().contains("empty"),
            "{:?}",
            volume.fault()
        );
        assert!(volume.private_region().is_err());
        assert!(volume.read(0, aligned_buffer(512)).await.0.is_err());
        assert_eq!(pool.volume("w").unwrap().fault(), None);
    });
}

#[test]
fn a_change_whose_outcome_is_unknown_is_settled_before_the_next() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        pool.volume_create(request("v", 4)).await.unwrap();
        // Each write fails in turn: the record's page, the header, and their duplicates.
        for fuse in 0..6 {
            world.fuse(0, Some(fuse));
            let failed = pool.grant("v", "*", Access::Rw).await.is_err();
            world.fuse(0, None);
            assert_eq!(failed, fuse < 4);
            if failed {
                assert_eq!(pool.volume("v").unwrap().access_of("x"), Access::None);
            }
            pool.grant("v", "iqn.b", Access::Ro).await.unwrap();
            let found = open(&world, &[0]).await.unwrap();
            assert_eq!(
                found.volume("v").unwrap().record(),
                pool.volume("v").unwrap().record()
            );
            pool.grant("v", "*", Access::None).await.unwrap();
        }
    });
}

#[test]
fn after_a_failed_flush_nothing_is_acknowledged_until_the_pool_is_opened_again() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        let volume = pool.volume_create(request("v", 4)).await.unwrap();
        world.fail(0, false, false, true);
        assert!(volume.flush().await.is_err());
        world.fail(0, false, false, false);
        // The kernel tells of a lost write once; what was lost stays lost.
        assert!(volume.flush().await.is_err());
        assert!(pool.grant("v", "*", Access::Rw).await.is_err());
        let region = volume.private_region().unwrap();
        assert!(region.commit(&state(1)).await.is_err());
        let pool = open(&world, &[0]).await.unwrap();
        pool.volume("v").unwrap().flush().await.unwrap();
    });
}

#[test]
fn records_longer_than_a_page() {
    let world = world(&[64]);
    block_on(async {
        let pool = pool(&world, 1).await;
        pool.volume_create(request("v", 1)).await.unwrap();
        for number in 0..150 {
            pool.grant("v", &format!("iqn.2026-11.test:{number:0>60}"), Access::Rw)
                .await
                .unwrap();
        }
        let again = open(&world, &[0]).await.unwrap();
        assert_eq!(again.volume("v").unwrap().record().grants.len(), 150);
    });
}
