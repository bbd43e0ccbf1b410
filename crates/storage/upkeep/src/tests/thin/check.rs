//! The offline check of a pool, on slabs that are mirrored or striped over several devices.

use pool_model::check::{DeviceSector, FindingKind, PoolCheck, SectorContent};
use volume::thin::Geometry;

use super::*;
use block::simulation::Stop;
use volume_manager::pool::jobs;

async fn checked(world: &SimWorld, disks: &[usize], sectors: &[DeviceSector]) -> PoolCheck {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    let report = volume_manager::pool::check::check(sources, sectors, world.clock());
    report.await.unwrap()
}

fn disk_of(sector: &DeviceSector) -> usize {
    sector.device[1..].parse().unwrap()
}

fn damage(world: &SimWorld, sector: &DeviceSector) {
    ::damage::destroy(world, disk_of(sector), sector.sector * BLOCK, &filled(666));
}

/// The first sector of each copy of the table of the first slab.
async fn table_sectors(pool: &TestPool) -> Vec<DeviceSector> {
    let (slab, devices) = (
        volume_manager::pool::thin::slab(pool, 0).unwrap(),
        config(pool).await.devices,
    );
    let (copies, mut sectors) = (slab.record().plexes.len(), Vec::new());
    let geometry = Geometry::new(slab.size_bytes(), CHUNK as u32, true).unwrap();
    for plex in 0..copies {
        for table in geometry.table_offsets() {
            let ranges = slab.map().translate(Area::Public { plex }, table, BLOCK);
            let range = ranges.unwrap()[0];
            sectors.push(DeviceSector {
                device: devices[&range.device].name.clone(),
                sector: range.device_offset_bytes / BLOCK,
            });
        }
    }
    sectors.sort();
    sectors
}

async fn assert_finds(world: &SimWorld, disks: &[usize], kind: FindingKind, at: &[DeviceSector]) {
    let report = checked(world, disks, &[]).await;
    let [finding] = &report.findings[..] else {
        panic!("{report:?}")
    };
    // If the damage makes the sector unreadable, the check reports all sectors of its 4 KiB block.
    let sectors = if ::damage::is_rot() { 1 } else { 4096 / BLOCK };
    let of_block = |it: &DeviceSector| {
        Vec::from_iter((it.sector..it.sector + sectors).map(|sector| DeviceSector {
            sector,
            ..it.clone()
        }))
    };
    assert_eq!(
        (finding.kind, &finding.sectors),
        (kind, &at.iter().flat_map(of_block).collect())
    );
    assert_eq!(finding.affects, ["v"]);
}

/// Starts the pool on copies of `disks`. Checks that it serves the volume `v`, and repairs the sector `damaged`.
async fn assert_is_repaired(world: &SimWorld, disks: &[usize], damaged: &DeviceSector) {
    let copy = world.after(Stop::Kill, 1);
    let (pool, events) = restart(&copy, disks).await;
    assert_ne!(get(&pool.volume("v").unwrap(), 0).await.unwrap(), 0);
    world.clock().sleep(Duration::from_secs(5)).await;
    if !::damage::is_rot() {
        // The mirror rewrites an unreadable sector before the table is read, so there is no event for the slab.
        world.clock().sleep(Duration::from_secs(30)).await;
        let at = damaged.sector * BLOCK;
        return assert!(!copy.is_unreadable(disk_of(damaged), &(at..at + BLOCK)));
    }
    let repaired = events.all().into_iter().filter_map(|event| match event {
        PoolEvent::SlabRepaired { device, .. } => Some(device),
        _ => None,
    });
    assert_eq!(Vec::from_iter(repaired), [damaged.device.as_str()]);
}

#[test]
fn damage_on_one_copy_of_a_mirror_is_no_loss() {
    let world = SimWorld::seeded(5500);
    let (world, tables) = world.run(async {
        let (pool, _) = thin_pool(&world, &[48; 3]).await;
        let v = pool.volume_create(thin("v", 4, 2, &["d0", "d1"])).await;
        put(&v.unwrap(), 0..4, 1).await;
        let tables = table_sectors(&pool).await;
        pool.close().await.unwrap();
        (world.after(Stop::Kill, 1), tables)
    });
    let all = [0, 1, 2];
    for damaged in tables.chunks(1) {
        let world = world.after(Stop::Kill, 1);
        world.run(async {
            assert_eq!(checked(&world, &all, &[]).await.findings, []);
            damage(&world, &damaged[0]);
            assert_finds(&world, &all, FindingKind::DamagedCopy, damaged).await;
            assert_eq!(checked(&world, &all, &[]).await.stored_bytes, 4 * CHUNK);
            let some = [disk_of(&damaged[0]), 2];
            assert_finds(&world, &some, FindingKind::DamagedCopy, damaged).await;
            // The check has reported no loss, so a running pool must be able to repair this damage.
            assert_is_repaired(&world, &all, &damaged[0]).await;
            tables.iter().for_each(|sector| damage(&world, sector));
            let on_disk = tables.iter().filter(|it| it.device == damaged[0].device);
            let on_disk = Vec::from_iter(on_disk.cloned());
            assert_finds(&world, &some, FindingKind::NotChecked, &on_disk).await;
            assert_finds(&world, &all, FindingKind::Lost, &tables).await;
        });
    }
}

