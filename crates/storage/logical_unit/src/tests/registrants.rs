//! Initiators as registrants: a guest keeps its key when it uses another session, port or reactor.

use std::pin::pin;

use futures_lite::future::zip;
use reservation::Identity;
use reservation::machine::Ambiguous;
use scsi::cdb::PersistentReserveOutAction as Action;
use scsi::cdb::{
    PersistentReserveIn, PersistentReserveInAction, PersistentReserveOut, ReserveSize,
};
use scsi::pr::{FullStatus, MoveParameters, parse_full_status};

use super::reserving::{keys, pr, pr_out, register};
use super::*;

/// A session of an initiator with an ISID of its own.
pub(super) async fn session(world: &World, name: &str, isid: u8, target_port: u16) -> Initiator {
    let mut nexus = nexus(name);
    nexus.initiator.isid[5] = isid;
    nexus.target_port = target_port;
    let initiator = Initiator {
        session: world
            .target
            .node(None)
            .attach(nexus, "192.0.2.1:40000")
            .unwrap(),
        next_tag: Cell::new(1),
    };
    initiator.settle().await;
    initiator
}

async fn by_name(world: &World) {
    let changed = world.target.identify(0, Identity::Initiator).await;
    assert_eq!(changed, Ok(true));
}

/// A logical unit where initiators are registrants.
async fn world() -> World {
    let world = World::new().await;
    by_name(&world).await;
    world
}

/// The same, with a session of the guest and one of another initiator that have registered KEY_A and KEY_B.
async fn registered() -> (World, Initiator, Initiator) {
    let world = world().await;
    let guest = session(&world, "guest", 1, 1).await;
    let other = session(&world, "other", 1, 1).await;
    register(&guest, KEY_A).await;
    register(&other, KEY_B).await;
    (world, guest, other)
}

async fn full_status(by: &Initiator) -> Vec<FullStatus> {
    let cdb = Cdb::PersistentReserveIn(PersistentReserveIn {
        action: PersistentReserveInAction::ReadFullStatus,
        allocation_length: 1024,
    });
    parse_full_status(&by.good(cdb, &[]).await).unwrap().1
}

#[test]
fn a_guest_that_moves_keeps_its_key_and_its_reservation() {
    run(async {
        let world = world().await;
        let here = session(&world, "guest", 1, 1).await;
        let other = session(&world, "other", 1, 1).await;
        register(&here, KEY_A).await;
        pr(&here, Action::Reserve, EXCLUSIVE_ACCESS, KEY_A, NO_KEY).await;
        here.good(write(0, 1), &[1; 512]).await;

        let there = session(&world, "guest", 2, 2).await;
        there.good(write(0, 1), &[2; 512]).await;
        here.session.detach(DetachReason::NexusLoss).await;
        there.good(read(0, 1), &[]).await;
        other.conflicts(read(0, 1), &[]).await;
        let status = full_status(&there).await;
        assert_eq!(status.len(), 1);
        assert_eq!(status[0].transport_id.isid, None);
        assert_eq!(
            (status[0].all_tg_pt, status[0].holder),
            (true, Some((0, 3)))
        );
        // As a registrant it has its key, and may give back what the other session took.
        pr(&there, Action::Release, EXCLUSIVE_ACCESS, KEY_A, NO_KEY).await;
        pr(&there, Action::Register, NO_TYPE, KEY_A, KEY_B).await;
        assert_eq!(keys(&there).await.1, [KEY_B]);
        let stored = world.pool.volume("v0").unwrap();
        let stored = stored.private_region().unwrap().load().await.unwrap();
        assert_eq!(stored.identity, Identity::Initiator);
    });
}

