mod lab;
mod random;
mod returning;

use lab::{INTERVAL_MS, JOIN_MS, Lab, PROVE_MS, STORAGE_MS, TIMEOUT_MS, WINDOW_MS};

use crate::mailbox::{Answer, Status};
use crate::node::{Hook, LostCause, Output};
use crate::slots::SlotSet;

// The members, by slot.
const VM0: usize = 0;
const VM1: usize = 1;
const VM2: usize = 2;
const VM4: usize = 4;

/// Nodes that have found each other.
fn settled(nodes: usize) -> Lab {
    let mut lab = Lab::new(nodes, 42);
    lab.run_ms(1_500);
    assert_eq!(lab.statuses(), vec![Status::Member; nodes]);
    let view = lab.node(VM0).view().unwrap();
    assert_eq!(view.members.bits(), (1 << nodes) - 1);
    assert!((0..nodes).all(|node| lab.node(node).view() == Some(view)));
    lab
}

fn last_hook(lab: &Lab, node: usize) -> Option<Hook> {
    lab.guests[node].hooks.last().map(|(_, hook)| *hook)
}

#[test]
fn healthy_nodes_form_one_stable_view() {
    let mut lab = settled(5);
    lab.run_ms(60_000);
    assert_eq!(lab.claims, 0);
    assert!(lab.guests.iter().all(|guest| guest.hooks.is_empty()));
    // The view of all five has not changed since the start.
    let number = lab.node(VM4).view().unwrap().number;
    assert_eq!(
        lab.views.keys().map(|(number, _)| *number).max(),
        Some(number)
    );
}

#[test]
fn an_isolated_member_is_fenced_in_time_and_returns_after_a_reboot() {
    let mut lab = settled(3);
    let start = lab.now;
    lab.isolate(VM2, true);
    // The link times out, the node writes its claim, the window passes, and the nodes read the verdict.
    lab.run_ms(TIMEOUT_MS + 3 * INTERVAL_MS + WINDOW_MS + PROVE_MS + 4 * INTERVAL_MS);
    assert_eq!(
        lab.statuses(),
        [Status::Member, Status::Member, Status::Fenced]
    );
    for node in [0, 1] {
        let hook = Hook::Won {
            epoch: 1,
            fenced: SlotSet::one(2),
        };
        assert_eq!(
            lab.guests[node]
                .hooks
                .iter()
                .map(|(_, hook)| *hook)
                .collect::<Vec<_>>(),
            [hook]
        );
        assert_eq!(lab.node(node).view().unwrap().members.bits(), 0b011);
    }
    let lost = Hook::Lost {
        cause: LostCause::Race,
        epoch: 1,
    };
    assert_eq!(last_hook(&lab, 2), Some(lost));
    assert!(lab.now > start);
    lab.isolate(VM2, false);
    // A restart of the node does not end the fence. A reboot does.
    lab.kill(VM2);
    lab.start(VM2);
    lab.run_ms(5_000);
    assert_eq!(lab.node(VM2).status(), Status::Fenced);
    lab.kill(VM2);
    lab.boot(VM2);
    lab.run_ms(5_000);
    assert_eq!(lab.statuses(), [Status::Member; 3]);
    let view = lab.node(VM0).view();
    assert!((1..3).all(|node| lab.node(node).view() == view));
    assert_eq!(view.unwrap().members.bits(), 0b111);
}

#[test]
fn a_failure_in_one_direction_takes_the_link_down_at_both_ends() {
    let mut lab = settled(3);
    lab.cut(VM0, VM2, true);
    lab.run_ms(TIMEOUT_MS + 2 * INTERVAL_MS);
    assert!(!lab.node(VM0).links().contains(2));
    assert!(!lab.node(VM2).links().contains(0));
    lab.run_ms(5_000);
    // Member 1 has links to both, and joins the group with the lower slots.
    assert_eq!(
        lab.statuses(),
        [Status::Member, Status::Member, Status::Fenced]
    );
}

#[test]
fn a_paused_node_reads_the_mailbox_before_it_acts() {
    let mut lab = settled(3);
    lab.pause(VM1, 10_000);
    lab.run_ms(9_900);
    assert_eq!(lab.server.members[&1].fenced, Some(1));
    assert!(lab.guests[1].hooks.is_empty());
    assert!(lab.node(VM1).has_access(), "it cannot know");
    let epoch = lab.server.epoch;
    lab.run_ms(200);
    // It learns of its fence without making a claim.
    assert_eq!(lab.node(VM1).status(), Status::Fenced);
    assert_eq!(last_hook(&lab, 1), Some(Hook::Fenced { epoch: 1 }));
    assert_eq!(lab.server.epoch, epoch);
    // A short pause fences nobody.
    let mut lab = settled(3);
    lab.pause(VM1, TIMEOUT_MS / 2);
    lab.run_ms(10_000);
    assert_eq!(lab.claims, 0);
}

