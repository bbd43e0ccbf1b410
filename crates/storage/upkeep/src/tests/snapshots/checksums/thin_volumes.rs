//! Checksums of thin volumes, and jobs that copy a thin volume with damaged blocks.

use volume::thin::SlabContent;

use super::sources::{LOST, PLACES};
use super::*;
use crate::tests::thin::{prepare, thin};
use volume_manager::pool::Convert;
use volume_manager::pool::{block_checksums, devices, integrity, jobs, moves};

/// Runs `test` with a thin volume `v` whose first MiB is filled with the number 1. All its checksums are computed.
pub(super) fn thin_case(disks: usize, on: &[&str], test: impl AsyncFnOnce(Case)) {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, events) = pool(&world, &[48; 4][..disks]).await;
        prepare(&pool).await;
        let v = pool
            .volume_create(thin("v", 2, on.len(), on))
            .await
            .unwrap();
        v.write(0, numbered(1, MIB)).await.unwrap();
        v.flush().await.unwrap();
        let case = Case {
            world: world.clone(),
            pool,
            events,
            v,
        };
        case.turn_on("v").await;
        test(case).await;
    });
}

impl Case {
    fn slabs(&self) -> Vec<TestVolume> {
        volume_manager::pool::thin::slabs(&self.pool)
            .iter()
            .filter_map(|slab| volume_manager::pool::thin::slab(&self.pool, slab.number))
            .collect()
    }

    /// Returns the slab that stores the page at offset `at` of a thin volume, and the page's offset in that slab.
    pub(in crate::tests::snapshots) fn in_slab(
        &self,
        volume: &TestVolume,
        at: u64,
    ) -> (TestVolume, u64) {
        let (map, wanted) = (
            volume_manager::pool::thin::map(&self.pool),
            Some(vec![SlabContent::Data(volume.uuid(), at..at + PAGE)]),
        );
        let find = |slab: TestVolume| {
            let has_it = |at: &u64| {
                map.locate(slab.lun(), &(*at..at + PAGE), &|id| id == volume.uuid()) == wanted
            };
            let found = (0..slab.size_bytes()).step_by(PAGE as usize).find(has_it)?;
            Some((slab, found))
        };
        self.slabs().into_iter().find_map(find).unwrap()
    }

    fn damage_chunk(&self) {
        let (slab, start) = self.in_slab(&self.v, CHUNK);
        self.damage_three(&slab, PLACES.map(|at| start + at - CHUNK));
    }
}

#[test]
fn slabs_have_checksums_while_a_volume_of_theirs_wants_them() {
    thin_case(1, &["d0"], async |case| {
        let plain = CreateVolume {
            checksums: Some(false),
            ..thin("w", 8, 1, &["d0"])
        };
        let (w, before) = (
            case.pool.volume_create(plain).await.unwrap(),
            case.slabs().len(),
        );
        w.write(0, numbered(1, 5 * MIB)).await.unwrap();
        assert!(case.slabs().len() > before);
        assert!(
            case.slabs()
                .iter()
                .all(|slab| slab.record().has_checksum_areas())
        );
        let have_none = || {
            case.slabs()
                .iter()
                .all(|slab| slab.record().checksums.is_none())
        };
        block_checksums::set(&case.pool, "v", false).await.unwrap();
        until(&case.world, 30, "the slabs have followed", have_none).await;
        let summed = CreateVolume {
            checksums: Some(true),
            ..thin("x", 1, 1, &["d0"])
        };
        case.pool.volume_create(summed).await.unwrap();
        let have_all = || {
            case.slabs()
                .iter()
                .all(|slab| slab.record().has_checksum_areas())
        };
        until(
            &case.world,
            30,
            "the slabs have checksums for a new volume",
            have_all,
        )
        .await;
        case.pool.volume_delete("x").await.unwrap();
        until(&case.world, 30, "the slabs have followed again", have_none).await;
    });
}

#[test]
fn a_guest_heals_a_block_of_a_shared_chunk_and_the_other_damage_stays() {
    thin_case(2, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.damage_chunk();
        let found = case.verify("v").await;
        assert_eq!(found.repaired_bytes, 2 * PAGE);
        assert_eq!(
            found.damaged,
            [page_of("v", None, LOST), page_of("v", Some("s"), LOST)]
        );
        assert!(case.events.any(
            |it| matches!(it, PoolEvent::BlocksDamaged { ranges, .. } if *ranges == found.damaged)
        ));
        let part = case.v.write(LOST + BLOCK, numbered(2, BLOCK)).await;
        assert!(matches!(part, Err(VolumeError::Damaged { .. })), "{part:?}");
        case.v.write(CHUNK, numbered(2, PAGE)).await.unwrap();
        assert_eq!(others(&case.v, 1).await, [(CHUNK, Some(2)), (LOST, None)]);
        case.take("t").await;
        case.v.write(LOST, numbered(3, PAGE)).await.unwrap();
        assert_eq!(
            others(&case.v, 1).await,
            [(CHUNK, Some(2)), (LOST, Some(3))]
        );
        assert_eq!(damaged_in(&case.v, "s").await, [LOST]);
        assert_eq!(
            case.state("v").damaged,
            [page_of("v", Some("s"), LOST), page_of("v", Some("t"), LOST)]
        );
    });
}

