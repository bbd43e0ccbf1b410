//! Transfers of images into volumes.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::data::Data;

/// The most data in one request of a transfer.
pub const TRANSFER_BYTES: u64 = 4 << 20;
/// The most parts in one.
pub const TRANSFER_PARTS: usize = 1024;

/// A transfer that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Transfer {
    /// The volume that it writes to.
    pub volume: String,
    /// Its ID, which each further request names.
    pub id: String,
}

/// A part of an image. Its offset is a multiple of 4096. So is its length, unless it ends at the end of the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferPart {
    /// Its first byte in the volume.
    pub offset_bytes: u64,
    /// Its length.
    pub length_bytes: u64,
    /// Its data in Base64. Leave it out for zeroes.
    #[serde(rename = "base64", default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub data: Option<Data>,
}

/// How far a client is that reads a whole snapshot. With it, the reads are listed as a job, which can be paused and limited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SendProgress {
    /// A UUID that the client chooses, and repeats in each read.
    pub id: String,
    /// The bytes of all reads before this one. The job ends when this reaches `total_bytes`, with a read of no bytes.
    pub done_bytes: u64,
    /// The bytes of all reads.
    pub total_bytes: u64,
}

/// The snapshot that an image was sent from. The received one is given the same name, UUID and time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceivedSnapshot {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// When it was taken.
    pub time: Timestamp,
}
