//! The simulation of checksums.

use super::*;
use crate::Length::{self, Full, Short};
use crate::thin::checksums::{Checksums, Plant};

/// What the oracle says when good data is refused.
const FALSE_ALARM: &[&str] = &["called damaged", "fails its checksum"];

fn histories(length: Length, plant: Option<Plant>) -> Checksums {
    Checksums {
        plant,
        crash_points: 0,
        length,
    }
}

#[test]
fn short_histories_hold() {
    assert_hold(&histories(Short, None), random::any_seeds(2..50, 3));
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_seed_gives_the_same_trace_twice() {
    assert_repeats(&histories(Short, None), 1);
}

#[test]
fn trust_in_dirty_regions_after_a_crash_is_found() {
    assert_found(
        &histories(Short, Some(Plant::DoubtAfterCrash)),
        1,
        FALSE_ALARM,
    );
}

#[test]
fn a_run_without_damage_proves_too_little() {
    let summary = Summary {
        crash_points: 100_000,
        ..Summary::default()
    };
    assert!(Checksums::shortcoming(&summary).is_some());
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_finds_the_planted_defects() {
    for (plant, first_seed, words) in [
        (Plant::LockedRead, 5, FALSE_ALARM),
        (Plant::DirtyBeforeWrite, 1, FALSE_ALARM),
        (Plant::DirtyPageTwice, 2, FALSE_ALARM),
        (Plant::StoredBeforeClean, 1, FALSE_ALARM),
        (Plant::DoubtAfterCrash, 1, FALSE_ALARM),
        (Plant::LeafVersion, 2, FALSE_ALARM),
        (Plant::VerifiedRead, 1, &["reads as"][..]),
        (Plant::VerifiedRest, 1, &["reads as"][..]),
        (Plant::VerifiedSource, 18, &["has it intact"][..]),
    ] {
        assert_found(&histories(Full, Some(plant)), first_seed, words);
    }
}

#[test]
#[ignore = "takes minutes: cargo xtask test --long"]
fn long_run_reaches_every_kind_of_event() {
    let kinds = [
        "atomic write",
        "unmap",
        "clone",
        "rollback",
        "grow",
        "add copy",
        "remove copy",
        "migrate",
        "evacuate",
        "verify",
        "convert to thin",
        "convert to thick",
        "checksums on",
        "checksums off",
        "checksums lost",
        "damage: bypassed",
        "damage: copied as is",
        "damage: read again",
    ];
    assert_reached(&histories(Full, None), &kinds);
}