#[test]
fn believing_one_volume_accepts_no_damage_of_another() {
    thin_case(1, &["d0"], async |case| {
        let w = case
            .pool
            .volume_create(thin("w", 1, 1, &["d0"]))
            .await
            .unwrap();
        w.write(0, numbered(1, CHUNK)).await.unwrap();
        case.until_idle().await;
        let (slab, at) = case.in_slab(&w, PAGE);
        case.damage(&slab, 0, at);
        assert_eq!(
            volume_repair_believing(&case.pool, "v", "d0")
                .await
                .unwrap()
                .damaged,
            []
        );
        assert_eq!(
            integrity::damage_of(&case.pool, &w),
            [page_of("w", None, PAGE)]
        );
        assert_eq!(
            volume_repair_believing(&case.pool, "w", "d0")
                .await
                .unwrap()
                .damaged,
            []
        );
        assert!(w.read(PAGE, aligned_buffer(PAGE as usize)).await.0.is_ok());
    });
}

#[test]
fn a_damaged_header_and_table_of_a_single_copy_are_rewritten() {
    for restarts in [false, true] {
        thin_case(1, &["d0"], async |case| {
            let (slab, _) = case.in_slab(&case.v, 0);
            let geometry =
                volume::thin::Geometry::new(slab.size_bytes(), CHUNK as u32, true).unwrap();
            case.damage(&slab, 0, 0);
            case.damage(&slab, 0, geometry.table_offsets().last().unwrap());
            let check = async |case: Case| {
                assert_eq!(others(&case.v, 1).await, []);
                let found = case.verify("v").await;
                assert_eq!((found.undecided_bytes, found.damaged), (0, vec![]));
                assert_eq!(case.verify("v").await.mismatched_bytes, 0);
            };
            match restarts {
                true => case.after_restart(check).await,
                false => check(case).await,
            }
        });
    }
}

#[test]
fn conversions_keep_the_checksums_and_the_damage() {
    thin_case(2, &["d0", "d1"], async |case| {
        case.damage_chunk();
        for to in [Convert::Thick, Convert::Thin { chunk_bytes: None }] {
            moves::convert(&case.pool, "v", to, None).await.unwrap();
            case.until_idle().await;
            assert_eq!(case.v.record().thin.is_none(), to == Convert::Thick);
            assert_eq!(others(&case.v, 1).await, [(LOST, None)], "{to:?}");
            assert_eq!(
                case.state("v"),
                ChecksumState {
                    damaged: vec![page_of("v", None, LOST)],
                    ..ChecksumState::default()
                }
            );
        }
    });
}

#[test]
fn a_conversion_waits_for_a_detached_copy_that_has_a_lost_block() {
    summed(3, 2, &["d0", "d1"], async |case| {
        prepare(&case.pool).await;
        case.damage(&case.v, 0, LOST);
        devices::fail(&case.pool, "d1").await.unwrap();
        moves::convert(&case.pool, "v", Convert::Thin { chunk_bytes: None }, None)
            .await
            .unwrap();
        let is_stall = |event: &PoolEvent| matches!(event, PoolEvent::JobStalled { reason, .. } if reason.contains("damaged"));
        event(&case.world, &case.events, "the stall", is_stall).await;
        assert!(case.v.record().thin.is_none());
    });
}

#[test]
fn a_relocation_keeps_the_checksums_and_the_damage() {
    thin_case(4, &["d0", "d1"], async |case| {
        // Create another volume in the same slabs. The migration then cannot move whole slabs, and has to copy the chunks of `v`.
        let other = case
            .pool
            .volume_create(thin("w", 1, 2, &["d0", "d1"]))
            .await
            .unwrap();
        other.write(0, numbered(1, CHUNK)).await.unwrap();
        case.until_idle().await;
        case.damage_chunk();
        let (old, _) = case.in_slab(&case.v, LOST);
        let request = Migrate {
            to: names(&["d2", "d3"]),
            ..Migrate::default()
        };
        jobs::migrate(&case.pool, "v", request).await.unwrap();
        case.until_idle().await;
        assert_ne!(case.in_slab(&case.v, LOST).0.uuid(), old.uuid());
        assert_eq!(others(&case.v, 1).await, [(LOST, None)]);
        assert_eq!(case.state("v").damaged, [page_of("v", None, LOST)]);
    });
}

::damage::also_unreadable! {
    a_guest_heals_a_block_of_a_shared_chunk_and_the_other_damage_stays,
    believing_one_volume_accepts_no_damage_of_another,
    a_damaged_header_and_table_of_a_single_copy_are_rewritten,
    conversions_keep_the_checksums_and_the_damage,
    a_conversion_waits_for_a_detached_copy_that_has_a_lost_block,
    a_relocation_keeps_the_checksums_and_the_damage,
}
