//! The checks can fail: a defect that is built in on purpose is found. That nothing is found without one is what the steps
//! `sim` and `races` of `cargo xtask test` show.

use simulation::domains::{Plant, run};

/// What the first history says in which the defect is found.
fn found(plant: Plant) -> String {
    (1..400)
        .find_map(|seed| Some(run(seed, false, Some(plant), false).err()?.problem))
        .unwrap_or_default()
}

#[test]
fn an_answer_before_the_drain_is_found() {
    assert!(found(Plant::NoDrain).contains("can write"));
}

#[test]
fn a_volume_that_was_left_out_is_found() {
    assert!(found(Plant::OneVolumeLeft).contains("can write"));
}

#[test]
fn a_commit_that_was_never_durable_is_found() {
    assert!(found(Plant::LyingCommit).contains("VIOLATION"));
}

#[test]
fn a_quorum_device_that_forgets_is_found() {
    assert!(found(Plant::ForgetfulQuorum).contains("quorum device"));
}

#[test]
fn a_start_that_forgets_the_fences_is_found() {
    assert!(found(Plant::OpenAtStart).contains("VIOLATION"));
}

#[test]
fn a_seed_gives_the_same_history_again() {
    let twice = [1, 2].map(|_| format!("{:?}", run(5, false, None, false).unwrap()));
    assert_eq!(twice[0], twice[1]);
}

#[test]
fn a_fence_that_a_member_never_saw_is_no_defect() {
    let failure = run(1_956_971_620, false, None, false).err();
    assert_eq!(failure.map(|failure| failure.problem), None);
}
