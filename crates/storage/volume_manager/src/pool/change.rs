//! The single path by which a volume changes.
//!
//! A volume is defined by its record in the configuration. A change is a new record, which one commit makes durable and which
//! is then published to the live [`Volume`]. Code that bases a decision on the record must hold the matching lock from the
//! decision to the publication:
//!
//! | what changes | the lock |
//! | --- | --- |
//! | which replicas of the keys there are | [`Pool::change_keys`] |
//! | which plexes there are, which of them take part, and the job | [`Pool::change_plexes`] |
//! | both, in this order | [`Pool::change`] |
//! | name, settings, grants, a job's pause and rate | none: [`Pool::change_settings`] |
//!
//! The pool's own lock is taken last, and is held only for a commit.
//!
//! A commit with an unknown outcome is resolved by the next change. A growth that returned an error is undone. Every other change
//! stands. The daemon compares its logical units with the pool every few seconds, so it cannot miss a change.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_lock::MutexGuardArc;
use block::BlockDevice;
use pool_config::{Change, Extent, VolumeRecord};
use volume::{Layout, Volume};

use super::jobs::JobError;
use super::keeper::PendingFree;
use super::lock::PoolGuard;
use super::{Inner, Pool, PoolError, capacity, integrity, region_logs, thin};

/// The delay between two attempts to learn the outcome of a commit.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The exclusive right to change one aspect of a volume. Operations that need it are its methods.
pub struct VolumeChange<'a, D, Of> {
    pub(super) pool: &'a Pool<D>,
    pub(super) volume: Arc<Volume<D>>,
    _lock: MutexGuardArc<()>,
    _of: Of,
}

/// The lock of the replicas of the keys. It is held from reading the members to committing the record. With a member list older
/// than the record, new members would look like leftovers.
pub struct Keys;
/// The lock of the plexes and the job.
pub struct Plexes;

/// The right to change the replicas of a volume's keys.
pub type KeysChange<'a, D> = VolumeChange<'a, D, Keys>;
/// The right to change the plexes and the job of a volume.
pub type PlexesChange<'a, D> = VolumeChange<'a, D, Plexes>;

impl<D, Of> Deref for VolumeChange<'_, D, Of> {
    type Target = Arc<Volume<D>>;

    fn deref(&self) -> &Arc<Volume<D>> {
        &self.volume
    }
}

/// A new record of a volume, derived from the current one. [`Pool::commit`] publishes it.
pub(super) struct Edit<D> {
    pub(super) volume: Arc<Volume<D>>,
    pub(super) record: VolumeRecord,
    /// `None` if the layout does not change.
    layout: Option<Layout<D>>,
}

