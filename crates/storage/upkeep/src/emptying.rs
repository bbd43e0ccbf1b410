//! Moves the last chunks out of a sparse (at most half full) slab. The task in `slabs.rs`, the *keeper of slabs*, then deletes
//! the slab, and its space returns to the pool.
//!
//! New slabs store their table of chunks twice. A slab from version 0.2.0 may store it only once. Such an *outdated* slab is
//! emptied in the same way, however full it is.
//!
//! The job stores nothing. After a restart the slab is found again if it is still sparse.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, Outcome, Settings, Stopped};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;
use volume::thin::{Move, SlabUsage};
use volume_manager::pool::moves::{self, RETRY};
use volume_manager::pool::thin::{self, is_open, used_slots};
use volume_manager::{Pool, PoolError};

use crate::chunks::{self, Chunks, step_bytes};

/// The interval between two checks of the slabs. A slab is emptied if two checks in a row find it sparse.
const LOOK_EVERY: Duration = Duration::from_secs(15);
/// How long a slab gets no new emptying job: after its job has failed, and after an operator has cancelled its job.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(3600);
const REST_AFTER_CANCELLATION: Duration = Duration::from_secs(24 * 3600);
/// How long the job waits for the deletion of the slab, after its last chunk has moved.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often the job checks whether the slab has been deleted.
const POLL: Duration = Duration::from_millis(200);

/// The results of earlier checks of the slabs.
#[derive(Default)]
pub(super) struct SparseSlabs {
    next_look: Duration,
    /// The slabs that the last check found sparse.
    sparse: BTreeSet<Uuid>,
    /// For each slab whose job has ended: the time before which it gets no new job.
    resting: BTreeMap<Uuid, Duration>,
}

/// Whether a slab can be removed from its thin group. `all` are the slabs of the pool.
///
/// The other slabs of the group must have room for its chunks, and then still have half its size free. With less, the pool would
/// soon add a slab again. Two kinds of slab can always be removed, because new slabs are made for their chunks: one that is far
/// larger than its group needs, and one from version 0.2.0 that stores its table only once.
fn is_dispensable<D: BlockDevice>(pool: &Pool<D>, slab: &SlabUsage, all: &[SlabUsage]) -> bool {
    let others = all
        .iter()
        .filter(|it| it.group == slab.group && is_open(it))
        .filter(|it| it.number != slab.number);
    others.map(|it| u64::from(it.free_slots)).sum::<u64>()
        >= used_slots(slab) + u64::from(slab.slots) / 2
        || thin::is_oversized(pool, slab, all)
        || thin::is_outdated(pool, slab)
}

/// Whether a slab should be emptied. It must be dispensable, and either be at most half full or have the outdated format of
/// version 0.2.0. A slab that is already empty needs no job.
fn is_sparse<D: BlockDevice>(pool: &Pool<D>, slab: &SlabUsage, all: &[SlabUsage]) -> bool {
    is_open(slab)
        && ((1..=u64::from(slab.slots) / 2).contains(&used_slots(slab))
            || thin::is_outdated(pool, slab))
        && is_dispensable(pool, slab, all)
}

/// Returns the slab to empty next, if a check is due. The keeper calls this at each scan while no slab is being emptied.
pub(super) fn slab_to_empty<D: BlockDevice>(
    pool: &Pool<D>,
    known: &RefCell<SparseSlabs>,
    now: Duration,
) -> Option<Arc<Volume<D>>> {
    if now < known.borrow().next_look || !thin::is_in_use(pool) || thin::is_reclaim_held(pool) {
        return None;
    }
    let all = thin::slabs(pool);
    if all.iter().any(|slab| slab.has_one_table) {
        // A slab from version 0.2.0 that stores its table only once is replaced when the pool has room for that. Thick volumes
        // change the free space too, so ask the task in `slabs.rs` to compute it again before the next check.
        thin::ask_for_survey(pool);
    }
    let mut sparse = Vec::from_iter(all.iter().filter(|slab| is_sparse(pool, slab, &all)));
    if !sparse.is_empty() {
        // Skip the thin groups that a relocation is moving chunks out of. Their slabs are kept, so that the relocation can be
        // undone.
        let volumes = pool.volumes().into_iter();
        let left = BTreeSet::from_iter(
            volumes.filter_map(|it| thin::group_being_left(pool, &it.record())),
        );
        sparse.retain(|slab| !left.contains(&slab.group));
    }
    sparse.sort_by_key(|slab| used_slots(slab));
    let mut sparse = Vec::from_iter(
        sparse
            .into_iter()
            .filter_map(|slab| thin::slab(pool, slab.number)),
    );
    // A slab that is being moved or repaired has its job already.
    sparse.retain(|slab| slab.record().job.is_none());
    let mut state = known.borrow_mut();
    state.next_look = now + LOOK_EVERY;
    state.resting.retain(|_, until| now < *until);
    let before = std::mem::replace(
        &mut state.sparse,
        sparse.iter().map(|slab| slab.uuid()).collect(),
    );
    sparse
        .into_iter()
        .find(|slab| before.contains(&slab.uuid()) && !state.resting.contains_key(&slab.uuid()))
}

