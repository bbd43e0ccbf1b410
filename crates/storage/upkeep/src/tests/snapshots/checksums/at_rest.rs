//! An earlier version stored one checksum for each MiB, called "checksums at rest". These tests check their conversion to
//! checksums for each block.

use pool_config::{StoreKind, StoreRecord, VerifyRecord};
use volume::regions::MAX_REGIONS;

use super::*;
use volume_manager::pool::integrity;
use volume_manager::pool::testing::Purpose;

/// Runs `test` on a mirror of 3 MiB that is filled with the number 1. Its checksums are written in the earlier format, as
/// docs/on-disk-format.md describes it. No keeper runs, so nothing converts them yet.
fn earlier(test: impl AsyncFnOnce(Case)) {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, events) = open(&world, &[]).await;
        for disk in 0..2 {
            world.add(48 * MIB, 512);
            add(&pool, &world, disk).await;
        }
        let v = pool
            .volume_create(request("v", 3, 2, &["d0", "d1"]))
            .await
            .unwrap();
        overwrite(&v, 1).await;
        v.mirror().close_clean().await.unwrap();
        let schedule = |record: &mut VolumeRecord| {
            record.verify = Some(VerifyRecord::new(60));
            Ok(())
        };
        pool.change_settings(&v, schedule).await.unwrap();
        let store = StoreRecord {
            owner: v.uuid(),
            kind: StoreKind::Checksums,
            chunk_bytes: MIB as u32,
            went_back: false,
            duplicate: None,
            summed: v.record().summed_shape(),
        };
        let request = CreateVolume {
            lun: Some(v.lun()),
            size_bytes: 2 * PAGE,
            ..request("v:checksums", 0, 2, &[])
        };
        let store = pool
            .create_for(request, Purpose::Store(store))
            .await
            .unwrap();
        store.format_bits(0..MAX_REGIONS).await.unwrap();
        store
            .write_bits(0..1, |word| if word == 0 { 0b111 } else { 0 })
            .await
            .unwrap();
        let sums = crc32c::crc32c(&numbered(1, MIB))
            .to_le_bytes()
            .repeat(PAGE as usize / 4);
        store.write(PAGE, sums.into()).await.unwrap();
        store.flush().await.unwrap();
        test(Case {
            world: world.clone(),
            pool,
            events,
            v,
        })
        .await;
    });
}

impl Case {
    async fn until_converted(&self) {
        until(&self.world, 60, "the store is gone", || {
            self.pool.volume("v:checksums").is_err()
        })
        .await;
        self.until_idle().await;
    }
}

#[test]
fn they_decide_between_copies_and_are_deleted() {
    earlier(async |case| {
        case.damage(&case.v, 0, PAGE);
        case.damage(&case.v, 1, 2 * MIB);
        case.after_restart(async |case| {
            case.until_converted().await;
            assert_eq!(case.state("v"), ChecksumState::default());
            assert_eq!(integrity::counters(&case.pool).repaired_bytes, 2 * PAGE);
            assert_eq!(others(&case.v, 3).await, []);
            assert!(case.verify("v").await.mismatches.is_empty());
        })
        .await;
    });
}

#[test]
fn those_of_a_region_that_was_written_do_not_count() {
    earlier(async |case| {
        case.v.write(MIB, numbered(2, PAGE)).await.unwrap();
        case.v.flush().await.unwrap();
        case.after_restart(async |case| {
            // While an older server is in the pool, the checksums are not converted.
            case.pool
                .withhold([volume_manager::pool::Feature::BlockChecksums].into());
            case.v.write(2 * MIB, numbered(2, PAGE)).await.unwrap();
            case.pass(30).await;
            assert_eq!(
                (
                    case.v.record().checksums.clone(),
                    case.v.mirror().dirty().count_ones()
                ),
                (None, 2)
            );
            case.pool.withhold([].into());
            case.until_converted().await;
            assert_eq!(case.state("v"), ChecksumState::default());
            assert_eq!(
                others(&case.v, 3).await,
                [(MIB, Some(2)), (2 * MIB, Some(2))]
            );
        })
        .await;
    });
}

#[test]
fn a_mib_that_fails_them_in_every_copy_is_reported_and_stays_readable() {
    earlier(async |case| {
        case.damage_all(&case.v, MIB);
        case.after_restart(async |case| {
            case.until_converted().await;
            if !damage::is_rot() {
                // The old checksum covers a whole MiB, but the read errors of the disks show exactly which block is lost.
                assert_eq!(case.state("v").damaged, [page_of("v", None, MIB)]);
                return assert_eq!(others(&case.v, 3).await, [(MIB, None)]);
            }
            let names_it = |event: &PoolEvent| matches!(event, PoolEvent::JobFailed { reason, .. } if reason.contains("1 MiB at 1 MiB"));
            assert_eq!(case.count(names_it), 1, "{:?}", case.events.all());
            assert_eq!(case.state("v"), ChecksumState { lost_bytes: MIB, ..ChecksumState::default() });
            assert!(case.v.read(MIB, aligned_buffer(MIB as usize)).await.0.is_ok());
        })
        .await;
    });
}

::damage::also_unreadable! {
    they_decide_between_copies_and_are_deleted,
    a_mib_that_fails_them_in_every_copy_is_reported_and_stays_readable,
}
