//! One replica as an open store sees it, and writing to it.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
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

/// What is known about the two header copies of a replica. The writes of a commit update it through a shared reference.
#[derive(Default)]
pub(super) struct HeaderCopies {
    /// The copy that is written first: the other one holds the newest header.
    next: AtomicU8,
    /// The newest header was read, not written by this opening. It may be only in a cache, where a failed write can leave an
    /// intact header.
    unflushed: AtomicBool,
    /// Both copies have the same bytes.
    are_equal: AtomicBool,
}

impl HeaderCopies {
    /// After reading them, with the newest header in `copy`.
    pub(super) fn as_read(copy: u8, are_equal: bool) -> Self {
        HeaderCopies {
            next: AtomicU8::new(1 - copy),
            unflushed: AtomicBool::new(true),
            are_equal: AtomicBool::new(are_equal),
        }
    }

    /// Whether both copies should have the same bytes.
    pub(super) fn are_equal(&self) -> bool {
        self.are_equal.load(Relaxed)
    }
}

pub(super) struct ReplicaState<D> {
    pub(super) replica: Replica<D>,
    pub(super) geometry: Geometry,
    pub(super) health: ReplicaHealth,
    pub(super) headers: HeaderCopies,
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

    /// Where it is.
    pub(super) fn area(&self) -> (&Replica<D>, Geometry) {
        (&self.replica, self.geometry)
    }

    /// Marks the replica as stale.
    pub(super) fn missed(&mut self, store: Uuid, why: String) {
        if self.is_current() {
            let device = self.replica.device.name();
            tracing::warn!(%store, device, %why, "a copy of the keys or the configuration is not written any more until it is repaired");
        }
        self.health = ReplicaHealth::Stale(why);
    }

    /// Runs one write or flush, within `limit` if there is one.
    async fn step(
        &self,
        limit: Option<Duration>,
        operation: &'static str,
        work: impl Future<Output = Result<(), VolumeError>>,
    ) -> Result<(), VolumeError> {
        match limit {
            Some(limit) => self.replica.device.in_time(limit, operation, work).await?,
            None => work.await,
        }
    }

    /// Writes pages, and `headers` to the header copies that they name, and makes all of it durable, in any order. `limit`
    /// applies to each batch of writes and to each flush.
    async fn write_durably(
        &self,
        pages: &[PageWrite],
        headers: &[(u8, &Bytes)],
        limit: Option<Duration>,
    ) -> Result<(), VolumeError> {
        let (device, geometry) = (&self.replica.device, self.geometry);
        let mut writes = Vec::new();
        for (copy, data) in headers {
            writes.push((geometry.header_offset_bytes(*copy), *data));
        }
        for (page, copy, data) in pages {
            writes.push((geometry.page_offset_bytes(*page, *copy), data));
        }
        if writes.is_empty() {
            return Ok(());
        }
        let incarnation = device.incarnation();
        let flush = || self.step(limit, "flush", Box::pin(device.flush_since(incarnation)));
        // Until the newest header is durable, the older header and its pages are still needed.
        if self.headers.unflushed.load(Relaxed) {
            flush().await?;
            self.headers.unflushed.store(false, Relaxed);
        }
        let mut placed = Vec::with_capacity(writes.len());
        for (offset, data) in writes {
            placed.push((self.replica.place(offset, data.len() as u64)?, data.clone()));
        }
        if placed.len() <= BATCH_PAGES {
            let writing = Box::pin(device.write_all_durably(incarnation, placed));
            return self.step(limit, "write", writing).await;
        }
        // Several batches share one flush.
        for batch in placed.chunks(BATCH_PAGES) {
            self.step(limit, "write", self.write_batch(batch)).await?;
        }
        flush().await
    }

    async fn write_batch(&self, batch: &[(u64, Bytes)]) -> Result<(), VolumeError> {
        let writes = batch
            .iter()
            .map(|(at, data)| boxed(self.replica.device.write(*at, data.clone())));
        join_all(writes).await.into_iter().collect()
    }

