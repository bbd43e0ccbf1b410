//! Helpers for the jobs that move chunks: conversions, relocations and the emptying of slabs.

use block::BlockDevice;
use futures_lite::future::or;
use job_engine::{Job, in_background};
use pool_config::StoreKind;
use uuid::Uuid;
use volume::thin::{Keep, Move, Moved};
use volume_manager::pool::moves::RETRY;
use volume_manager::pool::{MoveError, thin};
use volume_manager::{Pool, PoolError};

/// The upper limit of [`spare_slots`].
const SPARE_SLOTS: u64 = 512;

/// Marks a job as stalled with `reason`, and sleeps for [`RETRY`]. The sleep ends early if the job is cancelled or ended
/// meanwhile. If the job was already stopped before the call, the sleep lasts its full time, so that the caller does not spin.
pub(super) async fn stall<D: BlockDevice>(pool: &Pool<D>, job: &Job, reason: String) {
    job.stall(reason);
    let is_stopped = job.check().is_err();
    let stopped = async {
        if is_stopped {
            std::future::pending::<()>().await;
        }
        job.stopped().await;
    };
    or(stopped, pool.clock().sleep(RETRY)).await;
}

/// How many free slots in the slabs of a thin group a job must not use. They are kept for guests, so that guests can still write
/// for a while in a full pool.
pub(super) fn spare_slots<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> u64 {
    let slabs = thin::slabs(pool);
    let slots = slabs
        .iter()
        .filter(|slab| slab.group == group)
        .map(|slab| u64::from(slab.slots));
    SPARE_SLOTS.min(slots.sum::<u64>() / 32)
}

/// Moves up to `bytes` of the chunks that `chunks` selects, starting at the chunk with the number `from`.
pub(super) async fn move_chunks<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    chunks: Chunks,
    from: u32,
    bytes: u64,
) -> Result<Moved, PoolError> {
    let Chunks {
        branch,
        what,
        group,
        leaves_spare,
        copies,
    } = chunks;
    let map = thin::map(pool);
    let spare_slots = if leaves_spare {
        spare_slots(pool, group)
    } else {
        0
    };
    let moving = map.move_entries(
        branch,
        what,
        group,
        from,
        bytes,
        Keep {
            spare_slots,
            copies,
        },
    );
    let moved = in_background(Box::pin(moving)).await?;
    if let Some(number) = moved.lacks_copies {
        return Err(MoveError::FewerCopies {
            target: StoreKind::slab_name(number),
        }
        .into());
    }
    job.advance(moved.bytes);
    Ok(moved)
}

/// The text that a stalled job shows for an error.
pub(super) fn reason_of(error: &PoolError) -> String {
    match error {
        PoolError::NoSpace { .. } => {
            format!("the pool is full, so add a device or delete something ({error})")
        }
        _ => error.to_string(),
    }
}

/// Describes a move of chunks. `what` selects chunks of the family that `branch` belongs to, and `group` is the thin group to
/// whose slabs they move.
#[derive(Clone, Copy)]
pub(super) struct Chunks {
    pub(super) branch: u32,
    pub(super) what: Move,
    pub(super) group: Uuid,
    /// Whether the move leaves the [`spare_slots`] of the group to guests.
    pub(super) leaves_spare: bool,
    /// The number of copies that the operator wants. The move must not reduce a chunk to fewer good copies than this. See
    /// [`Keep::copies`].
    pub(super) copies: usize,
}

/// How many bytes of chunks a job moves in one step. Each step ends with flushes. To spread their cost, a job without a rate
/// limit moves four times the usual piece size of a copy job.
pub(super) fn step_bytes(job: &Job, chunk_bytes: u64) -> u64 {
    let pieces = if job.settings().rate.is_some() { 1 } else { 4 };
    (pieces * job.chunk_bytes()).max(chunk_bytes)
}
