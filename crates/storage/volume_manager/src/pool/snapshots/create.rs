//! Taking snapshots of several volumes at one instant.
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. each volume gets its store, and the room that is asked for | stores without snapshots, which the keeper deletes |
//! | 2. the writes of all volumes are held until those in flight have ended; from then on old data is saved | entries of a generation that no snapshot has; they serve older snapshots, or are free |
//! | 3. all volumes are flushed | the same |
//! | 4. one commit | the snapshots of all volumes |

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use uuid::Uuid;

use super::room::Need;
use super::{SnapshotError, SnapshotsChange};
use crate::pool::parts::Snapshots;
use crate::pool::{Feature, PoolError, check_name};
use pool_config::{SnapshotRecord, SnapshotState};
use pool_device::fresh_uuid::fresh_uuid;
use volume::Volume;
use volume::snapshots::index::Point;
use volume::snapshots::store::Store;

/// How many snapshots a volume can have. A rollback may add to them.
pub const MAX_SNAPSHOTS: usize = 256;
/// How long writes are held at most.
const HOLD_LIMIT: Duration = Duration::from_secs(1);
/// How often they are held before the snapshot is given up. They run for [`HOLD_LIMIT`] in between.
const HOLDS: usize = 3;

/// What the snapshots of a group have in common.
#[derive(Clone, Debug, Default)]
pub struct NewSnapshot {
    /// The name, with the rules of a volume's name.
    pub name: String,
    /// Keep room for all data of each volume, so that the snapshot is never lost for lack of room.
    pub reserve: bool,
    /// The time now, in milliseconds since 1970.
    pub time_ms: i64,
    /// The UUID of a snapshot that is received from another volume. Otherwise each gets a new one.
    pub uuid: Option<Uuid>,
}

/// A volume of which a snapshot is being taken. When it is dropped, the volume goes by its record alone.
pub(super) struct Subject<D> {
    pub(super) volume: Arc<Volume<D>>,
    /// The snapshot that the same commit begins to roll it back to. The caller has closed its data.
    pub(super) rollback_to: Option<Uuid>,
}

impl<D> Drop for Subject<D> {
    fn drop(&mut self) {
        self.volume.snapshots().change(|state| {
            (state.is_creating, state.is_held) = (false, false);
            state.pending = None;
        });
        // The keeper deletes a store that has stayed unused.
        self.volume.mark_changed();
    }
}

impl<D: BlockDevice> Subject<D> {
    pub(super) fn of(volume: &Arc<Volume<D>>) -> Self {
        Subject {
            volume: volume.clone(),
            rollback_to: None,
        }
    }

    /// An atomic write that has failed may still change the data.
    pub(super) fn check_takes_writes(&self) -> Result<(), PoolError> {
        match self.volume.writes_refused() {
            Some(reason) => Err(self.not_now(format!("refuses writes: {reason}"))),
            None => Ok(()),
        }
    }

    pub(super) fn not_now(&self, why: impl Into<String>) -> PoolError {
        SnapshotError::NotNow {
            volume: self.volume.record().name.clone(),
            why: why.into(),
        }
        .into()
    }

    pub(super) async fn store(&self) -> Result<Arc<Store<D>>, SnapshotError> {
        let loaded = self.volume.snapshots().working_store().await;
        loaded.map_err(|source| SnapshotError::Unreadable {
            volume: self.volume.record().name.clone(),
            source,
        })
    }

    /// The snapshot as it would be now. Writes are held.
    fn snapshot(
        &self,
        store: &Store<D>,
        new: &NewSnapshot,
        group: Option<Uuid>,
    ) -> Result<SnapshotRecord, PoolError> {
        self.check_takes_writes()?;
        let record = self.volume.record();
        if record.has_lost_source() {
            return Err(self.not_now("has lost the snapshot that it was cloned from"));
        }
        if store.chunks_in(record.size_bytes) == u32::MAX {
            return Err(SnapshotError::TooLarge {
                volume: record.name.clone(),
                limit_bytes: store.chunk_bytes << 32,
            }
            .into());
        }
        if new.reserve
            && store.free_and_owed().0 < store.slots_for(store.chunks_in(record.size_bytes).into())
        {
            return Err(self.not_now("has used the room that was meant for the reservation"));
        }
        let highest = store.highest_generation().max(
            record
                .snapshots
                .last()
                .map_or(0, |newest| newest.generation),
        );
        let generation = highest.checked_add(1).filter(|next| *next < u32::MAX);
        Ok(SnapshotRecord {
            uuid: new.uuid.unwrap_or_else(fresh_uuid),
            name: new.name.clone(),
            generation: generation.ok_or_else(|| SnapshotError::TooMany {
                volume: record.name.clone(),
            })?,
            time_ms: new.time_ms,
            size_bytes: record.size_bytes,
            group,
            reserved: new.reserve,
            state: SnapshotState::Good,
            readers: Default::default(),
            held: false,
            last_sent: false,
            branch: None,
        })
    }
}

