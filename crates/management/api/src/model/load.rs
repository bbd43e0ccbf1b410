//! The recent I/O of volumes, initiators and devices.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The I/O during a short interval. Idle volumes, initiators and devices are left out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Load {
    /// The end of the interval.
    pub at: Timestamp,
    /// The length of the interval.
    pub seconds: f64,
    /// The I/O of each volume.
    pub volumes: Vec<VolumeLoad>,
    /// The I/O of each initiator on each volume.
    pub initiators: Vec<InitiatorLoad>,
    /// The I/O of each device of the pool.
    pub devices: Vec<DeviceLoad>,
}

/// The I/O of a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeLoad {
    /// The volume.
    pub volume: String,
    /// Commands have waited for the volume's own limit of operations or bytes per second.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rate_limited: bool,
    /// The operations.
    #[serde(flatten)]
    pub work: Work,
}

/// The I/O of an initiator on a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InitiatorLoad {
    /// The volume.
    pub volume: String,
    /// The initiator's name in lower case.
    pub initiator: String,
    /// The operations.
    #[serde(flatten)]
    pub work: Work,
}

/// The I/O of a device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceLoad {
    /// The device.
    pub device: String,
    /// The operations. Those served from a cache are counted, but have no latency.
    #[serde(flatten)]
    pub work: Work,
}

/// The operations during an interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Work {
    /// The average number of operations in flight.
    pub load: f64,
    /// The number of operations in flight at the end of the interval.
    pub in_flight: u64,
    /// The number of reservation conflicts.
    pub conflicts: u64,
    /// The number of operations that failed.
    pub errors: u64,
    /// All operations.
    pub all: Rate,
    /// Reads.
    pub read: Rate,
    /// Writes.
    pub write: Rate,
    /// Flushes.
    pub flush: Rate,
}

/// How many operations of a kind there were, and how long they took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Rate {
    /// Operations per second.
    pub per_second: f64,
    /// Bytes per second.
    pub bytes_per_second: u64,
    /// The median latency in microseconds. Null if no operation was timed.
    pub p50_us: Option<f64>,
    /// The 99th percentile of the latency in microseconds. Null if no operation was timed.
    pub p99_us: Option<f64>,
}

/// The I/O of the recent past.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct History {
    /// When the first interval began.
    pub start: Timestamp,
    /// The length of each interval.
    pub step_s: u64,
    /// The intervals, oldest first. None is older than the daemon.
    pub points: Vec<HistoryPoint>,
}

/// The averages of one interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HistoryPoint {
    /// Reads per second.
    pub reads: f32,
    /// Writes per second.
    pub writes: f32,
    /// Bytes read per second.
    pub read_bytes: f32,
    /// Bytes written per second.
    pub write_bytes: f32,
    /// The mean time of a read in microseconds. A read that did not wait counts as 0.
    pub read_us: f32,
    /// The same for a write.
    pub write_us: f32,
    /// Commands per second that got RESERVATION CONFLICT.
    pub conflicts: f32,
}
