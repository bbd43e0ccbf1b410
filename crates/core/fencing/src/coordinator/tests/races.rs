//! Races: claims, window, quorum device, crashes.

use super::scene::{Scene, group, id, quorum};
use crate::claim::ClaimRefusal;
use crate::claim::ClaimVerdict::{Lost, Stale, Won};
use crate::coordinator::{Change, CommitOutcome, Event, Input, Reply};
use crate::quorum::{QuorumAsk, QuorumRegister};
use uuid::Uuid;

const WINDOW_MS: u64 = crate::domain::DEFAULT_WINDOW_MS as u64;

#[test]
fn the_majority_is_answered_after_the_minority_is_fenced() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "A", "AB");
    assert_eq!(scene.verdict(1), None);
    scene.wait_ms(WINDOW_MS - 1);
    assert_eq!(scene.verdict(1), None, "C may still claim");
    scene.wait_ms(1);
    let answer = scene.answer(1).unwrap();
    assert_eq!((answer.verdict, answer.epoch), (Won, 1));
    assert_eq!(
        (&answer.winners, &answer.fenced),
        (&group("AB"), &group("C"))
    );
    assert_eq!(scene.log, ["commit 1", "revoke C", "commit 1", "reply 1"]);
    let heirs = &scene.durable.state.fenced["C"].heirs;
    assert_eq!(heirs, &["iqn.x:a", "iqn.x:b"]);
    assert!(scene.coordinator.is_idle());
}

#[test]
fn the_window_ends_early_when_everybody_is_in_some_group() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "C", "C");
    scene.claim(2, "A", "AB");
    assert_eq!(scene.verdict(1), Some(Lost));
    assert_eq!(scene.verdict(2), Some(Won));
    assert_eq!(scene.now_ms, 0);
}

#[test]
fn the_loser_is_answered_at_once_and_the_winner_after_the_proof() {
    let mut scene = Scene::with_quorum("AB");
    scene.stuck = group("B");
    scene.claim(1, "A", "A");
    scene.claim(2, "B", "B");
    assert_eq!(scene.verdict(2), Some(Lost));
    assert_eq!(scene.verdict(1), None);
    scene.wait_ms(60_000);
    assert_eq!(scene.verdict(1), None);
    scene.stuck.clear();
    scene.restart();
    assert_eq!(scene.verdict(1), None, "the restart has lost whom to tell");
    scene.claim_in(1, "A", "A", 0);
    assert_eq!(scene.verdict(1), Some(Won));
    assert_eq!(scene.durable.state.epoch, 1);
}

#[test]
fn nobody_wins_without_a_majority_and_nobody_is_fenced() {
    let mut scene = Scene::without_quorum("AB");
    scene.claim(1, "A", "A");
    scene.claim(2, "B", "B");
    for number in [1, 2] {
        let answer = scene.answer(number).unwrap();
        assert_eq!((answer.verdict, answer.epoch), (Lost, 1));
        assert!(answer.winners.is_empty() && answer.fenced.is_empty());
    }
    assert!(scene.durable.state.fenced.is_empty());
}

#[test]
fn a_claim_that_excludes_nobody_has_won_without_a_race() {
    let mut scene = Scene::with_quorum("ABC");
    scene.survey.registered = group("AB");
    scene.claim(1, "A", "AB");
    let answer = scene.answer(1).unwrap();
    assert_eq!((answer.verdict, answer.epoch), (Won, 0));
    assert_eq!(scene.log, ["reply 1"]);
}

