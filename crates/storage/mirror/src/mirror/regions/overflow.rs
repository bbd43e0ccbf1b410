//! The overflow area of a plex has the exact missed ranges, once the [missed list](super::lists) has had to close gaps.
//!
//! The missed list stays complete, so a lost area only makes a resync longer. Each copy of the list uses one half of the area,
//! and has the hash of what belongs there. So the area needs no formatting, and outdated content is never trusted.

use std::num::NonZeroU32;

use block::{BlockDevice, aligned_buffer};
use bytes::Bytes;
use page_store::READ_PATIENCE;
use pool_config::Plex;
use pool_device::device::Device;
use twox_hash::XxHash3_64;

use super::Ranges;
use super::copy::SyncError;
use super::lists::{Lists, decode_runs, encode_runs};

use super::log_page::PAGE_BYTES;
use crate::mirror::Mirror;

/// The size of a new area. A half has room for as many ranges as memory holds.
pub const OVERFLOW_BYTES: u64 = 8 << 20;
/// The longest read or write.
const PIECE_BYTES: usize = 256 << 10;

/// What a missed list says about its half of the area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    pub(super) length_bytes: NonZeroU32,
    pub(super) hash: u64,
}

/// Where an area is on the device of its log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Overflow {
    offset_bytes: u64,
    half_bytes: u64,
}

impl Overflow {
    pub(super) fn of(plex: &Plex) -> Option<Overflow> {
        let extent = plex.overflow.filter(|it| it.device == plex.log.device)?;
        let pages = extent.length_bytes / PAGE_BYTES as u64;
        Some(Overflow {
            offset_bytes: extent.offset_bytes,
            half_bytes: pages / 2 * PAGE_BYTES as u64,
        })
    }

    /// The offset on the device and the length of each request for the beginning of a half. `None` if the half is too short.
    fn pieces(self, copy: u8, length_bytes: usize) -> Option<impl Iterator<Item = (u64, usize)>> {
        let start = self.offset_bytes + u64::from(copy) * self.half_bytes;
        let end = length_bytes.next_multiple_of(PAGE_BYTES);
        let piece = move |at| (start + at as u64, PIECE_BYTES.min(end - at));
        (end as u64 <= self.half_bytes).then(|| (0..end).step_by(PIECE_BYTES).map(piece))
    }

    /// The writes of a half, at offsets on the device.
    pub(super) fn encode(
        self,
        copy: u8,
        ranges: &Ranges,
    ) -> Option<(Reference, Vec<(u64, Bytes)>)> {
        let runs = encode_runs(ranges);
        let reference = Reference {
            length_bytes: NonZeroU32::new(runs.len().try_into().ok()?)?,
            hash: XxHash3_64::oneshot(&runs),
        };
        let pieces = self.pieces(copy, runs.len())?.zip(runs.chunks(PIECE_BYTES));
        let writes = pieces.map(|((at, length), part)| {
            let mut buffer = aligned_buffer(length);
            buffer[..part.len()].copy_from_slice(part);
            (at, buffer.freeze())
        });
        Some((reference, writes.collect()))
    }

    async fn read<D: BlockDevice>(
        self,
        device: &Device<D>,
        copy: u8,
        wanted: Reference,
    ) -> Option<Ranges> {
        let (mut runs, length_bytes) = (Vec::new(), wanted.length_bytes.get() as usize);
        for (at, length) in self.pieces(copy, length_bytes)? {
            let reading = device.read(at, aligned_buffer(length));
            let (result, bytes) = device.in_time(READ_PATIENCE, "read", reading).await.ok()?;
            result.ok()?;
            runs.extend_from_slice(&bytes);
        }
        runs.truncate(length_bytes);
        (XxHash3_64::oneshot(&runs) == wanted.hash).then(|| decode_runs(&runs))?
    }
}

/// Replaces the ranges of a missed list by the exact ones that it refers to.
pub(super) async fn refine<D: BlockDevice>(lists: &mut Lists, plex: &Plex, device: &Device<D>) {
    let (Some((_, ranges)), Some(wanted), Some(area)) =
        (&mut lists.missed, lists.exact, Overflow::of(plex))
    else {
        return;
    };
    match area.read(device, lists.newest_missed, wanted).await {
        Some(exact) => *ranges = exact,
        None => {
            tracing::warn!(copy = %plex.uuid, "the exact missed ranges are unreadable, so the resync copies more")
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether the missed ranges have outgrown the missed list, or may do so with the next sweep.
    pub fn needs_overflow(&self) -> bool {
        self.tracker
            .load_full()
            .is_some_and(|it| it.image().needs_overflow())
    }

    /// Writes new areas now, because an idle volume would not write its log.
    ///
    /// # Errors
    /// The error of a device.
    pub async fn fill_overflow(&self) -> Result<(), SyncError> {
        // Not while a grow writes the logs for another size.
        let _changing = self.changing.lock().await;
        let tracked = self.tracked()?;
        let (layout, tracker) = (tracked.layout(), tracked.tracker());
        if !self.is_present(tracker) {
            return Ok(());
        }
        let logs = self.logs(layout, tracker, 0..0, tracker.sequence());
        logs.for_keeper().await.map_err(SyncError::Failed)
    }
}
