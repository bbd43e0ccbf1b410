//! Task sets: attributes, limits, task management; start and stop.

use std::pin::pin;

use futures_lite::future::zip;
use scsi::cdb::StartStopUnit;
use scsi::sam::{TaskManagementFunction as Function, TaskManagementResponse as Answer};

use super::*;

#[test]
fn ordered_tasks_wait_for_older_and_hold_younger() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let cdb = write(0, 1).encode();
        world.device.writes.close();
        let (one, two, three) = ([1; 512], [2; 512], [3; 512]);
        let mut old = pin!(a.raw(0, &cdb, &one));
        assert!(stuck(old.as_mut()).await);
        let mut ordered = pin!(a.raw_with(0, &cdb, &two, TaskAttribute::Ordered));
        assert!(stuck(ordered.as_mut()).await);
        let mut young = pin!(a.raw(0, &cdb, &three));
        assert!(stuck(young.as_mut()).await);
        assert_eq!(world.device.writes.waiting(), 1);
        let read_cdb = read(0, 1).encode();
        let head = a.raw_with(0, &read_cdb, &[], TaskAttribute::HeadOfQueue);
        assert!(matches!(head.await, Outcome::Response(_)));
        world.device.writes.open();
        let (young, (ordered, old)) = zip(young, zip(ordered, old)).await;
        for outcome in [old, ordered, young] {
            assert!(matches!(outcome, Outcome::Response(_)));
        }
        assert_eq!(a.good(read(0, 1), &[]).await, three);
    });
}

#[test]
fn aca_is_refused_and_a_full_task_set_says_so() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let cdb = write(0, 1).encode();
        let refused = a.submit(0, &cdb, 512, TaskAttribute::Aca).err().unwrap();
        assert_eq!(sense(&refused).unwrap().additional.code, 0x49);
        let mut tasks = Vec::new();
        for _ in 0..crate::task_set::TASKS_MAX {
            tasks.push(a.submit(0, &cdb, 512, TaskAttribute::Simple).unwrap());
        }
        let full = a.submit(0, &cdb, 512, TaskAttribute::Simple).err().unwrap();
        assert_eq!(full.status, Status::TaskSetFull);
        tasks.pop();
        assert!(a.submit(0, &cdb, 512, TaskAttribute::Simple).is_ok());
    });
}

#[test]
fn abort_task_ends_one_task_without_a_response() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let cdb = write(0, 1).encode();
        world.device.writes.close();
        let tag = a.next_tag();
        let mut victim = pin!(a.raw(0, &cdb, &[1; 512]));
        assert!(stuck(victim.as_mut()).await);
        let mut other = pin!(a.raw(0, &cdb, &[2; 512]));
        assert!(stuck(other.as_mut()).await);
        let mut abort = pin!(
            a.session
                .task_management(Function::AbortTask, lun_field(0), tag)
        );
        assert!(stuck(abort.as_mut()).await, "its write is in flight");
        world.device.writes.open();
        let (abort, (victim, other)) = zip(abort, zip(victim, other)).await;
        assert_eq!(
            (abort, victim),
            (Answer::FunctionComplete, Outcome::Aborted)
        );
        assert!(matches!(other, Outcome::Response(_)));
        let again = a
            .session
            .task_management(Function::AbortTask, lun_field(0), tag);
        assert_eq!(again.await, Answer::TaskDoesNotExist);
    });
}

#[test]
fn abort_task_set_affects_only_one_nexus_and_one_logical_unit() {
    run(async {
        let world = World::new().await;
        let lun = world.add_volume("v1", BlockSize::B512).await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        a.send_to(lun, Cdb::TestUnitReady, &[]).await;
        let cdb = write(0, 1).encode();
        let submit = |who: &Initiator, lun| who.submit(lun, &cdb, 512, TaskAttribute::Simple);
        let mine = submit(&a, 0).unwrap();
        let elsewhere = submit(&a, lun).unwrap();
        let other = submit(&b, 0).unwrap();
        let function = a
            .session
            .task_management(Function::ClearTaskSet, lun_field(0), 0);
        let mut function = pin!(function);
        assert!(
            stuck(function.as_mut()).await,
            "the task has not been given up yet"
        );
        assert!(mine.is_aborted() && !elsewhere.is_aborted() && !other.is_aborted());
        drop(mine);
        assert_eq!(function.await, Answer::FunctionComplete);
        let data = BytesMut::from(&[1; 512][..]);
        assert!(matches!(
            other.execute(data, NOW.get()).await,
            Outcome::Response(_)
        ));
    });
}

