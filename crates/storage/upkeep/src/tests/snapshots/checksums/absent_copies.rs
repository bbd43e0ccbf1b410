//! No block is given up while a detached copy may have it, and no copy is dropped with the only intact version of a block.

use super::sources::LOST;
use super::thin_volumes::thin_case;
use super::*;
use volume_manager::pool::jobs::WhichPlex;
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{devices, jobs, repair, snapshots};

impl Case {
    /// Returns the volume that stores the page at offset [`LOST`] of `v`, and the page's offset in that volume. For a thin `v`
    /// that volume is a slab, and otherwise it is `v` itself.
    pub(super) fn home_of_page(&self) -> (TestVolume, u64) {
        match self.v.record().thin {
            Some(_) => self.in_slab(&self.v, LOST),
            None => (self.v.clone(), LOST),
        }
    }

    /// Damages the page at offset `at` of the volume `part` on d0, and then fails d1. The only intact version of the page is then
    /// on a detached copy.
    async fn strand(&self, (part, at): (TestVolume, u64)) {
        self.until_idle().await;
        let plex = (0..2).find(|plex| self.place(&part, Area::Public { plex: *plex }, at).0 == 0);
        self.damage(&part, plex.unwrap(), at);
        devices::fail(&self.pool, "d1").await.unwrap();
    }

    async fn bring_back(&self) {
        devices::online(&self.pool, "d1", source(&self.world, 1))
            .await
            .unwrap();
        self.until_idle().await;
    }

    async fn until_stalled(&self) {
        let is_stall = |it: &PoolEvent| matches!(it, PoolEvent::JobStalled { reason, .. } if reason.contains("device online"));
        event(&self.world, &self.events, "the stall", is_stall).await;
    }

    /// Damages a page on d0 and fails d1, so that the automatic repair begins to rebuild the copy of d1 on d2. Returns when the
    /// repair has stalled, because only d1 has that page intact.
    async fn stall_repair(&self) {
        let (part, at) = self.home_of_page();
        let anywhere = self.pool.change_settings(&part, |record| {
            record.placement.clear();
            Ok(())
        });
        anywhere.await.unwrap();
        repair::set_after(&self.pool, RepairAfter::Seconds(5))
            .await
            .unwrap();
        self.strand((part, at)).await;
        self.until_stalled().await;
    }
}

pub(super) fn thick_and_thin(on: &[&str], test: impl AsyncFn(Case)) {
    summed(3, 1, on, &test);
    thin_case(3, on, &test);
}

#[test]
fn a_write_under_a_snapshot_gives_up_no_block_and_other_chunks_take_writes() {
    thick_and_thin(&["d0", "d1"], async |case| {
        case.take("s").await;
        case.strand(case.home_of_page()).await;
        let write = |at| case.v.write(at, numbered(2, PAGE));
        let (near, far) = futures_lite::future::zip(write(CHUNK), write(2 * CHUNK)).await;
        assert!(near.unwrap_err().to_string().contains("device online"));
        far.unwrap();
        case.bring_back().await;
        write(CHUNK).await.unwrap();
        assert_eq!(
            others(&case.v, 1).await,
            [(CHUNK, Some(2)), (2 * CHUNK, Some(2))]
        );
        assert!(damaged_in(&case.v, "s").await.is_empty());
    });
}

#[test]
fn an_unreadable_sector_costs_no_snapshot_while_a_copy_is_detached() {
    use block::simulation::{Effect, Fault, Operations};
    summed(3, 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.until_idle().await;
        let mut places = (0..2).map(|plex| case.place(&case.v, Area::Public { plex }, LOST));
        let (_, at) = places.find(|it| it.0 == 0).unwrap();
        devices::fail(&case.pool, "d1").await.unwrap();
        let unreadable = Fault::new(Effect::Error).on(Operations::READS);
        case.world.inject(0, unreadable.range(at..at + PAGE));
        let write = |at| case.v.write(at, numbered(2, PAGE));
        let refused = write(CHUNK).await.unwrap_err().to_string();
        assert!(refused.contains("device online"), "{refused}");
        write(2 * CHUNK).await.unwrap();
        assert_eq!(case.v.record().good_snapshots().count(), 1);
    });
}

#[test]
fn a_block_that_was_lost_before_waits_for_no_copy() {
    thin_case(3, &["d0", "d1"], async |case| {
        case.take("s").await;
        let (slab, at) = case.home_of_page();
        case.damage_all(&slab, at);
        case.v.write(CHUNK, numbered(2, PAGE)).await.unwrap();
        case.take("t").await;
        devices::fail(&case.pool, "d1").await.unwrap();
        case.v.write(CHUNK, numbered(3, PAGE)).await.unwrap();
        assert_eq!(others(&case.v, 1).await, [(CHUNK, Some(3)), (LOST, None)]);
    });
}

