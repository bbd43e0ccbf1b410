//! The checks of thin volumes can fail, and the histories do what they are meant to.

use simulation::thin::{Plant, run};

#[test]
fn planted_defects_are_found() {
    for (plant, words) in [
        (Plant::LyingFlush, "VIOLATION"),
        (Plant::ForgetfulKill, "reads as write"),
        (Plant::KeptChunks, "unmapped chunks are free"),
    ] {
        let failure = (1..20).find_map(|seed| run(seed, Some(plant)).err());
        let problem = failure
            .unwrap_or_else(|| panic!("{plant:?} is not found"))
            .problem;
        assert!(problem.contains(words), "{plant:?}: {problem}");
    }
}

/// These rules need the races. The search begins with a seed that has them.
#[test]
fn broken_rules_of_order_are_found() {
    for plant in [
        Plant::HiderBeforeErasure,
        Plant::ErasureBeforeReuse,
        Plant::IdleBeforeReuse,
    ] {
        let failure = (7..40).find_map(|seed| run(seed, Some(plant)).err());
        let failure = failure.unwrap_or_else(|| panic!("{plant:?} is not found"));
        assert!(
            failure.problem.contains("reads as"),
            "{plant:?}: {failure:?}"
        );
    }
}

#[test]
fn the_histories_reach_every_kind_of_event() {
    let mut missing = vec![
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
    for seed in 1..200 {
        let summary = run(seed, None).unwrap_or_else(|failure| panic!("{failure:?}"));
        missing.retain(|kind| !summary.done.contains_key(kind));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no history has {missing:?}");
}