#[test]
fn invalid_claims_are_refused() {
    let mut scene = Scene::without_quorum("ABC");
    scene.survey.registered = group("BC");
    scene.claim(1, "X", "X");
    scene.claim(2, "A", "AX");
    scene.claim_in(3, "A", "A", 5);
    scene.claim(4, "A", "A");
    scene.fence(5, "C", None);
    scene.claim(6, "B", "BC");
    let refused = |number| match scene.reply(number) {
        Some(Reply::ClaimRefused(refusal)) => refusal.clone(),
        other => panic!("{other:?}"),
    };
    assert!(matches!(refused(1), ClaimRefusal::NoSuchMember { member, .. } if member == "X"));
    assert!(matches!(refused(2), ClaimRefusal::NoSuchMember { member, .. } if member == "X"));
    assert!(matches!(
        refused(3),
        ClaimRefusal::EpochAhead {
            claimed: 5,
            current: 0
        }
    ));
    assert_eq!(refused(4), ClaimRefusal::NotRegistered("A".into()));
    assert_eq!(refused(6), ClaimRefusal::NamesFenced("C".into()));
}

#[test]
fn late_claims_are_answered_from_the_current_state() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "A", "AB");
    scene.wait_ms(WINDOW_MS);
    scene.claim_in(2, "C", "C", 0);
    scene.claim_in(3, "B", "B", 0);
    assert_eq!(scene.verdict(2), Some(Lost));
    assert_eq!(scene.verdict(3), Some(Stale));
    scene.claim_in(4, "B", "AB", scene.answer(3).unwrap().epoch);
    assert_eq!(scene.verdict(4), Some(Won));
    scene.claim_in(1, "A", "AB", 0);
    assert_eq!(
        scene.verdict(1),
        Some(Won),
        "the same claim, the same answer"
    );
    assert_eq!(scene.replies[&id(1)].len(), 2);
    assert_eq!(scene.replies[&id(1)][0], scene.replies[&id(1)][1]);
}

#[test]
fn a_later_claim_takes_the_place_of_the_first_and_both_are_answered() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "A", "AC");
    scene.claim(2, "A", "AB");
    scene.claim(2, "A", "AB");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(
        scene.durable.state.verdict.as_ref().unwrap().winners,
        group("AB")
    );
    assert_eq!((scene.verdict(1), scene.verdict(2)), (Some(Won), Some(Won)));
    assert_eq!(scene.replies[&id(2)].len(), 1);
}

#[test]
fn copying_the_id_of_another_members_claim_does_not_affect_that_claim() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "C", "C");
    scene.claim(1, "A", "AB");
    let verdict = scene.durable.state.verdict.as_ref().unwrap();
    assert_eq!(verdict.winners, group("AB"));
    assert_eq!(verdict.claims.len(), 2);
    assert_eq!(scene.replies[&id(1)].len(), 2);
}

#[test]
fn a_single_survivor_wins_with_the_quorum_device_and_not_without() {
    let mut scene = Scene::with_quorum("ABC");
    scene.register = None;
    scene.claim(1, "C", "C");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), Some(Lost));
    assert!(scene.durable.state.fenced.is_empty());
    let lost = |scene: &Scene| {
        let events = scene.events.iter();
        let lost = |event: &&Event| matches!(event, Event::QuorumDeviceLost { .. });
        events.filter(lost).count()
    };
    assert_eq!(lost(&scene), 1);
    scene.wait_ms(60_000);
    assert_eq!(lost(&scene), 1, "told once");
    scene.register = Some(Default::default());
    scene.wait_ms(10_000);
    assert!(
        scene
            .events
            .contains(&Event::QuorumDeviceBack { domain: "d".into() })
    );
    scene.claim(2, "C", "C");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(2), Some(Won));
    assert_eq!(scene.durable.state.epoch, 2);
    let register = scene.register.clone().unwrap();
    assert_eq!((register.epoch, register.group), (2, group("C")));
    assert_eq!(register.verdict, scene.durable.state.verdict);
}

#[test]
fn a_grant_left_by_a_crash_only_skips_an_epoch() {
    let mut scene = Scene::with_quorum("AB");
    let ask = |by, epoch, members| QuorumAsk {
        by,
        epoch,
        group: group(members),
    };
    let (_, left) = scene
        .register
        .clone()
        .unwrap()
        .grant(&ask(scene.durable.uuid, 1, "A"));
    scene.register = Some(left.clone());
    scene.claim(1, "B", "B");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), Some(Won));
    assert_eq!(scene.durable.state.epoch, 2);
    // Another domain's grant stands until that domain releases it.
    let mut scene = Scene::with_quorum("AB");
    let (_, there) = QuorumRegister::default().grant(&ask(Uuid::from_u128(99), 1, "A"));
    scene.register = Some(there.clone());
    scene.claim(1, "B", "B");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), Some(Lost));
    assert_eq!(scene.durable.state.epoch, 2);
    scene.claim(2, "A", "A");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(2), Some(Won));
}