#[test]
fn a_rollback_waits_for_the_copy_or_is_refused_if_the_damage_is_known() {
    for is_known in [false, true] {
        summed(3, 1, &["d0", "d1"], async |case| {
            case.take("s").await;
            case.v.write(LOST, numbered(2, PAGE)).await.unwrap();
            case.strand((case.store(), CHUNK + LOST)).await;
            let roll_back =
                async || snapshots::roll_back(&case.pool, &names(&["v"]), "s", None).await;
            if is_known {
                assert_eq!(damaged_in(&case.v, "s").await, [LOST]);
                let refusal = roll_back().await.unwrap_err().to_string();
                assert!(refusal.contains("detached copy on d1"), "{refusal}");
                return;
            }
            roll_back().await.unwrap();
            case.until_stalled().await;
            case.bring_back().await;
            assert_eq!(others(&case.v, 1).await, []);
        });
    }
}

#[test]
fn a_clone_waits_for_the_copy() {
    summed(3, 1, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.strand(case.home_of_page()).await;
        let clone = case.clone_of_s(request("c", 0, 1, &["d0"])).await;
        case.until_stalled().await;
        let write = |at| clone.write(at, numbered(2, PAGE));
        let (near, far) = futures_lite::future::zip(write(CHUNK), write(4 * CHUNK)).await;
        assert!(near.is_err() && far.is_ok(), "{near:?} {far:?}");
        case.bring_back().await;
        assert_eq!(others(&clone, 1).await, [(4 * CHUNK, Some(2))]);
    });
}

#[test]
fn an_automatic_repair_keeps_the_copy_that_has_the_block() {
    thick_and_thin(&["d0", "d1"], async |case| {
        case.stall_repair().await;
        // This write makes the detached copy stale in the region of the damaged block. When that copy returns, the repair must
        // take only the damaged block from it.
        case.v.write(CHUNK, numbered(2, PAGE)).await.unwrap();
        case.bring_back().await;
        assert_eq!(others(&case.v, 1).await, [(CHUNK, Some(2))]);
    });
}

#[test]
fn a_repair_that_waits_ends_when_the_block_is_overwritten_or_the_device_is_evacuated() {
    for overwrites in [true, false] {
        summed(3, 1, &["d0", "d1"], async |case| {
            case.stall_repair().await;
            match overwrites {
                true => case.v.write(LOST, numbered(2, PAGE)).await.unwrap(),
                false => drop(jobs::evacuate(&case.pool, "d1", None).await.unwrap()),
            }
            case.until_idle().await;
            assert_eq!(others(&case.v, 1).await, [(LOST, overwrites.then_some(2))]);
            if !overwrites {
                let names_it = |it: &PoolEvent| matches!(it, PoolEvent::BlocksGivenUp { ranges, .. } if *ranges == [page_of("v", None, LOST)]);
                event(&case.world, &case.events, "the loss", names_it).await;
            }
        });
    }
}

#[test]
fn a_copy_is_removed_only_after_it_has_repaired_the_volume_and_its_snapshots() {
    summed(2, 2, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.v.write(LOST, numbered(1, PAGE)).await.unwrap();
        case.until_idle().await;
        for plex in 0..2 {
            case.damage(&case.v, plex, MIB + plex as u64 * PAGE);
            case.damage(&case.store(), plex, CHUNK + LOST + plex as u64 * PAGE);
        }
        jobs::remove_mirror(&case.pool, "v", WhichPlex::On("d1".into()))
            .await
            .unwrap();
        until(&case.world, 60, "the store has followed", || {
            case.store().record().plexes.len() == 1
        })
        .await;
        assert_eq!(others(&case.v, 2).await, []);
        assert!(damaged_in(&case.v, "s").await.is_empty());
    });
}

#[test]
fn an_evacuation_waits_for_a_device_that_fails_after_it_has_begun() {
    summed(3, 4, &["d0", "d1"], async |case| {
        case.damage(&case.v, 0, 3 * MIB);
        jobs::evacuate(&case.pool, "d1", Some(MIB / 4))
            .await
            .unwrap();
        case.lose_second_copy().await;
        case.until_stalled().await;
    });
}

