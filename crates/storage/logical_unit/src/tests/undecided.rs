//! Commits whose outcome is found out late. The affected initiators and the event log learn of them exactly once.

use std::sync::atomic::Ordering::SeqCst;

use reservation::Cause;
use reservation::effects::Fact;
use scsi::cdb::PersistentReserveOutAction as Action;

use super::domains::{cluster, order};
use super::reserving::pr_out;
use super::*;

/// How the devices fail.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Write {
    Lands,
    IsLost,
}

/// The devices answer nothing but errors from now on, or are well again.
fn fail(world: &World, write: Write, fails: bool) {
    let device = &world.device;
    match write {
        Write::Lands => device.lie_about_writes.store(fails, SeqCst),
        Write::IsLost => device.fail_writes.store(fails, SeqCst),
    }
    device.fail_reads.store(fails, SeqCst);
}

fn unregistered(world: &World, name: &str) -> Vec<Cause> {
    let causes = world.events().into_iter().filter_map(|event| match event {
        EventKind::Reservation(Fact::Unregistered {
            nexus: gone, cause, ..
        }) if gone == nexus(name) => Some(cause),
        _ => None,
    });
    causes.collect()
}

#[test]
fn a_failed_command_that_turns_out_durable_is_reported() {
    const PREEMPTED: &[AdditionalSense] = &[AdditionalSense::REGISTRATIONS_PREEMPTED];
    const CLEARED: &[AdditionalSense] = &[AdditionalSense::RESERVATIONS_PREEMPTED];
    const RELEASED: &[AdditionalSense] = &[AdditionalSense::RESERVATIONS_RELEASED];
    for (action, key, to_b, to_c, gone) in [
        (
            Action::Preempt,
            2,
            PREEMPTED,
            &[][..],
            &[Cause::Preempt][..],
        ),
        (
            Action::PreemptAndAbort,
            2,
            PREEMPTED,
            &[],
            &[Cause::Preempt],
        ),
        (Action::Clear, NO_KEY, CLEARED, CLEARED, &[Cause::Clear]),
        (Action::Release, NO_KEY, RELEASED, RELEASED, &[]),
    ] {
        for write in [Write::Lands, Write::IsLost] {
            run(async {
                let world = World::new().await;
                let [a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
                fail(&world, write, true);
                let response = pr_out(&a, action, WE_REGISTRANTS_ONLY, KEY_A, key).await;
                let failure = AdditionalSense::INTERNAL_TARGET_FAILURE;
                assert_eq!(sense(&response).unwrap().additional, failure);
                fail(&world, write, false);
                world.target.retry(0).await;
                let took_place = write == Write::Lands;
                let expected = |told| if took_place { told } else { &[][..] };
                assert_eq!(a.settle().await, []);
                assert_eq!(b.settle().await, expected(to_b), "{action:?} {write:?}");
                assert_eq!(c.settle().await, expected(to_c), "{action:?} {write:?}");
                let causes = unregistered(&world, "b");
                assert_eq!(causes, if took_place { gone } else { &[] });
                let fenced = world.events().into_iter().any(|event| {
                    matches!(event, EventKind::Fenced { nexus: loser, .. } if loser == nexus("b"))
                });
                assert_eq!(fenced, took_place && key == 2, "{action:?} {write:?}");
            });
        }
    }
}

#[test]
fn a_fence_is_reported_once_however_late_it_is_stored() {
    for write in [Write::Lands, Write::IsLost] {
        run(async {
            let world = World::new().await;
            let [a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
            fail(&world, write, true);
            let fence = world.fence(&order(&["a"], &[])).await;
            assert!(fence.unwrap_err().counts_as_fenced());
            // What is pending is reported before the volume is ready.
            assert_eq!(
                a.fails(read(0, 1), &[]).await,
                AdditionalSense::BECOMING_READY
            );
            fail(&world, write, false);
            world.target.retry(0).await;
            assert_eq!(a.settle().await, [AdditionalSense::REGISTRATIONS_PREEMPTED]);
            for other in [&b, &c] {
                assert_eq!(
                    other.settle().await,
                    [AdditionalSense::RESERVATIONS_RELEASED]
                );
            }
            assert_eq!(unregistered(&world, "a"), [Cause::Fence], "{write:?}");
        });
    }
}

/// A new registrant's slot is written first. If that write fails, it is certain that nothing has changed.
#[test]
fn a_registration_that_cannot_be_written_is_refused_and_nobody_else_notices() {
    run(async {
        let world = World::new().await;
        let [a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        let d = world.initiator("d").await;
        world.device.fail_writes.store(true, SeqCst);
        let failure = AdditionalSense::INTERNAL_TARGET_FAILURE;
        let refused = pr_out(&d, Action::Register, NO_TYPE, NO_KEY, KEY_D).await;
        assert_eq!(sense(&refused).unwrap().additional, failure);
        // A fence that cannot be stored is refused too.
        let refused = pr_out(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B).await;
        assert_eq!(sense(&refused).unwrap().additional, failure);
        for initiator in [&a, &b, &c] {
            assert_eq!(initiator.settle().await, []);
            initiator.good(read(0, 1), &[]).await;
        }
        d.conflicts(write(0, 1), &[4; 512]).await;
        world.device.fail_writes.store(false, SeqCst);
        assert_eq!(
            pr_out(&d, Action::Register, NO_TYPE, NO_KEY, KEY_D)
                .await
                .status,
            Status::Good
        );
        assert_eq!(
            pr_out(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B)
                .await
                .status,
            Status::Good
        );
        assert_eq!(b.settle().await, [AdditionalSense::REGISTRATIONS_PREEMPTED]);
    });
}
