//! What commands do with a volume's layers: they close its data, hold its writes, and read its snapshots.

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use bytes::BytesMut;
use pool_device::error::VolumeError;
use uuid::Uuid;

use crate::Volume;
use crate::activities::{SanitizeTurn, Transfer, Watched};
use crate::damage::Salvaged;
use crate::layer::{Condition, Writer};
use crate::snapshots::store::Store;
use crate::snapshots::{SnapshotReadError, SnapshotUsage};

/// While it lives, guests can neither read nor write the data of a volume.
#[must_use]
pub struct ClosedData<D>(Arc<Volume<D>>);

impl<D> Drop for ClosedData<D> {
    fn drop(&mut self) {
        self.0.stack.reopen();
        // The saver does not free space while the data is closed.
        self.0.snapshots().requests().wake_all();
    }
}

impl<D: BlockDevice> Volume<D> {
    /// Refuses the reads and writes of guests, as during a rollback. A command that must not run under a guest calls this first,
    /// and then checks the sessions. A guest that logs in later sees nothing of the present data.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`]. Such a volume may be opened again at any time, and would not be closed then.
    pub fn close_data(self: &Arc<Self>) -> Result<ClosedData<D>, VolumeError> {
        self.check_served()?;
        self.stack.close();
        self.snapshots().requests().wake_all();
        Ok(ClosedData(Arc::clone(self)))
    }

    /// Whether its data is closed to guests, because it is a replica, or is being rolled back or filled from an image.
    pub fn is_restoring(&self) -> bool {
        self.stack.is_closed()
    }

    /// Whether a rollback or a transfer may have been promised the free space of its snapshot store.
    pub fn needs_its_store(&self) -> bool {
        self.stack.is_closed_for_change()
    }

    /// The transfer that writes an image to it.
    pub fn transfer(&self) -> &Watched<Option<Transfer>> {
        &self.transfer
    }

    /// Whether an image is being written to it, or the transfer waits for its client to resume it.
    pub fn is_receiving(&self) -> bool {
        self.transfer.get().is_some() || self.record().resume.transfer.is_some()
    }