    /// Writes pages and makes them durable.
    pub(super) async fn write_pages(
        &self,
        pages: &[PageWrite],
        limit: Option<Duration>,
    ) -> Result<(), VolumeError> {
        self.write_durably(pages, &[], limit).await
    }

    /// The header of `content` as this replica stores it.
    pub(super) fn header(&self, identity: Identity, content: &Content, claim: u64) -> Bytes {
        let header = Header {
            content: content.clone(),
            claim,
            replica: self.replica.uuid,
            is_duplicated: true,
        };
        to_pages(&header.encode(identity))
    }

    /// Makes `header` durable in one copy. Then it does the same for the other copy, and for the duplicates of `pages`, which
    /// must be durable already.
    pub(super) async fn write_header(
        &self,
        header: &Bytes,
        pages: &[PageWrite],
        limit: Option<Duration>,
    ) -> Result<(), VolumeError> {
        let duplicate = |(page, copy, data): &PageWrite| (*page, 1 - copy, data.clone());
        let duplicates: Vec<PageWrite> = pages.iter().map(duplicate).collect();
        self.headers.are_equal.store(false, Relaxed);
        for pages in [&[], duplicates.as_slice()] {
            let copy = self.headers.next.load(Relaxed);
            self.write_durably(pages, &[(copy, header)], limit).await?;
            self.headers.next.store(1 - copy, Relaxed);
            if !planted::keeps(planted::Rule::MetadataTwice) {
                return Ok(());
            }
        }
        self.headers.are_equal.store(true, Relaxed);
        Ok(())
    }

    /// Writes a header with the members and the page table that the replica has already. Only its first sector changes, so no
    /// crash can tear it, and both copies share one flush.
    pub(super) async fn write_first_sector(&self, header: &Bytes) -> Result<(), VolumeError> {
        if !self.headers.are_equal.swap(false, Relaxed) {
            return self.write_header(header, &[], None).await;
        }
        if header.len() as u64 == self.geometry.header_copy_bytes {
            // The copies lie side by side, so one request writes both.
            let both = to_pages(&header.repeat(2));
            self.write_durably(&[], &[(0, &both)], None).await?;
        } else {
            self.write_durably(&[], &[(0, header), (1, header)], None)
                .await?;
        }
        self.headers.are_equal.store(true, Relaxed);
        Ok(())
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
        let filled = async {
            self.write_pages(pages, Some(limit)).await?;
            let header = self.header(identity, content, claim);
            self.write_header(&header, pages, Some(limit)).await
        };
        let result: Result<(), VolumeError> = filled.await;
        // A write that timed out may still land.
        self.writing = result.as_ref().is_err_and(VolumeError::is_hang);
        result?;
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

/// Empties both header copies of an area. `limit` applies to each step, because each may be a round trip to another server.
pub(super) async fn blank<D: BlockDevice>(
    replica: Replica<D>,
    limit: Duration,
) -> Result<ReplicaState<D>, StoreError> {
    let geometry = geometry_of(&replica)?;
    debug_assert_eq!(replica.offset_bytes % PAGE_BYTES, 0);
    let device = &replica.device;
    let incarnation = device.incarnation();
    let (length, secured) = (2 * geometry.header_copy_bytes, geometry.secured_bytes(0));
    let allocating = device.allocate(replica.place(0, secured)?, secured);
    device.in_time(limit, "allocate", allocating).await??;
    let zeroing = device.write_zeroes(replica.place(0, length)?, length, false);
    device.in_time(limit, "write zeroes", zeroing).await??;
    device
        .in_time(limit, "flush", device.flush_since(incarnation))
        .await??;
    Ok(ReplicaState {
        replica,
        geometry,
        health: ReplicaHealth::Stale("not written yet".into()),
        headers: HeaderCopies::default(),
        own: None,
        sequence: None,
        writing: false,
    })
}
