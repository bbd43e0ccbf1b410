//! When a member that has no key registers.

use super::lab::{JOIN_MS, Lab, STORAGE_MS, TIMEOUT_MS};
use super::{VM0, VM1, VM2, settled};
use crate::mailbox::Status;
use crate::node::Hook;
use crate::slots::SlotSet;

/// The last member was isolated and fenced, and has rebooted while it is still isolated.
fn booted_into_a_partition(nodes: usize) -> Lab {
    let mut lab = settled(nodes);
    let last = nodes - 1;
    lab.isolate(last, true);
    lab.run_ms(5_000);
    assert_eq!(lab.node(last).status(), Status::Fenced);
    lab.kill(last);
    lab.boot(last);
    lab.run_ms(1_000);
    assert_eq!(lab.server.members[&(last as u16)].fenced, None, "let in");
    lab
}

fn is_registered(lab: &Lab, node: u16) -> bool {
    lab.server.members[&node].registered
}

#[test]
fn a_member_that_reboots_during_a_split_waits_until_it_ends() {
    for nodes in 2..5 {
        let mut lab = booted_into_a_partition(nodes);
        let last = nodes - 1;
        let (claims, epoch) = (lab.claims, lab.server.epoch);
        lab.run_ms(30 * JOIN_MS);
        assert_eq!((lab.claims, lab.server.epoch), (claims, epoch));
        assert!(!is_registered(&lab, last as u16));
        assert_eq!(lab.node(last).status(), Status::Starting);
        assert_eq!(lab.node(last).waits_for().bits(), (1 << last) - 1);
        for node in 0..last {
            assert_eq!(lab.node(node).status(), Status::Member);
        }
        lab.isolate(last, false);
        lab.run_ms(3_000);
        assert_eq!(lab.statuses(), vec![Status::Member; nodes]);
        assert_eq!(lab.node(last).waits_for(), SlotSet::EMPTY);
        assert_eq!(lab.claims, claims);
    }
}

#[test]
fn a_member_with_only_some_links_waits_and_displaces_nobody() {
    let mut lab = settled(3);
    lab.stop(VM0);
    lab.cut(VM2, VM0, true);
    lab.run_ms(2_000);
    lab.start(VM0);
    lab.run_ms(10 * JOIN_MS);
    assert_eq!(lab.claims, 0);
    // Member 1 has links with both; the group with 0 in it has the lower slots.
    assert_eq!(lab.node(VM0).waits_for(), SlotSet::one(2));
    assert_eq!(lab.node(VM1).group().bits(), 0b110);
    assert_eq!(lab.node(VM1).status(), Status::Member);
    assert_eq!(lab.node(VM2).status(), Status::Member);
    // It had no key, so its death needs no race.
    lab.kill(VM0);
    lab.run_ms(10 * JOIN_MS);
    assert_eq!(lab.claims, 0);
    assert_eq!(lab.server.members[&0].fenced, None);
}

#[test]
fn the_wait_for_a_dead_member_with_a_key_ends_after_the_join_timeout() {
    let mut lab = booted_into_a_partition(2);
    lab.kill(VM0);
    lab.run_ms(JOIN_MS - 500);
    assert!(!is_registered(&lab, 1));
    // It registers, and has the other one fenced by a race.
    lab.run_ms(500 + TIMEOUT_MS + 3_000);
    assert_eq!(lab.node(VM1).status(), Status::Member);
    assert!(lab.server.members[&0].fenced.is_some());
}

#[test]
fn the_join_timeout_does_not_run_while_the_mailbox_cannot_be_read() {
    let mut lab = booted_into_a_partition(2);
    for node in [0, 1] {
        lab.storage(node, false);
    }
    lab.run_ms(2 * JOIN_MS + STORAGE_MS);
    lab.storage(VM1, true);
    lab.run_ms(JOIN_MS - 500);
    assert!(!is_registered(&lab, 1));
    assert_eq!(lab.node(VM1).waits_for(), SlotSet::one(0));
    lab.storage(VM0, true);
    lab.run_ms(20 * JOIN_MS);
    assert_eq!(lab.statuses(), [Status::Member, Status::Starting]);
    assert_eq!(lab.server.members[&0].fenced, None);

    let mut lab = booted_into_a_partition(2);
    lab.pause(VM0, JOIN_MS + 1_000);
    lab.pause(VM1, JOIN_MS + 500);
    lab.run_ms(JOIN_MS + 900);
    assert!(!is_registered(&lab, 1));
    lab.run_ms(20 * JOIN_MS);
    assert_eq!(lab.statuses(), [Status::Member, Status::Starting]);
}

#[test]
fn after_a_crash_of_all_members_one_with_a_key_waits_for_nobody() {
    for own_key in [true, false] {
        let mut lab = Lab::new(3, 9);
        for member in lab.server.members.values_mut() {
            member.registered = true;
        }
        lab.server.members.get_mut(&2).unwrap().registered = own_key;
        lab.kill(VM0);
        lab.kill(VM1);
        lab.run_ms(500);
        assert_eq!(is_registered(&lab, 2), own_key);
        lab.run_ms(2 * JOIN_MS + 3_000);
        assert_eq!(lab.node(VM2).status(), Status::Member, "{own_key}");
        assert_eq!(lab.server.unfenced(), SlotSet::one(2));
    }
}

#[test]
fn nobody_waits_at_a_cold_start_if_all_or_none_have_keys() {
    for keys in [true, false] {
        for seed in 0..20 {
            let mut lab = Lab::new(4, seed);
            for member in lab.server.members.values_mut() {
                member.registered = keys;
            }
            lab.run_ms(3_000);
            assert_eq!(lab.statuses(), [Status::Member; 4]);
            assert_eq!(lab.claims, 0);
        }
    }
}

#[test]
fn a_fence_between_two_reads_is_reported_and_a_new_key_is_registered() {
    let mut lab = settled(3);
    lab.server.epoch += 2;
    lab.server.members.get_mut(&1).unwrap().registered = false;
    lab.run_ms(3_000);
    let hooks = lab.guests[1].hooks.iter();
    let hooks: Vec<Hook> = hooks.map(|(_, hook)| *hook).collect();
    assert_eq!(hooks, [Hook::Fenced { epoch: 2 }]);
    assert!(is_registered(&lab, 1));
    assert_eq!(lab.statuses(), [Status::Member; 3]);
    // A key that disappears in another way is not registered again, because other software has fenced the member by removing it.
    lab.server.epoch += 1;
    lab.server.members.get_mut(&1).unwrap().registered = false;
    lab.run_ms(3_000);
    assert!(!is_registered(&lab, 1));
    assert_eq!(lab.guests[1].hooks.len(), 1);
}
