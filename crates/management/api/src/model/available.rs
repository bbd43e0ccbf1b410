//! Disks that are not in the pool.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An unused disk of the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AvailableDisk {
    /// Its path. This is a name that persists across reboots, if the disk has one.
    pub path: PathBuf,
    /// Its current kernel name, such as `sdb`.
    pub kernel_name: String,
    /// Its size.
    pub size_bytes: u64,
    /// The model name. Null if the disk does not report one.
    pub model: Option<String>,
    /// The serial number. Null if the disk does not report one.
    pub serial: Option<String>,
    /// A description of what is on the disk. Null if it is empty.
    pub content: Option<String>,
    /// Whether it has the label of a ringfence pool, intact or damaged. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_pool: bool,
}
