//! Relocation: moves a family of thin volumes to other devices. First its chunks move to the slabs of a new thin group. Then the
//! volumes' *own copies* move: the small plexes that a thin volume has outside the slabs.
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. commit: all volumes get the new group and the job | new chunks go to the new group |
//! | 2. the chunks move, and the branches drop their old slabs | the job, with fewer chunks to move |
//! | 3. an ordinary job moves the own copies and the keys of each volume | those jobs |
//! | 4. commit: no volume has the job | the volumes after the job |
//!
//! A clone that is created during a relocation gets the relocation's job in the commit that creates it. So all volumes of a
//! family always have the same job, and none of them can start a conversion to thick meanwhile. The job can be
//! [cancelled](moves::turn_back) until its last step.
//!
//! A move that ends with a single copy has [other steps](whole_slabs).

mod in_place;
mod slab_jobs;
mod whole_slabs;

use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, Stopped};
use pool_config::{Config, RelocationGoal, RelocationRecord, ThinRecord};
use pool_model::JobName;
use uuid::Uuid;
use volume::thin::Move;
use volume_manager::pool::moves::{self, Relocation, family_of, has_reached};
use volume_manager::pool::{MoveError, thin};
use volume_manager::{Pool, PoolError};

use crate::chunks::{self, Chunks, reason_of, step_bytes};

/// How often the job checks whether the work that it waits for has ended.
const POLL: Duration = Duration::from_millis(100);
/// How long the job waits for other work before it counts as stalled.
const PATIENCE: Duration = Duration::from_secs(60);
/// The most volumes whose own copies (their plexes outside the slabs) start to move with one commit.
const VOLUMES_TOGETHER: usize = 32;

/// The result of one round of the job.
enum Round {
    Worked,
    Waits(MoveError),
}

/// Whether a goal names devices, and all of them are closed to new data or have left the pool.
fn is_closed(config: &Config, goal: &RelocationGoal) -> bool {
    let is_closed = |device| config.devices.get(device).is_none_or(|it| it.closed);
    !goal.placement.is_empty() && goal.placement.iter().all(is_closed)
}

pub(super) async fn run<D: BlockDevice>(pool: &Pool<D>, id: Uuid) {
    let (clock, mut listed) = (pool.clock(), None);
    let mut worked_at = clock.now();
    while !pool.keeper().is_closing() {
        let job = moves::moving_with(pool, id)
            .first()
            .and_then(|volume| moves::job(pool, volume));
        let Some(job) = job.filter(|job| job.id() == id) else {
            return;
        };
        // The job is listed under one volume of the family, its leader. If that volume is deleted, the job is registered again
        // under another one.
        if listed
            .as_ref()
            .is_none_or(|(known, _): &(Job, _)| known.volume() != job.volume())
        {
            listed = Some((job.clone(), job.leave_on_drop()));
        }
        match boxed(round(pool, &job)).await {
            Ok(Round::Worked) => {
                job.unstall();
                worked_at = clock.now();
            }
            Ok(Round::Waits(reason)) if clock.now() >= worked_at + PATIENCE => {
                stall_relocation(pool, &job, &reason.into()).await
            }
            Ok(Round::Waits(_)) => {
                job.unstall();
                clock.sleep(POLL).await;
            }
            Err(error) => stall_relocation(pool, &job, &error).await,
        }
    }
}

/// Stalls the job. The reason includes the command that undoes or replaces the job.
async fn stall_relocation<D: BlockDevice>(pool: &Pool<D>, job: &Job, error: &PoolError) {
    let Some(volume) = pool.volume_with(job.volume()) else {
        return chunks::stall(pool, job, reason_of(error)).await;
    };
    let leader = volume.record();
    let (name, relocation) = (&leader.name, leader.resume.relocation.as_ref());
    let way_out = match relocation.is_some_and(RelocationRecord::is_returning) {
        true => format!(
            "`{}` replaces this job",
            advice::command!("volume migrate {} --to DEVICE", name)
        ),
        false => format!(
            "`{}` undoes this job",
            advice::command!("job cancel {}", name)
        ),
    };
    let way_out = match moves::advice_on_lost_chunks(pool, &volume, error).await {
        Some(first) => format!("{first}; after that, {way_out}"),
        None => way_out,
    };
    chunks::stall(pool, job, format!("{}; {way_out}", reason_of(error))).await;
}