/// Runs the job that empties a slab.
pub(super) async fn empty<D: BlockDevice>(
    pool: &Pool<D>,
    known: &RefCell<SparseSlabs>,
    slab: Arc<Volume<D>>,
) {
    let id = fresh_uuid();
    let running = moves::begin_emptying(pool, slab.uuid(), id);
    let job = pool.register_job(&slab, id, JobName::Migrate, Settings::default(), &[]);
    let (_listed, _running) = (job.leave_on_drop(), running);
    thin::map(pool).seal_slab(slab.lun(), true);
    job.announce();
    let outcome = match boxed(move_out(pool, &job, &slab)).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => return,
        Err(error) => Outcome::Failed(error.to_string()),
    };
    moves::unseal(pool, &slab).await;
    let (now, mut state) = (pool.clock().now(), known.borrow_mut());
    let rest = match &outcome {
        Outcome::Failed(_) => REST_AFTER_FAILURE,
        Outcome::Cancelled if job.check().is_err() => REST_AFTER_CANCELLATION,
        _ => Duration::ZERO,
    };
    state.resting.insert(slab.uuid(), now + rest);
    if outcome == Outcome::Done {
        state.next_look = now;
    }
    drop(state);
    job.end(outcome);
}

/// Moves the chunks out of a slab. Returns the job's outcome, or `None` if the pool is closing. The job is cancelled when guests
/// need the slab's free slots.
async fn move_out<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    slab: &Volume<D>,
) -> Result<Option<Outcome>, PoolError> {
    let number = slab.lun();
    // The branch whose family is being moved, and the number of the next chunk to move.
    let (mut branch, mut next) = (0, None);
    let mut worked_at = pool.clock().now();
    loop {
        let all = thin::slabs(pool);
        let usage = all
            .iter()
            .find(|it| it.number == number)
            .filter(|_| pool.volume_with(slab.uuid()).is_some());
        let Some(usage) = usage else {
            return Ok(Some(Outcome::Done));
        };
        match job.check() {
            Err(Stopped::Ended) => return Ok(None),
            Ok(())
                if is_dispensable(pool, usage, &all)
                    && usage.is_sealed
                    && !thin::is_reclaim_held(pool) => {}
            _ => return Ok(Some(Outcome::Cancelled)),
        }
        let done_bytes = job.status().map_or(0, |status| status.done_bytes);
        job.set_progress(
            done_bytes,
            done_bytes + used_slots(usage) * usage.chunk_bytes,
        );
        let what = Move::OutOf(number);
        let Some(from) = next else {
            let mut branches = usage.branches.iter().copied();
            match branches.find(|branch| thin::map(pool).bytes_to_move(*branch, what) > 0) {
                Some(found) => (branch, next) = (found, Some(0)),
                None if pool.clock().now() >= worked_at + PATIENCE => {
                    return Ok(Some(Outcome::Failed(
                        "its chunks have moved, but the slab could not be deleted".into(),
                    )));
                }
                // All chunks have moved. Wait for the task in `slabs.rs` to delete the slab. Until then the slab stays sealed, so
                // it gets no new chunks.
                None => pool.clock().sleep(POLL).await,
            }
            continue;
        };
        let bytes = step_bytes(job, usage.chunk_bytes);
        // Limit the wait for the permit. The loop then checks again whether guests need the slab's free slots, even while the job
        // is paused or queued.
        let Some(Ok(permit)) = pool.clock().at_most(RETRY, job.permit(bytes)).await else {
            continue;
        };
        let moved = chunks::move_chunks(
            pool,
            job,
            Chunks {
                branch,
                what,
                group: usage.group,
                // No slots need to be kept for guests, because the job is cancelled when the thin group has little room.
                leaves_spare: false,
                copies: slab.record().planned_copies(),
            },
            from,
            bytes,
        )
        .await?;
        drop(permit);
        if let Some(branch) = moved.lacks_slot {
            thin::provide(pool, branch, usage.group).await?;
        }
        (next, worked_at) = (moved.next, pool.clock().now());
        if moved.bytes == 0 && next.is_none() {
            pool.clock().sleep(POLL).await;
        }
    }
}