impl<D: BlockDevice, Of> VolumeChange<'_, D, Of> {
    /// Durably changes the record with `change`. Extents that the volume loses are freed when no I/O can reach them.
    ///
    /// # Errors
    /// An error of `change` changes nothing. After any other error the outcome may be unknown; [`VolumeChange::known_record`]
    /// waits for it.
    pub async fn commit(
        &self,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        self.pool.commit_one(&self.volume, change).await
    }

    /// Waits until the outcome of a failed change is known, and returns the current record.
    pub async fn known_record(&self) -> Arc<VolumeRecord> {
        self.pool.known_record(&self.volume).await
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Locks a volume's keys and plexes.
    pub(super) async fn change(
        &self,
        volume: &Arc<Volume<D>>,
    ) -> (KeysChange<'_, D>, PlexesChange<'_, D>) {
        let keys = self.change_keys(volume).await;
        (keys, self.change_plexes(volume).await)
    }

    /// Locks the replicas of a volume's keys. They may hang, so detaching a plex does not need this lock.
    pub async fn change_keys(&self, volume: &Arc<Volume<D>>) -> KeysChange<'_, D> {
        let lock = self.keeper.keys_change(volume.uuid());
        VolumeChange {
            pool: self,
            volume: volume.clone(),
            _lock: lock.lock_arc().await,
            _of: Keys,
        }
    }

    /// Locks a volume's plexes and its job.
    pub async fn change_plexes(&self, volume: &Arc<Volume<D>>) -> PlexesChange<'_, D> {
        let lock = self.keeper.plexes_change(volume.uuid());
        VolumeChange {
            pool: self,
            volume: volume.clone(),
            _lock: lock.lock_arc().await,
            _of: Plexes,
        }
    }

    /// Changes settings that need no lock of the volume. `change` must not alter its size, plexes, keys or the identity of its
    /// job.
    ///
    /// # Errors
    /// As for [`VolumeChange::commit`].
    pub async fn change_settings(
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

    /// Takes the pool's lock, and settles the outcome of the last commit.
    ///
    /// # Errors
    /// [`PoolError`] while the outcome cannot be determined.
    pub async fn settled(&self) -> Result<PoolGuard<'_, D>, PoolError> {
        let mut inner = self.inner.lock().await;
        self.settle(&mut inner).await?;
        Ok(inner)
    }

    /// As [`Pool::settled`], ahead of the keeper and of other commands. It is for grants, settings and documents.
    pub(super) async fn settled_first(&self) -> Result<PoolGuard<'_, D>, PoolError> {
        let mut inner = self.inner.lock_first().await;
        self.settle(&mut inner).await?;
        Ok(inner)
    }

    /// Applies `change` to a copy of a volume's record, for [`Pool::commit`].
    ///
    /// # Errors
    /// The error of `change`. [`PoolError::NoSuchVolume`] or [`JobError::Changed`] when `volume` was deleted or reopened.
    pub(super) fn edit(
        &self,
        inner: &Inner<D>,
        volume: &Arc<Volume<D>>,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<Edit<D>, PoolError> {
        // Use the record in the configuration, so that a deleted volume does not come back.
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
        record.renew_attachments(before);
        region_logs::follow_change(self, before, &mut record);
        integrity::note_new_job(self, volume, before, &record);
        let layout = if same_places(before, &record) || volume.mirror().fault().is_some() {
            None
        } else {
            let layout = volume.mirror().prepare_layout(&record, &inner.devices);
            Some(layout.map_err(|problem| PoolError::Inconsistent { problem })?)
        };
        Ok(Edit {
            volume: volume.clone(),
            record,
            layout,
        })
    }

    /// Commits `edits` and `also` together, and publishes the edits. Extents that their volumes lose are freed when no I/O can
    /// reach them. If nothing changes, there is no commit.
    ///
    /// # Errors
    /// [`PoolError`]. Nothing has changed, or the outcome is unknown until [`Pool::settle`] updates the volumes.
    pub(super) async fn commit(
        &self,
        inner: &mut Inner<D>,
        mut edits: Vec<Edit<D>>,
        also: Vec<Change>,
    ) -> Result<(), PoolError> {
        let known = &inner.config()?.volumes;
        edits.retain(|edit| known.get(&edit.record.uuid) != Some(&edit.record));
        let records = edits.iter().map(|edit| edit.record.clone());
        let mut changes: Vec<Change> = records.map(|r| Change::Volume(Box::new(r))).collect();
        changes.extend(also);
        if changes.is_empty() {
            return Ok(());
        }
        self.check_first_use(inner, &changes)?;
        capacity::check_commit(self, inner, &changes)?;
        let mut freed = Vec::new();
        for Edit { volume, record, .. } in &edits {
            let gone = gone(&volume.record(), record);
            if !gone.is_empty() {
                freed.push((volume.clone(), inner.space.hold(gone)));
            }
        }
        let of_thin = super::thin::ThinChanges::of(inner.config()?, &changes);
        let committed = inner.commit(changes).await;
        if committed.is_ok() {
            thin::follow_commit(self, inner.config()?, &of_thin);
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

    /// Whether `volume` is the object that currently serves its LUN. The caller holds the pool's lock.
    pub fn is_current(&self, volume: &Arc<Volume<D>>) -> bool {
        let volumes = self.volumes.load();
        let current = volumes.get(volume.key());
        current.is_some_and(|current| Arc::ptr_eq(current, volume))
    }

    /// Waits until the outcome of the last change is known, and returns the volume's record.
    pub(super) async fn known_record(&self, volume: &Volume<D>) -> Arc<VolumeRecord> {
        loop {
            let mut inner = self.inner.lock().await;
            let settled = self.settle(&mut inner).await;
            drop(inner);
            let Err(error) = settled else {
                return volume.record();
            };
            tracing::warn!(%error, "the outcome of a change is not known yet");
            self.clock.sleep(RETRY_DELAY).await;
        }
    }
}

/// Whether two records of a volume have the same layout.
fn same_places(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    let job = |record: &VolumeRecord| record.job.as_ref().map(|job| job.uuid);
    (a.plex_bytes(), a.region_bytes) == (b.plex_bytes(), b.region_bytes)
        && a.plexes == b.plexes
        && a.keys == b.keys
        && job(a) == job(b)
}

/// Extents that a volume has before a change and not after it.
fn gone(before: &VolumeRecord, after: &VolumeRecord) -> Vec<Extent> {
    if same_places(before, after) {
        return Vec::new();
    }
    // An extent that has grown in place is not freed.
    let kept = |extent: &Extent| after.extents().any(|kept| kept.overlaps(extent));
    let mut gone = extents_of(before);
    gone.retain(|extent| !kept(extent));
    gone
}

/// The extents of a volume, each once: two plexes may share some.
pub(super) fn extents_of(record: &VolumeRecord) -> Vec<Extent> {
    let mut extents: Vec<Extent> = record.extents().copied().collect();
    extents.sort_by_key(|extent| (extent.device, extent.offset_bytes));
    extents.dedup();
    extents
}
