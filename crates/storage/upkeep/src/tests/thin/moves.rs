//! Conversions between thick and thin, and migrations of thin volumes. Also resyncs, repairs and the other jobs that treat a slab
//! like an ordinary volume.

use super::*;
use volume_manager::pool::jobs;
use volume_manager::pool::jobs::{JobControl, JobInfo, JobState, Migrate, WhichPlex};
use volume_manager::pool::{Convert, MoveError};

mod commands;
mod conversion;
mod copies;
mod crashes;
mod dead_disks;
mod faults;
mod filling;
mod incoming;
mod old_disk;
mod refusals;
mod relocation;
mod returning;
mod room;
mod slabs;

const TO_THIN: Convert = Convert::Thin { chunk_bytes: None };

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Fills the data area of a disk with `number`, like the old data of deleted volumes. No read may return that number.
async fn poison(world: &SimWorld, pool: &TestPool, disk: usize, number: u64) {
    let devices = config(pool).await.devices;
    let device = devices
        .values()
        .find(|it| it.name == format!("d{disk}"))
        .unwrap();
    world.overwrite(
        disk,
        device.data_offset_bytes,
        &chunk_of(number).repeat(256),
    );
}

async fn job_of(pool: &TestPool, volume: &str) -> Option<JobInfo> {
    jobs::of_volumes(pool, &[pool.volume(volume).unwrap()])
        .await
        .into_iter()
        .next()
}

/// Waits until no volume and no slab has a job.
async fn jobs_end(world: &SimWorld, pool: &TestPool) {
    for _ in 0..6000 {
        if jobs::list(pool).await.is_empty() {
            return;
        }
        world.clock().sleep(ms(50)).await;
    }
    panic!("the jobs do not end: {:#?}", jobs::list(pool).await);
}

/// Waits until the job of a volume is stalled, and returns the reason.
async fn stall_of(world: &SimWorld, pool: &TestPool, volume: &str) -> String {
    for _ in 0..2000 {
        if let JobState::Stalled { reason, .. } = job_of(pool, volume).await.unwrap().state {
            return reason;
        }
        world.clock().sleep(ms(50)).await;
    }
    panic!("the job does not stall");
}

/// The devices of each copy of a volume, as operators see them.
async fn copies_of(pool: &TestPool, volume: &str) -> Vec<String> {
    let plexes = jobs::plexes(pool, volume).await.unwrap().into_iter();
    let mut copies = Vec::from_iter(plexes.map(|mut plex| {
        plex.devices.sort();
        plex.devices.join("+")
    }));
    copies.sort();
    copies
}

async fn free_bytes(pool: &TestPool) -> u64 {
    pool.info().await.unwrap().free_bytes
}

fn to(devices: &[&str], rate: Option<u64>) -> Migrate {
    Migrate {
        to: names(devices),
        rate,
        ..Migrate::default()
    }
}

/// Begins a migration that copies a thin volume chunk by chunk, and not as whole slabs. Version 0.4.0 always migrates like that.
/// This version also does if the old devices have no room.
async fn migrate_chunks(pool: &TestPool, volume: &str, request: Migrate) -> JobInfo {
    testing::MOVES_AS_0_4_0.set(true);
    let begun = jobs::migrate(pool, volume, request).await;
    testing::MOVES_AS_0_4_0.set(false);
    begun.unwrap()
}

fn refusal<T: std::fmt::Debug>(result: Result<T, PoolError>) -> MoveError {
    match result {
        Err(PoolError::Move(error)) => error,
        other => panic!("{other:?}"),
    }
}
