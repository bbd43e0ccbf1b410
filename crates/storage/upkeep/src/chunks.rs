//! What conversions, relocations and the emptying of slabs share: their steps, their stalls, and the slots left to guests.

use block::BlockDevice;
use futures_lite::future::or;
use job_engine::{Job, in_background};
use pool_config::StoreKind;
use uuid::Uuid;
use volume::thin::{Keep, Move, Moved};
use volume_manager::pool::moves::RETRY;
use volume_manager::pool::{MoveError, thin};
use volume_manager::{Pool, PoolError};

/// The most slots of a group that a job leaves to guests.
const SPARE_SLOTS: u64 = 512;

/// Shows why a job cannot continue, and waits until it should try again. A cancellation ends the wait, unless it came before.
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

/// The slots of a group that a job does not take, so that guests can continue for a while in a full pool.
pub(super) fn spare_slots<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> u64 {
    let slabs = thin::slabs(pool);
    let slots = slabs
        .iter()
        .filter(|slab| slab.group == group)
        .map(|slab| u64::from(slab.slots));
    SPARE_SLOTS.min(slots.sum::<u64>() / 32)
}

/// Moves up to `bytes` of the chunks of a family, from the chunk `from` on.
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

/// An error as the reason of a stall.
pub(super) fn reason_of(error: &PoolError) -> String {
    match error {
        PoolError::NoSpace { .. } => {
            format!("the pool is full, so add a device or delete something ({error})")
        }
        _ => error.to_string(),
    }
}

/// Chunks of the family of a branch, and the group that they go to.
#[derive(Clone, Copy)]
pub(super) struct Chunks {
    pub(super) branch: u32,
    pub(super) what: Move,
    pub(super) group: Uuid,
    /// The last free slots of the group are left to guests.
    pub(super) leaves_spare: bool,
    /// See [`Keep::copies`].
    pub(super) copies: usize,
}

/// How many bytes of chunks a job moves in one step. A step ends with flushes, so it is larger than a piece of other jobs.
pub(super) fn step_bytes(job: &Job, chunk_bytes: u64) -> u64 {
    let pieces = if job.settings().rate.is_some() { 1 } else { 4 };
    (pieces * job.chunk_bytes()).max(chunk_bytes)
}
