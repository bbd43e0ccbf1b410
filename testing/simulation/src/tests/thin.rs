//! The simulation of thin volumes.

use super::*;
use crate::Length::{self, Full, Short};
use crate::thin::{KEPT, Plant, Thin};

fn histories(length: Length, plant: Option<Plant>) -> Thin {
    Thin {
        plant,
        crash_points: 0,
        length,
    }
}

#[test]
fn short_histories_hold() {
    assert_hold(&histories(Short, None), random::any_seeds(2..50, 5));
}

/// `--kept` runs all of them.
#[test]
#[ignore = "further histories: the gate runs them"]
fn a_kept_history_holds() {
    assert_hold(&histories(Full, None), [KEPT[0].seed]);
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_seed_gives_the_same_trace_twice() {
    assert_repeats(&histories(Short, None), 1);
}

#[test]
fn a_kill_that_loses_writes_is_found() {
    assert_found(
        &histories(Short, Some(Plant::ForgetfulKill)),
        1,
        &["reads as write"],
    );
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_finds_the_planted_defects() {
    for (plant, words) in [
        (Plant::LyingFlush, "VIOLATION"),
        (Plant::ForgetfulKill, "reads as write"),
        (Plant::KeptChunks, "unmapped chunks are free"),
    ] {
        assert_found(&histories(Full, Some(plant)), 1, &[words]);
    }
    // These rules need the races. The search begins with a seed that has them.
    for plant in [
        Plant::HiderBeforeErasure,
        Plant::ErasureBeforeReuse,
        Plant::IdleBeforeReuse,
    ] {
        assert_found(&histories(Full, Some(plant)), 7, &["reads as"]);
    }
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_reaches_every_kind_of_event() {
    let kinds = [
        "atomic write",
        "withdrawn by a fence",
        "refused by a full pool",
        "snapshot lost",
        "clone that shares",
        "rollback",
        "grow",
        "migrate",
        "convert to thin",
        "convert to thick",
        "emptied pool",
        "race: overwrite after a clone",
        "race: reuse after an unmap",
        "race: reuse under a slow request",
    ];
    assert_reached(&histories(Full, None), &kinds);
}