#[test]
fn task_management_answers_for_unknown_tasks_and_luns() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let to = |function, lun| a.session.task_management(function, lun_field(lun), 0);
        assert_eq!(
            to(Function::LogicalUnitReset, 7).await,
            Answer::LunDoesNotExist
        );
        assert_eq!(
            to(Function::ClearAca, 0).await,
            Answer::FunctionNotSupported
        );
    });
}

fn start_stop(start: bool, no_flush: bool) -> Cdb {
    Cdb::StartStopUnit(StartStopUnit {
        immediate: false,
        power_condition_modifier: 0,
        power_condition: 0,
        no_flush,
        load_eject: false,
        start,
    })
}

/// A guest's disk driver sends this at shutdown.
#[test]
fn stop_unit_flushes_and_leaves_the_disk_ready_for_other_guests() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world
            .grant("v0", "iqn.2026-11.test:reader", Access::Ro)
            .await;
        let reader = world.initiator("reader").await;
        b.good(write(0, 1), &[1; 512]).await;
        for who in [&a, &reader] {
            let before = world.device.flush_count();
            who.good(start_stop(false, true), &[]).await;
            assert_eq!(world.device.flush_count(), before, "NO_FLUSH");
            who.good(start_stop(false, false), &[]).await;
            assert!(world.device.flush_count() > before);
            for other in [&a, &b, &reader] {
                other.good(Cdb::TestUnitReady, &[]).await;
                other.good(read(0, 1), &[]).await;
            }
            b.good(write(0, 1), &[2; 512]).await;
        }
        a.session.detach(DetachReason::Logout).await;
        b.good(start_stop(true, false), &[]).await;
        b.good(write(0, 1), &[3; 512]).await;
        world.device.flushes.close();
        let stop = start_stop(false, false).encode();
        let mut stop = pin!(b.raw(0, &stop, &[]));
        assert!(stuck(stop.as_mut()).await, "answered when it is durable");
        world.device.flushes.open();
        assert_eq!(stop.await, Outcome::Response(Response::good()));
    });
}

#[test]
fn a_detached_nexus_can_run_no_command() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let task = a
            .submit(0, &write(0, 1).encode(), 512, TaskAttribute::Simple)
            .unwrap();
        a.session.detach(DetachReason::Logout).await;
        let data = BytesMut::from(&[1; 512][..]);
        assert_eq!(task.execute(data, NOW.get()).await, Outcome::Aborted);
        let response = a.send(Cdb::TestUnitReady, &[]).await;
        assert_eq!(response.status, Status::CheckCondition);
        assert!(world.target.sessions().is_empty());
    });
}

#[test]
fn a_reset_requires_write_access() {
    use scsi::sam::{TaskManagementFunction as Function, TaskManagementResponse as Answer};
    run(async {
        let world = World::new().await;
        let other = world.add_volume("v1", BlockSize::B512).await;
        let writer = world.initiator("writer").await;
        writer.send_to(other, Cdb::TestUnitReady, &[]).await;
        for (name, first, second) in [
            ("reader", Access::Ro, Access::None),
            ("neighbour", Access::None, Access::Rw),
        ] {
            let name = format!("iqn.2026-11.test:{name}");
            world.grant("v0", &name, first).await;
            world.grant("v1", &name, second).await;
        }
        let reader = world.initiator("reader").await;
        let neighbour = world.fresh("neighbour");
        let reset = async |by: &Initiator, function| {
            let lun = lun_field(0);
            by.session.task_management(function, lun, 0).await
        };
        for function in [
            Function::LogicalUnitReset,
            Function::TargetWarmReset,
            Function::TargetColdReset,
        ] {
            let answer = reset(&reader, function).await;
            assert_eq!(answer, Answer::FunctionAuthorizationFailed, "{function:?}");
        }
        let answer = reset(&neighbour, Function::TargetColdReset).await;
        assert_eq!(answer, Answer::FunctionAuthorizationFailed);
        let answer = reset(&neighbour, Function::TargetWarmReset).await;
        assert_eq!(answer, Answer::FunctionComplete);
        assert!(!writer.session.stop_requested());
        assert_eq!(writer.settle().await, [], "not its logical unit");
        let told = writer.send_to(other, Cdb::TestUnitReady, &[]).await;
        assert!(sense(&told).is_some(), "that was reset");
    });
}