#[test]
fn the_grant_is_released_when_the_last_fence_ends() {
    let mut scene = Scene::with_quorum("AB");
    scene.claim(1, "A", "A");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.register.as_ref().unwrap().standing.len(), 1);
    scene.unfence(2, "B");
    assert!(matches!(
        scene.reply(2),
        Some(Reply::Unfenced { epoch: 2, .. })
    ));
    scene.wait_ms(0);
    assert!(scene.register.as_ref().unwrap().standing.is_empty());
}

#[test]
fn a_failed_commit_of_a_verdict_is_retried() {
    let mut scene = Scene::with_quorum("AB");
    scene.commits = vec![
        CommitOutcome::Unknown("a".into()),
        CommitOutcome::Failed("b".into()),
    ];
    scene.claim(1, "A", "A");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), None);
    scene.claim_in(2, "B", "B", 0);
    scene.fence(3, "B", None);
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), Some(Won));
    assert_eq!(scene.verdict(2), Some(Lost));
    assert!(matches!(scene.reply(3), Some(Reply::Fenced(_))));
}

#[test]
fn a_claim_can_be_repeated_after_a_crash_between_grant_and_commit() {
    let mut scene = Scene::with_quorum("AB");
    scene.commits = vec![CommitOutcome::Unknown("power".into())];
    scene.claim(1, "A", "A");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.register.as_ref().unwrap().epoch, 1);
    scene.restart();
    scene.claim_in(1, "A", "A", 0);
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(1), Some(Won));
    assert!(scene.durable.is_fenced("B"));
}

#[test]
fn a_fence_in_the_window_takes_the_member_out_of_the_race() {
    let mut scene = Scene::without_quorum("ABCD");
    scene.claim(1, "A", "AB");
    scene.claim(2, "B", "BC");
    scene.fence(3, "C", None);
    assert!(matches!(
        scene.reply(2),
        Some(Reply::ClaimRefused(ClaimRefusal::NamesFenced(_)))
    ));
    scene.wait_ms(WINDOW_MS);
    let answer = scene.answer(1).unwrap();
    assert_eq!((answer.verdict, answer.epoch), (Won, 2));
    assert_eq!(answer.fenced, group("D"));
}

#[test]
fn a_waiting_claim_becomes_stale_when_its_epoch_ends() {
    let mut scene = Scene::without_quorum("ABC");
    scene.stuck = group("C");
    scene.claim(1, "A", "AB");
    scene.wait_ms(WINDOW_MS);
    scene.fence(2, "B", None);
    assert_eq!(scene.verdict(1), Some(Stale));
    scene.claim(3, "A", "A");
    assert_eq!(scene.verdict(3), None, "C is not proven");
    scene.stuck.clear();
    scene.restart();
    scene.claim(3, "A", "A");
    assert_eq!(scene.verdict(3), Some(Won));
}

#[test]
fn members_come_and_go_during_a_race() {
    let mut scene = Scene::without_quorum("ABC");
    scene.claim(1, "A", "AC");
    let change = Change::RemoveMember { member: "C".into() };
    scene.give(Input::Change { id: id(2), change });
    assert_eq!(scene.reply(2), Some(&Reply::Changed));
    assert!(matches!(scene.reply(1), Some(Reply::ClaimRefused(_))));
    let change = Change::Quorum(Some(quorum(Some(1))));
    scene.give(Input::Change { id: id(3), change });
    scene.claim(4, "B", "B");
    scene.wait_ms(WINDOW_MS);
    assert_eq!(scene.verdict(4), Some(Won));
}
