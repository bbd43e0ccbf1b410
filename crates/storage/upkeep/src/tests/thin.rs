//! Tests of thin volumes in a pool: their records, their slabs, and the keeper's task that adds and removes slabs.

use bytes::Bytes;
use pool_config::{Change, Config, Overcommit};
use pool_device::error::VolumeError;

use super::*;
use volume_manager::pool::snapshots;
use volume_manager::pool::thin::ThinSizes;

mod advice;
mod check;
mod crashes;
mod full;
mod life;
mod loss;
mod moves;
mod tenants;

const CHUNK: u64 = 64 << 10;

/// Slabs of about 30 chunks.
fn small_sizes() -> ThinSizes {
    ThinSizes {
        least_slab_bytes: 2 * MIB,
        most_slab_bytes: 2 * MIB,
        least_spare_bytes: 4 * MIB,
        ..ThinSizes::default()
    }
}

/// Gives a pool small slabs, and allows unlimited overcommitment.
pub(super) async fn prepare<D: BlockDevice>(pool: &Pool<D>) {
    volume_manager::pool::thin::set_sizes(pool, small_sizes());
    let mut inner = pool.lock().await;
    let mut record = inner.config().unwrap().pool.clone();
    record.overcommit = Overcommit::Unlimited;
    inner
        .commit_records(vec![Change::Pool(record)])
        .await
        .unwrap();
}

async fn thin_pool(world: &SimWorld, mib: &[u64]) -> (TestPool, Arc<EventList>) {
    let (pool, events) = pool(world, mib).await;
    prepare(&pool).await;
    (pool, events)
}

/// Opens a pool again, with its keeper.
async fn restart(world: &SimWorld, disks: &[usize]) -> (TestPool, Arc<EventList>) {
    let (pool, events) = open(world, disks).await;
    volume_manager::pool::thin::set_sizes(&pool, small_sizes());
    keep(&pool);
    (pool, events)
}

pub(super) fn thin(name: &str, mib: u64, mirrors: usize, on: &[&str]) -> CreateVolume {
    CreateVolume {
        thin: true,
        ..request(name, mib, mirrors, on)
    }
}

fn chunk_of(number: u64) -> Bytes {
    let mut data = aligned_buffer(CHUNK as usize);
    data.chunks_exact_mut(BLOCK as usize)
        .for_each(|block| fill(block, number));
    data.freeze()
}

/// Fills chunks with a number, and flushes them.
pub(super) async fn put<D: BlockDevice>(
    volume: &Volume<D>,
    chunks: std::ops::Range<u64>,
    number: u64,
) {
    for chunk in chunks {
        volume.write(chunk * CHUNK, chunk_of(number)).await.unwrap();
    }
    volume.flush().await.unwrap();
}

/// The number that fills a chunk.
async fn get<D: BlockDevice>(volume: &Volume<D>, chunk: u64) -> Result<u64, VolumeError> {
    let (read, data) = volume
        .read(chunk * CHUNK, aligned_buffer(CHUNK as usize))
        .await;
    read.map(|()| number_of(&data))
}

pub(super) async fn assert_holds<D: BlockDevice>(
    volume: &Volume<D>,
    chunks: std::ops::Range<u64>,
    number: u64,
) {
    for chunk in chunks {
        let name = &volume.record().name;
        assert_eq!(
            get(volume, chunk).await.unwrap(),
            number,
            "chunk {chunk} of {name}"
        );
    }
}

async fn config(pool: &TestPool) -> Config {
    pool.lock().await.config().unwrap().clone()
}

fn used_slots(pool: &TestPool) -> u32 {
    let slabs = volume_manager::pool::thin::slabs(pool);
    slabs.iter().map(|slab| slab.slots - slab.free_slots).sum()
}

/// Deletes all volumes, and checks that nothing of thin volumes is left: no slab, no required feature, and no leaked space.
async fn delete_all(world: &SimWorld, pool: &TestPool) {
    for volume in pool.volumes() {
        pool.volume_delete(&volume.record().name).await.unwrap();
    }
    until(world, 30, "nothing is left", || {
        !volume_manager::pool::thin::is_in_use(pool)
    })
    .await;
    assert!(config(pool).await.needs().is_empty());
    world.clock().sleep(Duration::from_secs(2)).await;
    super::crashes::space_adds_up(pool).await.unwrap();
}

async fn take_snapshot(pool: &TestPool, volume: &str, name: &str, time_ms: i64) {
    let new = volume_manager::pool::NewSnapshot {
        name: name.into(),
        time_ms,
        ..Default::default()
    };
    snapshots::create(pool, &names(&[volume]), &new)
        .await
        .unwrap();
}

async fn clone_of(
    pool: &TestPool,
    volume: &str,
    snapshot: &str,
    name: &str,
) -> Arc<Volume<SimDevice>> {
    let (source, snapshot) = snapshots::get(pool, volume, snapshot).unwrap();
    let purpose = volume_manager::pool::testing::Purpose::Fork(pool_config::Source {
        volume: source.uuid(),
        snapshot: snapshot.uuid,
    });
    let request = request(
        name,
        source.size_bytes() / MIB,
        source.record().plexes.len(),
        &[],
    );
    pool.create_for(request, purpose).await.unwrap()
}