impl<D: BlockDevice> Snapshots<'_, D> {
    /// Takes a snapshot of each volume, all at one instant. A snapshot has every write that was acknowledged before the call. If
    /// it has a write, the group has every write that was acknowledged before that one began. The keeper must be running.
    ///
    /// # Errors
    /// [`PoolError`]. No volume has the snapshot then.
    pub async fn create(self, volumes: &[String], new: &NewSnapshot) -> Result<(), PoolError> {
        let change = self.change_snapshots(volumes).await?;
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
        let subjects = self.prepare(&change, new).await?;
        for subject in subjects.iter().filter(|_| new.reserve) {
            let store = subject.store().await?;
            let slots = store.slots_for(store.chunks_in(subject.volume.size_bytes()).into());
            self.secure_room(&Need {
                owner: subject.volume.clone(),
                store,
                slots,
                is_whole: true,
                what: "the reservation",
                otherwise: Some("leave out --reserve"),
            })
            .await?;
        }
        self.take_snapshots(&subjects, new).await
    }

    /// A snapshot of a clone reads its unfilled part from the clone's source. So that source must be readable.
    fn check_origin(self, volume: &Volume<D>) -> Result<(), PoolError> {
        let record = volume.record();
        let Some(origin) = &record.origin else {
            return Ok(());
        };
        let name = record.name.clone();
        if origin.is_view {
            return Err(SnapshotError::IsView { volume: name }.into());
        }
        if record.has_lost_source() {
            return Err(SnapshotError::IsFilling { volume: name }.into());
        }
        self.pool.require(
            Feature::CloneSnapshots,
            "snapshots of a clone that is not filled yet",
        )?;
        let why = match self
            .pool
            .origin_status(volume)
            .and_then(|status| status.trouble)
        {
            Some(trouble) => format!("cannot read its unfilled part ({trouble})"),
            None if !origin.has_map || volume.origin().is_creating() => {
                "is still being created".to_owned()
            }
            None => return Ok(()),
        };
        Err(SnapshotError::NotNow { volume: name, why }.into())
    }

    /// Checks the request, and gives each volume a store.
    pub(super) async fn prepare(
        self,
        change: &SnapshotsChange<D>,
        new: &NewSnapshot,
    ) -> Result<Vec<Subject<D>>, PoolError> {
        check_name("snapshot", &new.name)?;
        self.pool.require(Feature::Snapshots, "snapshots")?;
        for volume in &change.volumes {
            let record = volume.record();
            volume.check_served()?;
            self.check_origin(volume)?;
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
            self.delete_unused_store(volume).await?;
            if volume.record().good_snapshots().next().is_none() {
                self.create_snapshot_store(volume).await?;
            }
            volume.snapshots().change(|state| state.is_creating = true);
            let is_about_to_sanitize = volume.is_about_to_sanitize();
            volume.mark_changed();
            self.pool.keeper.wake();
            let medium = volume.private_region()?.medium().await?;
            if is_about_to_sanitize || medium.sanitizing.is_some() {
                return Err(subject.not_now("is being sanitized"));
            }
            subjects.push(subject);
        }
        Ok(subjects)
    }

    /// Steps 2 to 4.
    pub(super) async fn take_snapshots(
        self,
        subjects: &[Subject<D>],
        new: &NewSnapshot,
    ) -> Result<(), PoolError> {
        let mut stores = Vec::new();
        for subject in subjects {
            stores.push(subject.store().await?);
        }
        self.hold_writes(subjects).await?;
        let group = (subjects.len() > 1).then(fresh_uuid);
        let snapshots = subjects
            .iter()
            .zip(&stores)
            .map(|(subject, store)| subject.snapshot(store, new, group));
        let snapshots = snapshots.collect::<Result<Vec<_>, _>>()?;
        for ((subject, store), snapshot) in subjects.iter().zip(&stores).zip(&snapshots) {
            store.begin(subject.volume.snapshots(), snapshot.into());
        }
        let flushes = subjects.iter().map(|subject| boxed(subject.volume.flush()));
        join_all(flushes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        let mut inner = self.pool.settled().await?;
        let edits = subjects.iter().zip(&snapshots).map(|(subject, snapshot)| {
            self.pool.edit(&inner, &subject.volume, |record| {
                // The saver gives snapshots up under the pool's lock.
                let is_kept = subject
                    .volume
                    .snapshots()
                    .look(|state| state.pending == Some(Point::from(snapshot)));
                let has_source = subject
                    .rollback_to
                    .is_none_or(|source| record.good_snapshots().any(|it| it.uuid == source));
                if !is_kept || !has_source || subject.volume.is_closed() {
                    return Err(subject.not_now("has lost snapshots meanwhile"));
                }
                record.snapshots.push(snapshot.clone());
                record.incomplete = false;
                record.set_restoring(subject.rollback_to);
                Ok(())
            })
        });
        let edits = edits.collect::<Result<_, _>>()?;
        let committed = self.pool.commit(&mut inner, edits, Vec::new()).await;
        drop(inner);
        match (committed, subjects.first().zip(snapshots.first())) {
            // The commit may have happened all the same. Old data is saved until that is known.
            (Err(error), Some((subject, snapshot))) => {
                self.pool.known_record(&subject.volume).await;
                let record = self
                    .pool
                    .volume_with(subject.volume.uuid())
                    .map(|now| now.record());
                let has_it = record.is_some_and(|record| {
                    record.snapshots.iter().any(|it| it.uuid == snapshot.uuid)
                });
                if has_it { Ok(()) } else { Err(error) }
            }
            (committed, _) => committed,
        }
    }

    /// Returns when no volume has a write in flight, and all hold new ones.
    pub(super) async fn hold_writes(self, subjects: &[Subject<D>]) -> Result<(), PoolError> {
        let mut holds = 1..HOLDS;
        loop {
            let inner = self.pool.inner.lock().await;
            subjects
                .iter()
                .for_each(|subject| subject.volume.hold_writes());
            drop(inner);
            let until = self.pool.clock.now() + HOLD_LIMIT;
            let mut busy = None;
            for subject in subjects {
                let left = until.saturating_sub(self.pool.clock.now());
                if self
                    .pool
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
            self.pool.clock.sleep(HOLD_LIMIT).await;
        }
    }
}
