//! The page store: pages of 4 KiB that change together, atomically, on several replicas.
//!
//! Invariants, in the words of `docs/on-disk-format.md`:
//! - A commit never overwrites the current copy of a page or the current header. It writes the other copies, makes them
//!   durable, and only then writes the header that makes them current.
//! - The commit then duplicates the header and the changed pages over their old copies. So each replica holds everything twice,
//!   and one bad sector loses nothing.
//! - A commit is acknowledged only when it and its duplicates are durable on a majority of the members.
//! - A replica that missed a write does not count until it is repaired.
//! - A replica with an abandoned write is not written while that write may still land.
//! - After a commit whose outcome is unknown nothing more is committed until the store has been opened again.
#![forbid(unsafe_code)]

mod bad_blocks;
mod commit;
mod distrust;
#[cfg(test)]
mod format_doc;
mod geometry;
pub mod header;
mod members;
mod open;
mod pages;
mod recover;
mod repair;
mod replica;
pub mod verdict;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use thiserror::Error;
use uuid::Uuid;

pub use geometry::{Geometry, PAGE_BYTES};
pub use header::{Header, Identity, MAX_MEMBERS, RECORD_BYTES};
pub use members::Beginning;
pub use open::{Inspection, inspect};
pub use open::{read_version, refusal};
pub use replica::{QUORUM_PATIENCE, READ_PATIENCE, REPAIR_PATIENCE, STRAGGLER_PATIENCE};
pub use verdict::{HeaderRead, StoreVerdict};
pub use verify::Finding;

use block::{BlockDevice, aligned_buffer};
use header::Content;
use pool_device::device::Device;
use pool_device::error::VolumeError;
use replica::ReplicaState;

// Each device of a pool has an entry in the table of counters.
const _: () = assert!(pool_device::counter::TABLE_DEVICES >= MAX_MEMBERS);

/// The location of a replica.
pub struct Replica<D> {
    /// Identity of the replica; stored in its headers.
    pub uuid: Uuid,
    /// The device.
    pub device: Arc<Device<D>>,
    /// First byte of its area; a multiple of 4096.
    pub offset_bytes: u64,
    /// Length of its area in bytes.
    pub length_bytes: u64,
}

impl<D> Replica<D> {
    /// Converts an offset in the area to one on the device. Every access of a store uses this check, because the space after
    /// the area has other owners.
    ///
    /// # Errors
    /// [`VolumeError::OutOfBounds`].
    fn place(&self, offset_bytes: u64, length_bytes: u64) -> Result<u64, VolumeError> {
        let end = offset_bytes.checked_add(length_bytes);
        let place = self.offset_bytes.checked_add(offset_bytes);
        match place {
            Some(place) if end.is_some_and(|end| end <= self.length_bytes) => Ok(place),
            _ => Err(VolumeError::OutOfBounds {
                offset_bytes,
                length_bytes,
                size_bytes: self.length_bytes,
            }),
        }
    }
}

/// Where a read takes its bytes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The page cache, if it has them. A block that the device knows to be bad fails at once.
    Cache,
    /// The disk itself.
    Medium,
}

