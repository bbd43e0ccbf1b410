//! A short fixed set of histories of this program on the simulated kernel. `cargo xtask sim --cluster` runs others.
#![cfg(target_arch = "x86_64")]

use cluster_simulation::{
    BAD_SECTOR_CASES, CASES, Outcome, PAUSES, Product, Report, SICK_PARTS, Script, table,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_ringfence");
const IMAGE_EVERY: u64 = 8;

fn passes(seed: u64, script: Script) -> Outcome<Report> {
    let product = Product {
        program: PROGRAM.into(),
        environment: Vec::new(),
        image_every: IMAGE_EVERY,
    };
    let outcome = cluster_simulation::run(&product, seed, script);
    if let Some(violation) = &outcome.value.violation {
        panic!(
            "{}\n{violation}\nReplay: cargo xtask sim --cluster --binary {PROGRAM} --seed {seed} {script} \
             --image-every {IMAGE_EVERY} --log FILE",
            tools::process::tail(&outcome.log, 200)
        );
    }
    outcome
}

fn failover() -> Script {
    let case = CASES.iter().find(|it| it.name == "fence-in-a-failover");
    Script::Case(case.expect("a case of this name"))
}

#[test]
fn a_fence_holds_through_a_failover() {
    passes(1, failover());
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn every_case_passes() {
    for case in CASES {
        passes(1, Script::Case(case));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn every_case_with_an_unreadable_sector_passes() {
    for case in BAD_SECTOR_CASES {
        passes(1, Script::Case(case));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn one_slow_disk_or_bad_cable_stops_no_guest() {
    for case in SICK_PARTS {
        passes(1, Script::Case(case));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_failover_and_a_switch_pause_guests_no_longer_than_the_manual_says() {
    for case in PAUSES {
        passes(1, Script::Case(case));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn guests_outlast_the_events_of_the_table() {
    // That one takes as long as five others.
    for event in table::EVENTS
        .iter()
        .filter(|it| it.name != "rack-in-each-order")
    {
        passes(1, Script::Case(event));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn guests_outlast_a_sample_of_commands_and_faults() {
    for cell in [
        "settings",
        "migrate/active@2",
        "migrate/active@3",
        "migrate/active@4",
        "replace/standby@3",
        "volumes/witness@2",
        "switch/standby-lossy@4",
    ] {
        passes(1, Script::Cell(cell.parse().unwrap()));
    }
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_seed_replays_exactly() {
    let [first, again, other] = [2, 2, 3].map(|seed| passes(seed, failover()));
    for (line, repeated) in first.log.lines().zip(again.log.lines()) {
        assert_eq!(line, repeated);
    }
    assert!(first.value.images.whole > 0 && first.value.images.degraded_starts > 0);
    assert_eq!(first.fingerprint, again.fingerprint);
    assert_ne!(first.fingerprint, other.fingerprint);
}

#[test]
#[cfg(debug_assertions)]
#[ignore = "further histories: the gate runs them"]
fn the_crash_images_of_a_random_history_find_lost_keys_and_lost_writes() {
    for rule in ["stored-keys", "durable-write"] {
        let product = Product {
            program: PROGRAM.into(),
            environment: vec![("RINGFENCE_PLANTED".into(), rule.into())],
            image_every: 1,
        };
        let found = cluster_simulation::run(&product, 1, Script::Rounds(4))
            .value
            .violation;
        let is_found = found
            .as_ref()
            .is_some_and(|it| it.starts_with("a crash image"));
        assert!(is_found, "{rule}: {found:?}");
    }
}
