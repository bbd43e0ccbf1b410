//! A hung device delays only the nexuses that have I/O on it.

use std::pin::pin;

use futures_lite::future::zip;
use scsi::cdb::{PersistentReserveOutAction as Action, ReserveSize};
use scsi::pr::BasicParameters;
use scsi::sam::TaskManagementFunction;

use super::reserving::{keys, pr, pr_out, pr_out_cdb, register};
use super::*;

/// The nexus logs in again, as after its connection was lost.
async fn comes_back(world: &World, who: &Initiator, name: &str) -> Initiator {
    let mut detach = pin!(who.session.detach(DetachReason::NexusLoss));
    assert!(
        !stuck(detach.as_mut()).await,
        "{name} has nothing in flight"
    );
    world.initiator(name).await
}

/// PREEMPT by a nexus that may be gone at its end.
async fn preempts(who: &Initiator, key: u64, preempted: u64) -> Outcome {
    let list = BasicParameters {
        reservation_key: key,
        service_action_reservation_key: preempted,
        ..BasicParameters::default()
    }
    .encode();
    let cdb = pr_out_cdb(Action::Preempt, WE_REGISTRANTS_ONLY, &list);
    who.raw(0, &cdb.encode(), &list).await
}

#[test]
fn a_waiting_fence_does_not_delay_the_login_of_another_nexus() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let c = world.initiator("c").await;
        register(&a, KEY_A).await;
        register(&b, KEY_B).await;
        pr(&b, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_B, NO_KEY).await;
        world.device.writes.close();
        let cdb = write(0, 1).encode();
        let mut hung = pin!(a.raw(0, &cdb, &[0xaa; 512]));
        assert!(stuck(hung.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let mut preempt = pin!(preempts(&b, KEY_B, KEY_A));
        assert!(stuck(preempt.as_mut()).await);

        let c = comes_back(&world, &c, "c").await;
        let function = TaskManagementFunction::AbortTaskSet;
        let mut abort = pin!(c.session.task_management(function, lun_field(0), 0));
        assert!(!stuck(abort.as_mut()).await);
        // b times out, and logs in again.
        let again = comes_back(&world, &b, "b").await;
        again.good(write(8, 1), &[0xbb; 512]).await;
        // The write of a may still land, so its session cannot end yet.
        let mut detach = pin!(a.session.detach(DetachReason::NexusLoss));
        assert!(stuck(detach.as_mut()).await);
        assert!(stuck(preempt.as_mut()).await);
        world.device.writes.open();
        zip(zip(hung, detach), preempt).await;
        assert_eq!(keys(&again).await.1, [KEY_B]);
    });
}

/// A new session must not find a reservation command of the old one still running.
#[test]
fn a_logout_waits_for_the_commit_of_its_own_reservation_command() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        register(&a, KEY_A).await;
        register(&b, KEY_B).await;
        world.device.flushes.close();
        let mut preempt = pin!(preempts(&b, KEY_B, KEY_A));
        assert!(stuck(preempt.as_mut()).await);
        let mut detach = pin!(b.session.detach(DetachReason::NexusLoss));
        assert!(stuck(detach.as_mut()).await);
        world.device.flushes.open();
        zip(preempt, detach).await;
        a.settle().await;
        assert_eq!(keys(&a).await.1, [KEY_B]);
    });
}

#[test]
fn a_nexus_that_goes_while_it_reserves_leaves_no_reservation() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world.device.writes.close();
        let mut hung = pin!(a.send(write(0, 1), &[0xaa; 512]));
        assert!(stuck(hung.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let cdb = Cdb::Reserve(ReserveSize::Six).encode();
        let mut reserve = pin!(b.raw(0, &cdb, &[]));
        assert!(stuck(reserve.as_mut()).await);
        let again = comes_back(&world, &b, "b").await;
        a.conflicts(write(8, 1), &[0xaa; 512]).await;
        world.device.writes.open();
        assert_eq!(zip(hung, reserve).await.1, Outcome::Aborted);
        for who in [&a, &again] {
            who.good(write(8, 1), &[0xaa; 512]).await;
        }
        let reserved =
            EventKind::Reservation(reservation::effects::Fact::Scsi2Released(nexus("b")));
        assert!(world.events().contains(&reserved));
    });
}

/// The device has both volumes, but only a write to one of them hangs.
#[test]
fn a_hung_write_does_not_delay_the_release_of_another_unit_at_logout() {
    run(async {
        let world = World::new().await;
        let other = world.add_volume("v1", BlockSize::B512).await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        for who in [&a, &b] {
            while who.send_to(other, Cdb::TestUnitReady, &[]).await.status != Status::Good {}
        }
        let reserve = Cdb::Reserve(ReserveSize::Six);
        assert_eq!(a.send_to(other, reserve, &[]).await.status, Status::Good);
        world.device.writes.close();
        let cdb = write(0, 1).encode();
        let mut hung = pin!(a.raw(0, &cdb, &[0xaa; 512]));
        assert!(stuck(hung.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let mut detach = pin!(a.session.detach(DetachReason::NexusLoss));
        assert!(stuck(detach.as_mut()).await);
        let written = b.send_to(other, write(0, 1), &[0xbb; 512]).await;
        assert_eq!(written.status, Status::Good);
        world.device.writes.open();
        zip(hung, detach).await;
    });
}

#[test]
fn a_logical_unit_with_hung_io_is_not_removed() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        register(&b, KEY_B).await;
        world.device.writes.close();
        let mut hung = pin!(a.send(write(0, 1), &[0xaa; 512]));
        assert!(stuck(hung.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let initiators = [nexus("a").initiator.name.to_string()].into();
        let in_flight = Err(RemoveError::InFlight { initiators });
        assert_eq!(world.target.remove_logical_unit(0).await, in_flight);
        b.good(write(8, 1), &[0xbb; 512]).await;
        // The same when a change of reservations waits for that write already.
        let mut reserve = pin!(pr_out(&b, Action::Reserve, EXCLUSIVE_ACCESS, KEY_B, NO_KEY));
        assert!(stuck(reserve.as_mut()).await);
        assert_eq!(world.target.remove_logical_unit(0).await, in_flight);
        world.device.writes.open();
        zip(hung, reserve).await;
        assert_eq!(world.target.remove_logical_unit(0).await, Ok(true));
    });
}

#[test]
fn a_logical_unit_with_a_hung_commit_is_not_removed() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world.device.flushes.close();
        let mut registering = pin!(pr_out(&a, Action::Register, NO_TYPE, NO_KEY, KEY_A));
        assert!(stuck(registering.as_mut()).await);
        assert_eq!(
            world.target.remove_logical_unit(0).await,
            Err(RemoveError::KeysNotWritten)
        );
        b.good(write(8, 1), &[0xbb; 512]).await;
        world.device.flushes.open();
        assert_eq!(registering.await.status, Status::Good);
        assert_eq!(world.target.remove_logical_unit(0).await, Ok(true));
    });
}
