//! Beginning a rollback. One commit marks the volumes, and usually takes a snapshot that undoes the rollback. The keeper writes
//! the old data of thick volumes back. Thin volumes are [complete](super::branches) with that commit.

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use futures_lite::future::yield_now;
use job_engine::{Job, Outcome, in_background};
use pool_config::{SnapshotRecord, StoreKind, VolumeRecord};
use pool_model::{DamagedRange, JobName};
use uuid::Uuid;
use volume::chunks::push_range;
use volume::damage::absent_copies;
use volume::snapshots::store::Store;
use volume::{SnapshotReadError, Volume};

use super::branches::NewBranches;
use super::create::{self, NewSnapshot};
use super::error::SnapshotError;
use super::holes::{self, Holes};
use super::room::{self, Need};
use super::subject::{Subject, ready};
use super::{SnapshotsChange, named};
use crate::pool::jobs::settings_of;
use crate::pool::{Pool, PoolError, integrity};

/// How many ranges of changes are asked for at a time.
const RANGES: usize = 4096;
/// How many chunks are counted before other tasks get the processor.
const CHUNKS_PER_STEP: u32 = 4096;
/// How much saved data is checked at a time.
const READ_BYTES: u64 = 1 << 20;

/// Begins to roll each volume back to its snapshot `name`, after taking the snapshot `undo` if there is one. Thin volumes
/// are done when this returns. The data of thick ones is not served until their rollback has ended, also after a crash. Keys,
/// grants, identity, size and newer snapshots stay. A rollback that is under way is replaced.
///
/// # Errors
/// [`PoolError`]. No volume has changed then.
pub async fn roll_back<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    name: &str,
    undo: Option<&NewSnapshot>,
) -> Result<(), PoolError> {
    let change = super::change_snapshots(pool, volumes).await?;
    change.check_no_transfer()?;
    // No write may use up the room that is counted here.
    let closed = change.volumes.iter().map(Volume::close_data);
    let _closed = closed.collect::<Result<Vec<_>, _>>()?;
    let (sources, needs) = plan(&change, name, undo.is_some()).await?;
    Box::pin(check_no_copy_awaited(pool, &change, name, undo.is_some())).await?;
    let mut subjects = match undo {
        Some(undo) => create::prepare(pool, &change, undo).await?,
        None => change.volumes.iter().map(Subject::of).collect(),
    };
    for (subject, source) in subjects.iter_mut().zip(sources) {
        subject.rollback_to = Some(source);
    }
    for need in &needs {
        room::secure_room(pool, need).await?;
    }
    // They are counted first, so that a refusal leaves them as they are.
    for holes in [Holes::Count(Default::default()), Holes::Take] {
        holes::room_for_old_data(pool, &change, name, holes).await?;
    }
    match undo {
        Some(undo) => create::take_snapshots(pool, &subjects, undo, None).await?,
        None => mark_for_rollback(pool, &subjects).await?,
    }
    for job in change
        .volumes
        .iter()
        .filter_map(|volume| rollback_job(pool, volume))
    {
        job.announce();
    }
    pool.keeper.wake();
    Ok(())
}

/// Finds out whether [`roll_back`] is possible now. It changes nothing, and the data stays served.
///
/// # Errors
/// [`PoolError`], as the rollback would fail.
pub async fn check_rollback<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    name: &str,
    with_undo: bool,
) -> Result<(), PoolError> {
    let change = super::change_snapshots(pool, volumes).await?;
    change.check_no_transfer()?;
    for volume in &change.volumes {
        volume.check_served()?;
    }
    let (_, needs) = plan(&change, name, with_undo).await?;
    Box::pin(check_no_copy_awaited(pool, &change, name, with_undo)).await?;
    let holes = Holes::Count(room::check_room(pool, &needs).await?);
    holes::room_for_old_data(pool, &change, name, holes).await
}

/// Reads all data that a rollback to the snapshot `name` would write back, and returns its damaged blocks. The rollback would
/// mark those. A thin volume needs no such check, because its rollback is one commit.
///
/// # Errors
/// [`PoolError`], if the rollback would stop halfway. Without an undo, the volume would then have neither state.
pub async fn check_saved_data<D: BlockDevice>(
    volume: &Volume<D>,
    name: &str,
) -> Result<Vec<DamagedRange>, PoolError> {
    let record = volume.record();
    let source = named(&record, name)?;
    if record.thin.is_some() {
        return Ok(Vec::new());
    }
    let damaged = in_background(Box::pin(read_changes(volume, source))).await;
    let damaged = damaged.map_err(|source| SnapshotError::Unreadable {
        volume: record.name.clone(),
        source,
    })?;
    Ok(Vec::from_iter(damaged.into_iter().map(|range| {
        DamagedRange {
            volume: record.name.clone(),
            snapshot: Some(name.to_owned()),
            offset_bytes: range.start,
            length_bytes: range.end - range.start,
        }
    })))
}

