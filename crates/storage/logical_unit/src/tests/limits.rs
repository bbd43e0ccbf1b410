//! Commands that wait for a rate limit. The time stands still, so they wait until the limit is removed.

use std::num::NonZeroU64;

use scsi::cdb::{PersistentReserveOutAction as Action, ReserveSize};
use scsi::sam::TaskManagementFunction;
use volume_manager::pool::VolumeSettings;

use super::copying::{copy, list};
use super::exclusion::{compare_and_write, swap};
use super::reserving::{pr, register};
use super::*;
use crate::limiter::Cost;

const A: &str = "iqn.2026-11.test:a";

/// Sets the limit of a volume, and uses up its credit. 0 removes the limit.
async fn limit(world: &World, volume: &str, iops: u64) {
    let settings = VolumeSettings {
        iops: Some(NonZeroU64::new(iops)),
        ..VolumeSettings::default()
    };
    world.pool.volume_set(volume, settings).await.unwrap();
    let lun = world.pool.volume(volume).unwrap().lun();
    world.target.limits_changed(lun);
    let unit = world.target.logical_unit(lun).unwrap();
    unit.limiter.take(Cost::Transfer(0), NOW.get()).unwrap();
}

fn submit_write(by: &Initiator, blocks: u32) -> Task<TestDevice> {
    let (cdb, bytes) = (write(0, blocks).encode(), u64::from(blocks) * 512);
    by.submit(0, &cdb, bytes, TaskAttribute::Simple).unwrap()
}

fn status(outcome: Outcome) -> Status {
    match outcome {
        Outcome::Response(response) => response.status,
        Outcome::Aborted => panic!("the command was aborted"),
    }
}

/// A transport holds a task back while an older session of its initiator ends.
#[test]
fn a_write_fails_if_it_was_preempted_before_it_reached_the_limit() {
    for is_preempted in [false, true] {
        run(async {
            let world = World::new().await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            register(&a, KEY_A).await;
            register(&b, KEY_B).await;
            pr(&b, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_B, NO_KEY).await;
            limit(&world, "v0", 1).await;
            let task = submit_write(&a, 1);
            if is_preempted {
                pr(&b, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_B, KEY_A).await;
                a.settle().await;
                register(&a, KEY_A).await;
            }
            let mut writing = pin!(task.execute(BytesMut::from(&[7; 512][..]), NOW.get()));
            assert!(stuck(writing.as_mut()).await);
            limit(&world, "v0", 0).await;
            let expected = match is_preempted {
                true => (Status::ReservationConflict, vec![0; 512]),
                false => (Status::Good, vec![7; 512]),
            };
            let status = status(writing.await);
            assert_eq!((status, b.good(read(0, 1), &[]).await), expected);
        });
    }
}

#[test]
fn a_copy_fails_if_its_destination_fenced_it_while_it_waited() {
    for (limited, is_started, is_fenced) in [
        ("v0", true, true),
        ("v1", true, true),
        ("v1", false, true),
        ("v1", true, false),
    ] {
        run(async {
            let world = World::new().await;
            let lun = world.add_volume("v1", BlockSize::B512).await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            for initiator in [&a, &b] {
                initiator.send_to(lun, Cdb::TestUnitReady, &[]).await;
            }
            a.good(write(0, 1), &[7; 512]).await;
            limit(&world, limited, 1).await;
            let list = list(&world, &[0, lun], &[(0, 0, 1, 0, 1)]);
            let (cdb, data) = (copy(&list).encode(), BytesMut::from(&list[..]));
            let task = a.submit(0, &cdb, data.len() as u64, TaskAttribute::Simple);
            let mut copying = pin!(task.unwrap().execute(data, NOW.get()));
            if is_started {
                assert!(stuck(copying.as_mut()).await);
            }
            if is_fenced {
                world.grant("v1", A, Access::Ro).await;
                world.grant("v1", A, Access::Rw).await;
            }
            limit(&world, limited, 0).await;
            let is_good = status(copying.await) == Status::Good;
            let copied = b.send_to(lun, read(0, 1), &[]).await.data_in;
            let expected = if is_fenced { [0; 512] } else { [7; 512] };
            assert_eq!((is_good, &copied[..]), (!is_fenced, &expected[..]));
        });
    }
}

#[test]
fn a_session_keeps_its_share_of_waiting_writes_beside_a_large_backlog() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        limit(&world, "v0", 1).await;
        let data = BytesMut::zeroed(1 << 20);
        let backlog = |by: &Initiator| -> Vec<_> {
            let tasks = std::iter::repeat_with(|| submit_write(by, 2048));
            let set_aside = tasks.map_while(|mut task| task.set_aside(&data).then_some(task));
            set_aside.collect()
        };
        let (of_a, of_b) = (backlog(&a), backlog(&b));
        assert_eq!((of_a.len(), of_b.len()), (512, 32));
        drop((of_a, of_b));
        assert_eq!(backlog(&b).len(), 512, "tasks that end return their share");
    });
}

/// The write of a second session waits for the first one's, which waits for the limit. A third session wants to fence.
#[test]
fn a_fence_passes_a_write_that_waits_for_an_older_session_and_so_does_an_abort() {
    run(async {
        let world = World::new().await;
        let (second, third) = (world.initiator("b").await, world.initiator("c").await);
        limit(&world, "v0", 1).await;
        let task = submit_write(&second, 1);
        task.begin(NOW.get());
        let mut waiting = pin!(task.wait_behind(&[], std::future::pending()));
        assert!(stuck(waiting.as_mut()).await);
        for (cdb, passes) in [
            (Cdb::TestUnitReady, true),
            (Cdb::Reserve(ReserveSize::Six), true),
            (Cdb::Release(ReserveSize::Six), false),
            (read(0, 1), false),
        ] {
            let later = third
                .submit(0, &cdb.encode(), 0, TaskAttribute::Simple)
                .unwrap();
            let finished = pin!(second.session.finished_running(&later));
            assert_eq!(!stuck(finished).await, passes, "{cdb:?}");
        }
        let function = TaskManagementFunction::AbortTaskSet;
        assert!(
            stuck(pin!(second.session.task_management(
                function,
                lun_field(0),
                0
            )))
            .await
        );
        assert!(!stuck(waiting).await);
    });
}

#[test]
fn a_heartbeat_does_not_wait_behind_a_backlog() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        limit(&world, "v0", 1).await;
        let mut backlog = pin!(a.good(write(0, 1), &[7; 512]));
        assert!(stuck(backlog.as_mut()).await);
        let data = swap(1);
        assert!(!stuck(pin!(a.good(compare_and_write(100), &data))).await);
        let mut second = pin!(a.good(compare_and_write(101), &data));
        assert!(stuck(second.as_mut()).await, "heartbeats are limited too");
        limit(&world, "v0", 0).await;
        second.await;
        backlog.await;
    });
}
