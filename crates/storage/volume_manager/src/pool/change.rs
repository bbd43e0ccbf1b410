//! Changing a volume: the one way that there is.
//!
//! A volume is what its record in the configuration says. A change is a new record, made durable with one commit and then put
//! in place in the [`Volume`] that is in use. Who decides something by the record keeps others from changing it from the
//! decision to the publication:
//!
//! | what changes | the right to it |
//! | --- | --- |
//! | which replicas of the keys there are | [`Pool::change_keys`] |
//! | which plexes there are, which of them take part, and the job | [`Pool::change_plexes`] |
//! | both, in this order | [`Pool::change`] |
//! | name, settings, grants, how a job goes on | none: [`Pool::change_settings`] |
//!
//! The pool's own lock comes last, and is held for a commit and no longer.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_lock::MutexGuardArc;

use super::jobs::JobError;
use super::keeper::PendingFree;
use super::lock::PoolGuard;
use super::{Inner, Pool, PoolError};
use block::BlockDevice;
use pool_config::{Change, Extent, VolumeRecord};
use volume::{Layout, Volume};

/// Between two tries to learn what became of a commit.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// The right to change something of a volume: one has it at a time. What needs it is a method of it.
pub(in crate::pool) struct VolumeChange<'a, D, Of> {
    pub(in crate::pool) pool: &'a Pool<D>,
    pub(in crate::pool) volume: Arc<Volume<D>>,
    _lock: MutexGuardArc<()>,
    _of: Of,
}

/// Of the replicas of the keys: from the look at the members to the commit of the record. A list of members that is older than
/// the record would take new members for leftovers.
pub(in crate::pool) struct Keys;
/// Of the plexes and the job.
pub(in crate::pool) struct Plexes;

pub(in crate::pool) type KeysChange<'a, D> = VolumeChange<'a, D, Keys>;
pub(in crate::pool) type PlexesChange<'a, D> = VolumeChange<'a, D, Plexes>;

impl<D, Of> Deref for VolumeChange<'_, D, Of> {
    type Target = Arc<Volume<D>>;

    fn deref(&self) -> &Arc<Volume<D>> {
        &self.volume
    }
}

/// A new record of a volume, made from the one that is in force. [`Pool::commit`] puts it in place.
pub(in crate::pool) struct Edit<D> {
    pub(in crate::pool) volume: Arc<Volume<D>>,
    pub(in crate::pool) record: VolumeRecord,
    /// `None`: it stays.
    layout: Option<Layout<D>>,
}