impl<D: BlockDevice> Replica<D> {
    /// Reads a part of the area.
    ///
    /// # Errors
    /// The device's error, or [`VolumeError::OutOfBounds`].
    async fn read(
        &self,
        source: Source,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<BytesMut, VolumeError> {
        let place = self.place(offset_bytes, length_bytes)?;
        if source == Source::Medium {
            return Box::pin(self.device.read_medium(place, length_bytes as usize)).await;
        }
        let buf = aligned_buffer(length_bytes as usize);
        let (result, buf) = block::join::boxed(self.device.read_data(place, buf)).await;
        result.map(|()| buf)
    }

    /// [`Replica::read`] with a time limit. A late read of an opening goes on, and is not abandoned. Otherwise one bad sector
    /// would keep the other stores on that device from opening.
    ///
    /// # Errors
    /// The outer error says that the device has not answered in time.
    async fn read_in_time(
        &self,
        source: Source,
        offset_bytes: u64,
        length_bytes: u64,
        limit: std::time::Duration,
    ) -> Result<Result<BytesMut, VolumeError>, VolumeError> {
        let device = &self.device;
        let (Source::Cache, Ok(place)) = (source, self.place(offset_bytes, length_bytes)) else {
            let reading = self.read(source, offset_bytes, length_bytes);
            return device.in_time(limit, "read", reading).await;
        };
        let reading = device.read_data_in_time(place, length_bytes as usize, limit, || false);
        reading.await
    }
}

impl<D> Clone for Replica<D> {
    fn clone(&self) -> Self {
        Replica {
            uuid: self.uuid,
            device: self.device.clone(),
            offset_bytes: self.offset_bytes,
            length_bytes: self.length_bytes,
        }
    }
}

/// Why a page store could not be opened, read or committed.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A device failed, and the other replicas could not make up for it.
    #[error(transparent)]
    Device(#[from] VolumeError),
    /// Too few replicas.
    #[error("only {valid} of {of} copies could be read and {need} are needed ({detail})")]
    LostQuorum {
        /// Replicas with a valid header.
        valid: usize,
        /// Replicas needed.
        need: usize,
        /// Replicas in all.
        of: usize,
        /// The state of each replica.
        detail: String,
    },
    /// The replicas disagree in a way that no crash explains.
    #[error("the copies disagree in a way that no crash explains: {detail}")]
    Fork {
        /// The state of each replica.
        detail: String,
    },
    /// The area belongs to something else.
    #[error("the area belongs to {uuid}")]
    Foreign {
        /// Its owner.
        uuid: Uuid,
    },
    /// Written by a later version.
    #[error("format version {version} is not known to this program")]
    Unsupported {
        /// The version.
        version: u32,
    },
    /// No copy of the header is intact.
    #[error("no copy of the header is intact ({detail})")]
    Torn {
        /// The state of each replica.
        detail: String,
    },
    /// Nothing was ever written.
    #[error("the area is empty")]
    Empty,
    /// The page matches its checksum on no replica.
    #[error("page {page} does not match its checksum on any copy")]
    PageDamaged {
        /// The page.
        page: u32,
    },
    /// More pages than fit.
    #[error("{needed} pages are needed and {capacity} fit")]
    Full {
        /// Pages needed.
        needed: u64,
        /// Pages that fit into the smallest replica.
        capacity: u32,
    },
    /// An area too small for any page.
    #[error("an area of {length_bytes} bytes is too small")]
    AreaTooSmall {
        /// Its length.
        length_bytes: u64,
    },
    /// A commit reached too few replicas; nothing of it is current anywhere.
    #[error(
        "only {written} of the {need} copies needed could be written; nothing was changed ({detail})"
    )]
    NotCommitted {
        /// Replicas written.
        written: usize,
        /// Replicas needed.
        need: usize,
        /// At least one write was attempted.
        tried: bool,
        /// The replicas that failed, and why.
        detail: String,
    },
    /// The replica must not be written now.
    #[error("the copy on device {device} cannot be repaired now: {why}")]
    NotRepairable {
        /// Its device's name.
        device: String,
        /// Why.
        why: String,
    },
    /// The last replica cannot be removed.
    #[error("it is the last copy")]
    LastMember,
    /// A commit reached some replicas, but too few. A later opening may or may not find it.
    #[error(
        "the outcome of a commit is not known: {detail}; it must be settled by opening the store again"
    )]
    Unsettled {
        /// The replicas that failed, and why.
        detail: String,
    },
}

/// Whether a replica is up to date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// It has every commit.
    Current,
    /// It missed a write, for this reason. It is not written until it is repaired.
    Stale(String),
}

/// A member of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// Identity of the replica.
    pub uuid: Uuid,
    /// Its device; `None` when that is missing.
    pub device: Option<Uuid>,
    /// The device's name; empty when it is missing.
    pub device_name: String,
    /// Whether it is up to date.
    pub health: ReplicaHealth,
    /// Sequence of the last commit that it is known to have.
    pub sequence: Option<u64>,
}

/// An open page store. Its user serializes commits.
pub struct PageStore<D> {
    identity: Identity,
    replicas: Vec<ReplicaState<D>>,
    content: Content,
    /// The used pages. Repairs take them from here.
    pages: pages::Pages,
    /// Identity of this opening.
    writer: Uuid,
    /// The highest claim seen on any replica.
    highest_claim: u64,
    /// This opening has claimed `content.epoch` or will with its next commit.
    claimed: bool,
    /// Why nothing can be committed until the store has been opened again.
    unsettled: Option<Unsettled>,
    /// See [`PageStore::supersede`]. The current content is still known.
    superseded: bool,
    /// How long to wait for a majority that hangs. It is always set while the store is being opened.
    limit: Option<Duration>,
}

/// Why the outcome of the last commit is not known.
#[derive(Debug, thiserror::Error)]
enum Unsettled {
    /// Its future was dropped.
    #[error("a commit was abandoned")]
    Abandoned,
    /// Too few replicas confirmed it.
    #[error("{0}")]
    Failed(String),
}

