//! Fixed scenarios in which a client transfers an image to a volume. [`super::copies`] has random sequences of operations with
//! crashes.

use super::*;
use volume_manager::pool::{TRANSFER_PATIENCE, TransferData};
use volume_manager::pool::{snapshots, transfers};

impl Case {
    async fn increment(&self) -> Result<Uuid, PoolError> {
        transfers::increment(
            &self.pool,
            "v",
            self.v.record().snapshots[0].uuid,
            "next",
            0,
        )
        .await
    }

    async fn until_restored(&self) {
        until(&self.world, 60, "the transfer is undone", || {
            !self.v.is_restoring()
        })
        .await;
        assert!(live(&self.v).await.unwrap().iter().all(|it| *it == 1));
    }
}

#[test]
fn a_silent_client_loses_its_transfer() {
    case(&[48], 2, &["d0"], async |case| {
        case.take("s").await;
        let (new, created) = transfers::create(&case.pool, request("new", 1, 1, &[]))
            .await
            .unwrap();
        let id = case.increment().await.unwrap();
        for _ in 0..3 {
            case.world.clock().sleep(TRANSFER_PATIENCE / 2).await;
            transfer_part(
                &case.pool,
                "v",
                id,
                0,
                TransferData::Data(numbered(2, CHUNK)),
            )
            .await
            .unwrap();
            transfer_part(&case.pool, "new", created, 0, TransferData::Zeroes(0))
                .await
                .unwrap();
        }
        assert!(matches!(
            (live(&case.v).await, live(&new).await),
            (
                Err(VolumeError::RollingBack { .. }),
                Err(VolumeError::Incomplete { .. })
            )
        ));
        assert!(
            snapshots::delete(&case.pool, &names(&["v"]), "s", true)
                .await
                .is_err()
        );
        assert!(
            snapshots::roll_back(&case.pool, &names(&["v"]), "s", Some(&super::new("undo")))
                .await
                .is_err()
        );
        case.until_restored().await;
        until(&case.world, 5, "the new volume is gone", || {
            case.pool.volume("new").is_err()
        })
        .await;
        assert!(matches!(
            transfers::finish(&case.pool, "v", id, None).await,
            Err(PoolError::Snapshot(SnapshotError::NoTransfer { .. }))
        ));
    });
}

#[test]
fn a_transfer_with_a_failed_write_cannot_be_finished_and_can_be_repeated() {
    case(&[48], 2, &["d0"], async |case| {
        case.take("s").await;
        let id = case.increment().await.unwrap();
        transfer_part(&case.pool, "v", id, 0, TransferData::Zeroes(MIB))
            .await
            .unwrap();
        transfer_part(&case.pool, "v", id, 2 * MIB, TransferData::Zeroes(MIB))
            .await
            .unwrap_err();
        transfers::finish(&case.pool, "v", id, None)
            .await
            .unwrap_err();
        case.until_restored().await;
        case.increment().await.unwrap();
    });
}

#[test]
fn an_increment_needs_the_data_of_its_base() {
    case(&[48], 2, &["d0"], async |case| {
        case.take("s").await;
        case.pool.volume_grow("v", 3 * MIB).await.unwrap();
        assert!(matches!(
            transfers::increment(&case.pool, "v", Uuid::nil(), "next", 0).await,
            Err(PoolError::Snapshot(SnapshotError::NoBase { .. }))
        ));
        for (at, before) in [(MIB + BLOCK, 1), (3 * MIB - BLOCK, 0)] {
            case.v.write(at, numbered(2, BLOCK)).await.unwrap();
            assert!(matches!(
                case.increment().await,
                Err(PoolError::Snapshot(SnapshotError::BaseChanged { .. }))
            ));
            case.v.write(at, numbered(before, BLOCK)).await.unwrap();
        }
        case.increment().await.unwrap();
    });
}
