//! Tests of the checksums that every read verifies. They must stay right when a volume grows, moves or changes in any other way.
//!
//! The tests look only at the disks and at what reads return. Good data must be readable, and a flipped bit must be noticed.

use pool_config::{ChecksumsDefault, Extent};
use pool_device::error::VolumeError;

use super::crashes::space_adds_up;
use super::*;
use block::simulation::Stop;

mod copies;
mod older_data;
mod one_copy;
mod second_copy;
mod space;
mod switch;

type TestVolume = Arc<Volume<SimDevice>>;

fn summed(name: &str, mib: u64, on: &[&str]) -> CreateVolume {
    CreateVolume {
        checksums: Some(true),
        ..request(name, mib, on.len(), on)
    }
}

/// Creates the volume `v` with checksums and one copy on each device of `on`, and writes all of it.
async fn written(pool: &TestPool, mib: u64, on: &[&str]) -> (TestVolume, Client) {
    let volume = pool.volume_create(summed("v", mib, on)).await.unwrap();
    let client = Client::new(&volume);
    client.fill().await;
    (volume, client)
}

fn disk_of(pool: &TestPool, device: Uuid) -> usize {
    let path = pool.published().devices[&device].path();
    path.trim_start_matches("/disk").parse().unwrap()
}

fn area(volume: &TestVolume, plex: usize) -> Vec<Extent> {
    volume.record().plexes[plex]
        .checksums
        .clone()
        .unwrap()
        .extents
}

async fn read_block(volume: &TestVolume, at: u64) -> Result<bytes::BytesMut, VolumeError> {
    let (read, data) = volume.read(at, aligned_buffer(4096)).await;
    read.map(|()| data)
}

/// Damages the block at `at` in all attached copies, and returns whether a read of it then reports the damage. The block is
/// restored afterwards.
async fn notices_damage(world: &SimWorld, pool: &TestPool, volume: &TestVolume, at: u64) -> bool {
    let spoil = || {
        let record = volume.record();
        for (plex, _) in record
            .plexes
            .iter()
            .enumerate()
            .filter(|(_, it)| it.is_attached())
        {
            let place = volume
                .map()
                .translate(Area::Public { plex }, at, 1)
                .unwrap()[0];
            let disk = disk_of(pool, place.device);
            world.damage(disk, place.device_offset_bytes, damage::kind());
        }
    };
    let intact = match damage::is_rot() {
        true => None,
        false => Some(read_block(volume, at).await.unwrap()),
    };
    spoil();
    let read = read_block(volume, at).await;
    match intact {
        // The damage was a flipped bit. Flipping the same bit again restores the block.
        None => spoil(),
        Some(block) => volume.write(at, block.freeze()).await.unwrap(),
    }
    matches!(read, Err(VolumeError::Damaged { .. }))
}

/// Asserts that all data is right, and that no device has counted a checksum error.
async fn is_intact(pool: &TestPool, client: &Client) {
    client.check_all().await;
    assert_eq!(client.errors.get(), 0);
    for device in pool.published().devices.values() {
        assert_eq!(device.checksum_errors(), 0, "{}", device.name());
    }
}

/// Asserts that all data is right, and that damage is noticed in each MiB.
async fn is_protected(world: &SimWorld, pool: &TestPool, client: &Client) {
    is_intact(pool, client).await;
    for at in (0..client.volume.size_bytes()).step_by(MIB as usize) {
        assert!(
            notices_damage(world, pool, &client.volume, at).await,
            "at {at}"
        );
    }
}

async fn all_rest(world: &SimWorld, pool: &TestPool) {
    world.clock().sleep(2 * TICK).await;
    until(world, 120, "rest", || pool.awake_volumes().is_empty()).await;
}

/// Simulates a power cut, and opens the pool from `disks`. Asserts that no checksum of `v` is in doubt, that its data is right,
/// and that damage to it is noticed.
fn stays_protected(world: &SimWorld, disks: &[usize], client: &Client) {
    let world = world.after(Stop::PowerCut, 1);
    world.run(async {
        let (pool, _) = open(&world, disks).await;
        let volume = pool.volume("v").unwrap();
        assert!(volume.mirror().in_doubt().is_empty());
        is_protected(&world, &pool, &client.again(&volume)).await;
    });
}
