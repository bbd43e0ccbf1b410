//! A checksum for each 4 KiB of a volume, which every read verifies. `docs/decisions/0024-checksums.md` has the reasons.
//!
//! Each plex has its own copy of the table, so the checksums are there whenever the data is. These rules keep good data from
//! being called damaged:
//!
//! 1. A block's checksum is read and changed only while the block is locked in the write table.
//! 2. A checksum becomes another one only while its region is dirty in the log of every plex that gets the write.
//! 3. A region becomes clean only after its data and its checksums are durable on all plexes.
//! 4. The ranges that are dirty when the volume is opened are *in doubt*. Settling computes their checksums again.
//!    The exceptions are known damage, which is [`pinned`], blocks that a standby [remembers](vouch), and
//!    [blocks written since](doubt).
//! 5. A leaf counts only in the version that its directory names. A directory counts only for one attachment of its plex.
//! 6. One read never gives a block its checksum, and never proves that it is damaged. It may have been damaged on its way.
//! 7. A copy that does not answer has not failed. While it is attached, nothing is called damaged or lost without it.

mod changes;
mod doubt;
pub(crate) mod format;
mod load;
mod lost_writes;
mod marks;
mod memory;
mod pinned;
pub mod probes;
mod review;
mod table;
mod unreadable;
mod upkeep;
mod verify;
mod vouch;
mod write;
mod write_back;

use std::ops::Range;

use block::BlockDevice;
use pool_device::error::{Outage, VolumeError};
use smallvec::SmallVec;

pub(in crate::mirror) use format::Sum;
pub use format::{BLOCK_BYTES, area_bytes, lost_directory_sectors};
pub use memory::{ChecksumMemory, DEFAULT_CHANGED_BYTES, MIN_CACHE_BYTES, MemoryUse};
pub(in crate::mirror) use table::Table;
pub use upkeep::format_checksums;
pub(in crate::mirror) use verify::{Damage, is_rejected};

pub use super::reports::{Finding, FindingKind};
use super::{Layout, Mirror};

/// The checksums of consecutive blocks.
pub(in crate::mirror) type Sums = SmallVec<[Sum; 8]>;

/// What new space holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Zeroes, durably on all copies.
    Zeroes,
    /// Anything. Nobody reads a block before it is written.
    Unused,
}

/// The state of a volume's checksums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChecksumStatus {
    /// The bytes in which checksums are missing, in units of about 4 MB. `None` until the volume has read its directory.
    pub missing_bytes: Option<u64>,
    /// What no copy has intact, as far as reads and verifications have found since the volume was opened. It has at most 16 MiB.
    pub damaged: Vec<Range<u64>>,
}

#[inline]
fn blocks(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    data.chunks_exact(BLOCK_BYTES as usize)
}

impl<D> Layout<D> {
    /// The checksums, if every write updates them. Ask after the range is locked.
    pub(in crate::mirror) fn active_checksums(&self) -> Option<&Table> {
        self.checksums.as_deref().filter(|table| table.is_active())
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// The error of a request that needs a copy which is away or hangs. It can be repeated when that copy is back or detached.
    pub(in crate::mirror) fn unanswered(&self) -> VolumeError {
        VolumeError::Device {
            device: format!("of volume {}", self.record().name),
            operation: "read",
            source: std::io::Error::new(
                std::io::ErrorKind::TimedOut,
                Outage("it does not answer, and no other copy is intact".into()),
            ),
        }
    }

    fn report_finding(&self, range: Range<u64>, kind: FindingKind) {
        if !range.is_empty() {
            probes::show(self, &range, probes::RangeVerdict::Found(kind));
            self.reports.add_finding(Finding {
                volume: self.uuid,
                range,
                kind,
            });
        }
    }
}