/// Reads a snapshot where the volume has changed since, as the rollback does. Returns the damaged ranges.
async fn read_changes<D: BlockDevice>(
    volume: &Volume<D>,
    source: &SnapshotRecord,
) -> Result<Vec<Range<u64>>, SnapshotReadError> {
    let (name, mut damaged, mut at) = (volume.record().name.clone(), Vec::new(), 0);
    while let ranges @ [.., last] = &volume
        .snapshot_changes(source.uuid, None, at, RANGES)
        .await?[..]
    {
        for range in ranges {
            let end = range.end.min(source.size_bytes);
            for start in (range.start..end).step_by(READ_BYTES as usize) {
                let piece = start..end.min(start + READ_BYTES);
                let old = volume.salvage_snapshot(source.uuid, piece).await?;
                for part in old.for_copy(&name, start)?.damaged {
                    push_range(&mut damaged, start + part.start..start + part.end);
                }
                yield_now().await;
            }
        }
        at = last.end;
    }
    match damaged.first() {
        // Only checksums can mark a block as damaged.
        Some(_) if !volume.mirror().has_active_checksums() => {
            Err(SnapshotReadError::NeedsChecksums { volume: name })
        }
        _ => Ok(damaged),
    }
}

/// Refuses a rollback that is known to stall, because it has to copy a damaged block that an absent copy may have. A thick
/// volume would not be served meanwhile.
async fn check_no_copy_awaited<D: BlockDevice>(
    pool: &Pool<D>,
    change: &SnapshotsChange<D>,
    name: &str,
    with_undo: bool,
) -> Result<(), PoolError> {
    for volume in &change.volumes {
        let (record, Some(store)) = (volume.record(), pool.store_of(volume, StoreKind::Snapshots))
        else {
            continue;
        };
        let source = named(&record, name)?.uuid;
        for (part, is_store) in [(volume, false), (&store, true)] {
            for range in integrity::awaited_damage(pool, part).await? {
                let is_copied = match &range.snapshot {
                    Some(snapshot) => !is_store || snapshot == name,
                    None => !is_store && with_undo,
                };
                let changes = volume
                    .snapshot_changes(source, None, range.offset_bytes, 1)
                    .await;
                let changes = changes.map_err(|source| SnapshotError::Unreadable {
                    volume: record.name.clone(),
                    source,
                })?;
                let end = range.offset_bytes + range.length_bytes;
                if is_copied && changes.first().is_some_and(|it| it.start < end) {
                    return Err(integrity::awaits_copy(
                        pool,
                        absent_copies(&part.record()),
                        &[range],
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Begins the rollback without taking a snapshot. The data of the volumes is closed.
pub(super) async fn mark_for_rollback<D: BlockDevice>(
    pool: &Pool<D>,
    subjects: &[Subject<D>],
) -> Result<(), PoolError> {
    // A write that is still in flight would land on top of the old data.
    create::hold_writes(pool, subjects).await?;
    for subject in subjects {
        subject.volume.release_writes();
        subject.check_takes_writes()?;
    }
    let mut inner = pool.settled().await?;
    let mut branches = NewBranches::new(inner.config()?);
    let edits = subjects.iter().map(|subject| {
        pool.edit(&inner, &subject.volume, |record| {
            subject.finish(record, &mut branches)
        })
    });
    let edits = edits.collect::<Result<Vec<_>, _>>()?;
    let wanted = Vec::from_iter(
        edits
            .iter()
            .map(|edit| (edit.record.uuid, mark(&edit.record))),
    );
    let committed = pool.commit(&mut inner, edits, branches.changes()).await;
    drop(inner);
    if committed.is_err() {
        // The commit may have happened all the same. The data stays closed until that is known.
        for (subject, (uuid, wanted)) in subjects.iter().zip(wanted) {
            pool.known_record(&subject.volume).await;
            let now = pool.volume_with(uuid).map(|now| mark(&now.record()));
            if now != Some(wanted) {
                return committed;
            }
        }
    }
    Ok(())
}

/// What the commit of a rollback changes in the record of a thick volume, and in that of a thin one.
fn mark(record: &VolumeRecord) -> (Option<Uuid>, Option<u32>) {
    (record.restoring, record.thin.map(|thin| thin.branch))
}

/// The snapshot that each volume goes back to, and the room that the stores need. A store that needs none is left out.
async fn plan<D: BlockDevice>(
    change: &SnapshotsChange<D>,
    name: &str,
    with_undo: bool,
) -> Result<(Vec<Uuid>, Vec<Need<D>>), PoolError> {
    let (mut sources, mut needs) = (Vec::new(), Vec::new());
    for volume in &change.volumes {
        let record = volume.record();
        // Replication must be able to take back a point that has arrived only in part.
        if record.replica.is_none() {
            SnapshotError::check_unprotected(&record)?;
        }
        let source = named(&record, name)?;
        let unreadable = |source| SnapshotError::Unreadable {
            volume: record.name.clone(),
            source,
        };
        if let Some(why) = source.loss() {
            return Err(unreadable(SnapshotReadError::Lost(why)).into());
        }
        sources.push(source.uuid);
        let Some(store) = ready(volume).await? else {
            continue;
        };
        let newest = record.good_snapshots().last().filter(|_| !with_undo);
        let slots = slots_needed(volume, &store, source, newest).await;
        let slots = slots.map_err(unreadable)?;
        if slots > 0 {
            needs.push(Need {
                owner: Arc::clone(volume),
                slots: store.free_and_owed().1 + slots,
                store,
                is_whole: false,
                what: "the rollback",
                otherwise: with_undo.then_some("roll back with --no-undo"),
            });
        }
    }
    Ok((sources, needs))
}

/// How many slots it takes to save the data that a rollback to `source` replaces. It is saved for the snapshot `newest`, or else
/// for a new one. Holes take only an entry in the table. Room that is kept for a reserved snapshot is not counted again.
async fn slots_needed<D: BlockDevice>(
    volume: &Volume<D>,
    store: &Store<D>,
    source: &SnapshotRecord,
    newest: Option<&SnapshotRecord>,
) -> Result<u64, SnapshotReadError> {
    let size_bytes = volume.size_bytes();
    let (generation, chunks) = newest.map_or((u32::MAX, store.chunks_in(size_bytes)), |it| {
        (it.generation, store.chunks_in(it.size_bytes))
    });
    let (mut entries, mut with_data) = (0, 0);
    let (mut at, mut chunk) = (0, 0);
    while let ranges @ [.., last] = &volume
        .snapshot_changes(source.uuid, None, at, RANGES)
        .await?[..]
    {
        for range in ranges {
            chunk = u32::try_from(range.start / store.chunk_bytes)
                .unwrap_or(u32::MAX)
                .max(chunk);
            let end = store.chunks_in(range.end).min(chunks);
            while chunk < end {
                let most = (end - chunk).min(CHUNKS_PER_STEP);
                let start = u64::from(chunk) * store.chunk_bytes;
                let length_bytes = (u64::from(most) * store.chunk_bytes).min(size_bytes - start);
                let run = volume.allocation(start, length_bytes).await?;
                // A hole that ends within its first chunk leaves that chunk with data.
                let whole = run.length_bytes / store.chunk_bytes;
                let is_hole = !run.allocated && (whole > 0 || run.length_bytes == length_bytes);
                let next = chunk + whole.max(1) as u32;
                let unsaved = store.count_without_room(chunk..next, generation);
                entries += unsaved;
                with_data += if is_hole { 0 } else { unsaved };
                chunk = next;
                yield_now().await;
            }
        }
        at = last.end;
    }
    // A piece of the table may be opened before the last one is full.
    Ok(with_data
        + (store.slots_for(entries) - entries)
        + u64::from(entries > 0) * store.slots_per_piece())
}

/// Makes the engine list the rollback that the volume's record has, and no other. Returns its job.
pub fn rollback_job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Option<Job> {
    // The record of a transfer only says how it would be undone.
    let (is_receiving, record) = (volume.is_receiving(), volume.record());
    let stored = record.rollback().filter(|_| !is_receiving);
    let mut listed = pool.engine.jobs_of(record.uuid);
    listed.retain(|job| job.kind() == JobName::Rollback);
    for earlier in listed.extract_if(.., |job| stored.is_none_or(|it| it.job.uuid != job.id())) {
        let is_done = earlier
            .status()
            .is_some_and(|it| it.done_bytes == it.total_bytes);
        earlier.end(if is_done {
            Outcome::Done
        } else {
            Outcome::Cancelled
        });
    }
    let stored = stored?;
    let job = pool.register_job(
        volume,
        stored.job.uuid,
        JobName::Rollback,
        settings_of(&stored.job),
        &[],
    );
    if listed.is_empty() {
        job.set_progress(stored.done_bytes, record.size_bytes);
    }
    let loss = record
        .rollback_source()
        .and_then(|source| source.state.loss());
    if let Some(why) = loss
        .map(|why| format!("the snapshot is lost, because {why}"))
        .or(volume.fault())
    {
        job.stall(why);
    }
    Some(job)
}

/// Commits the end of a rollback. Returns false if the volume no longer has this job. The caller has flushed a thick volume,
/// and holds the lock of a thin volume's snapshots.
pub async fn end_rollback<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    job: Uuid,
) -> Result<bool, PoolError> {
    let mut has_ended = false;
    let mut inner = pool.settled().await?;
    let mut branches = NewBranches::new(inner.config()?);
    let edit = pool.edit(&inner, volume, |record| {
        has_ended = record.rollback().is_some_and(|it| it.job.uuid == job);
        if has_ended {
            branches.end_rollback(record)?;
            record.set_restoring(None);
        }
        Ok(())
    })?;
    pool.commit(&mut inner, vec![edit], branches.changes())
        .await?;
    Ok(has_ended)
}
