//! The checks of a conversion between thick and thin, and the commits that begin it and switch sides.
//! `upkeep/src/conversion.rs` runs the job, and lists its steps.

use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, Outcome};
use pool_config::{
    Change, ChecksumArea, ConversionRecord, ConversionStep, StoreKind, StoredJob, THIN_PLEX_BYTES,
    ThinRecord, VolumeRecord,
};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::JobName;
use volume::Volume;
use volume::checksums::{Content, format_checksums};

use super::error::MoveError;
use super::estimate::estimate_data;
use super::goal::{checked_goal, goal_of};
use super::{admission, kind_of};
use crate::pool::grow::grow;
use crate::pool::jobs::{JobError, JobInfo, Migrate};
use crate::pool::lock::PoolGuard;
use crate::pool::open::map_of;
use crate::pool::thin::{self, check_request};
use crate::pool::{CreateVolume, Feature, Inner, Pool, PoolError, block_checksums};

/// What a volume is converted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Convert {
    /// A thin volume.
    Thin {
        /// The size of its chunks; `None` for the default.
        chunk_bytes: Option<u32>,
    },
    /// A thick volume.
    Thick,
}

/// Refuses a volume that has more than its present data.
fn check_is_plain(record: &VolumeRecord) -> Result<(), MoveError> {
    let volume = record.name.clone();
    let special = |what| {
        Err(MoveError::Special {
            volume: record.name.clone(),
            what,
        })
    };
    if record.store.is_some() {
        special("a hidden part of other volumes")
    } else if record.is_view() {
        special("a read-only view")
    } else if record.replica.as_ref().is_some_and(|it| it.group.is_some())
        && record.thin.is_none()
        && !record.snapshots.is_empty()
    {
        special(
            "a replica; to have it sent again as a thin one, run `ringfence replica set GROUP --thin`, and then delete it",
        )
    } else if !record.snapshots.is_empty() {
        Err(MoveError::HasSnapshots { volume })
    } else if record.origin.is_some() || record.incomplete {
        let what = if record.zeroing().is_some() {
            "it is being zeroed"
        } else {
            "it is being filled"
        };
        let what = what.into();
        Err(match record.origin {
            Some(_) => MoveError::HasJob { volume, what },
            None => MoveError::NotNow { volume, what },
        })
    } else {
        Ok(())
    }
}

/// Refuses a volume with an unfinished SANITIZE, which would not erase what the job has copied or left behind.
pub async fn check_not_sanitizing<D: BlockDevice>(volume: &Volume<D>) -> Result<(), PoolError> {
    // In this order, because its turn ends when it is recorded.
    let is_about_to = volume.is_about_to_sanitize();
    let medium = volume.private_region()?.medium().await?;
    if is_about_to || medium.sanitizing.is_some() {
        let (volume, what) = (
            volume.record().name.clone(),
            "a guest sanitizes it".to_owned(),
        );
        return Err(MoveError::NotNow { volume, what }.into());
    }
    Ok(())
}

/// How many copies the data of a volume is to have after its job.
pub fn copies_wanted(record: &VolumeRecord) -> usize {
    record
        .relocation_goal()
        .map_or(record.planned_copies(), |goal| goal.copies)
}

/// Refuses the switch of a conversion while the new side has fewer good copies than the old one.
pub fn check_copies<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), MoveError> {
    let record = volume.record();
    let side = |thin: Option<&ThinRecord>| match thin {
        Some(thin) => {
            let numbers = thin::map(pool).slabs_of([thin.branch].into_iter());
            Vec::from_iter(numbers.into_iter().filter_map(|it| thin::slab(pool, it)))
        }
        None => vec![volume.clone()],
    };
    let had = side(record.thin.as_ref())
        .iter()
        .map(|it| it.mirror().attached_copies())
        .max();
    let needed = had.unwrap_or(0).min(copies_wanted(&record));
    match side(record.conversion_target())
        .iter()
        .find(|it| it.mirror().complete_copies() < needed)
    {
        Some(weaker) => Err(MoveError::FewerCopies {
            target: weaker.record().name.clone(),
        }),
        None => Ok(()),
    }
}

