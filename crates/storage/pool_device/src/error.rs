//! Errors of the data path.

use std::io;
use std::time::Duration;

use thiserror::Error;

/// Why an operation on a volume's data failed.
#[derive(Debug, Error)]
pub enum VolumeError {
    /// The range is not inside the region. Nothing was touched.
    #[error("{length_bytes} bytes at {offset_bytes} are outside the region's {size_bytes} bytes")]
    OutOfBounds {
        /// First byte of the request.
        offset_bytes: u64,
        /// Length of the request.
        length_bytes: u64,
        /// Size of the region.
        size_bytes: u64,
    },
    /// A device answered with an error.
    #[error("device {device}: {operation} failed: {source}")]
    Device {
        /// Name of the device.
        device: String,
        /// What was being done.
        operation: &'static str,
        /// The device's error.
        source: io::Error,
    },
    /// An atomic write longer than `volume::MAX_ATOMIC_BYTES`.
    #[error("atomic write of {length_bytes} bytes: the limit is {max_bytes}")]
    AtomicTooLong {
        /// Length of the request.
        length_bytes: u64,
        /// The limit.
        max_bytes: u64,
    },
    /// No attached plex has valid data in the range.
    #[error(
        "volume {volume}: no valid copy of {length_bytes} bytes at {offset_bytes} is available"
    )]
    NoCopy {
        /// Name of the volume.
        volume: String,
        /// First byte.
        offset_bytes: u64,
        /// Length in bytes.
        length_bytes: u64,
    },
    /// Every attached copy of some blocks is unreadable, or fails its checksum. Writing the whole blocks makes them readable
    /// again.
    #[error("volume {volume}: {length_bytes} bytes at {offset_bytes} are {}", damage_in_words(*.may_return))]
    Damaged {
        /// Name of the volume.
        volume: String,
        /// First byte of the first damaged block.
        offset_bytes: u64,
        /// Length of the damaged blocks there, in bytes.
        length_bytes: u64,
        /// A detached copy may have the blocks intact, so they are not lost yet.
        may_return: bool,
    },
    /// The volume is not served, and why.
    #[error("volume {volume} is not served: {reason}")]
    NotServed {
        /// Name of the volume.
        volume: String,
        /// The reason.
        reason: String,
    },
    /// Writes are refused, for instance because the intent of an atomic write could not be removed and its replay would undo
    /// them. The condition ends by itself when the devices and the configuration work again.
    #[error("volume {volume}: writes are refused: {reason}")]
    WritesRefused {
        /// Name of the volume.
        volume: String,
        /// The reason.
        reason: String,
    },
    /// Its data is not served until a rollback to a snapshot, or a change of sites, has ended.
    #[error("volume {volume} is being rolled back to a snapshot, or waits for another site")]
    RollingBack {
        /// The volume.
        volume: String,
    },
    /// Another site serves it.
    #[error("volume {volume} is a replica")]
    Replica {
        /// The volume.
        volume: String,
    },
    /// Its data is not served until an image has fully arrived.
    #[error("volume {volume} is being filled from an image")]
    Incomplete {
        /// The volume.
        volume: String,
    },
    /// A view, or the unfilled part of a clone, has lost its data for good.
    #[error("volume {volume} cannot get the data of its snapshot: {reason}")]
    OriginLost {
        /// The volume.
        volume: String,
        /// Why.
        reason: String,
    },
    /// The caller withdrew an operation that was waiting for a snapshot. It has changed nothing since it last waited.
    #[error("the operation was withdrawn")]
    Withdrawn,
    /// A guest's change of a thin volume needs a slot, and none is free now. It can be repeated.
    #[error("volume {volume} has no free space to write to")]
    NoSlot {
        /// Name of the volume.
        volume: String,
    },
    /// The outcome of a failed write in the range is not known yet, so data read now could change. It was an atomic write, or
    /// one that had to change the table of a slab.
    #[error("volume {volume}: a write that failed at {offset_bytes} is not resolved yet")]
    Undecided {
        /// Name of the volume.
        volume: String,
        /// First byte of the atomic write, or else of the read.
        offset_bytes: u64,
    },
}

/// What helps if only a detached copy may have a block intact.
pub const AWAIT_COPY_ADVICE: &str = "bring its device back with 'ringfence device online', or give that copy up with \
     'ringfence device replace', 'ringfence device evacuate' or 'ringfence volume remove-copy'";

/// Says in which copies some blocks are damaged.
pub fn damage_in_words(may_return: bool) -> String {
    match may_return {
        true => format!(
            "damaged in every attached copy, and a detached copy may have them; {AWAIT_COPY_ADVICE}"
        ),
        false => "damaged in every copy".to_owned(),
    }
}

/// The cause of an error that concerns a whole device, and not the sectors that were asked for.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Outage(pub String);

/// The cause of a read's error that concerns only the sectors that were asked for.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct BadSector(pub String);

impl VolumeError {
    /// A read has failed although its disk works. See [`crate::device::Device::read_data`].
    pub fn is_bad_sector(&self) -> bool {
        matches!(self, VolumeError::Device { source, .. } if source.get_ref().is_some_and(|cause| cause.is::<BadSector>()))
    }

    /// The device is failed, missing or unreadable as a whole. The data may be there again when the device is back.
    pub fn is_outage(&self) -> bool {
        let VolumeError::Device { source, .. } = self else {
            return false;
        };
        block::Disconnected::is_cause_of(source)
            || source.get_ref().is_some_and(|cause| cause.is::<Outage>())
    }

    /// A device has not answered within `limit`.
    pub fn hang(device: String, operation: &'static str, limit: Duration) -> Self {
        let problem = format!("no answer within {} s", limit.as_secs());
        VolumeError::Device {
            device,
            operation,
            source: io::Error::new(io::ErrorKind::TimedOut, problem),
        }
    }

    /// Whether the operation was abandoned because the device did not answer. It may still complete.
    pub fn is_hang(&self) -> bool {
        matches!(self, VolumeError::Device { source, .. } if source.kind() == io::ErrorKind::TimedOut)
    }

    /// There is no free space below the device.
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, VolumeError::Device { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
