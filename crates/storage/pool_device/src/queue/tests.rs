//! The queue in front of simulated disks.

use std::cell::{Cell, RefCell};

use block::join::{boxed, join_all};
use block::simulation::SimWorld;
use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);

async fn turn(queues: &Arc<Queues>, volume: usize) -> Result<Option<Place>, ()> {
    take_place(
        || Some(queues.clone()),
        Work::Write,
        Uuid::from_u128(volume as u128),
        1,
        || Ok(()),
    )
    .await
}

/// Keeps requests of each volume in flight. `disk` says how long one takes that arrives now. Returns their times by volume.
fn load(
    depths: &[usize],
    time: Duration,
    disk: impl Fn(usize, Duration) -> Duration,
) -> Vec<Vec<Duration>> {
    let (world, times) = (
        SimWorld::seeded(1),
        RefCell::new(vec![Vec::new(); depths.len()]),
    );
    let (clock, queues) = (world.clock(), Arc::new(Queues::new(world.clock(), false)));
    let end = clock.now() + time;
    let guest = async |volume: usize| {
        while clock.now() < end {
            let (began, _place) = (clock.now(), turn(&queues, volume).await);
            clock.sleep(disk(volume, clock.now())).await;
            times.borrow_mut()[volume].push(clock.now() - began);
        }
    };
    let volumes = depths
        .iter()
        .enumerate()
        .flat_map(|(volume, depth)| std::iter::repeat_n(volume, *depth));
    world.run(join_all(volumes.map(|it| boxed(guest(it)))));
    times.take()
}

#[test]
fn a_slow_disk_stays_busy_with_a_short_queue_and_volumes_take_turns() {
    let busy_until = Cell::new(Duration::ZERO);
    let times = load(&[128, 32, 32, 32, 32, 32, 1], 20_000 * MS, |_, now| {
        assert!(
            busy_until.get().is_zero() || busy_until.get() >= now,
            "the disk was idle"
        );
        busy_until.set(busy_until.get().max(now) + 8 * MS);
        assert!(busy_until.get() - now < 500 * MS);
        busy_until.get() - now
    });
    // At equal rates, four times as many requests take four times as long.
    let [deep, shallow] = [0, 5].map(|it| times[it][times[it].len() / 2]);
    assert_eq!(deep.div_duration_f64(shallow).round(), 4.0);
    assert!(
        times[6][1..].iter().all(|it| *it < 700 * MS),
        "{:?}",
        times[6]
    );
}

#[test]
fn a_fast_disk_gets_all_requests_after_a_few_round_trips() {
    let times = load(&[64; 8], 100 * MS, |_, _| 5 * MS);
    assert!(
        times
            .iter()
            .all(|it| it[it.len() / 2..].iter().all(|it| *it < 6 * MS))
    );
}

#[test]
fn a_volume_that_waits_for_something_else_delays_no_other() {
    let times = load(&[128, 1], 500 * MS, |volume, _| [3000 * MS, MS][volume]);
    assert!(times[1].iter().all(|it| *it < 2 * MS));
    let times = load(&[128, 4, 1], 500 * MS, |volume, _| {
        [3000 * MS, MS, MS][volume]
    });
    assert!(times[1].iter().all(|it| *it < 5 * MS));
}

#[test]
fn requests_that_need_no_disk_do_not_flood_it() {
    let busy_until = Cell::new(Duration::ZERO);
    load(&[128, 128, 128, 8], 5000 * MS, |volume, now| {
        if volume == 3 {
            return MS;
        }
        busy_until.set(busy_until.get().max(now) + 8 * MS);
        assert!(busy_until.get() - now < 1000 * MS);
        busy_until.get() - now
    });
}

#[test]
fn each_volume_reaches_a_disk_that_hangs() {
    let times = load(&[8; 16], MS, |_, _| 60_000 * MS);
    assert!(
        times
            .iter()
            .all(|it| it[0] < 61_200 * MS && it[7] < 65_200 * MS)
    );
    assert!(times[15][1] >= 65_000 * MS);
}

proptest! {
    /// Requests enter, end and are withdrawn in any order.
    #[test]
    fn no_request_waits_for_idle_disks(steps in prop::collection::vec((0..5u8, 0..1000usize, 1..40u64, 0..700u32), 1..200)) {
        let (mut state, mut keys, mut now) = (State::default(), Vec::new(), Duration::ZERO);
        for (step, choice, cost, pause_ms) in steps.into_iter().chain([(0, 0, 1, 0); 200]) {
            now += pause_ms * MS;
            match (step, choice.checked_rem(keys.len())) {
                (0, Some(index)) => drop(state.leave(keys.remove(index), now, Some(250 * MS))),
                (1, Some(index)) => _ = state.start_if_stalled(keys[index], now),
                _ => keys.push(state.enter(Uuid::from_u128(choice as u128 % 7), cost, now).0),
            }
            prop_assert!(keys.is_empty() || keys.iter().any(|it| state.poll(*it, std::task::Waker::noop()).is_ready()));
        }
    }
}