/// Commits the switch, if the writes are still held and the sides are equal. It returns only when the outcome is known.
pub async fn switch<D: BlockDevice>(
    pool: &Pool<D>,
    mut inner: PoolGuard<'_, D>,
    volume: &Arc<Volume<D>>,
    job: &Job,
) -> Result<bool, PoolError> {
    check_copies(pool, volume)?;
    let was_thin = volume.record().thin.is_some();
    let edit = pool.edit(&inner, volume, |record| {
        check_is_plain(record)?;
        record.thin = record.conversion_target().copied();
        record.resume.conversion =
            record
                .resume
                .conversion
                .filter(|_| !was_thin)
                .map(|it| ConversionRecord {
                    step: ConversionStep::Shrink,
                    ..it
                });
        Ok(())
    })?;
    // The replay of an intent would write to the old side.
    if job.check().is_err() || volume.has_stuck_intents() || !volume.changes().hold_firmly() {
        return Ok(false);
    }
    let committed = pool.commit(&mut inner, vec![edit], Vec::new()).await;
    drop(inner);
    if committed.is_err() && pool.known_record(volume).await.thin.is_some() == was_thin {
        return committed.map(|()| false);
    }
    job.set_progress(volume.size_bytes(), volume.size_bytes());
    if was_thin {
        job.end(Outcome::Done);
    }
    Ok(true)
}

/// Makes a volume thin or thick, while guests use it. Returns when the job is durable.
///
/// # Errors
/// [`MoveError`], [`JobError::Busy`], or [`JobError::Nothing`] if the volume is that already.
/// [`PoolError::NoSpace`] if the pool has no room for both forms. The volume is as before then.
pub async fn convert<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    to: Convert,
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    begin_conversion(pool, name, to, None, rate).await
}

/// Makes a volume thin on other devices. It needs no room on its present ones, and keeps its copies and its layout.
///
/// # Errors
/// Those of [`convert`] and of a migration.
pub async fn move_as_thin<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    chunk_bytes: Option<u32>,
    to: Vec<String>,
    keys_to: Vec<String>,
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    pool.require(Feature::ThinRoom, "--thin with --to")?;
    let request = Migrate {
        to,
        keys_to,
        ..Migrate::default()
    };
    begin_conversion(
        pool,
        name,
        Convert::Thin { chunk_bytes },
        Some(&request),
        rate,
    )
    .await
}

async fn begin_conversion<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    to: Convert,
    moving: Option<&Migrate>,
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    let volume = pool.volume(name)?;
    volume.check_served()?;
    super::check_not_stopped(pool, &volume)?;
    check_not_sanitizing(&volume).await?;
    // No snapshot is taken and no growth runs meanwhile. Afterwards both see the record of the conversion.
    let _turn = pool.keeper.lock_snapshots(volume.uuid()).await;
    let _alone = pool
        .resizes
        .begin(volume.uuid())
        .ok_or_else(|| PoolError::Growing { name: name.into() })?;
    let job = StoredJob {
        rate_bytes_per_second: rate,
        ..StoredJob::new(fresh_uuid())
    };
    let begun = match to {
        Convert::Thin { chunk_bytes } => {
            let begin = async |data_bytes| {
                boxed(begin_thin(
                    pool,
                    &volume,
                    job,
                    chunk_bytes,
                    moving,
                    data_bytes,
                ))
                .await
            };
            match begin(volume.size_bytes()).await {
                Err(PoolError::NoSpace { .. }) => {
                    let chunk_bytes = chunk_bytes.unwrap_or(thin::sizes(pool).chunk_bytes);
                    let data_bytes = boxed(estimate_data(&volume, chunk_bytes.into())).await?;
                    pool.with_room(async || begin(data_bytes).await).await
                }
                begun => begun,
            }
        }
        Convert::Thick => {
            pool.with_room(async || boxed(begin_thick(pool, &volume, job)).await)
                .await
        }
    };
    begun.and_then(|()| super::announce(pool, &volume))
}

