//! Makes a volume thin or thick.
//!
//! A thick volume has its data in its own plexes, here called its *own copies*. A thin volume has its data in the chunks of a
//! branch, and only tiny own copies. The *old side* is where the data is now, and the *new side* is where it is copied to. Guests
//! use the old side until one commit, the *switch*, makes them use the new side.
//!
//! | step | to thin | to thick |
//! | --- | --- | --- |
//! | 1. commit | an empty branch | the own copies grow to the volume's size |
//! | 2. [copying](copier) | to the branch | to the own copies |
//! | 3. writes are held; commit | the volume is thin | the volume is thick, and the job is done |
//! | 4. commit | the own copies shrink, and the job is done | |
//!
//! If the volume also moves, its slabs are made on the new devices. Step 4 then turns the job into a relocation, which moves the
//! own copies and the keys.
//!
//! A crash in step 2 leaves the old side complete, and the step begins again. A cancellation discards the new side.

mod copier;

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, JobState, Outcome, Stopped};
use pool_config::{ConversionRecord, ConversionStep, RelocationRecord, VolumeRecord};
use pool_device::error::VolumeError;
use uuid::Uuid;
use volume::damage::MarksDamage;
use volume::{Layer, Volume, Writer};
use volume_manager::allocator::DATA_UNIT_BYTES;
use volume_manager::pool::jobs::{JobError, JobInfo};
use volume_manager::pool::moves::{self, RETRY, check_not_sanitizing};
use volume_manager::pool::{block_checksums, thin};
use volume_manager::{Pool, PoolError};

use crate::chunks::{self, reason_of};
use copier::{Copier, IN_FLIGHT_BYTES, Incarnations, Target};

/// When a volume becomes thick, its data is checked for zeroes in units of this size.
const THICK_CHUNK_BYTES: u64 = 64 << 10;
/// When the pool is full and no slot has become free, the job still tries to copy again at this interval. Guests may have trimmed
/// the data that did not fit.
const FULL_RETRY: Duration = Duration::from_secs(300);

fn step_of(record: &VolumeRecord, job: Uuid) -> Option<ConversionStep> {
    record
        .resume
        .conversion
        .filter(|it| it.job.uuid == job)
        .map(|it| it.step)
}

fn is_copying(step: ConversionStep) -> bool {
    matches!(step, ConversionStep::ToThin(_) | ConversionStep::ToThick)
}

pub(super) async fn run<D: BlockDevice>(pool: &Pool<D>, mut volume: Arc<Volume<D>>, id: Uuid) {
    let Some(job) = moves::job(pool, &volume).filter(|job| job.id() == id) else {
        return;
    };
    let _listed = job.leave_on_drop();
    convert_while_open(pool, &volume, &job).await;
    // If the volume was closed and reopened, the keeper starts the job again. A cancellation is only in memory, and would be lost
    // then. So carry it out here, on the reopened volume.
    while job.check() == Err(Stopped::Cancelled) && !pool.keeper().is_closing() {
        let now = pool.volume_with(volume.uuid());
        let Some(now) = now.filter(|it| step_of(&it.record(), id).is_some()) else {
            return;
        };
        volume = now;
        match volume.is_closed() {
            true => pool.clock().sleep(RETRY).await,
            false => convert_while_open(pool, &volume, &job).await,
        }
    }
}

async fn convert_while_open<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>, job: &Job) {
    let (id, mut copier) = (job.id(), None);
    while job.check() != Err(Stopped::Ended) && !volume.is_closed() {
        let Some(step) = step_of(&volume.record(), id) else {
            break;
        };
        let done = match step {
            _ if !is_copying(step) => boxed(shrink(pool, volume, job, step)).await,
            _ if job.check().is_err() => boxed(give_up(pool, volume, job)).await,
            _ => boxed(copy(pool, volume, job, &mut copier)).await,
        };
        match done {
            Ok(()) => job.unstall(),
            Err(_) if volume.is_closed() => {}
            Err(error) => {
                volume.changes().throttle(false);
                chunks::stall(pool, job, reason_of(&error)).await;
            }
        }
    }
    // Stop tracking the guests' writes, unless another conversion has begun while this one was stalled.
    if copier.is_some() && volume.record().thin_job().is_none_or(|it| it.uuid == id) {
        volume.changes().end();
    }
}

