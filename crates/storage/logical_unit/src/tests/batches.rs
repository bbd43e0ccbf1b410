//! Reads and writes that a device answers at once, and that arrive together.

use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;

use scsi::cdb::PersistentReserveOutAction as Action;
use volume_manager::{VolumeSettings, Writes};

use super::reserving::{pr, pr_out, register};
use super::*;
use crate::Tried;

async fn world() -> World {
    let world = World::new().await;
    world.device.at_once.store(true, SeqCst);
    world
}

/// A command that has arrived; a WRITE with a block of this byte.
fn arrived(by: &Initiator, lun: u16, cdb: &Cdb, byte: u8) -> (Task<TestDevice>, BytesMut) {
    let length = if matches!(cdb, Cdb::Write(_)) { 512 } else { 0 };
    let task = by.session.submit(Request {
        tag: by.next_tag.replace(by.next_tag() + 1),
        lun: lun_field(lun),
        cdb: &cdb.encode(),
        attribute: TaskAttribute::Simple,
        data_out_bytes: length as u64,
        data_in_bytes: 512 - length as u64,
    });
    (task.unwrap(), BytesMut::from(&vec![byte; length][..]))
}

/// The status of each, where it has ended at once.
fn at_once(all: &[Tried<TestDevice>]) -> Vec<Option<Status>> {
    let status = |tried: &Tried<_>| match tried {
        Tried::Ended(_, Outcome::Response(response)) => Some(response.status),
        Tried::Ended(_, Outcome::Aborted) => Some(Status::TaskAborted),
        Tried::Waits(..) => None,
    };
    all.iter().map(status).collect()
}

const GOOD: Option<Status> = Some(Status::Good);

#[test]
fn each_task_of_a_batch_gets_its_own_data_and_answer_in_order() {
    run(async {
        let world = world().await;
        let other = world.add_volume("v1", BlockSize::B512).await;
        let a = world.initiator("a").await;
        let attention = a.send_to(other, Cdb::TestUnitReady, &[]).await;
        assert_eq!(attention.status, Status::CheckCondition);
        // More than one batch takes, and then of two logical units.
        let place = |n: u8| {
            (
                if n > 70 && n.is_multiple_of(3) {
                    other
                } else {
                    0
                },
                u64::from(n % 75),
            )
        };
        let writes = (1..=75).map(|n| arrived(&a, place(n).0, &write(place(n).1, 1), n));
        assert_eq!(at_once(&batch(writes)), [GOOD; 75]);
        let first = a.next_tag();
        let reads = (1..=75).map(|n| arrived(&a, place(n).0, &read(place(n).1, 1), 0));
        let all = batch(reads);
        assert_eq!(all.len(), 75);
        for (n, tried) in (1..).zip(all) {
            let Tried::Ended(tag, Outcome::Response(response)) = tried else {
                panic!("{n} waits");
            };
            assert_eq!(tag, first + u32::from(n) - 1);
            assert_eq!(response.data_in[..], [n; 512]);
        }
        assert_eq!(a.good(read(72, 1), &[]).await, [0; 512]);
    });
}

#[test]
fn a_fence_between_arrival_and_execution_refuses_only_the_writes() {
    run(async {
        let world = world().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let tasks = [read(0, 1), write(1, 1), read(1, 1)].map(|cdb| arrived(&b, 0, &cdb, 0xbb));
        register(&a, KEY_A).await;
        pr(&a, Action::Reserve, WRITE_EXCLUSIVE, KEY_A, NO_KEY).await;
        let conflict = Some(Status::ReservationConflict);
        assert_eq!(at_once(&batch(tasks)), [GOOD, conflict, GOOD]);
        assert_eq!(world.device.blocks(0xbb), 0);
    });
}

#[test]
fn a_fence_is_answered_when_the_last_of_a_batch_has_landed() {
    let world = run(world());
    let (a, b) = (run(world.initiator("a")), run(world.initiator("b")));
    let tasks = [0, 1, 2].map(|lba| arrived(&b, 0, &write(lba, 1), 0xbb));
    world.device.writes.close();
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| at_once(&batch(tasks)));
        while world.device.writes.waiting() == 0 && !writing.is_finished() {
            std::thread::yield_now();
        }
        world.device.writes.hold_those_waiting();
        // With an earlier registration, these writes would not have run as a batch.
        run(register(&a, KEY_A));
        let mut fence = pin!(pr_out(&a, Action::Reserve, WRITE_EXCLUSIVE, KEY_A, NO_KEY));
        let waits = run(stuck(fence.as_mut()));
        world.device.writes.open();
        assert!(waits);
        assert_eq!(run(fence).status, Status::Good);
        assert_eq!(world.device.blocks(0xbb), 3);
        assert_eq!(writing.join().unwrap(), [GOOD; 3]);
    });
}

#[test]
fn an_aborted_task_writes_nothing_and_its_neighbours_do() {
    run(async {
        let world = world().await;
        let a = world.initiator("a").await;
        let tasks = [1, 2, 3].map(|n| arrived(&a, 0, &write(n.into(), 1), 0xb0 + n));
        let function = scsi::sam::TaskManagementFunction::AbortTask;
        let mut abort = pin!(
            a.session
                .task_management(function, lun_field(0), tasks[1].0.tag())
        );
        stuck(abort.as_mut()).await;
        assert_eq!(
            at_once(&batch(tasks)),
            [GOOD, Some(Status::TaskAborted), GOOD]
        );
        assert_eq!(
            [0xb1, 0xb2, 0xb3].map(|tag| world.device.blocks(tag)),
            [1, 0, 1]
        );
    });
}

#[test]
fn a_task_that_is_no_plain_transfer_leaves_the_batch_with_its_data() {
    run(async {
        let world = world().await;
        let a = world.initiator("a").await;
        let forced = Cdb::Write(scsi::cdb::Transfer {
            fua: true,
            ..transfer(1, 1)
        });
        let commands = [
            write(0, 1),
            forced,
            read(0, 1),
            Cdb::TestUnitReady,
            read(0, 1),
        ];
        let mut all = batch(commands.iter().map(|cdb| arrived(&a, 0, cdb, 7)));
        assert_eq!(at_once(&all), [GOOD, None, GOOD, None, GOOD]);
        let flushes = world.device.flush_count();
        outcome(all.remove(1)).await;
        assert!(world.device.flush_count() > flushes);
        assert_eq!(a.good(read(1, 1), &[]).await, [7; 512]);

        let both = || [write(0, 1), read(0, 1)].map(|cdb| arrived(&a, 0, &cdb, 8));
        let ordered = a.submit(0, &read(0, 1).encode(), 0, TaskAttribute::Ordered);
        assert_eq!(at_once(&batch(both())), [None, None]);
        drop(ordered);

        let writes = Some(Writes::Durable);
        let set = world.pool.volume_set(
            "v0",
            VolumeSettings {
                writes,
                verify_every_s: None,
                bytes_per_second: None,
                iops: None,
            },
        );
        set.await.unwrap();
        assert_eq!(at_once(&batch(both())), [None, GOOD]);

        // Only while an exclusive command runs.
        let unit = world.target.logical_unit(0).unwrap();
        let exclusive = unit.ranges.exclusive(0, 1).await;
        assert_eq!(at_once(&batch(both())), [None, None]);
        drop(exclusive);
        a.good(Cdb::OrWrite16(transfer(8, 1)), &[1; 512]).await;
        assert_eq!(at_once(&batch(both())), [None, GOOD]);
    });
}
