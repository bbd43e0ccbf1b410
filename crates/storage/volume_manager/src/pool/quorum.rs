//! Quorum regions: page stores with one replica on a device of the pool, for the durable state of a quorum device.
//!
//! A region is an extent of a fence domain's document. Losing its device makes only these calls fail. Each call opens the
//! region, because its device may have been reopened since the last one.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use bytes::Bytes;
use page_store::{Identity, PAGE_BYTES, PageChange, PageStore, RECORD_BYTES, Replica, StoreError};
use pool_config::Extent;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use thiserror::Error;
use uuid::Uuid;

use super::space::Reserved;
use super::{Inner, Pool, PoolError};
use crate::allocator::PRIVATE_UNIT_BYTES;

/// How long a call waits for the device. A write that times out may still land.
pub const QUORUM_LIMIT: Duration = Duration::from_secs(3);

/// Most bytes of the content.
pub const QUORUM_MAX_BYTES: usize = 32 << 10;

/// Length of a region in bytes.
pub(super) const REGION_BYTES: u64 = 2 * PRIVATE_UNIT_BYTES;

pub(crate) const OFFSET_LENGTH: usize = 0;
pub(crate) const OFFSET_CONTENT: usize = 8;

/// Why a quorum region could not be read or written.
#[derive(Debug, Error)]
pub enum QuorumError {
    /// The document does not exist or has no region.
    #[error("there is no quorum region of {0}")]
    NoRegion(Uuid),
    /// Its device cannot be used.
    #[error(transparent)]
    Device(#[from] PoolError),
    /// Its device failed or did not answer in time. What was being written may still be found later.
    #[error("quorum region: {0}")]
    Io(#[from] VolumeError),
    /// Its content is damaged.
    #[error("quorum region: {0}")]
    Store(#[from] StoreError),
    /// The content is too long.
    #[error("a quorum region holds {QUORUM_MAX_BYTES} bytes, not {0}")]
    TooLong(usize),
    /// The content was not written by this program.
    #[error("the content of the quorum region cannot be")]
    Impossible,
}

fn identity(document: Uuid) -> Identity {
    Identity {
        store: document,
        kind: *b"QUOR",
    }
}

/// Held while a quorum region is read, written, created or given back. It is taken before the pool's lock.
#[derive(Default)]
pub(super) struct Turn(async_lock::Mutex<()>);

/// Keeps all quorum regions from being used, until the result is dropped.
pub(super) async fn turn<'a, D: BlockDevice>(pool: &'a Pool<D>) -> async_lock::MutexGuard<'a, ()> {
    pool.quorum.0.lock().await
}

/// Reserves a quorum region on a device of any role, and durably formats it.
/// `put` with the extent assigns it to the document. Until
/// then a restart frees it. A second call for the same document frees the earlier reservation.
///
/// # Errors
/// [`PoolError`]; no space is taken then.
pub async fn reserve<D: BlockDevice>(
    pool: &Pool<D>,
    device: &str,
    document: Uuid,
) -> Result<Extent, PoolError> {
    let _quorum = turn(pool).await;
    let mut inner = pool.settled().await?;
    if let Some(before) = inner.quorum_regions.remove(&document) {
        before.freed();
    }
    let uuids = inner.named(&[device.to_owned()], None)?;
    // One name gives one device.
    let uuid = uuids.first().copied().ok_or(PoolError::NoDevice)?;
    inner.held.free_quorum(uuid);
    inner.aside.free_quorum(document);
    let (extent, reserved) = inner.take_quorum_region(uuid)?;
    let replica = inner.replica(extent)?;
    drop(inner);
    let device = replica.device.clone();
    let format = PageStore::format(identity(document), vec![replica], [0; RECORD_BYTES]);
    let formatted = device.in_time(QUORUM_LIMIT, "write", format).await;
    if let Err(error) = formatted.map_err(PoolError::from).and_then(|formatted| {
        formatted
            .map(drop)
            .map_err(|error| PoolError::QuorumRegion {
                device: device.name(),
                problem: error.to_string(),
            })
    }) {
        reserved.freed();
        return Err(error);
    }
    let mut inner = pool.inner.lock().await;
    inner.quorum_regions.insert(document, reserved);
    Ok(extent)
}

/// Frees a region that was reserved for a document and not assigned to it.
pub async fn release<D: BlockDevice>(pool: &Pool<D>, document: Uuid) {
    let mut inner = pool.inner.lock().await;
    if let Some(reserved) = inner.quorum_regions.remove(&document) {
        reserved.freed();
    }
}

/// The content of the quorum region of a document; empty when nothing was ever written.
///
/// # Errors
/// [`QuorumError`], after at most [`QUORUM_LIMIT`] of waiting for the device.
pub async fn read<D: BlockDevice>(pool: &Pool<D>, document: Uuid) -> Result<Vec<u8>, QuorumError> {
    let _quorum = turn(pool).await;
    let (replica, device) = replica(pool, document).await?;
    let read = async {
        let store = PageStore::open(identity(document), vec![replica.clone()], false).await?;
        content(&store)
    };
    let ended = device.in_time(QUORUM_LIMIT, "read", read).await;
    ended.inspect_err(|_| replica.search_bad_blocks())?
}

/// Durably writes the content of a document's quorum region, at most [`QUORUM_MAX_BYTES`].
///
/// # Errors
/// [`QuorumError`], after at most [`QUORUM_LIMIT`] of waiting for the device. If the device failed or did not answer, the
/// region may have the old or the new content, so the caller must read it before relying on it.
pub async fn write<D: BlockDevice>(
    pool: &Pool<D>,
    document: Uuid,
    content: &[u8],
) -> Result<(), QuorumError> {
    if content.len() > QUORUM_MAX_BYTES {
        return Err(QuorumError::TooLong(content.len()));
    }
    let pages = encode(content);
    let _quorum = turn(pool).await;
    let (replica, device) = replica(pool, document).await?;
    let write = async {
        let mut store = PageStore::open(identity(document), vec![replica.clone()], false).await?;
        let count = pages.len() as u32;
        let gone: Vec<u32> = store.used_pages().filter(|page| *page >= count).collect();
        let written = (0..count).zip(pages.into_iter().map(PageChange::Write));
        let freed = gone.into_iter().map(|page| (page, PageChange::Free));
        let changes = written.chain(freed).collect();
        store.commit([0; RECORD_BYTES], changes).await?;
        Ok(())
    };
    let ended = device.in_time(QUORUM_LIMIT, "write", write).await;
    ended.inspect_err(|_| replica.search_bad_blocks())?
}

async fn replica<D: BlockDevice>(
    pool: &Pool<D>,
    document: Uuid,
) -> Result<(Replica<D>, Arc<Device<D>>), QuorumError> {
    let inner = pool.inner.lock_first().await;
    let config = inner.config()?;
    let record = config.documents.get(&document);
    let extent = record.and_then(|record| record.extents.first());
    let extent = *extent.ok_or(QuorumError::NoRegion(document))?;
    // Refuse while an abandoned write may still land in the region.
    inner.check_usable(extent.device)?;
    let replica = inner.replica(extent)?;
    let device = replica.device.clone();
    Ok((replica, device))
}

impl<D: BlockDevice> Inner<D> {
    /// Takes the space of a quorum region.
    pub(super) fn take_quorum_region(&self, device: Uuid) -> Result<(Extent, Reserved), PoolError> {
        let mut taking = self.space.take();
        let config = self.config()?;
        let Some(extent) = taking.private(config, device, REGION_BYTES)? else {
            let free = self.space.free_bytes(config)?;
            return Err(PoolError::NoSpace {
                what: "the quorum region",
                needed_bytes: REGION_BYTES,
                places: super::space::places(config, &free, &[device]),
            });
        };
        Ok((extent, taking.finish()))
    }

