//! Taking snapshots of several volumes at one instant.
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. each thick volume gets its store, and the room that is asked for | stores without snapshots, which the keeper deletes |
//! | 2. the writes of all volumes are held until those in flight have ended; from then on old data is kept | entries of a generation that no snapshot has; they serve older snapshots or the thin volume, or are free |
//! | 3. all volumes are flushed | the same |
//! | 4. one commit | the snapshots of all volumes |

use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::SnapshotRecord;
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::Volume;

use super::SnapshotsChange;
use super::branches::NewBranches;
use super::error::SnapshotError;
use super::room::{self, Need};
use super::subject::{Draft, Subject, ready};
use crate::pool::{Feature, GroupChange, Pool, PoolError, check_name};

/// How many snapshots a volume can have. A rollback may add to them.
pub const MAX_SNAPSHOTS: usize = 256;
/// How long writes are held at most.
const HOLD_LIMIT: Duration = Duration::from_secs(1);
/// How often they are held before the snapshot is given up. They run for [`HOLD_LIMIT`] in between.
const HOLDS: usize = 3;

/// The identity of a recovery point, and what else its commit changes.
pub(in crate::pool) type RecoveryPoint<'a> = (Uuid, GroupChange<'a>);

/// What the snapshots of a group have in common.
#[derive(Clone, Debug, Default)]
pub struct NewSnapshot {
    /// The name, with the rules of a volume's name.
    pub name: String,
    /// The snapshot is never lost for lack of room. A thick volume keeps room for all its data, and a thin one is promised it.
    pub reserve: bool,
    /// The time now, in milliseconds since 1970.
    pub time_ms: i64,
    /// The UUID of a snapshot that is received from another volume. Otherwise each gets a new one.
    pub uuid: Option<Uuid>,
}

/// Takes a snapshot of each volume, all at one instant. A snapshot has every write that was acknowledged before the call. If
/// it has a write, the group has every write that was acknowledged before that one began. The keeper must be running.
///
/// # Errors
/// [`PoolError`]. No volume has the snapshot then.
pub async fn create<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    new: &NewSnapshot,
) -> Result<(), PoolError> {
    create_with(pool, volumes, new, None).await
}

/// [`create`], perhaps for a recovery point.
pub(in crate::pool) async fn create_with<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    new: &NewSnapshot,
    point: Option<RecoveryPoint<'_>>,
) -> Result<(), PoolError> {
    let change = super::change_snapshots(pool, volumes).await?;
    change.check_no_transfer()?;
    for record in change.volumes.iter().map(|volume| volume.record()) {
        let volume = record.name.clone();
        if record.incomplete {
            return Err(SnapshotError::Receiving { volume }.into());
        }
        if record.restoring.is_some() {
            return Err(SnapshotError::RollingBack { volume }.into());
        }
        if record.snapshots.len() >= MAX_SNAPSHOTS {
            return Err(SnapshotError::TooMany { volume }.into());
        }
    }
    let subjects = prepare(pool, &change, new).await?;
    for subject in subjects.iter().filter(|_| new.reserve) {
        let Some(store) = ready(&subject.volume).await? else {
            continue;
        };
        let slots = store.slots_for(store.chunks_in(subject.volume.size_bytes()).into());
        room::secure_room(
            pool,
            &Need {
                owner: subject.volume.clone(),
                store,
                slots,
                is_whole: true,
                what: "the reservation",
                otherwise: Some("leave out --reserve"),
            },
        )
        .await?;
    }
    take_snapshots(pool, &subjects, new, point).await
}

/// A snapshot of a thick clone reads its unfilled part from the clone's source. So that source must be readable. A thin
/// snapshot would lack the chunks that are filled after it.
fn check_origin<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Result<(), PoolError> {
    let record = volume.record();
    crate::pool::moves::check_not_converting(&record)?;
    let Some(origin) = &record.origin else {
        return Ok(());
    };
    let name = record.name.clone();
    if origin.is_view {
        return Err(SnapshotError::IsView { volume: name }.into());
    }
    if record.has_lost_source() || record.thin.is_some() {
        return Err(SnapshotError::IsFilling { volume: name }.into());
    }
    pool.require(
        Feature::CloneSnapshots,
        "snapshots of a clone that is not filled yet",
    )?;
    let why = match pool.origin_status(volume).and_then(|status| status.trouble) {
        Some(trouble) => format!("cannot read its unfilled part ({trouble})"),
        None if !origin.has_map || volume.origin().is_creating() => {
            "is still being created".to_owned()
        }
        None => return Ok(()),
    };
    Err(SnapshotError::NotNow { volume: name, why }.into())
}

