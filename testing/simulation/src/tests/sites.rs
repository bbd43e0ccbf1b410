//! The simulation of two sites.

use super::*;
use crate::Length::{self, Full, Short};
use crate::sites::{Plant, Sites};

fn histories(length: Length, plant: Option<Plant>) -> Sites {
    Sites {
        plant,
        crash_points: 0,
        length,
    }
}

#[test]
fn short_histories_hold() {
    assert_hold(&histories(Short, None), random::any_seeds(2..50, 2));
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_seed_gives_the_same_trace_twice() {
    assert_repeats(&histories(Short, None), 1);
}

#[test]
fn a_flush_that_lies_is_found() {
    assert_found(
        &histories(Short, Some(Plant::LyingFlush)),
        1,
        &["VIOLATION"],
    );
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_finds_the_planted_defects() {
    for (plant, words) in [
        (Plant::LyingFlush, "VIOLATION"),
        (Plant::LostFrame, "point "),
        (Plant::ForgottenFence, "begins to serve"),
        (Plant::SecretForce, "both sites serve"),
    ] {
        assert_found(&histories(Full, Some(plant)), 1, &[words]);
    }
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_reaches_every_kind_of_event() {
    let kinds = [
        "checkpoint",
        "hashes",
        "cancel",
        "force",
        "rejoin",
        "event: taken over",
        "event: closed",
    ];
    assert_reached(&histories(Full, None), &kinds);
}
