//! The simulation of the volume manager.

use super::*;
use crate::Length::{self, Full, Short};
use crate::volumes::kept::KEPT;
use crate::volumes::{Plant, Volumes};

fn histories(length: Length, plant: Option<Plant>) -> Volumes {
    Volumes {
        plant,
        crash_points: 0,
        length,
    }
}

#[test]
fn short_histories_hold() {
    assert_hold(&histories(Short, None), random::any_seeds(2..50, 6));
}

#[test]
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

/// `--kept` runs all of them.
#[test]
#[ignore = "further histories: the gate runs them"]
fn the_shortest_kept_histories_hold() {
    let mut seeds = Vec::from_iter(KEPT.iter().map(|kept| kept.seed));
    seeds.sort_by_key(|seed| {
        let plan = crate::volumes::Plan::new(*seed, None);
        plan.lives * plan.looks * plan.disks.len() as u64
    });
    assert_hold(&histories(Full, None), seeds.into_iter().take(4));
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_finds_the_planted_defects() {
    for (plant, words) in [
        (Plant::LyingFlush, "VIOLATION"),
        (Plant::LostWrite, "VIOLATION"),
        (Plant::MisdirectedWrite, "VIOLATION"),
        (Plant::ForgottenKeys, "keys"),
        (Plant::EagerModel, "reads as"),
        (Plant::NoCounters, "VIOLATION"),
        (Plant::UncheckedReconnect, "VIOLATION"),
    ] {
        assert_found(&histories(Full, Some(plant)), 1, &[words]);
    }
    for plant in [Plant::HiddenLateWrite, Plant::UnfencedServer] {
        assert_found(&histories(Full, Some(plant)), 1, &["reads as", "differ"]);
    }
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_finds_the_broken_rules_of_the_log() {
    for plant in [
        Plant::FlushBeforeClean,
        Plant::WrittenAfterCrash,
        Plant::MissedBeforeClean,
    ] {
        assert_found(&histories(Full, Some(plant)), 1, &["reads as", "differ"]);
    }
}
