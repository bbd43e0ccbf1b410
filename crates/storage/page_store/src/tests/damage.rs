//! One bad sector on a store with a single replica.

use super::*;
use block::simulation::{Effect, Fault, Operations};

/// The blocks that hold the header and the six pages of the tests.
fn blocks() -> impl Iterator<Item = u64> {
    (0..14).map(|block| 8192 + block * PAGE_BYTES)
}

fn copy_of(world: &SimWorld) -> SimWorld {
    world.with_images(vec![world.image(0)])
}

/// Checks that the store has `model`, whichever block is rotten or unreadable.
async fn survives_any_bad_block(world: &SimWorld, model: &Model) {
    for at in blocks() {
        let (rotten, unreadable) = (copy_of(world), copy_of(world));
        rotten.rot(0, at + 130, 0);
        let fault = Fault::new(Effect::Error).on(Operations::READS);
        unreadable.inject(0, fault.range(at..at + 512));
        for world in [rotten, unreadable] {
            let store = open(&world, &[0]).await.unwrap();
            assert_eq!(contents(&store).await, *model, "byte {at}");
        }
    }
}

async fn filled(world: &SimWorld) -> (PageStore<SimDevice>, Model) {
    let made = PageStore::format(IDENTITY, replicas(world, &[0]), record(0)).await;
    let (mut store, mut model) = (made.unwrap(), Model::default());
    for step in 1..4 {
        let changes = changes(step, &mut model);
        store.commit(record(step), changes).await.unwrap();
    }
    (store, model)
}

#[test]
fn every_acknowledged_commit_survives_a_bad_block() {
    let world = world(1);
    block_on(async {
        let (mut store, mut model) = filled(&world).await;
        survives_any_bad_block(&world, &model).await;
        model.0 = 9;
        store.commit(record(9), Vec::new()).await.unwrap();
        survives_any_bad_block(&world, &model).await;
    });
}

#[test]
fn what_an_opening_serves_after_a_crash_survives_a_bad_block() {
    let world = world(1);
    block_on(async {
        let (mut store, mut model) = filled(&world).await;
        world.record();
        for (step, changes) in [(4, changes(4, &mut model)), (5, Vec::new())] {
            store.commit(record(step), changes).await.unwrap();
            world.mark(step);
        }
    });
    world.crashes(4, 1, |crash| {
        let world = world.with_images(crash.images);
        block_on(async {
            let found = contents(&open(&world, &[0]).await.unwrap()).await;
            assert!(found.0 >= crash.mark.unwrap_or(3));
            survives_any_bad_block(&world, &found).await;
        });
    });
}

#[test]
fn an_opening_reports_damage_but_not_the_pages_of_an_interrupted_commit() {
    for (is_current_copy, repairs) in [(false, 0), (true, 1)] {
        let world = world(1);
        block_on(async {
            let (store, model) = filled(&world).await;
            let (number, current, _) = store.current_pages().remove(0);
            let copy = if is_current_copy {
                current
            } else {
                1 - current
            };
            let geometry = Geometry::of(AREA_BYTES).unwrap();
            world.overwrite(
                0,
                8192 + geometry.page_offset_bytes(number, copy),
                &page(77),
            );
            let opened = open(&world, &[0]).await.unwrap();
            assert_eq!(
                opened.replicas[0].replica.device.take_repairs().len(),
                repairs
            );
            survives_any_bad_block(&world, &model).await;
        });
    }
}

/// Leaves the store as a version without duplicates would have: header copy 0 is one commit behind.
fn remove_duplicates(world: &SimWorld, store: &PageStore<SimDevice>) {
    let geometry = Geometry::of(AREA_BYTES).unwrap();
    for copy in [0, 1] {
        let mut header = Header {
            content: store.content.clone(),
            claim: store.highest_claim,
            replica: Uuid::from_u128(1),
            is_duplicated: false,
        };
        if copy == 0 {
            header.content.sequence -= 1;
            header.content.record = record(0);
        }
        let at = 8192 + geometry.header_offset_bytes(copy);
        world.overwrite(0, at, &to_pages(&header.encode(IDENTITY)));
    }
    for (number, copy, _) in store.current_pages() {
        world.overwrite(
            0,
            8192 + geometry.page_offset_bytes(number, 1 - copy),
            &page(0),
        );
    }
}

#[test]
fn a_store_of_an_older_version_gets_its_duplicates_through_any_crash() {
    let world = world(1);
    let (store, model) = block_on(filled(&world));
    remove_duplicates(&world, &store);
    world.record();
    let opened = block_on(open(&world, &[0])).unwrap();
    assert_eq!(opened.replicas[0].replica.device.take_repairs(), []);
    world.crashes(2, 1, |crash| {
        let world = world.with_images(crash.images);
        block_on(async {
            open(&world, &[0]).await.unwrap();
            survives_any_bad_block(&world, &model).await;
        });
    });
}

#[test]
fn the_previous_header_of_an_older_version_is_never_used_in_silence() {
    let world = world(1);
    block_on(async {
        remove_duplicates(&world, &filled(&world).await.0);
        let (newest, unreadable) = (8192 + PAGE_BYTES, copy_of(&world));
        let fault = Fault::new(Effect::Error).on(Operations::READS);
        unreadable.inject(0, fault.range(newest..newest + 512));
        assert!(open(&unreadable, &[0]).await.is_err());
        world.rot(0, newest + 130, 0);
        let store = open(&world, &[0]).await.unwrap();
        let repairs = store.replicas[0].replica.device.take_repairs();
        assert!(repairs[0].1.contains("its last change may be lost"));
    });
}

#[test]
fn a_verification_repairs_both_copies_from_memory() {
    let world = world(1);
    block_on(async {
        let (mut store, model) = filled(&world).await;
        blocks().for_each(|at| world.rot(0, at + 130, 0));
        let found = store.verify(true).await.unwrap();
        assert!(!found.is_empty() && found.iter().all(|it| it.repaired));
        assert_eq!(store.replicas[0].replica.device.take_repairs().len(), 1);
        survives_any_bad_block(&world, &model).await;
    });
}

#[test]
fn a_verification_finds_a_lost_write_of_a_header() {
    let world = world(1);
    block_on(async {
        let (mut store, mut model) = filled(&world).await;
        world.inject(0, Fault::new(Effect::Lose).on(Operations::CHANGES).once());
        model.0 = 9;
        store.commit(record(9), Vec::new()).await.unwrap();
        assert_eq!(store.verify(true).await.unwrap().len(), 1);
        survives_any_bad_block(&world, &model).await;
    });
}
