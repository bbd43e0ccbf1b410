//! The checks of two sites can fail, and the histories do what they are meant to.

use simulation::sites::{Plant, run};

#[test]
fn planted_defects_are_found() {
    for (plant, words) in [
        (Plant::LyingFlush, "VIOLATION"),
        (Plant::LostFrame, "point "),
        (Plant::ForgottenFence, "begins to serve"),
        (Plant::SecretForce, "both sites serve"),
    ] {
        let failure = (1..20).find_map(|seed| run(seed, Some(plant)).err());
        let problem = failure
            .unwrap_or_else(|| panic!("{plant:?} is not found"))
            .problem;
        assert!(problem.contains(words), "{plant:?}: {problem}");
    }
}

#[test]
fn the_histories_reach_every_kind_of_event() {
    let mut missing = vec![
        "checkpoint",
        "hashes",
        "cancel",
        "force",
        "rejoin",
        "event: taken over",
        "event: closed",
    ];
    for seed in 1..100 {
        let summary = run(seed, None).unwrap_or_else(|failure| panic!("{failure:?}"));
        missing.retain(|kind| !summary.done.contains_key(kind));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no history has {missing:?}");
}