/// Takes one step: it starts the copier, copies a batch, or switches to the new side.
async fn copy<'c, D: BlockDevice>(
    pool: &Pool<D>,
    volume: &'c Arc<Volume<D>>,
    job: &'c Job,
    copier: &mut Option<Copier<'c, D>>,
) -> Result<(), PoolError> {
    let Some(copier) = copier else {
        // An earlier run of this task may have tried to commit the switch to the new side, without learning whether the commit
        // succeeded. Find that out first.
        drop(pool.settled().await?);
        // Refuse a volume with an unfinished SANITIZE, which would not erase the data that this job copies. One may have begun
        // just before the job was committed. None can begin now that the job exists.
        check_not_sanitizing(volume).await?;
        block_checksums::start(volume).await?;
        let chunk_bytes = volume
            .record()
            .conversion_target()
            .map_or(THICK_CHUNK_BYTES, |it| it.chunk_bytes.into());
        *copier = Some(Copier::begin(
            volume,
            job,
            pool.clock().clone(),
            chunk_bytes,
            incarnations(pool),
        ));
        return Ok(());
    };
    if !copier.ready().await {
        return Ok(());
    }
    let Some(thin) = volume.record().conversion_target().copied() else {
        let target = Target {
            layer: volume.mirror(),
            chunk_bytes: THICK_CHUNK_BYTES,
            deallocates: volume.mirror().copies_deallocate() == Some(true),
            has_room: &|_| true,
        };
        return advance(pool, volume, job, copier, &target).await;
    };
    let (branch, chunk_bytes) = (volume.thin().branch(&thin)?, u64::from(thin.chunk_bytes));
    let spare_slots = chunks::spare_slots(pool, thin.group);
    let target = Target {
        layer: &branch,
        chunk_bytes,
        deallocates: true,
        has_room: &|bytes| branch.free_slots() >= spare_slots + bytes.div_ceil(chunk_bytes),
    };
    let now = pool.clock().now();
    // If the last step failed for lack of free slots and none has become free since, add a slab first. Otherwise this step would
    // read its data and then fail in the same way.
    if copier
        .lacked_room
        .is_some_and(|(slots, at)| branch.free_slots() <= slots && now < at + FULL_RETRY)
    {
        thin::provide_now(pool, thin.branch, thin.group).await?;
    }
    copier.lacked_room = None;
    match advance(pool, volume, job, copier, &target).await {
        Err(PoolError::Device(VolumeError::NoSlot { .. })) => {
            volume.changes().throttle(false);
            // The task in `slabs.rs` may have given the branch another slab meanwhile. Add a slab only if there is still too
            // little room.
            match (target.has_room)(IN_FLIGHT_BYTES) {
                true => Ok(()),
                false => {
                    let free_slots = branch.free_slots();
                    let provided = thin::provide_now(pool, thin.branch, thin.group).await;
                    provided.inspect_err(|_| copier.lacked_room = Some((free_slots, now)))
                }
            }
        }
        advanced => advanced,
    }
}

async fn advance<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
    copier: &mut Copier<'_, D>,
    target: &Target<'_, impl Layer + MarksDamage>,
) -> Result<(), PoolError> {
    if !copier.is_nearly_done() {
        let copied = boxed(copier.step(target)).await;
        follow_devices(pool, volume, copier);
        return Ok(copied?);
    }
    // Check this first, so that the guests' writes are not held for a switch that would be refused.
    moves::check_copies(pool, volume)?;
    let switched = async {
        let copied = boxed(copier.finish(target)).await;
        let inner = pool.settled().await;
        // A device that comes back online may have lost writes, which `follow_devices` detects. No device can come back while the
        // pool's lock is held, so the result stays valid until the switch.
        follow_devices(pool, volume, copier);
        copied?;
        moves::switch(pool, inner?, volume, job).await
    }
    .await;
    volume.changes().release();
    if !switched? {
        // The guests' writes were held, but the switch did not happen. Let them run unthrottled before the next attempt.
        volume.changes().throttle(false);
        pool.clock().sleep(RETRY).await;
    }
    Ok(())
}