#[test]
fn the_sectors_of_a_striped_slab_are_traced_to_their_chunks_and_to_its_table() {
    let world = SimWorld::seeded(5501);
    let (world, tables, mut sectors) = world.run(async {
        let (pool, _) = thin_pool(&world, &[48; 2]).await;
        let request = CreateVolume {
            layout: LayoutRequest::Striped {
                columns: Some(2),
                stripe_unit_bytes: Some(CHUNK),
            },
            ..thin("v", 4, 1, &[])
        };
        let v = pool.volume_create(request).await.unwrap();
        for chunk in (0..8).rev() {
            put(&v, chunk..chunk + 1, 1000 + chunk).await;
        }
        let (slab, devices) = (
            volume_manager::pool::thin::slab(&pool, 0).unwrap(),
            config(&pool).await.devices,
        );
        let mut sectors = Vec::new();
        for column in &slab.record().plexes[0].columns {
            let extent = column.extents[0];
            let offsets = (0..extent.length_bytes).step_by(CHUNK as usize);
            sectors.extend(offsets.map(|at| DeviceSector {
                device: devices[&extent.device].name.clone(),
                sector: (extent.offset_bytes + at) / BLOCK + 3,
            }));
        }
        let tables = table_sectors(&pool).await;
        pool.close().await.unwrap();
        (world.after(Stop::Kill, 1), tables, sectors)
    });
    world.run(async {
        // The content of a sector shows which chunk it belongs to.
        let chunk_in = |sector: &DeviceSector| {
            let mut data = [0; 8];
            world
                .image(disk_of(sector))
                .read(sector.sector * BLOCK, &mut data);
            u64::from_le_bytes(data)
                .checked_sub(1000)
                .filter(|it| *it < 8)
        };
        sectors.retain(|sector| chunk_in(sector).is_some());
        assert_eq!(sectors.len(), 8);
        assert_eq!(BTreeSet::from_iter(sectors.iter().map(disk_of)).len(), 2);
        for found in checked(&world, &[0, 1], &sectors).await.sectors {
            let offset_bytes = chunk_in(&found.at).map(|chunk| chunk * CHUNK + 3 * BLOCK);
            assert_eq!(found.content, SectorContent::Data);
            assert_eq!(found.affects[0].offset_bytes, offset_bytes);
        }
        for found in checked(&world, &[0, 1], &tables).await.sectors {
            assert_eq!(found.content, SectorContent::Table);
        }
        damage(&world, &tables[0]);
        assert_finds(&world, &[0, 1], FindingKind::DamagedCopy, &tables[..1]).await;
        assert_is_repaired(&world, &[0, 1], &tables[0]).await;
        damage(&world, &tables[1]);
        assert_finds(&world, &[0, 1], FindingKind::Lost, &tables).await;
    });
}

#[test]
fn a_verification_repairs_the_headers_and_tables_of_a_slab_with_one_copy() {
    let world = SimWorld::seeded(5502);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[48]).await;
        let v = pool.volume_create(thin("v", 4, 1, &[])).await.unwrap();
        put(&v, 0..4, 1).await;
        let slab = volume_manager::pool::thin::slab(&pool, 0).unwrap().record();
        let start = slab.plexes[0].columns[0].extents[0].offset_bytes;
        for at in [0, 4096, slab.size_bytes - 8192, slab.size_bytes - 4096] {
            let events = watch(&pool);
            ::damage::destroy(&world, 0, start + at, &filled(666));
            for expected in [4096, 0] {
                let found = jobs::verify(&pool, "v", false).await.unwrap();
                assert_eq!(
                    (found.mismatched_bytes, found.repaired_bytes),
                    (expected, expected),
                    "at {at}"
                );
            }
            event(&world, &events, "repair", |it| {
                matches!(it, PoolEvent::SlabRepaired { .. })
            })
            .await;
        }
    });
}

::damage::also_unreadable! {
    damage_on_one_copy_of_a_mirror_is_no_loss,
    the_sectors_of_a_striped_slab_are_traced_to_their_chunks_and_to_its_table,
    a_verification_repairs_the_headers_and_tables_of_a_slab_with_one_copy,
}