    fn replica(&self, extent: Extent) -> Result<Replica<D>, PoolError> {
        let device = self.devices.get(&extent.device);
        Ok(Replica {
            uuid: extent.device,
            device: device.cloned().ok_or(PoolError::NoDevice)?,
            offset_bytes: extent.offset_bytes,
            length_bytes: extent.length_bytes,
        })
    }
}

fn content<D: BlockDevice>(store: &PageStore<D>) -> Result<Vec<u8>, QuorumError> {
    let pages = store.pages();
    if pages.is_empty() {
        return Ok(Vec::new());
    }
    decode(&pages.concat()).ok_or(QuorumError::Impossible)
}

/// The pages of a content.
fn encode(content: &[u8]) -> Vec<Bytes> {
    let mut bytes = vec![0; (OFFSET_CONTENT + content.len()).next_multiple_of(PAGE_BYTES as usize)];
    // At most QUORUM_MAX_BYTES.
    let length = (content.len() as u32).to_le_bytes();
    bytes[OFFSET_LENGTH..OFFSET_LENGTH + 4].copy_from_slice(&length);
    bytes[OFFSET_CONTENT..OFFSET_CONTENT + content.len()].copy_from_slice(content);
    let pages = bytes.chunks(PAGE_BYTES as usize);
    pages.map(Bytes::copy_from_slice).collect()
}

fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let length = bytes.get(OFFSET_LENGTH..OFFSET_LENGTH + 4)?;
    let length = u32::from_le_bytes(length.try_into().ok()?) as usize;
    let content = bytes.get(OFFSET_CONTENT..)?.get(..length)?;
    (length <= QUORUM_MAX_BYTES).then(|| content.to_vec())
}
