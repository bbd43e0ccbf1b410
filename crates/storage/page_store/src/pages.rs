//! Reading pages from the replicas. Between commits, both copies of a page have the same content, so either one will do.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::header::Content;
use super::replica::{QUORUM_PATIENCE, READ_PATIENCE};
use super::{Geometry, PAGE_BYTES, Replica, Source, StoreError};
use block::BlockDevice;
use pool_device::error::VolumeError;

/// The most pages that one read covers.
const READ_AHEAD_PAGES: u32 = 128;

/// Intact pages, by their numbers.
pub(super) type Pages = BTreeMap<u32, Bytes>;

/// A copy of a page that cannot be read, or does not match the checksum in the header.
#[derive(Clone, Copy, Debug)]
pub(super) struct BadCopy {
    pub(super) page: u32,
    pub(super) copy: u8,
    pub(super) is_readable: bool,
}

impl BadCopy {
    /// Whether an interrupted commit explains it. A commit first overwrites the copy of a page that is not the current one.
    pub(super) fn is_left_by_a_commit(&self, content: &Content) -> bool {
        self.is_readable && self.copy != content.pages[self.page as usize].copy
    }
}

impl std::fmt::Display for BadCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.is_readable {
            true => write!(f, "page {} does not match its checksum", self.page),
            false => write!(f, "page {} cannot be read", self.page),
        }
    }
}

/// Reads both copies of `pages` (ascending, all used in `content`) on one replica. It adds the intact pages to `found`, and
/// returns the bad copies.
///
/// # Errors
/// The device hangs, or can read neither copy of a page.
pub(super) async fn scan<D: BlockDevice>(
    (replica, geometry): (&Replica<D>, Geometry),
    source: Source,
    content: &Content,
    mut pages: &[u32],
    found: &mut Pages,
) -> Result<Vec<BadCopy>, VolumeError> {
    // A hard disk takes many seconds to report a bad sector, and the only replica is worth that wait.
    let patience = match content.members.len() {
        1 => QUORUM_PATIENCE,
        _ => READ_PATIENCE,
    };
    // The outer error is a hang.
    let read = |offset_bytes, length_bytes| {
        block::join::boxed(replica.read_in_time(source, offset_bytes, length_bytes, patience))
    };
    let mut bad = Vec::new();
    while let Some(&first) = pages.first() {
        let count = pages.partition_point(|page| page - first < READ_AHEAD_PAGES);
        let (run, later) = pages.split_at(count);
        let start = geometry.page_offset_bytes(first, 0);
        let end = geometry.page_offset_bytes(run[count - 1] + 1, 0);
        let whole = read(start, end - start).await?.map(Bytes::from);
        for &page in run {
            let mut has_failed = false;
            for copy in [0, 1] {
                let offset = geometry.page_offset_bytes(page, copy);
                let at = (offset - start) as usize;
                let bytes = match &whole {
                    Ok(whole) => Ok(whole.slice(at..at + PAGE_BYTES as usize)),
                    // One bad sector fails the whole run.
                    Err(_) => read(offset, PAGE_BYTES).await?.map(Bytes::from),
                };
                match bytes {
                    Ok(bytes) if crc32c::crc32c(&bytes) == content.pages[page as usize].crc32c => {
                        found
                            .entry(page)
                            .or_insert_with(|| Bytes::copy_from_slice(&bytes));
                    }
                    Err(error) if has_failed => return Err(error),
                    other => {
                        has_failed = other.is_err();
                        bad.push(BadCopy {
                            page,
                            copy,
                            is_readable: other.is_ok(),
                        });
                    }
                }
            }
        }
        pages = later;
    }
    Ok(bad)
}

/// Completes `found` with the used pages of `content`. Each comes from the first replica that has it intact.
///
/// # Errors
/// [`StoreError::PageDamaged`] when no replica has one.
pub(super) async fn complete<D: BlockDevice>(
    replicas: &[(&Replica<D>, Geometry)],
    content: &Content,
    mut found: Pages,
) -> Result<Pages, StoreError> {
    let mut missing: Vec<u32> = content.used_pages().collect();
    for replica in replicas {
        missing.retain(|page| !found.contains_key(page));
        if let Err(error) = scan(*replica, Source::Cache, content, &missing, &mut found).await {
            tracing::warn!(%error, "a copy could not be read; trying the next");
        }
    }
    match missing.into_iter().find(|page| !found.contains_key(page)) {
        Some(page) => Err(StoreError::PageDamaged { page }),
        None => Ok(found),
    }
}
