//! Commands on a volume with snapshots. No fence waits for a snapshot.

use std::pin::pin;

use futures_lite::future::{or, zip};
use scsi::cdb::{
    CompareAndWrite, PersistentReserveOutAction as Action, Sanitize, SanitizeAction, TransferSize,
    WriteAtomic16, WriteSame,
};
use volume_manager::PoolError;
use volume_manager::pool::{NewSnapshot, SnapshotError, snapshots};

use super::reserving::{pr, register};
use super::*;

const COMPARE_AND_WRITE: Cdb = Cdb::CompareAndWrite(CompareAndWrite {
    lba: 0,
    length_blocks: 1,
    dpo: false,
    fua: false,
});
const ERASE: Cdb = Cdb::Sanitize(Sanitize {
    action: SanitizeAction::BlockErase,
    immediate: true,
    allow_unrestricted_exit: true,
    parameter_list_length: 0,
});

impl World {
    /// Runs the keeper only as long as `work`. Without it no old data is saved, and first writes wait.
    pub(super) async fn with_keeper<T>(&self, work: impl Future<Output = T>) -> T {
        let keeping = async {
            upkeep::keep(&self.pool).await;
            unreachable!("the keeper has ended")
        };
        or(work, keeping).await
    }

    pub(super) async fn take_snapshot(&self) -> Result<(), PoolError> {
        let new = NewSnapshot {
            name: "s".into(),
            ..NewSnapshot::default()
        };
        self.with_keeper(snapshots::create(&self.pool, &["v0".into()], &new))
            .await
    }
}

/// Two registrants, of which `a` holds the reservation. The first block has ones, and a snapshot needs it.
async fn cluster(world: &World) -> (Initiator, Initiator) {
    let (a, b) = (world.initiator("a").await, world.initiator("b").await);
    a.good(COMPARE_AND_WRITE, &[[0; 512], [1; 512]].concat())
        .await;
    register(&a, KEY_A).await;
    register(&b, KEY_B).await;
    pr(&a, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;
    world.take_snapshot().await.unwrap();
    (a, b)
}

#[test]
fn a_fence_ends_a_write_that_waits_for_a_snapshot() {
    let atomic = Cdb::WriteAtomic16(WriteAtomic16 {
        lba: 0,
        boundary_blocks: 0,
        length_blocks: 1,
        dpo: false,
        fua: false,
    });
    let changes = [
        (write(0, 1), vec![2; 512]),
        (atomic, vec![2; 512]),
        (COMPARE_AND_WRITE, [[1; 512], [2; 512]].concat()),
        (
            Cdb::WriteSame(WriteSame {
                size: TransferSize::Sixteen,
                lba: 0,
                length_blocks: 8,
                unmap: true,
                anchor: false,
                no_data_out_buffer: false,
            }),
            vec![0; 512],
        ),
    ];
    for (cdb, data) in changes {
        run(async {
            let world = World::new().await;
            let (a, b) = cluster(&world).await;
            let mut waiting = pin!(b.send(cdb, &data));
            assert!(stuck(waiting.as_mut()).await, "{cdb:?}");
            let (response, ()) = zip(
                waiting,
                pr(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B),
            )
            .await;
            assert_eq!(response.status, Status::ReservationConflict, "{cdb:?}");
            assert_eq!(a.good(read(0, 1), &[]).await, [1; 512], "{cdb:?}");
        });
    }
}

#[test]
fn a_fence_ends_a_write_that_waits_behind_the_waiting_write_of_the_winner() {
    let (plain, exclusive) = (
        (write(0, 1), vec![2; 512]),
        (COMPARE_AND_WRITE, [[1; 512], [2; 512]].concat()),
    );
    for (winner, loser) in [(&exclusive, &plain), (&plain, &exclusive)] {
        run(async {
            let world = World::new().await;
            let (a, b) = cluster(&world).await;
            let mut first = pin!(a.send(winner.0, &winner.1));
            assert!(stuck(first.as_mut()).await);
            let mut second = pin!(b.send(loser.0, &loser.1));
            assert!(stuck(second.as_mut()).await);
            let (response, ()) = zip(
                second,
                pr(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B),
            )
            .await;
            assert_eq!(response.status, Status::ReservationConflict);
            assert!(stuck(first.as_mut()).await);
            assert_eq!(world.with_keeper(first).await.status, Status::Good);
        });
    }
}

/// The first such command waits for all writes in flight.
#[test]
fn a_fence_passes_the_first_compare_and_write_that_waits_behind_a_waiting_write() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        register(&a, KEY_A).await;
        register(&b, KEY_B).await;
        world.take_snapshot().await.unwrap();
        let mut waiting = pin!(a.send(write(8, 1), &[2; 512]));
        assert!(stuck(waiting.as_mut()).await);
        let mut behind = pin!(a.send(COMPARE_AND_WRITE, &[0; 1024]));
        assert!(stuck(behind.as_mut()).await);
        let mut fence = pin!(pr(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B));
        assert!(!stuck(fence.as_mut()).await);
        let (first, second) = world.with_keeper(zip(waiting, behind)).await;
        assert_eq!([first.status, second.status], [Status::Good; 2]);
    });
}

#[test]
fn sanitize_and_snapshots_exclude_each_other() {
    run(async {
        let world = World::new().await;
        let (a, _) = cluster(&world).await;
        assert_eq!(
            a.fails(ERASE, &[]).await,
            AdditionalSense::COMMAND_SEQUENCE_ERROR
        );
        snapshots::delete(&world.pool, &["v0".into()], "s", false)
            .await
            .unwrap();
        a.good(ERASE, &[]).await;
        // What a crash would find of an operation that has not ended.
        let volume = world.pool.volume("v0").unwrap();
        let sanitizing = volume
            .private_region()
            .unwrap()
            .medium()
            .await
            .unwrap()
            .sanitizing;
        assert!(sanitizing.is_some());
        while a.send(Cdb::TestUnitReady, &[]).await.status != Status::Good {
            yield_now().await;
        }
        volume
            .private_region()
            .unwrap()
            .change_medium(|medium| medium.sanitizing = sanitizing)
            .await
            .unwrap();
        let refusal = world.take_snapshot().await;
        assert!(
            matches!(
                refusal,
                Err(PoolError::Snapshot(SnapshotError::NotNow { .. }))
            ),
            "{refusal:?}"
        );
    });
}

#[test]
fn during_a_rollback_data_is_not_ready_and_fences_work() {
    run(async {
        let world = World::new().await;
        let (a, b) = cluster(&world).await;
        world.with_keeper(a.good(write(0, 1), &[2; 512])).await;
        let undo = NewSnapshot {
            name: "undo".into(),
            ..NewSnapshot::default()
        };
        world
            .with_keeper(snapshots::roll_back(
                &world.pool,
                &["v0".into()],
                "s",
                Some(&undo),
            ))
            .await
            .unwrap();
        assert_eq!(
            a.fails(read(0, 1), &[]).await,
            AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS
        );
        assert_eq!(
            b.fails(write(0, 1), &[3; 512]).await,
            AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS
        );
        pr(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B).await;
        let volume = world.pool.volume("v0").unwrap();
        world
            .with_keeper(async {
                while volume.is_restoring() {
                    yield_now().await;
                }
            })
            .await;
        assert_eq!(a.good(read(0, 1), &[]).await, [1; 512]);
        b.conflicts(write(0, 1), &[3; 512]).await;
    });
}