/// Checks the request, and gives each thick volume a store.
pub(in crate::pool) async fn prepare<D: BlockDevice>(
    pool: &Pool<D>,
    change: &SnapshotsChange<D>,
    new: &NewSnapshot,
) -> Result<Vec<Subject<D>>, PoolError> {
    check_name("snapshot", &new.name)?;
    pool.require(Feature::Snapshots, "snapshots")?;
    for volume in &change.volumes {
        let record = volume.record();
        volume.check_served()?;
        check_origin(pool, volume)?;
        if let Some(same) = record
            .snapshot(&new.name)
            .or_else(|| record.snapshot_with(new.uuid?))
        {
            return Err(SnapshotError::NameTaken {
                volume: record.name.clone(),
                name: same.name.clone(),
            }
            .into());
        }
    }
    let mut subjects = Vec::new();
    for volume in &change.volumes {
        let subject = Subject::of(volume);
        subject.provide_store(pool).await?;
        volume.snapshots().change(|state| state.is_creating = true);
        let is_about_to_sanitize = volume.is_about_to_sanitize();
        volume.mark_changed();
        pool.keeper.wake();
        let medium = volume.private_region()?.medium().await?;
        if is_about_to_sanitize || medium.sanitizing.is_some() {
            return Err(subject.not_now("is being sanitized"));
        }
        subjects.push(subject);
    }
    Ok(subjects)
}

/// Steps 2 to 4.
pub(in crate::pool) async fn take_snapshots<D: BlockDevice>(
    pool: &Pool<D>,
    subjects: &[Subject<D>],
    new: &NewSnapshot,
    point: Option<RecoveryPoint<'_>>,
) -> Result<(), PoolError> {
    let (group, beside) = point.unzip();
    let group = group.or_else(|| (subjects.len() > 1).then(fresh_uuid));
    let mut drafts = Vec::new();
    for subject in subjects {
        drafts.push(Draft::new(subject, new, group).await?);
    }
    let taken = async {
        hold_writes(pool, subjects).await?;
        let snapshots = drafts.iter().map(Draft::begin);
        let snapshots = snapshots.collect::<Result<Vec<_>, _>>()?;
        let flushes = subjects.iter().map(|subject| boxed(subject.volume.flush()));
        join_all(flushes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        commit_snapshots(pool, subjects, &snapshots, beside).await
    };
    taken
        .await
        .inspect_err(|_| drafts.iter().for_each(Draft::abort))
}

/// Step 4. After an error it is certain that nothing was committed.
async fn commit_snapshots<D: BlockDevice>(
    pool: &Pool<D>,
    subjects: &[Subject<D>],
    snapshots: &[SnapshotRecord],
    beside: Option<GroupChange<'_>>,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut branches = NewBranches::new(inner.config()?);
    let edits = subjects.iter().zip(snapshots).map(|(subject, snapshot)| {
        pool.edit(&inner, &subject.volume, |record| {
            subject.add(record, snapshot)?;
            beside.map_or(Ok(()), |change| (change.edit)(record))?;
            subject.finish(record, &mut branches)
        })
    });
    let edits = edits.collect::<Result<_, _>>()?;
    let mut changes = branches.changes();
    if let Some(change) = beside {
        changes.extend(change.of_document(inner.config()?)?);
    }
    let committed = pool.commit(&mut inner, edits, changes).await;
    drop(inner);
    match (committed, subjects.first().zip(snapshots.first())) {
        // The commit may have happened all the same. Old data is kept until that is known.
        (Err(error), Some((subject, snapshot))) => {
            pool.known_record(&subject.volume).await;
            let record = pool
                .volume_with(subject.volume.uuid())
                .map(|now| now.record());
            let has_it = record
                .is_some_and(|record| record.snapshots.iter().any(|it| it.uuid == snapshot.uuid));
            if has_it { Ok(()) } else { Err(error) }
        }
        (committed, _) => committed,
    }
}

/// Returns when no volume has a write in flight, and all hold new ones.
pub(in crate::pool) async fn hold_writes<D: BlockDevice>(
    pool: &Pool<D>,
    subjects: &[Subject<D>],
) -> Result<(), PoolError> {
    let mut holds = 1..HOLDS;
    loop {
        let inner = pool.inner.lock().await;
        subjects
            .iter()
            .for_each(|subject| subject.volume.hold_writes());
        drop(inner);
        let until = pool.clock.now() + HOLD_LIMIT;
        let mut busy = None;
        for subject in subjects {
            let left = until.saturating_sub(pool.clock.now());
            if pool
                .clock
                .at_most(left, subject.volume.drained())
                .await
                .is_none()
            {
                busy = Some(subject);
                break;
            }
        }
        let Some(busy) = busy else {
            return Ok(());
        };
        for subject in subjects {
            subject.volume.release_writes();
        }
        if holds.next().is_none() {
            return Err(busy.not_now("has I/O that has not ended within a second"));
        }
        pool.clock.sleep(HOLD_LIMIT).await;
    }
}
