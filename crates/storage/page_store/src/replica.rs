//! One replica as an open store sees it, and writing to it.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::header::{Content, Header};
use super::{Geometry, Identity, PAGE_BYTES, Replica, ReplicaHealth, StoreError, to_pages};
use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_device::error::VolumeError;

/// How long a commit that is durable on a majority waits for the other replicas.
pub const STRAGGLER_PATIENCE: Duration = Duration::from_secs(1);

/// How long an opening waits for the other replicas after a majority has answered.
pub const READ_PATIENCE: Duration = Duration::from_secs(5);

/// How long an opening waits for a majority; then the quorum is lost.
pub const QUORUM_PATIENCE: Duration = Duration::from_secs(30);

/// How long one step of a repair (a batch of pages, a header) may take.
pub const REPAIR_PATIENCE: Duration = Duration::from_secs(2);

/// Pages written together.
const BATCH_PAGES: usize = 64;

/// A page to be written: its number, its copy and its content.
pub(super) type PageWrite = (u32, u8, Bytes);

pub(super) struct ReplicaState<D> {
    pub(super) replica: Replica<D>,
    pub(super) geometry: Geometry,
    pub(super) health: ReplicaHealth,
    /// The header copy that is written next: the one that does not hold the newest header.
    pub(super) next_copy: u8,
    /// The newest header was read, not written by this opening. It may be only in a cache, where a failed write can leave an
    /// intact header.
    pub(super) unflushed: bool,
    /// The newest valid header, when it is not the current one.
    pub(super) own: Option<Header>,
    /// Sequence of the last commit that it is known to have.
    pub(super) sequence: Option<u64>,
    /// Writes were started and not seen to end. They may still land, even over a header.
    pub(super) writing: bool,
}

impl<D: BlockDevice> ReplicaState<D> {
    pub(super) fn uuid(&self) -> Uuid {
        self.replica.uuid
    }

    pub(super) fn is_current(&self) -> bool {
        self.health == ReplicaHealth::Current
    }

    /// Whether it may be written: no earlier write to it can land any more.
    pub(super) fn is_quiet(&mut self) -> bool {
        if self.writing && self.replica.device.abandoned() == 0 {
            self.writing = false;
        }
        !self.writing
    }

    /// Whether it has room for as many pages as `content` has.
    pub(super) fn fits(&self, content: &Content) -> bool {
        content.pages.len() <= self.geometry.capacity_pages as usize
    }

    /// Records that the header in the next copy is durable.
    pub(super) fn header_written(&mut self) {
        self.next_copy = 1 - self.next_copy;
        self.unflushed = false;
    }

    /// Marks the replica as stale.
    pub(super) fn missed(&mut self, store: Uuid, why: String) {
        if self.is_current() {
            let device = self.replica.device.name();
            tracing::warn!(%store, device, %why, "a copy of the keys or the configuration is not written any more until it is repaired");
        }
        self.health = ReplicaHealth::Stale(why);
    }

    /// Writes pages and makes them durable.
    pub(super) async fn write_pages(&self, pages: &[PageWrite]) -> Result<(), VolumeError> {
        if pages.is_empty() {
            return Ok(());
        }
        let device = &self.replica.device;
        let incarnation = device.incarnation();
        for batch in pages.chunks(BATCH_PAGES) {
            self.write_batch(batch).await?;
        }
        device.flush_since(incarnation).await
    }

    async fn write_batch(&self, batch: &[PageWrite]) -> Result<(), VolumeError> {
        let results = join_all(batch.iter().map(|(page, copy, data)| {
            let offset = self.geometry.page_offset_bytes(*page, *copy);
            let place = self.replica.place(offset, data.len() as u64);
            boxed(async { self.replica.device.write(place?, data.clone()).await })
        }))
        .await;
        results.into_iter().collect()
    }

    /// Writes the header of `content` to the copy that is next and makes it durable. The other copy is on the medium before
    /// this one is touched.
    pub(super) async fn write_header(
        &self,
        identity: Identity,
        content: &Content,
        claim: u64,
    ) -> Result<(), VolumeError> {
        let header = Header {
            content: content.clone(),
            claim,
            replica: self.replica.uuid,
        };
        let device = &self.replica.device;
        let incarnation = device.incarnation();
        if self.unflushed {
            device.flush_since(incarnation).await?;
        }
        let bytes = to_pages(&header.encode(identity));
        let offset = self.geometry.header_offset_bytes(self.next_copy);
        let place = self.replica.place(offset, bytes.len() as u64)?;
        device.write(place, bytes).await?;
        device.flush_since(incarnation).await
    }

    /// Writes the pages and then the header, with a time limit for each step. It is for a replica that no majority depends on.
    pub(super) async fn fill(
        &mut self,
        identity: Identity,
        content: &Content,
        claim: u64,
        pages: &[PageWrite],
        limit: Duration,
    ) -> Result<(), VolumeError> {
        self.writing = true;
        let device = &self.replica.device;
        let incarnation = device.incarnation();
        let filled = async {
            for batch in pages.chunks(BATCH_PAGES) {
                device
                    .in_time(limit, "write", self.write_batch(batch))
                    .await??;
            }
            if !pages.is_empty() {
                let flush = device.flush_since(incarnation);
                device.in_time(limit, "flush", flush).await??;
            }
            let header = self.write_header(identity, content, claim);
            device.in_time(limit, "write", header).await?
        };
        let result: Result<(), VolumeError> = filled.await;
        // A write that timed out may still land.
        self.writing = result.as_ref().is_err_and(VolumeError::is_hang);
        result?;
        self.header_written();
        self.health = ReplicaHealth::Current;
        self.sequence = Some(content.sequence);
        self.own = None;
        Ok(())
    }
}

pub(super) fn geometry_of<D>(replica: &Replica<D>) -> Result<Geometry, StoreError> {
    Geometry::of(replica.length_bytes).ok_or(StoreError::AreaTooSmall {
        length_bytes: replica.length_bytes,
    })
}

/// Empties both header copies of an area.
pub(super) async fn blank<D: BlockDevice>(
    replica: Replica<D>,
    limit: Duration,
) -> Result<ReplicaState<D>, StoreError> {
    let geometry = geometry_of(&replica)?;
    debug_assert_eq!(replica.offset_bytes % PAGE_BYTES, 0);
    let device = &replica.device;
    let blanked = async {
        let incarnation = device.incarnation();
        let length = 2 * geometry.header_copy_bytes;
        let place = replica.place(0, length)?;
        let secured = geometry.secured_bytes(0);
        device.allocate(replica.place(0, secured)?, secured).await?;
        device.write_zeroes(place, length, false).await?;
        device.flush_since(incarnation).await
    };
    device.in_time(limit, "write zeroes", blanked).await??;
    Ok(ReplicaState {
        replica,
        geometry,
        health: ReplicaHealth::Stale("not written yet".into()),
        next_copy: 0,
        unflushed: false,
        own: None,
        sequence: None,
        writing: false,
    })
}
