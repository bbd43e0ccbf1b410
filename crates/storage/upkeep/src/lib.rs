//! The background work of a pool.
//!
//! One future, [`keep`], is the *keeper*. It repeatedly [scans](scan) the devices, and the volumes that have work or were marked
//! as changed. It starts a [task] for each piece of work. Tasks run concurrently, so one that hangs delays no other.
//!
//! | module | work |
//! | --- | --- |
//! | [`troubled_devices`], [`attach`] | failing and probing devices; attaching the copies that can return |
//! | [`copier`], [`queue`] | resyncs, and the copying for migrations and repairs; starting the jobs that wait |
//! | [`keys`], [`metadata`], [`log_format`] | repairing keys; the daily verification; converting region logs |
//! | [`stores`], [`saver`], [`rollback`] | keeping stores beside their volumes; saving old data, and writing it back |
//! | [`filler`], [`checksums`] | filling clones and zeroing new space; computing missing checksums |
//! | [`slabs`], [`emptying`] | supplying and tidying the slabs of thin volumes; emptying sparse ones |
//! | [`conversion`], [`relocation`] | making a volume thin or thick; moving thin volumes that share chunks |
//!
//! # Rules
//!
//! - This crate decides when work runs, and moves the data. It reads the records, and changes the record of one volume through
//!   [`volume_manager::pool::change`]. A step that takes space or commits other records is a function of the pool.
//! - The keeper's own state is in `scan::Memory` and in its tasks. The state that commands read or reset is in the pool's
//!   [`Keeper`](volume_manager::pool::keeper::Keeper). A restart may lose both, so a job keeps its progress with its data.
//! - The keeper runs on the same thread as the commands that change devices, plexes, snapshots or jobs. Grants, documents,
//!   reports and the heartbeat may use other threads.
//! - No task holds the pool's lock for longer than a commit.
//!
//! # Tests
//!
//! The tests run a pool with its keeper on simulated disks. They set up faults through `volume_manager::pool::testing`.
// The pool's futures are nested almost as deeply as the compiler allows by default.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

mod attach;
mod checksums;
mod chunks;
mod conversion;
mod copier;
mod emptying;
mod filler;
mod keys;
mod log_format;
mod metadata;
mod queue;
mod relocation;
mod rollback;
mod saver;
mod scan;
mod slabs;
mod stores;
mod task;
#[cfg(test)]
mod tests;
mod troubled_devices;

use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::{or, zip};
use job_engine::Tasks;
use volume_manager::Pool;
use volume_manager::pool::keeper::{TICK, watch_disks};
use volume_manager::pool::opening;

#[cfg(test)]
use repeatable_clock as _;

use scan::Memory;
use task::Key;

/// The shortest pause between two scans.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
/// The pause after a scan lasts this many times as long as the scan took. The keeper's tasks run only between scans, and must get
/// enough time, because one of them may be holding the pool's lock.
const TASKS_SHARE: u32 = 4;
/// The longest pause between two scans under load. A write may be waiting for the next scan.
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Runs the keeper of a pool, and never returns. Only one call may run for a pool at a time.
pub async fn keep<D: BlockDevice>(pool: &Pool<D>) {
    let _running = pool.keeper().begin_running();
    zip(
        opening::open_volumes(pool),
        or(watch_disks(pool), keep_scanning(pool)),
    )
    .await;
}

async fn keep_scanning<D: BlockDevice>(pool: &Pool<D>) {
    let memory = Memory::default();
    let mut tasks: Tasks<'_, Key> = Tasks::damped(pool.clock().clone());
    loop {
        let woken = pool.keeper().next_wake();
        let reported = pool.keeper().reports().listen();
        let snapshot = tasks.drive(pool.device_view()).await;
        memory.follow(pool.keeper().begin_scan(&snapshot));
        let began = pool.clock().now();
        scan::scan(pool, &memory, &snapshot, &mut tasks);
        let took = pool.clock().now().saturating_sub(began);
        let tick = async {
            match snapshot.has_pool() {
                true => pool.clock().sleep(TICK).await,
                false => std::future::pending().await,
            }
        };
        tasks.run(or(tick, or(woken, reported))).await;
        if snapshot.has_pool() {
            // However often it is woken, the keeper never uses a whole processor.
            let pause = (TASKS_SHARE * took).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            tasks.drive(pool.clock().sleep(pause)).await;
        }
    }
}