#[test]
fn removing_the_detached_copy_lets_the_write_continue() {
    thick_and_thin(&["d0", "d1"], async |case| {
        case.take("s").await;
        case.strand(case.home_of_page()).await;
        assert!(case.v.write(CHUNK, numbered(2, PAGE)).await.is_err());
        jobs::remove_mirror(&case.pool, "v", WhichPlex::On("d1".into()))
            .await
            .unwrap();
        case.v.write(CHUNK, numbered(2, PAGE)).await.unwrap();
        assert_eq!(others(&case.v, 1).await, [(CHUNK, Some(2)), (LOST, None)]);
    });
}

impl Case {
    /// Waits until a job has copied the region with the offset `at` to the copy of `part` that has the index `position`.
    async fn until_copied(&self, part: &TestVolume, position: usize, at: u64) {
        until(&self.world, 120, "the region is filled", || {
            let record = part.record();
            let stale = record
                .plexes
                .get(position)
                .and_then(|it| part.mirror().stale_of(it.uuid));
            stale.is_some_and(|it| !it.get((at / record.region_bytes) as u32))
        })
        .await;
    }
}

#[test]
fn a_cancelled_copy_repairs_what_the_old_one_has_lost_meanwhile() {
    let test = async |case: Case| {
        let (part, at) = case.home_of_page();
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), Some(MIB / 8))
            .await
            .unwrap();
        case.until_copied(&part, 1, at).await;
        case.damage(&part, 0, at);
        jobs::control(&case.pool, "v", JobControl::Cancel)
            .await
            .unwrap();
        case.until_idle().await;
        assert_eq!(part.record().plexes.len(), 1);
        assert_eq!(others(&case.v, 1).await, []);
    };
    summed(2, 4, &["d0"], test);
    thin_case(2, &["d0"], async |case| {
        case.v.write(MIB, numbered(1, MIB)).await.unwrap();
        case.until_idle().await;
        test(case).await;
    });
}

#[test]
fn a_job_keeps_a_detached_copy_for_damage_that_nobody_has_read() {
    summed(3, 4, &["d0", "d1"], async |case| {
        jobs::evacuate(&case.pool, "d1", Some(MIB / 4))
            .await
            .unwrap();
        case.lose_second_copy().await;
        case.until_copied(&case.v, 2, LOST).await;
        for plex in [0, 2] {
            case.damage(&case.v, plex, LOST);
        }
        case.until_stalled().await;
    });
}

#[test]
fn a_cancelled_copy_repairs_from_a_region_that_it_has_only_in_part() {
    summed(2, 1, &["d0"], async |case| {
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), Some(MIB / 16))
            .await
            .unwrap();
        case.pass(10).await;
        assert_eq!(
            case.v.mirror().stale_count(case.v.record().plexes[1].uuid),
            1
        );
        case.damage(&case.v, 0, 0);
        jobs::control(&case.pool, "v", JobControl::Cancel)
            .await
            .unwrap();
        assert_eq!(others(&case.v, 1).await, []);
    });
}

#[test]
fn a_cancel_verifies_up_to_the_position_of_the_copier_and_everything_if_that_is_unknown() {
    let verified = |case: &Case| {
        let ranges = testing::filled_in(&case.pool, &case.v, &[&case.v.record().plexes[1]]);
        Vec::from_iter(ranges.iter().map(|it| (it.start / MIB, it.end / MIB)))
    };
    summed(2, 9, &["d0"], async |case| {
        jobs::add_mirror(&case.pool, "v", &names(&["d1"]), Some(MIB / 16))
            .await
            .unwrap();
        case.pass(3).await;
        // The job has begun to copy eight of the nine regions, and has finished none.
        assert_eq!(
            case.v.mirror().stale_count(case.v.record().plexes[1].uuid),
            9
        );
        assert_eq!(verified(&case), [(0, 8)]);
        case.after_restart(async |case| assert_eq!(verified(&case), [(0, 9)]))
            .await;
    });
}

::damage::also_unreadable! {
    a_write_under_a_snapshot_gives_up_no_block_and_other_chunks_take_writes,
    a_block_that_was_lost_before_waits_for_no_copy,
    a_rollback_waits_for_the_copy_or_is_refused_if_the_damage_is_known,
    a_clone_waits_for_the_copy,
    an_automatic_repair_keeps_the_copy_that_has_the_block,
    a_repair_that_waits_ends_when_the_block_is_overwritten_or_the_device_is_evacuated,
    a_copy_is_removed_only_after_it_has_repaired_the_volume_and_its_snapshots,
    an_evacuation_waits_for_a_device_that_fails_after_it_has_begun,
    removing_the_detached_copy_lets_the_write_continue,
    a_cancelled_copy_repairs_what_the_old_one_has_lost_meanwhile,
    a_job_keeps_a_detached_copy_for_damage_that_nobody_has_read,
    a_cancelled_copy_repairs_from_a_region_that_it_has_only_in_part,
}