async fn round<D: BlockDevice>(pool: &Pool<D>, job: &Job) -> Result<Round, PoolError> {
    let mut inner = pool.settled().await?;
    let Some(Relocation { thin, record }) = moves::relocation(pool, &mut inner, job.id()).await?
    else {
        return Ok(Round::Worked);
    };
    drop(inner);
    match (job.check(), record.previous_group) {
        (Err(Stopped::Cancelled), Some(group)) => {
            return boxed(moves::turn_back(pool, job, group))
                .await
                .map(|()| Round::Worked);
        }
        (Err(Stopped::Ended), _) => {
            pool.clock().sleep(POLL).await;
            return Ok(Round::Worked);
        }
        _ => {}
    }
    if let Some(goal) = record.goal.as_ref().filter(|goal| goal.adds_copy) {
        let has_worked = match record.previous_group {
            Some(group) => {
                group == thin.group && boxed(in_place::copy_slabs(pool, job, group, goal)).await?
            }
            None => boxed(in_place::drop_slab_copies(pool, record.named, goal)).await?,
        };
        if has_worked {
            return Ok(Round::Worked);
        }
    }
    let left_bytes = thin::map(pool).bytes_to_move(thin.branch, Move::ToGroup(thin.group));
    // A move that ends with a single copy may first gather the family's chunks in slabs that no other family uses, and then copy
    // those whole slabs (see `whole_slabs`). The data is then copied twice, so count it twice in the job's total.
    let is_gathered =
        record.source.is_some() && record.previous_group.is_some_and(|it| it != thin.group);
    let gathered_bytes = match is_gathered {
        true => moves::stored_bytes(pool, &thin),
        false => 0,
    };
    let moves_slabs = record.source.is_some() && left_bytes == 0;
    if let Some(goal) = record.goal.as_ref().filter(|_| moves_slabs) {
        let moving = whole_slabs::move_slabs(pool, job, thin.group, goal, gathered_bytes);
        if let Some(round) = boxed(moving).await? {
            return Ok(round);
        }
    }
    let next_slab = record
        .is_returning()
        .then(|| slab_to_leave(pool, thin))
        .flatten();
    let chunks = Chunks {
        branch: thin.branch,
        what: next_slab.map_or(Move::ToGroup(thin.group), Move::OutOf),
        group: thin.group,
        leaves_spare: true,
        copies: match &record.source {
            Some(source) => source.copies,
            None => pool
                .volume_with(job.volume())
                .map_or(usize::MAX, |it| moves::copies_wanted(&it.record())),
        },
    };
    // Call `ready` only if the job is paused, to wait until it is resumed. `ready` also takes one of the job engine's limited
    // places for running jobs. The relocation may only be waiting for the jobs that move the volumes' own copies, and those jobs
    // need the places.
    if job.settings().paused && job.ready().await.is_err()
        || move_pass(pool, job, chunks, thin.chunk_bytes.into(), gathered_bytes).await?
    {
        return Ok(Round::Worked);
    }
    boxed(end_relocation(pool, job)).await
}

/// Returns the slab outside the family's thin group that holds the fewest of the family's chunks, but at least one.
///
/// A job that undoes a cancelled move has no space reserved for it. So it empties one slab after another, and can use the space
/// of each emptied slab for the next chunks.
fn slab_to_leave<D: BlockDevice>(pool: &Pool<D>, thin: ThinRecord) -> Option<u16> {
    let map = thin::map(pool);
    let foreign = map
        .slabs()
        .into_iter()
        .filter(|slab| slab.group != thin.group);
    let sizes = foreign.map(|slab| {
        (
            map.bytes_to_move(thin.branch, Move::OutOf(slab.number)),
            slab.number,
        )
    });
    sizes
        .filter(|(bytes, _)| *bytes > 0)
        .min()
        .map(|(_, number)| number)
}

