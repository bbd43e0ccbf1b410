//! Continuing from a minority of the replicas.

use super::*;
use block::simulation::Stop;

async fn continue_from(
    world: &SimWorld,
    disks: &[usize],
    from: usize,
) -> Result<PageStore<SimDevice>, StoreError> {
    let from = Uuid::from_u128(from as u128 + 1);
    PageStore::continue_from(IDENTITY, replicas(world, disks), from).await
}

/// A store on all disks after some commits; the last ones without the third disk.
async fn store(world: &SimWorld) -> Model {
    let all: Vec<usize> = (0..world.disks()).collect();
    let mut store = PageStore::format(IDENTITY, replicas(world, &all), record(0))
        .await
        .unwrap();
    let mut model = Model::default();
    for step in 1..6 {
        if step == 4 {
            world.fail(2, false, true, true);
        }
        let changes = changes(step, &mut model);
        store.commit(record(step), changes).await.unwrap();
    }
    world.fail(2, false, false, false);
    model
}

#[test]
fn a_recovery_takes_effect_with_its_first_header() {
    let world = world(7);
    let (before, after) = block_on(async {
        let mut model = store(&world).await;
        let before = model.clone();
        assert!(matches!(
            open(&world, &[0, 1, 2]).await,
            Err(StoreError::LostQuorum { valid: 3, .. })
        ));
        world.record();
        let mut store = continue_from(&world, &[0, 1, 2], 1).await.unwrap();
        assert_eq!(store.members().len(), 2, "the third has another version");
        assert_eq!(contents(&store).await, before);
        world.mark(1);
        let changes = changes(9, &mut model);
        store.commit(record(9), changes).await.unwrap();
        world.mark(2);
        assert_eq!(store.sequence(), 7);
        (before, model)
    });
    let (mut lost, mut there) = (0, 0);
    world.crashes(5, 3, |crash| {
        let mark = crash.mark;
        let world = world.with_images(crash.images);
        block_on(async {
            match open(&world, &[0, 1, 2]).await {
                Err(StoreError::LostQuorum { of: 7, .. }) => {
                    assert!(mark < Some(2));
                    lost += 1;
                    // Nothing is lost: the operator can choose again, and the others still have their majority.
                    let store = continue_from(&world, &[0, 1, 2], 1).await.unwrap();
                    assert_eq!(contents(&store).await, before);
                    let store = open(&world, &[0, 1, 2, 3, 4, 5, 6]).await.unwrap();
                    assert_eq!(contents(&store).await, before);
                }
                Ok(store) => {
                    there += 1;
                    assert_eq!(contents(&store).await, after);
                    drop(store);
                    // The others are back: they do not count.
                    let store = open(&world, &[6, 5, 4, 3, 2, 1, 0]).await.unwrap();
                    assert_eq!(contents(&store).await, after);
                    assert_eq!(store.members().len(), 2);
                }
                Err(error) => panic!("{mark:?}: {error}"),
            }
        });
    });
    assert!(lost > 10 && there > 1, "{lost} {there}");
}

#[test]
fn commits_of_the_excluded_replicas_never_win() {
    let world = world(5);
    block_on(async {
        let mut model = store(&world).await;
        let mut store = continue_from(&world, &[0], 0).await.unwrap();
        let changes = changes(9, &mut model);
        store.commit(record(9), changes).await.unwrap();
        drop(store);
        for step in 100..130 {
            let mut others = open(&world, &[1, 2, 3, 4]).await.unwrap();
            others.commit(record(step), Vec::new()).await.unwrap();
        }
        let mut store = open(&world, &[0, 1, 2, 3, 4]).await.unwrap();
        assert_eq!(contents(&store).await, model);
        assert_eq!(store.members().len(), 1);
        // One of them is added again, which overwrites its content.
        let back = replicas(&world, &[3]).remove(0);
        let record = *store.record();
        store.add_member(back, record, Vec::new()).await.unwrap();
        drop(store);
        let store = open(&world, &[1, 2, 3, 4, 0]).await.unwrap();
        assert_eq!(contents(&store).await, model);
        assert_eq!(store.members().len(), 2);
    });
}

#[test]
fn two_independent_recoveries_are_a_fork() {
    let world = world(5);
    block_on(async {
        let model = store(&world).await;
        // One more claim that the first disk has not seen.
        drop(open(&world, &[1, 2, 3, 4]).await.unwrap());
        for disk in [0, 1] {
            let mut store = continue_from(&world, &[disk], disk).await.unwrap();
            assert_eq!(contents(&store).await, model);
            store.commit(record(9), Vec::new()).await.unwrap();
        }
        let world = world.after(Stop::Kill, 1);
        let both = open(&world, &[0, 1, 2, 3, 4]).await;
        assert!(matches!(both, Err(StoreError::Fork { .. })));
        // The operator can choose again.
        let mut store = continue_from(&world, &[0, 1], 1).await.unwrap();
        store.commit(record(10), Vec::new()).await.unwrap();
        drop(store);
        let store = open(&world, &[0, 1, 2, 3, 4]).await.unwrap();
        assert_eq!(store.record()[0], 10);
        assert!(
            continue_from(&world, &[0, 1], 3).await.is_err(),
            "it is not given"
        );
    });
}