#[test]
fn a_clean_stop_starts_no_race() {
    let mut lab = settled(3);
    lab.stop(VM2);
    lab.run_ms(20_000);
    assert_eq!(lab.claims, 0);
    assert_eq!(lab.node(VM0).view().unwrap().members.bits(), 0b011);
    lab.start(VM2);
    lab.run_ms(3_000);
    assert_eq!(lab.statuses(), [Status::Member; 3]);
}

#[test]
fn a_quick_restart_of_a_node_starts_no_race() {
    let mut lab = settled(2);
    lab.kill(VM1);
    lab.run_ms(TIMEOUT_MS / 4);
    lab.start(VM1);
    lab.run_ms(10_000);
    assert_eq!(lab.claims, 0);
    assert_eq!(lab.statuses(), [Status::Member; 2]);
}

#[test]
fn members_that_never_had_a_link_do_not_both_get_access() {
    let mut lab = Lab::new(2, 7);
    lab.isolate(VM0, true);
    lab.run_ms(JOIN_MS);
    let active = lab
        .statuses()
        .iter()
        .filter(|status| **status == Status::Member)
        .count();
    assert!(active <= 1, "{:?}", lab.statuses());
    lab.run_ms(10_000);
    // The other one has registered at the same moment and lost the race, or waits.
    let going_on = |status: &&Status| **status == Status::Member;
    let statuses = lab.statuses();
    assert_eq!(statuses.iter().filter(going_on).count(), 1, "{statuses:?}");
}

#[test]
fn a_member_without_storage_loses_and_its_peers_continue() {
    let mut lab = settled(3);
    lab.storage(VM0, false);
    lab.run_ms(STORAGE_MS + 10 * INTERVAL_MS);
    assert_eq!(lab.node(VM0).status(), Status::Lost);
    let hook = Hook::Lost {
        cause: LostCause::Storage,
        epoch: 0,
    };
    assert_eq!(last_hook(&lab, 0), Some(hook));
    lab.run_ms(5_000);
    assert_eq!(lab.server.members[&0].fenced, Some(1));
    assert_eq!(lab.node(VM1).status(), Status::Member);
    lab.storage(VM0, true);
    lab.run_ms(2_000);
    assert_eq!(lab.node(VM0).status(), Status::Fenced);
    assert_eq!(last_hook(&lab, 0), Some(Hook::Fenced { epoch: 1 }));
}

#[test]
fn after_a_race_without_a_winner_all_rejoin_when_the_network_returns() {
    let mut lab = settled(4);
    lab.quorum = false;
    for a in [0, 1] {
        for b in [2, 3] {
            lab.cut(a, b, true);
            lab.cut(b, a, true);
        }
    }
    lab.run_ms(3_000);
    assert_eq!(lab.statuses(), [Status::Lost; 4]);
    assert!(lab.server.unfenced().len() == 4);
    for a in [0, 1] {
        for b in [2, 3] {
            lab.cut(a, b, false);
            lab.cut(b, a, false);
        }
    }
    lab.run_ms(70_000);
    assert_eq!(lab.statuses(), [Status::Member; 4]);
    for guest in &lab.guests {
        let lost = guest
            .hooks
            .iter()
            .filter(|(_, hook)| matches!(hook, Hook::Lost { .. }));
        assert_eq!(lost.count(), 1);
        let (_, last) = guest.hooks.last().unwrap();
        assert!(
            matches!(last, Hook::Won { fenced, .. } if fenced.is_empty()),
            "{last:?}"
        );
    }
}

/// Its services are stopped, so it needs a hook when it rejoins or is fenced.
#[test]
fn a_member_that_has_lost_remembers_that_during_its_next_race() {
    let mut lab = settled(2);
    lab.quorum = false;
    lab.isolate(VM1, true);
    for status in [Status::Lost, Status::Racing] {
        while lab.node(VM0).status() != status {
            assert!(lab.now < 60_000, "never {status:?}");
            lab.run_ms(1);
        }
    }
    let epoch = lab.server.epoch;
    let mut fenced = lab.node(VM0).clone();
    fenced.become_fenced(epoch);
    assert_eq!(
        fenced.poll_output(),
        Some(Output::Hook(Hook::Fenced { epoch }))
    );

    let mut refused = lab.node(VM0).clone();
    let answer = Answer::refused(refused.claim().unwrap().id, epoch, "");
    lab.server.answers.insert(refused.slot(), answer);
    refused.apply_answer(&lab.server);
    assert_eq!(refused.status(), Status::Lost);
}
