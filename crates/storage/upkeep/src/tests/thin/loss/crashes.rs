//! A power cut after every write, while an operator gives up a lost slab, or accepts the older data of a reverted slab.

use super::*;
use volume_manager::pool::{snapshots, thin};

const DISKS: [usize; 4] = [0, 1, 2, 3];

/// Starts the pool in `world`, and runs `story` on it. Then it simulates a power cut after each write, restarts the pool, and
/// runs `check`. `check` gets the last number that `story` has passed to `SimWorld::mark` before the cut. That number is 0 at
/// first, and 9 once `story` has ended.
fn after_each_write(
    world: SimWorld,
    story: impl AsyncFn(&SimWorld, &TestPool),
    check: impl AsyncFn(&TestPool, u64),
) {
    let started = async |world: &SimWorld| {
        let (pool, _) = start(world, &DISKS, Counters::new()).await;
        thin::set_sizes(&pool, small_sizes());
        world.clock().sleep(Duration::from_millis(300)).await;
        pool
    };
    world.run(async {
        let pool = started(&world).await;
        world.record();
        story(&world, &pool).await;
        world.mark(9);
        put(&pool.volume("c").unwrap(), 0..1, 3).await;
    });
    let mut marks = BTreeSet::new();
    world.crashes(0, 1, |crash| {
        if !crash.is_in_sample(8) {
            return;
        }
        let (world, mark) = (world.with_images(crash.images), crash.mark.unwrap_or(0));
        marks.insert(mark);
        world.run(async {
            let pool = started(&world).await;
            assert!(get(&pool.volume("b").unwrap(), 0).await.is_err());
            check(&pool, mark).await;
            assert_holds(&pool.volume("c").unwrap(), 0..2, 3).await;
        });
    });
    assert!(marks.contains(&0) && marks.contains(&9), "{marks:?}");
}

/// Returns the volume `a`. If `a` cannot be read, it first repeats `accept-older-data`. That may be necessary only if the power
/// cut came before the command was acknowledged, which is when `mark` is below 9.
async fn accepted_a(pool: &TestPool, mark: u64) -> Arc<Volume<SimDevice>> {
    let a = pool.volume("a").unwrap();
    if get(&a, 0).await.is_ok() {
        return a;
    }
    assert!(mark < 9);
    pool.volume_accept_rollback("a", None).await.unwrap()
}

#[test]
fn giving_a_slab_up_can_be_repeated_and_serves_no_volume_that_was_not_accepted() {
    let world = SimWorld::seeded(5320);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        take_snapshot(&pool, "b", "s", 0).await;
        with_damaged_table(&world, &pool)
    });
    let story = async |world: &SimWorld, pool: &TestPool| {
        thin::give_up_lost_slabs(pool, "a").await.unwrap();
        world.mark(1);
        pool.volume_accept_rollback("a", None).await.unwrap();
    };
    after_each_write(world, story, async |pool, mark| {
        if thin::map(pool).load_slab(0).await.is_err() {
            assert_eq!(mark, 0);
            assert!(get(&pool.volume("a").unwrap(), 0).await.is_err());
            thin::give_up_lost_slabs(pool, "a").await.unwrap();
        }
        assert!(!snapshots::get(pool, "b", "s").unwrap().1.is_good());
        assert_holds(&*accepted_a(pool, mark).await, 0..2, 0).await;
        assert_holds(&*accept_b(pool).await, 0..2, 0).await;
    });
}

#[test]
fn accepting_a_reverted_slab_can_be_repeated_and_leaves_no_snapshot_with_older_data() {
    let world = SimWorld::seeded(5321);
    let world = world.run(async {
        let pool = with_three_volumes(&world).await;
        world.clock().sleep(2 * RECORDED).await;
        let old = world.image(0);
        put(&pool.volume("a").unwrap(), 0..4, 5).await;
        take_snapshot(&pool, "a", "s", 0).await;
        world.clock().sleep(2 * RECORDED).await;
        let next = world.after(Stop::Kill, 1);
        next.swap(0, old);
        next
    });
    let story = async |_: &SimWorld, pool: &TestPool| {
        pool.volume_accept_rollback("a", None).await.unwrap();
    };
    after_each_write(world, story, async |pool, mark| {
        let (a, snapshot) = snapshots::get(pool, "a", "s").unwrap();
        assert!(a.read_snapshot(snapshot.uuid, 0, 4096).await.is_err());
        let a = accepted_a(pool, mark).await;
        assert_holds(&a, 0..2, 1).await;
        assert_holds(&a, 2..4, 0).await;
        assert!(!a.record().snapshots[0].is_good());
        assert_holds(&*accept_b(pool).await, 0..2, 2).await;
    });
}