#[test]
fn a_fence_in_the_middle_of_a_migration_stops_both_ends() {
    run(async {
        let (world, here, other) = registered().await;
        let there = session(&world, "guest", 2, 2).await;
        pr(&here, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;

        world.device.writes.close();
        let cdbs = [0, 2].map(|lba| write(lba, 1).encode());
        let (one, two) = ([0x11; 512], [0x22; 512]);
        let mut first = pin!(here.raw(0, &cdbs[0], &one));
        let mut second = pin!(there.raw(0, &cdbs[1], &two));
        assert!(stuck(first.as_mut()).await && stuck(second.as_mut()).await);
        assert_eq!(world.device.writes.waiting(), 2);
        world.device.writes.hold_those_waiting();
        let mut fence = pin!(pr_out(
            &other,
            Action::PreemptAndAbort,
            WE_REGISTRANTS_ONLY,
            KEY_B,
            KEY_A
        ));
        assert!(stuck(fence.as_mut()).await, "their writes may still land");
        // Nothing new of either is admitted meanwhile.
        here.conflicts(write(1, 1), &[0x11; 512]).await;
        there.conflicts(write(1, 1), &[0x22; 512]).await;
        world.device.writes.open();
        let (ended, answer) = zip(zip(first, second), fence).await;
        assert_eq!(answer.status, Status::Good);
        let aborted = Outcome::Response(Response::status(Status::TaskAborted));
        assert_eq!(ended, (aborted.clone(), aborted));
        let landed = world.device.landed();
        for loser in [&here, &there] {
            loser.conflicts(write(0, 1), &[0x33; 512]).await;
            let told = loser.settle().await;
            assert!(
                told.contains(&AdditionalSense::REGISTRATIONS_PREEMPTED),
                "{told:?}"
            );
        }
        assert_eq!(world.device.landed(), landed);
        let fenced = world.events();
        let fenced = fenced.iter().filter(|event| match event {
            EventKind::Fenced { nexus, aborted } => *aborted && nexus.target_port != 0,
            _ => false,
        });
        assert_eq!(fenced.count(), 2, "each session is in the event log");
    });
}

#[test]
fn a_pending_unit_attention_follows_a_guest_to_its_new_session() {
    run(async {
        let (world, here, other) = registered().await;
        pr(&other, Action::Clear, NO_TYPE, KEY_B, NO_KEY).await;
        let there = session(&world, "guest", 2, 1).await;
        here.session.detach(DetachReason::NexusLoss).await;
        let cleared = [AdditionalSense::RESERVATIONS_PREEMPTED];
        assert_eq!(there.settle().await, cleared);

        register(&there, KEY_A).await;
        register(&other, KEY_B).await;
        there.session.detach(DetachReason::NexusLoss).await;
        pr(&other, Action::Clear, NO_TYPE, KEY_B, NO_KEY).await;
        let mut back = nexus("guest");
        back.initiator.isid[5] = 3;
        let back = Initiator {
            session: world
                .target
                .node(None)
                .attach(back, "192.0.2.1:40000")
                .unwrap(),
            next_tag: Cell::new(1),
        };
        assert!(back.settle().await.contains(&cleared[0]), "while away");
    });
}

#[test]
fn a_scsi_2_reservation_ends_with_the_last_session() {
    run(async {
        let world = world().await;
        let here = session(&world, "guest", 1, 1).await;
        let there = session(&world, "guest", 2, 1).await;
        let other = session(&world, "other", 1, 1).await;
        here.good(Cdb::Reserve(ReserveSize::Six), &[]).await;
        there.good(write(0, 1), &[1; 512]).await;
        here.session.detach(DetachReason::NexusLoss).await;
        there.good(write(0, 1), &[1; 512]).await;
        other.conflicts(write(0, 1), &[1; 512]).await;
        there.session.detach(DetachReason::NexusLoss).await;
        other.good(write(0, 1), &[1; 512]).await;
    });
}

#[test]
fn a_reservation_moves_to_an_initiator_that_is_named_without_isid() {
    run(async {
        let world = world().await;
        let guest = session(&world, "guest", 1, 1).await;
        let heir = session(&world, "heir", 7, 2).await;
        register(&guest, KEY_A).await;
        register(&heir, KEY_B).await;
        pr(&guest, Action::Reserve, EXCLUSIVE_ACCESS, KEY_A, NO_KEY).await;
        let status = full_status(&guest).await;
        let of_heir = status.iter().find(|status| status.key == KEY_B).unwrap();
        let list = MoveParameters {
            reservation_key: KEY_A,
            service_action_reservation_key: KEY_C,
            unregister: true,
            aptpl: false,
            relative_target_port: 1,
            transport_id: of_heir.transport_id.clone(),
        }
        .encode();
        let cdb = Cdb::PersistentReserveOut(PersistentReserveOut {
            action: Action::RegisterAndMove,
            scope: 0,
            kind: 0,
            parameter_list_length: list.len() as u32,
        });
        guest.good(cdb, &list).await;
        heir.good(write(0, 1), &[1; 512]).await;
        guest.conflicts(read(0, 1), &[]).await;
        assert_eq!(keys(&heir).await.1, [KEY_C]);
    });
}

#[test]
fn changing_to_initiators_keeps_the_keys_unless_they_are_ambiguous() {
    run(async {
        let world = World::new().await;
        let before = session(&world, "guest", 1, 1).await;
        let now = session(&world, "guest", 2, 2).await;
        register(&before, KEY_A).await;
        register(&now, KEY_B).await;
        let refused = world.target.identify(0, Identity::Initiator).await;
        let name = "iqn.2026-11.test:guest".to_owned();
        assert_eq!(refused, Err(Ambiguous::Keys(name.clone()).into()));
        assert_eq!(keys(&now).await.1, [KEY_A, KEY_B]);
        pr(&before, Action::Register, NO_TYPE, KEY_A, KEY_B).await;
        pr(&before, Action::Reserve, EXCLUSIVE_ACCESS, KEY_B, NO_KEY).await;
        now.conflicts(read(0, 1), &[]).await;
        by_name(&world).await;
        assert_eq!(keys(&now).await.1, [KEY_B]);
        now.good(write(0, 1), &[1; 512]).await;
        before.good(write(0, 1), &[1; 512]).await;
        let again = world.target.identify(0, Identity::Initiator).await;
        assert_eq!(again, Ok(false));

        let back = world.target.identify(0, Identity::Session).await;
        assert_eq!(back, Err(Ambiguous::Sessions(name).into()));
        pr(&now, Action::Register, NO_TYPE, KEY_B, NO_KEY).await;
        let back = world.target.identify(0, Identity::Session).await;
        assert_eq!(back, Ok(true));
        register(&now, KEY_B).await;
        pr(&now, Action::Reserve, EXCLUSIVE_ACCESS, KEY_B, NO_KEY).await;
        before.conflicts(read(0, 1), &[]).await;
    });
}

/// The commands are those of `scsi_generic_pr_state_preempt` in QEMU 11.0.
#[test]
fn the_handover_of_qemu_11_succeeds_and_fences_nobody() {
    // The type that the guest reserves with, and the type that QEMU then names.
    for (reserved, named) in [
        (None, NO_TYPE),
        (Some(WE_REGISTRANTS_ONLY), WE_REGISTRANTS_ONLY),
        (Some(WRITE_EXCLUSIVE), WRITE_EXCLUSIVE),
        (Some(WE_ALL_REGISTRANTS), NO_TYPE),
    ] {
        run(async {
            let (world, source, other) = registered().await;
            match reserved {
                Some(kind) => pr(&source, Action::Reserve, kind, KEY_A, NO_KEY).await,
                None => pr(&other, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_B, NO_KEY).await,
            }
            let unit = world.target.logical_unit(0).unwrap();
            let before = unit.reservations().unwrap().persistent;
            let events = world.events().len();

            let destination = session(&world, "guest", 2, 1).await;
            register(&destination, KEY_A).await;
            pr(&destination, Action::Preempt, named, KEY_A, KEY_A).await;
            destination.good(write(0, 1), &[1; 512]).await;
            if named == 0 {
                register(&destination, KEY_A).await;
            }

            let after = unit.reservations().unwrap().persistent;
            assert_eq!(after.registrants, before.registrants, "{reserved:?}");
            assert_eq!(after.reservation, before.reservation, "{reserved:?}");
            let is_fence = |event: &EventKind| matches!(event, EventKind::Fenced { .. });
            assert!(!world.events()[events..].iter().any(is_fence));
            // Another key is still a conflict, and the guest can still be fenced.
            let refused = pr_out(&destination, Action::Register, NO_TYPE, NO_KEY, KEY_C).await;
            assert_eq!(refused.status, scsi::Status::ReservationConflict);
            pr(&other, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_B, KEY_A).await;
            assert_eq!(keys(&other).await.1, [KEY_B]);
        });
    }
}

#[test]
fn a_multipath_driver_changes_its_key_on_each_path() {
    run(async {
        let (world, first, other) = registered().await;
        let second = session(&world, "guest", 2, 2).await;
        pr(&first, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;
        pr(&first, Action::Register, NO_TYPE, KEY_A, KEY_C).await;
        let changed = keys(&other).await;
        pr(&second, Action::Register, NO_TYPE, KEY_A, KEY_C).await;
        assert_eq!(keys(&other).await, changed);
        second.good(write(0, 1), &[1; 512]).await;
        // The old key changes nothing else, and the repetition does not undo a fence.
        let refused = pr_out(&second, Action::Register, NO_TYPE, KEY_A, KEY_D).await;
        assert_eq!(refused.status, Status::ReservationConflict);
        pr(&other, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_B, KEY_C).await;
        second.settle().await;
        let refused = pr_out(&second, Action::Register, NO_TYPE, KEY_A, KEY_C).await;
        assert_eq!(refused.status, Status::ReservationConflict);
        assert_eq!(keys(&other).await.1, [KEY_B]);
    });
}