    /// Keeps snapshots from being taken until a SANITIZE is recorded in the private region. `None` if a snapshot or another
    /// volume keeps data of the volume, which SANITIZE would not erase.
    pub fn sanitize_turn(&self) -> Option<SanitizeTurn<'_>> {
        self.sanitizers.turn(|| {
            let has_snapshots = self
                .snapshots()
                .look(|state| state.is_creating || state.needs_store());
            let record = self.record();
            !has_snapshots
                && !self.thin().keeps_old_data()
                && record
                    .origin
                    .as_ref()
                    .is_none_or(|origin| origin.zeroes_from.is_some())
                && record.restoring.is_none()
                && record.resume.conversion.is_none()
                && !record.incomplete
        })
    }

    /// Erases a range on the devices. Unlike [`Volume::write_zeroes`], it also waits until the filler has zeroed the chunks that
    /// only read as zeroes, and still have earlier data. A thin volume overwrites its slots before it gives them back.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn erase(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let bytes = offset_bytes..offset_bytes + length_bytes;
        if self.thin().is_on() {
            boxed(self.thin().erase_in_place(bytes.clone(), writer)).await?;
        }
        self.write_zeroes_as(offset_bytes, length_bytes, true, writer)
            .await?;
        self.origin().wait(bytes, writer).await
    }

    /// Erases what a thin volume has unmapped, and what its deleted snapshots and clones have left in its slabs. A thick volume
    /// has no such data.
    ///
    /// # Errors
    /// [`VolumeError`].
    pub async fn erase_unread(&self, writer: Writer<'_>) -> Result<(), VolumeError> {
        match self.thin().is_on() {
            true => boxed(self.thin().erase_unread(writer)).await,
            false => Ok(()),
        }
    }

    /// Whether a [`SanitizeTurn`] lives.
    pub fn is_about_to_sanitize(&self) -> bool {
        self.sanitizers.any()
    }

    /// Makes all new writes wait. When [`Mirror::drained`](crate::Mirror::drained) returns, the earlier ones have ended. The
    /// caller has the pool's lock.
    pub fn hold_writes(&self) {
        self.snapshots().change(|state| state.is_held = true);
        self.mirror().renew_layout();
    }

    /// Ends [`Volume::hold_writes`].
    pub fn release_writes(&self) {
        self.snapshots().change(|state| state.is_held = false);
    }

    /// Reads from a snapshot. The range may have any alignment.
    ///
    /// # Errors
    /// [`SnapshotReadError`]. It never returns other data than the volume had at the snapshot's instant.
    pub async fn read_snapshot(
        &self,
        snapshot: Uuid,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<BytesMut, SnapshotReadError> {
        match self.thin().is_on() {
            true => {
                boxed(
                    self.thin()
                        .read_snapshot(snapshot, offset_bytes, length_bytes),
                )
                .await
            }
            false => {
                self.snapshots()
                    .read_snapshot(snapshot, offset_bytes, length_bytes)
                    .await
            }
        }
    }

    /// Reads from a snapshot, even if some blocks are damaged.
    ///
    /// # Errors
    /// Those of [`Volume::read_snapshot`], except [`SnapshotReadError::FailsChecksum`].
    pub async fn salvage_snapshot(
        &self,
        snapshot: Uuid,
        bytes: Range<u64>,
    ) -> Result<Salvaged, SnapshotReadError> {
        let read = async |part: Range<u64>| {
            self.read_snapshot(snapshot, part.start, (part.end - part.start) as usize)
                .await
        };
        Salvaged::read_with(bytes, read).await
    }

    /// See [`Snapshots::snapshot_changes`](crate::snapshots::Snapshots::snapshot_changes). For a thin volume, the two snapshots
    /// may be in any order, and on different sides of a rollback.
    pub async fn snapshot_changes(
        &self,
        since: Uuid,
        until: Option<Uuid>,
        from_bytes: u64,
        most: usize,
    ) -> Result<Vec<Range<u64>>, SnapshotReadError> {
        match self.thin().is_on() {
            true => boxed(self.thin().snapshot_changes(since, until, from_bytes, most)).await,
            false => {
                self.snapshots()
                    .snapshot_changes(since, until, from_bytes, most)
                    .await
            }
        }
    }

    /// [`Volume::snapshot_allocation_within`] from `from_bytes` on.
    pub async fn snapshot_allocation(
        &self,
        snapshot: Uuid,
        from_bytes: u64,
        most: usize,
    ) -> Result<(Vec<Range<u64>>, Option<u64>), SnapshotReadError> {
        self.snapshot_allocation_within(snapshot, from_bytes..u64::MAX, most)
            .await
    }

    /// See [`Snapshots::snapshot_allocation_within`](crate::snapshots::Snapshots::snapshot_allocation_within).
    pub async fn snapshot_allocation_within(
        &self,
        snapshot: Uuid,
        bytes: Range<u64>,
        most: usize,
    ) -> Result<(Vec<Range<u64>>, Option<u64>), SnapshotReadError> {
        match self.thin().is_on() {
            true => boxed(self.thin().snapshot_allocation(snapshot, bytes, most)).await,
            false => {
                self.snapshots()
                    .snapshot_allocation_within(snapshot, bytes, most)
                    .await
            }
        }
    }

    /// See [`Snapshots::snapshot_usage`](crate::snapshots::Snapshots::snapshot_usage). A thin snapshot's saved data is all that
    /// it reads.
    pub async fn snapshot_usage(&self) -> Result<SnapshotUsage, SnapshotReadError> {
        match self.thin().is_on() {
            true => boxed(self.thin().snapshot_usage()).await,
            false => self.snapshots().snapshot_usage().await,
        }
    }

    /// See [`Snapshots::loaded_store`](crate::snapshots::Snapshots::loaded_store).
    pub async fn loaded_store(&self) -> Result<Arc<Store<D>>, SnapshotReadError> {
        self.snapshots().loaded_store().await
    }
}