impl<D: BlockDevice, Of> VolumeChange<'_, D, Of> {
    /// Changes the record by `change`, durably. What the volume has no more then is given back when nothing can reach it.
    ///
    /// # Errors
    /// That of `change`, and nothing has changed; else the outcome may not be known: [`VolumeChange::known_record`] waits for it.
    pub(in crate::pool) async fn commit(
        &self,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        self.pool.commit_one(&self.volume, change).await
    }

    /// After a change that failed: waits until its outcome is known, and returns what the record is now.
    pub(in crate::pool) async fn known_record(&self) -> Arc<VolumeRecord> {
        self.pool.known_record(&self.volume).await
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Waits for the right to change a volume's keys and plexes.
    pub(in crate::pool) async fn change(
        &self,
        volume: &Arc<Volume<D>>,
    ) -> (KeysChange<'_, D>, PlexesChange<'_, D>) {
        let keys = self.change_keys(volume).await;
        (keys, self.change_plexes(volume).await)
    }

    /// Waits for the right to change which replicas of its keys a volume has. They may hang: a plex is taken out without it.
    pub(in crate::pool) async fn change_keys(&self, volume: &Arc<Volume<D>>) -> KeysChange<'_, D> {
        let lock = self.keeper.keys_change(volume.uuid());
        VolumeChange {
            pool: self,
            volume: volume.clone(),
            _lock: lock.lock_arc().await,
            _of: Keys,
        }
    }

    /// Waits for the right to change a volume's plexes and its job.
    pub(in crate::pool) async fn change_plexes(
        &self,
        volume: &Arc<Volume<D>>,
    ) -> PlexesChange<'_, D> {
        let lock = self.keeper.plexes_change(volume.uuid());
        VolumeChange {
            pool: self,
            volume: volume.clone(),
            _lock: lock.lock_arc().await,
            _of: Plexes,
        }
    }

    /// Changes what of a record nobody else decides by: nothing of where the volume is.
    ///
    /// # Errors
    /// As of [`VolumeChange::commit`].
    pub(in crate::pool) async fn change_settings(
        &self,
        volume: &Arc<Volume<D>>,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        self.commit_one(volume, |record| {
            let before = record.clone();
            change(record)?;
            debug_assert!(same_places(&before, record), "{before:?} {record:?}");
            Ok(())
        })
        .await
    }

    async fn commit_one(
        &self,
        volume: &Arc<Volume<D>>,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        let mut inner = self.settled().await?;
        let edit = self.edit(&inner, volume, change)?;
        self.commit(&mut inner, vec![edit], Vec::new()).await
    }

    /// The pool's lock, when it is known what became of the last commit.
    ///
    /// # Errors
    /// [`PoolError`] while that cannot be known.
    pub(in crate::pool) async fn settled(&self) -> Result<PoolGuard<'_, D>, PoolError> {
        let mut inner = self.inner.lock().await;
        self.settle(&mut inner).await?;
        Ok(inner)
    }

    /// As [`Pool::settled`], ahead of the keeper and of other commands. It is for grants, settings and documents.
    pub(in crate::pool) async fn settled_first(&self) -> Result<PoolGuard<'_, D>, PoolError> {
        let mut inner = self.inner.lock_first().await;
        self.settle(&mut inner).await?;
        Ok(inner)
    }

    /// The record of a volume with a change, for [`Pool::commit`].
    ///
    /// # Errors
    /// That of `change`; [`PoolError::NoSuchVolume`], [`JobError::Changed`] when `volume` is not in use any more.
    pub(in crate::pool) fn edit(
        &self,
        inner: &Inner<D>,
        volume: &Arc<Volume<D>>,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<Edit<D>, PoolError> {
        // From the configuration: a volume that was deleted must not come back.
        let before = inner.config()?.volumes.get(&volume.uuid());
        let before = before.ok_or_else(|| PoolError::NoSuchVolume {
            name: volume.record().name.clone(),
        })?;
        if !self.is_current(volume) {
            let volume = before.name.clone();
            return Err(JobError::Changed { volume }.into());
        }
        let mut record = before.clone();
        change(&mut record)?;
        let layout = if same_places(before, &record) || volume.fault().is_some() {
            None
        } else {
            let layout = volume.prepare_layout(&record, &inner.devices);
            Some(layout.map_err(|problem| PoolError::Inconsistent { problem })?)
        };
        Ok(Edit {
            volume: volume.clone(),
            record,
            layout,
        })
    }

    /// Makes edits durable, and what goes with them, with one commit, and puts them in place. What their volumes had and have no
    /// more is given back when nothing can reach it. Without a change there is no commit.
    ///
    /// # Errors
    /// [`PoolError`]: nothing has changed, or it is not known; [`Pool::settle`] makes the volumes follow what is found.
    pub(in crate::pool) async fn commit(
        &self,
        inner: &mut Inner<D>,
        mut edits: Vec<Edit<D>>,
        also: Vec<Change>,
    ) -> Result<(), PoolError> {
        self.carry_checksums(inner, &mut edits);
        let known = &inner.config()?.volumes;
        edits.retain(|edit| known.get(&edit.record.uuid) != Some(&edit.record));
        let records = edits.iter().map(|edit| edit.record.clone());
        let mut changes: Vec<Change> = records.map(|r| Change::Volume(Box::new(r))).collect();
        changes.extend(also);
        if changes.is_empty() {
            return Ok(());
        }
        let mut freed = Vec::new();
        for Edit { volume, record, .. } in &edits {
            let gone = gone(&volume.record(), record);
            if !gone.is_empty() {
                freed.push((volume.clone(), inner.space.hold(gone)));
            }
        }
        let committed = inner.commit(changes).await;
        if committed.is_ok() {
            for edit in edits {
                edit.volume.adopt(edit.record, edit.layout);
            }
        }
        for (volume, reserved) in freed {
            self.retire(match committed {
                Ok(()) => PendingFree::of(volume, reserved),
                Err(_) => PendingFree::perhaps_of(volume, reserved),
            });
        }
        committed
    }

    /// Whether `volume` is the object through which a volume is served. Under the pool's lock.
    pub(in crate::pool) fn is_current(&self, volume: &Arc<Volume<D>>) -> bool {
        let volumes = self.volumes.load();
        let current = volumes.get(volume.key());
        current.is_some_and(|current| Arc::ptr_eq(current, volume))
    }

    /// Waits until the outcome of the last change is known, and returns what the record of a volume is then.
    pub(in crate::pool) async fn known_record(&self, volume: &Volume<D>) -> Arc<VolumeRecord> {
        loop {
            let mut inner = self.inner.lock().await;
            let settled = self.settle(&mut inner).await;
            drop(inner);
            let Err(error) = settled else {
                return volume.record();
            };
            tracing::warn!(%error, "the outcome of a change is not known yet");
            self.clock.sleep(LOOK_AGAIN).await;
        }
    }
}

/// Whether two records of a volume say the same of where it is: then they have one layout.
fn same_places(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    let job = |record: &VolumeRecord| record.job.as_ref().map(|job| job.uuid);
    (a.size_bytes, a.region_bytes) == (b.size_bytes, b.region_bytes)
        && a.plexes == b.plexes
        && a.keys == b.keys
        && job(a) == job(b)
}

/// Extents that a volume has before a change and not after it.
fn gone(before: &VolumeRecord, after: &VolumeRecord) -> Vec<Extent> {
    if same_places(before, after) {
        return Vec::new();
    }
    // One that has grown where it is has not gone.
    let kept = |extent: &Extent| after.extents().any(|kept| kept.overlaps(extent));
    let mut gone = extents_of(before);
    gone.retain(|extent| !kept(extent));
    gone
}

/// The extents of a volume, each once: two plexes may share some.
pub(in crate::pool) fn extents_of(record: &VolumeRecord) -> Vec<Extent> {
    let mut extents: Vec<Extent> = record.extents().copied().collect();
    extents.sort_by_key(|extent| (extent.device, extent.offset_bytes));
    extents.dedup();
    extents
}
