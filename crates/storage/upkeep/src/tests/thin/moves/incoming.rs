//! How the pool grants space to incoming data: incremental images, and the recovery points that a replica receives.

use pool_config::{Arriving, Basis, ReplicaRecord};
use pool_model::Sampler;

use super::room::{leave_free, needed_mib, scattered};
use super::*;
use volume_manager::pool::{Arrival, IncomingChunk};
use volume_manager::pool::{snapshots, thin, transfers};

const BASE: Uuid = Uuid::from_u128(1);
const POINT: Uuid = Uuid::from_u128(2);

/// Creates a thin replica that is receiving the recovery point [`POINT`]. If `basis` is an earlier recovery point, the replica
/// has a snapshot for that point, with the number 5 in its first four chunks.
async fn replica(pool: &TestPool, name: &str, basis: Basis) -> Arc<Volume<SimDevice>> {
    let volume = pool.volume_create(thin(name, 64, 1, &[])).await.unwrap();
    if basis != Basis::Zeroes {
        put(&volume, 0..4, 5).await;
        take_snapshot(pool, name, "base", 0).await;
    }
    let changed = pool.change_settings(&volume, |record| {
        for snapshot in &mut record.snapshots {
            snapshot.group = Some(BASE);
        }
        record.replica = Some(ReplicaRecord {
            arriving: Some(Arriving {
                point: POINT,
                done_bytes: 0,
            }),
            ..ReplicaRecord::new("a", Some(Uuid::max()), basis)
        });
        Ok(())
    });
    changed.await.unwrap();
    volume
}

async fn receive(
    replica: &Volume<SimDevice>,
    chunks: u64,
) -> Result<(), volume_manager::VolumeError> {
    let arrival = Arrival {
        volume: replica,
        point: POINT,
    };
    for chunk in 0..chunks {
        volume::Layer::write(replica.snapshots(), chunk * CHUNK, chunk_of(7), &arrival).await?;
    }
    Ok(())
}

/// Asks the pool whether it has room for a recovery point that changes the first 11 MiB of each of `volumes`.
async fn admit(
    pool: &TestPool,
    volumes: &[&Arc<Volume<SimDevice>>],
    has_data: bool,
) -> Result<(), PoolError> {
    let mut sample = Vec::new();
    for volume in volumes {
        sample.extend((0..11).map(|mib| IncomingChunk {
            volume: Arc::clone(volume),
            offset_bytes: mib * MIB,
            has_data,
            is_compared: false,
        }));
    }
    snapshots::admit_incoming(pool, &sample, sample.len() as u64 * MIB)
        .await
        .map(drop)
}

#[test]
fn a_point_is_admitted_only_if_all_its_volumes_fit() {
    let world = SimWorld::seeded(6500);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[96]).await;
        let a = replica(&pool, "a", Basis::Zeroes).await;
        let b = replica(&pool, "b", Basis::Point(BASE)).await;
        leave_free(&pool, "d0", 20).await;
        admit(&pool, &[&a, &b], false).await.unwrap();
        assert!(needed_mib(admit(&pool, &[&a, &b], true).await) > 10);
        admit(&pool, &[&b], true).await.unwrap();
        let refused = admit(&pool, &[&a], true).await.unwrap_err().to_string();
        assert!(refused.contains("the jobs of b get"), "{refused}");
        // Data that has arrived before an interruption needs no room again.
        pool.volume_delete("filler").await.unwrap();
        receive(&b, 11 * MIB / CHUNK).await.unwrap();
        leave_free(&pool, "d0", 6).await;
        admit(&pool, &[&b], true).await.unwrap();
    });
}

#[test]
fn a_point_that_has_filled_the_pool_gives_its_room_to_a_guest() {
    for basis in [Basis::Zeroes, Basis::Point(BASE)] {
        let world = SimWorld::seeded(6510);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[64]).await;
            let v = scattered(&pool, 10, &[]).await;
            let copy = replica(&pool, "copy", basis).await;
            leave_free(&pool, "d0", 10).await;
            let group = v.record().thin.unwrap().group;
            let guest = async {
                until(&world, 30, "the point waits", || {
                    thin::is_short(&pool, group)
                })
                .await;
                put(&v, 10..30, 2).await;
            };
            let (received, ()) = futures_lite::future::zip(receive(&copy, 1000), guest).await;
            assert!(
                matches!(received, Err(volume_manager::VolumeError::Withdrawn)),
                "{received:?}"
            );
            assert_eq!(v.record().good_snapshots().count(), 1);
            assert!(receive(&copy, 1).await.is_err());
            if basis == Basis::Zeroes {
                assert!(pool.volume("copy").is_err());
            } else {
                let (read, data) = copy.read_data(0, aligned_buffer(CHUNK as usize)).await;
                assert!(read.is_ok() && data == chunk_of(5), "{read:?}");
                assert_eq!(copy.record().good_snapshots().count(), 1);
            }
        });
    }
}

#[test]
fn an_increment_to_a_thick_volume_needs_room_for_the_data_that_it_replaces() {
    let world = SimWorld::seeded(6520);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        pool.store_sizes().step_bytes = MIB;
        let v = pool.volume_create(request("v", 16, 1, &[])).await.unwrap();
        put(&v, 0..8 * MIB / CHUNK, 1).await;
        take_snapshot(&pool, "v", "base", 0).await;
        leave_free(&pool, "d0", 4).await;
        let base = v.record().snapshots[0].uuid;
        let id = transfers::increment(&pool, "v", base, "next", 0)
            .await
            .unwrap();
        let admit_from = async |start: u64| {
            let offsets = Sampler::new(8 * MIB).take(&(start..start + 8 * MIB));
            transfers::admit_changes(&pool, "v", id, 8 * MIB, &offsets).await
        };
        admit_from(8 * MIB).await.unwrap();
        let refused = admit_from(0).await.unwrap_err().to_string();
        assert!(refused.contains("MiB more for each copy"), "{refused}");
        pool.volume_delete("filler").await.unwrap();
        admit_from(0).await.unwrap();
    });
}