/// The record of a volume that can be converted.
fn convertible<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volume: &Volume<D>,
    to_thin: bool,
) -> Result<VolumeRecord, PoolError> {
    let name = volume.record().name.clone();
    let record = inner.config()?.volumes.get(&volume.uuid()).cloned();
    let record = record.ok_or_else(|| PoolError::NoSuchVolume { name: name.clone() })?;
    if let Some(job) = record
        .job
        .as_ref()
        .map(JobName::from)
        .or(record.thin_job().map(|_| kind_of(&record)))
    {
        return Err(JobError::Busy {
            volume: name,
            job: job.to_string(),
        }
        .into());
    }
    if record.thin.is_some() == to_thin {
        let what = format!(
            "volume {name} is {} already",
            if to_thin { "thin" } else { "thick" }
        );
        return Err(JobError::Nothing { what }.into());
    }
    check_is_plain(&record)?;
    if pool.store_of(volume, StoreKind::Checksums).is_some() {
        let what = "its checksums of an earlier version are being converted".to_owned();
        return Err(MoveError::NotNow { volume: name, what }.into());
    }
    let mut jobs = pool
        .engine
        .jobs_of(record.uuid)
        .into_iter()
        .map(|job| job.kind());
    let Some(kind) = jobs.find(|kind| [JobName::Verify, JobName::Receive].contains(kind)) else {
        return Ok(record);
    };
    let what = format!("it has a {kind} job");
    Err(MoveError::HasJob { volume: name, what }.into())
}

async fn begin_thin<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: StoredJob,
    chunk_bytes: Option<u32>,
    moving: Option<&Migrate>,
    data_bytes: u64,
) -> Result<(), PoolError> {
    check_request(&CreateVolume {
        thin: true,
        chunk_bytes,
        ..CreateVolume::default()
    })?;
    let _plexes = pool.change_plexes(volume).await;
    let mut inner = pool.settled().await?;
    let mut as_thin = convertible(pool, &inner, volume, true)?;
    let mut pool_record = inner.config()?.pool.clone();
    thin::mark(pool, &mut as_thin, chunk_bytes);
    if let Some(request) = moving {
        let goal = checked_goal(&inner, &as_thin, |inner, placing, record| {
            goal_of(inner, placing, record, request)
        })?;
        as_thin.resume.conversion_goal = Some(goal);
    }
    let branch = thin::give_branch(&inner, &mut pool_record, &mut as_thin, None)?;
    admission::admit_conversion(pool, &inner, &as_thin, job.uuid, data_bytes)?;
    let edit = pool.edit(&inner, volume, |record| {
        record.resume.conversion_goal = as_thin.resume.conversion_goal.take();
        record.resume.conversion = as_thin.thin.map(|target| ConversionRecord {
            job,
            step: ConversionStep::ToThin(target),
        });
        Ok(())
    })?;
    let also = branch
        .map(Change::Branch)
        .into_iter()
        .chain([Change::Pool(pool_record)]);
    pool.commit(&mut inner, vec![edit], also.collect()).await
}

/// The new space is not zeroed. No guest reads it before the job has written all of it.
async fn begin_thick<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: StoredJob,
) -> Result<(), PoolError> {
    let _plexes = pool.change_plexes(volume).await;
    let before = convertible(pool, &*pool.settled().await?, volume, false)?;
    if before.checksums.is_some() {
        block_checksums::give_region_log(pool, volume).await?;
    }
    let mut inner = pool.settled().await?;
    let mut record = convertible(pool, &inner, volume, false)?;
    let mut own = VolumeRecord {
        thin: None,
        size_bytes: THIN_PLEX_BYTES,
        region_bytes: record
            .region_bytes
            .max(volume::region_bytes_for(record.size_bytes)),
        ..record.clone()
    };
    for plex in own.plexes.iter_mut().filter(|_| record.checksums.is_some()) {
        plex.checksums = Some(ChecksumArea::new(Vec::new()));
    }
    let grown = grow(&inner, &own, record.size_bytes)?;
    (record.plexes, record.region_bytes) = (grown.record.plexes, grown.record.region_bytes);
    record.resume.conversion = Some(ConversionRecord {
        job,
        step: ConversionStep::ToThick,
    });
    format_checksums(&record, &map_of(&record)?, &inner.devices, Content::Unused).await?;
    pool.commit_resized(&mut inner, volume, record).await?;
    grown.reserved.committed();
    grown.tail.committed();
    Ok(())
}
