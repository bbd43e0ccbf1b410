//! Snapshots on disks that write 40 MB/s and cannot deallocate, and stores whose space is not zeroed.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::*;
use volume_manager::pool::jobs;

/// Counts the bytes that are zeroed from now on.
fn count_zeroes(world: &SimWorld) -> Arc<AtomicU64> {
    let bytes = Arc::new(AtomicU64::new(0));
    let counter = bytes.clone();
    world.observe(move |landing| {
        if landing.data.is_none() {
            counter.fetch_add(landing.length_bytes, SeqCst);
        }
    });
    bytes
}

#[test]
fn a_store_costs_no_zeroing_and_no_command_takes_ten_seconds() {
    for on in [&["d0"][..], &["d0", "d1"]] {
        case_on(Disks::Hard, &[700; 2], 8, on, async |case| {
            let v = &case.v;
            case.pool.volume_grow("v", 256 * MIB).await.unwrap();
            until(&case.world, 60, "the new part is zeroed", || {
                v.record().origin.is_none()
            })
            .await;
            let zeroed = count_zeroes(&case.world);
            case.take("s").await;
            case.pool.store_sizes().step_bytes = 256 * MIB;
            let began = case.world.time();
            v.write(0, numbered(2, 8 * MIB)).await.unwrap();
            assert!(case.world.time() < began + Duration::from_secs(10));
            assert!(case.store().size_bytes() > 200 * MIB);
            case.take("t").await;
            case.delete("s").await.unwrap();
            case.world.clock().sleep(Duration::from_secs(10)).await;
            assert!(zeroed.load(SeqCst) < 4 * MIB, "{zeroed:?}");

            let began = case.world.time();
            v.write_zeroes(0, 64 * MIB, true).await.unwrap();
            assert!(case.world.time() < began + Duration::from_secs(10));
            let uuid = v.record().snapshots[0].uuid;
            let old = v.read_snapshot(uuid, 0, 8 << 20).await.unwrap();
            assert!(old == numbered(2, 8 * MIB));
        });
    }
}

#[test]
fn a_store_that_is_slow_to_grow_loses_no_snapshot() {
    both(&[48], 4, &["d0"], async |case| {
        case.take("s").await;
        let slow_commit = async {
            let _inner = case.pool.lock().await;
            case.world.clock().sleep(Duration::from_secs(60)).await;
        };
        futures_lite::future::zip(slow_commit, overwrite(&case.v, 2)).await;
        case.assert_holds("s", 1).await;
    });
}

#[test]
fn verify_compares_only_the_slots_that_are_in_use() {
    both(&[48; 2], 2, &["d0", "d1"], async |case| {
        case.take("s").await;
        case.v.write(0, numbered(2, CHUNK)).await.unwrap();
        let verify = async || {
            let verified = jobs::verify(&case.pool, "v:snapshots", false);
            verified.await.unwrap()
        };
        case.world
            .overwrite(0, case.in_store(3 * CHUNK), &numbered(9, 4 * CHUNK));
        let verified = verify().await;
        assert_eq!((verified.mismatched_bytes, verified.skipped_bytes), (0, 0));
        case.world
            .overwrite(0, case.in_store(2 * CHUNK), &numbered(9, CHUNK));
        let verified = verify().await;
        assert_eq!(
            (verified.mismatched_bytes, verified.undecided_bytes),
            (CHUNK, CHUNK)
        );
    });
}