/// Moves the chunks that are not in the target group yet. Returns true if it has moved any, or if the job was stopped.
/// `later_bytes` is the amount that the job has to copy after these chunks, and counts towards its total.
async fn move_pass<D: BlockDevice>(
    pool: &Pool<D>,
    job: &Job,
    chunks: Chunks,
    chunk_bytes: u64,
    later_bytes: u64,
) -> Result<bool, PoolError> {
    let left_bytes = thin::map(pool).bytes_to_move(chunks.branch, Move::ToGroup(chunks.group));
    let done_bytes = job.status().map_or(0, |status| status.done_bytes);
    let later_bytes = if left_bytes > 0 { later_bytes } else { 0 };
    job.set_progress(done_bytes, done_bytes + left_bytes + later_bytes);
    if thin::is_reclaim_held(pool) {
        return Err(MoveError::ReclaimHeld.into());
    }
    let (mut next, mut has_moved) = (Some(0).filter(|_| left_bytes > 0), false);
    while let Some(from) = next {
        let bytes = step_bytes(job, chunk_bytes);
        let Ok(permit) = job.permit(bytes).await else {
            return Ok(true);
        };
        let moved = chunks::move_chunks(pool, job, chunks, from, bytes).await?;
        drop(permit);
        if moved.bytes > 0 {
            job.unstall();
        }
        if let Some(branch) = moved.lacks_slot {
            thin::provide_for_move(pool, branch, chunks.group).await?;
        }
        (next, has_moved) = (moved.next, has_moved || moved.bytes > 0);
    }
    Ok(has_moved)
}

/// Takes the next step after the chunks have moved. It decides under the pool's lock, because clones and slabs may be created or
/// deleted at any time.
async fn end_relocation<D: BlockDevice>(pool: &Pool<D>, job: &Job) -> Result<Round, PoolError> {
    let mut inner = pool.settled().await?;
    let relocation = moves::relocation(pool, &mut inner, job.id()).await?;
    let Some(Relocation { thin, record }) =
        relocation.filter(|it| it.record.is_returning() || job.check().is_ok())
    else {
        return Ok(Round::Worked);
    };
    let config = inner.config()?;
    let family = family_of(config, thin.branch);
    // The relocation normally waits until each slab has the wanted number of copies. Do not demand that when undoing a cancelled
    // move, because copies may have been missing before the move began.
    let copies = record
        .goal
        .as_ref()
        .filter(|_| !record.is_returning())
        .map_or(0, |goal| goal.copies);
    if let Some(reason) = moves::unfinished_slab(pool, config, &family, thin.group, copies) {
        return Ok(Round::Waits(reason));
    }
    if let Some(goal) = &record.goal {
        let behind = family
            .iter()
            .filter(|it| it.job.is_none() && !has_reached(config, it, goal));
        let behind = Vec::from_iter(
            behind
                .take(VOLUMES_TOGETHER)
                .filter_map(|it| pool.volume_with(it.uuid)),
        );
        if !behind.is_empty() {
            if is_closed(config, goal) {
                return Err(MoveError::GoalClosed.into());
            }
            drop(inner);
            return moves::move_own_copies(pool, behind, goal)
                .await
                .map(|()| Round::Worked);
        }
        if record.source.is_some() && !record.is_returning() {
            drop(inner);
            let relocation = Relocation { thin, record };
            let waits = boxed(moves::leave_source(pool, job, &relocation)).await?;
            return Ok(waits.map_or(Round::Worked, Round::Waits));
        }
        let slabs = moves::slabs_in(config, thin.group).filter(|it| moves::step_job(it).is_some());
        if let Some((volume, own)) = family
            .iter()
            .copied()
            .chain(slabs)
            .find_map(|it| Some((it.name.clone(), it.job.as_ref()?)))
        {
            return Ok(Round::Waits(MoveError::Waits {
                volume,
                job: JobName::from(own).to_string(),
            }));
        }
    }
    moves::conclude(pool, &mut inner, job, thin)
        .await
        .map(|()| Round::Worked)
}