fn incarnations<D: BlockDevice>(pool: &Pool<D>) -> Incarnations {
    let published = pool.published();
    let devices = published.devices.iter();
    devices
        .map(|(uuid, device)| (*uuid, device.incarnation()))
        .collect()
}

/// Calls [`Copier::follow_devices`], and tells it which devices hold the only copy of data on the old side. Mirrored data needs
/// no such handling: if all its copies may have lost writes, the volume is reopened and the conversion begins again.
fn follow_devices<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    copier: &mut Copier<'_, D>,
) {
    copier.follow_devices(incarnations(pool), |device| {
        let sources = match volume.record().thin {
            Some(_) => thin::slabs_read_by(pool, &volume.record()),
            None => vec![volume.clone()],
        };
        sources
            .iter()
            .any(|source| matches!(&source.record().plexes[..], [only] if only.is_on(device)))
    });
}

async fn give_up<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
) -> Result<(), PoolError> {
    volume.changes().end();
    let plexes = pool.change_plexes(volume).await;
    plexes
        .commit(|record| {
            // Look at the step again: an earlier commit of the switch may have succeeded although its outcome was unknown. The
            // conversion can no longer be cancelled then.
            record.resume.conversion = record.resume.conversion.and_then(|it| match it.step {
                ConversionStep::ToThin(_) => None,
                ConversionStep::ToThick => Some(ConversionRecord {
                    step: ConversionStep::Undo,
                    ..it
                }),
                ConversionStep::Shrink | ConversionStep::Undo => Some(it),
            });
            if record.resume.conversion.is_none() {
                record.resume.conversion_goal = None;
            }
            Ok(())
        })
        .await?;
    if volume.record().resume.conversion.is_none() {
        moves::end_cancelled(pool, job);
    }
    Ok(())
}

/// Shrinks the own copies (the plexes) of a thin volume, because its data is in slabs. That frees their space. Then it ends the
/// job, or turns it into a relocation if the volume also has to move to other devices.
async fn shrink<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
    step: ConversionStep,
) -> Result<(), PoolError> {
    let record = volume.record();
    job.set_progress(record.size_bytes, record.size_bytes);
    let is_behind =
        |at: usize| record.plexes[at].is_attached() && volume.mirror().stale_bytes(at) > 0;
    let is_busy = record.job.is_some()
        || volume.mirror().unsettled_bytes() > 0
        || (0..record.plexes.len()).any(is_behind);
    job.wait_for(is_busy.then(|| "another job of its volume".to_owned()));
    if is_busy {
        pool.clock().sleep(RETRY).await;
        return Ok(());
    }
    // Erase the beginning of the own copies, which stays allocated after the shrinking. Otherwise old data would remain there
    // even after a guest has erased it from the thin volume.
    let columns = record
        .plexes
        .iter()
        .map(|plex| plex.columns.len())
        .max()
        .unwrap_or(1);
    let kept_bytes = record.size_bytes.min(columns as u64 * DATA_UNIT_BYTES);
    volume
        .mirror()
        .deallocate(0, kept_bytes, Writer::Patient)
        .await?;
    volume.mirror().flush().await?;
    let info = moves::info(pool, &pool.published().records, &record);
    pool.shrink(volume, |now| {
        if now.job.is_some() {
            return Err(JobError::Changed {
                volume: now.name.clone(),
            }
            .into());
        }
        let (stored, goal) = (now.thin_job().copied(), now.resume.end_conversion());
        now.resume.relocation = stored.zip(goal).map(|(job, goal)| RelocationRecord {
            job,
            named: now.uuid,
            goal: Some(goal),
            previous_group: None,
            source: None,
        });
        Ok(())
    })
    .await?;
    if record.resume.conversion_goal.is_some() {
        return Ok(());
    }
    if step == ConversionStep::Undo {
        job.end(Outcome::Cancelled);
        return Ok(());
    }
    if let Some(info) = info {
        pool.list_until_free(
            record.uuid,
            JobInfo {
                state: JobState::Running,
                ..info
            },
        );
    }
    job.end(Outcome::Done);
    Ok(())
}
