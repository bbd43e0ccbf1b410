//! Events of the storage below a device: its file, the file system of that, and its disks.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;
use crate::size::HumanSize;

/// What the daemon noticed about a device of the pool.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum DeviceEvent {
    /// The file system that holds a device is full. Writes to unallocated parts of the device fail.
    #[display("device {device}: the underlying file system is FULL: {} free, and {} of the device are not allocated yet", HumanSize(*free_bytes), HumanSize(*missing_bytes))]
    DeviceFull {
        /// The device.
        device: String,
        /// The free space in the underlying file system.
        free_bytes: u64,
        /// How much of the device is not allocated yet.
        missing_bytes: u64,
    },
    /// The file system that holds a device has free space again.
    #[display("device {device}: the underlying file system has space again: {} free", HumanSize(*free_bytes))]
    DeviceHasRoom {
        /// The device.
        device: String,
        /// The free space in that file system.
        free_bytes: u64,
    },
    /// The path of a device does not lead to it any more: the file was deleted, moved or replaced.
    #[display("device {device} is NOT AT {path} any more: {reason}")]
    DevicePathLost {
        /// The device.
        device: String,
        /// Its path.
        path: String,
        /// What happened, and what to do.
        reason: String,
    },
    /// The path of a device leads to it again.
    #[display("device {device} is at {path} again")]
    DevicePathBack {
        /// The device.
        device: String,
        /// Its path.
        path: String,
    },
    /// A problem with the storage under a device may later cause data loss or a failed fence.
    #[display("device {device}: {reason}")]
    DeviceAtRisk {
        /// The device.
        device: String,
        /// The problem, and what to do.
        reason: String,
    },
    /// A device shows a sign that its disk may fail. It is logged once for each kind of sign, and again after a restart.
    #[display("device {device} is UNHEALTHY: {reason}")]
    DeviceUnhealthy {
        /// The device.
        device: String,
        /// The kind of the problem in `health`, such as `disk-failing`.
        symptom: String,
        /// What was observed.
        reason: String,
    },
    /// Automatic repair has begun to evacuate a device that keeps damaging data.
    #[display(
        "device {device} is being EVACUATED, because it has returned {checksum_errors} damaged blocks"
    )]
    DeviceAutoEvacuated {
        /// The device.
        device: String,
        /// Its checksum errors.
        checksum_errors: u64,
    },
    /// An operator reset the checksum errors of a device, and accepted the present defects of its disks.
    #[display("device {device}: errors cleared by {by}; it had {checksum_errors} checksum errors")]
    DeviceErrorsCleared {
        /// The device.
        device: String,
        /// Its checksum errors before.
        checksum_errors: u64,
        /// Who requested it.
        by: Operator,
    },
    /// A device was renamed.
    #[display("device {device} renamed to {new_name} by {by}")]
    DeviceRenamed {
        /// The name before.
        device: String,
        /// The name now.
        new_name: String,
        /// Who requested it.
        by: Operator,
    },
    /// A device has grown, and all of it is used.
    #[display("device {device} has grown to {}: {} more for volumes", HumanSize(*size_bytes), HumanSize(*gained_bytes))]
    DeviceGrown {
        /// The device.
        device: String,
        /// Its size now.
        size_bytes: u64,
        /// The additional space for volumes.
        gained_bytes: u64,
    },
}
