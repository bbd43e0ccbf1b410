//! One volume of a snapshot or a rollback, and all in which thick and thin volumes differ there.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{SnapshotRecord, SnapshotState, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::snapshots::index::Point;
use volume::snapshots::store::Store;
use volume::{SnapshotReadError, Volume};

use super::branches::NewBranches;
use super::create::NewSnapshot;
use super::error::SnapshotError;
use super::store;
use crate::pool::{Pool, PoolError};

/// A volume that gets a snapshot or is rolled back. When this is dropped, its writes continue.
pub(in crate::pool) struct Subject<D> {
    pub(in crate::pool) volume: Arc<Volume<D>>,
    /// The snapshot that the commit rolls it back to. The caller has closed its data.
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

/// Waits until the snapshots of a volume can be read. Returns the snapshot store, which a thin volume does not have.
pub(super) async fn ready<D: BlockDevice>(
    volume: &Volume<D>,
) -> Result<Option<Arc<Store<D>>>, SnapshotError> {
    let ready = match volume.record().thin.is_some() {
        true => volume
            .thin()
            .ready()
            .await
            .map(|()| None)
            .map_err(SnapshotReadError::from),
        false => volume.snapshots().working_store().await.map(Some),
    };
    ready.map_err(|source| SnapshotError::Unreadable {
        volume: volume.record().name.clone(),
        source,
    })
}

impl<D: BlockDevice> Subject<D> {
    pub(in crate::pool) fn of(volume: &Arc<Volume<D>>) -> Self {
        Subject {
            volume: volume.clone(),
            rollback_to: None,
        }
    }

    /// Gives a thick volume a new snapshot store, unless it has one in use.
    pub(super) async fn provide_store(&self, pool: &Pool<D>) -> Result<(), PoolError> {
        let volume = &self.volume;
        if volume.record().thin.is_none() {
            store::delete_unused_store(pool, volume).await?;
            if volume.record().good_snapshots().next().is_none() {
                store::create_snapshot_store(pool, volume).await?;
            }
        }
        Ok(())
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

    /// Adds a snapshot that has [begun](Draft::begin) to the record. The caller has the pool's lock.
    pub(super) fn add(
        &self,
        record: &mut VolumeRecord,
        snapshot: &SnapshotRecord,
    ) -> Result<(), PoolError> {
        let is_kept = match &mut record.thin {
            Some(thin) => {
                thin.generation = snapshot.generation + 1;
                snapshot.branch == Some(thin.branch)
            }
            // The saver gives snapshots up under the pool's lock.
            None => self
                .volume
                .snapshots()
                .look(|state| state.pending == Some(Point::from(snapshot))),
        };
        if !is_kept || self.volume.is_closed() {
            return Err(self.not_now("has lost snapshots meanwhile"));
        }
        record.snapshots.push(snapshot.clone());
        Ok(())
    }

    /// Ends any transfer in the record. A thin volume is rolled back by this, and a thick one is marked for the keeper.
    pub(super) fn finish(
        &self,
        record: &mut VolumeRecord,
        branches: &mut NewBranches,
    ) -> Result<(), PoolError> {
        record.incomplete = false;
        record.set_restoring(self.rollback_to);
        match self.rollback_to {
            Some(source) if !record.good_snapshots().any(|it| it.uuid == source) => {
                Err(self.not_now("has lost snapshots meanwhile"))
            }
            _ => branches.end_rollback(record),
        }
    }
}

/// A snapshot before its instant.
pub(super) struct Draft<'a, D> {
    subject: &'a Subject<D>,
    new: &'a NewSnapshot,
    uuid: Uuid,
    group: Option<Uuid>,
    /// `None` for a thin volume.
    store: Option<Arc<Store<D>>>,
}

impl<'a, D: BlockDevice> Draft<'a, D> {
    /// Waits for all that is slow, so that writes are not held meanwhile.
    pub(super) async fn new(
        subject: &'a Subject<D>,
        new: &'a NewSnapshot,
        group: Option<Uuid>,
    ) -> Result<Self, SnapshotError> {
        Ok(Draft {
            subject,
            new,
            uuid: new.uuid.unwrap_or_else(fresh_uuid),
            group,
            store: ready(&subject.volume).await?,
        })
    }

    /// Makes this the snapshot's instant, and lets the held writes continue. From now on they keep the old data.
    pub(super) fn begin(&self) -> Result<SnapshotRecord, PoolError> {
        let (subject, volume) = (self.subject, &self.subject.volume);
        subject.check_takes_writes()?;
        let record = volume.record();
        if record.has_lost_source() {
            return Err(subject.not_now("has lost the snapshot that it was cloned from"));
        }
        let (branch, generation) = match &self.store {
            Some(store) => (None, self.next_generation(store, &record)?),
            None => {
                let point = volume.thin().begin_snapshot(self.uuid)?;
                (Some(point.branch), point.generation)
            }
        };
        let snapshot = SnapshotRecord {
            uuid: self.uuid,
            name: self.new.name.clone(),
            generation,
            branch,
            time_ms: self.new.time_ms,
            size_bytes: record.size_bytes,
            group: self.group,
            reserved: self.new.reserve,
            state: SnapshotState::Good,
            readers: Default::default(),
            held: false,
            last_sent: false,
        };
        match &self.store {
            Some(store) => store.begin(volume.snapshots(), (&snapshot).into()),
            None => volume.release_writes(),
        }
        Ok(snapshot)
    }

    /// Gives up the old data of a snapshot that was certainly not committed. For a thick volume, dropping the subject does that.
    pub(super) fn abort(&self) {
        if self.store.is_none() {
            self.subject.volume.thin().abort_snapshot(self.uuid);
        }
    }

    /// The generation of a thick volume's snapshot, if its store can take one.
    fn next_generation(&self, store: &Store<D>, record: &VolumeRecord) -> Result<u32, PoolError> {
        let (volume, chunks) = (record.name.clone(), store.chunks_in(record.size_bytes));
        if chunks == u32::MAX {
            return Err(SnapshotError::TooLarge {
                volume,
                limit_bytes: store.chunk_bytes << 32,
            }
            .into());
        }
        if self.new.reserve && store.free_and_owed().0 < store.slots_for(chunks.into()) {
            return Err(self
                .subject
                .not_now("has used the room that was meant for the reservation"));
        }
        let newest = record.snapshots.last().map_or(0, |it| it.generation);
        let next = store.highest_generation().max(newest).checked_add(1);
        next.filter(|next| *next < u32::MAX)
            .ok_or_else(|| SnapshotError::TooMany { volume }.into())
    }
}