/// A change of one page.
#[derive(Clone, Debug)]
pub enum PageChange {
    /// New content, exactly [`PAGE_BYTES`] long.
    Write(Bytes),
    /// The page is no longer used.
    Free,
}

impl<D: BlockDevice> PageStore<D> {
    /// The capacity of the smallest replica, in pages. Replicas that are too small for the current content are ignored.
    pub fn capacity_pages(&self) -> u32 {
        let fits = |state: &&ReplicaState<D>| state.fits(&self.content);
        self.replicas
            .iter()
            .filter(fits)
            .map(|state| state.geometry.capacity_pages)
            .min()
            .unwrap_or(0)
    }

    /// Number of the last commit.
    pub fn sequence(&self) -> u64 {
        self.content.sequence
    }

    /// The commit record.
    pub fn record(&self) -> &[u8; RECORD_BYTES] {
        &self.content.record
    }

    /// Identities of the replicas whose majority makes a commit durable.
    pub fn members(&self) -> &[Uuid] {
        &self.content.members
    }

    /// The used pages, in ascending order.
    pub fn used_pages(&self) -> impl Iterator<Item = u32> + '_ {
        self.content.used_pages()
    }

    /// The free pages, in ascending order. The iterator is endless; a commit refuses pages beyond the capacity.
    pub fn free_pages(&self) -> impl Iterator<Item = u32> + '_ {
        (0..).filter(|page| {
            self.content
                .pages
                .get(*page as usize)
                .is_none_or(|entry| !entry.used)
        })
    }

    /// Each reachable replica with its health.
    pub fn replicas(&self) -> impl Iterator<Item = (&Replica<D>, &ReplicaHealth)> {
        self.replicas
            .iter()
            .map(|state| (&state.replica, &state.health))
    }

    /// Every member with its health, in the order of the member list.
    pub fn health(&self) -> Vec<ReplicaInfo> {
        let members = self.content.members.iter();
        members
            .map(|uuid| {
                let state = self.replicas.iter().find(|state| state.uuid() == *uuid);
                match state {
                    Some(state) => ReplicaInfo {
                        uuid: *uuid,
                        device: Some(state.replica.device.uuid()),
                        device_name: state.replica.device.name(),
                        health: state.health.clone(),
                        sequence: state.sequence,
                    },
                    None => ReplicaInfo {
                        uuid: *uuid,
                        device: None,
                        device_name: String::new(),
                        health: ReplicaHealth::Stale("its device is not there".into()),
                        sequence: None,
                    },
                }
            })
            .collect()
    }

    /// Sets how long a commit waits for a majority that hangs. With `None` it waits indefinitely. The outcome of a commit that
    /// reaches the limit is unknown.
    pub fn limit(&mut self, limit: Option<Duration>) {
        self.limit = limit;
    }

    /// Whether nothing can be committed before the store has been opened again.
    pub fn is_unsettled(&self) -> bool {
        self.superseded || self.unsettled.is_some()
    }

    /// Whether a commit failed with an unknown outcome.
    pub fn is_in_doubt(&self) -> bool {
        self.unsettled.is_some()
    }

    /// # Errors
    /// [`StoreError::Unsettled`], [`StoreError::NotCommitted`]: the store must be reopened before anything is written.
    fn check_settled(&self) -> Result<(), StoreError> {
        if let Some(detail) = &self.unsettled {
            return Err(StoreError::Unsettled {
                detail: detail.to_string(),
            });
        }
        if self.superseded {
            return Err(StoreError::NotCommitted {
                written: 0,
                need: verdict::majority(self.content.members.len()),
                tried: false,
                detail: "the copies could not be opened again yet".into(),
            });
        }
        Ok(())
    }

    /// The content of the used pages, in ascending order.
    pub fn pages(&self) -> Vec<Bytes> {
        self.pages.values().cloned().collect()
    }
}

impl Content {
    /// The used pages, in ascending order.
    pub fn used_pages(&self) -> impl Iterator<Item = u32> + '_ {
        self.pages
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.used)
            .map(|(page, _)| page as u32)
    }
}

/// `bytes` at the start of a zeroed, aligned buffer of whole pages.
fn to_pages(bytes: &[u8]) -> Bytes {
    let mut buf: BytesMut = aligned_buffer(bytes.len().next_multiple_of(PAGE_BYTES as usize));
    buf[..bytes.len()].copy_from_slice(bytes);
    buf.freeze()
}

#[cfg(test)]
mod tests;

#[cfg(test)]
use repeatable_clock as _;
