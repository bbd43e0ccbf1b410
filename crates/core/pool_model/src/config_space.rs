//! How full a pool's configuration is.

use serde::{Deserialize, Serialize};

/// The room for a pool's configuration. The reserve for fences and repairs is not part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigSpace {
    /// What the records take, with the room that is kept for each to grow. It exceeds the size while the reserve is in use.
    pub used_bytes: u64,
    /// What they may take before new volumes, snapshots and grants are refused.
    pub size_bytes: u64,
    /// The devices that limit the size. Empty if the configuration has its greatest size.
    pub limited_by: Vec<String>,
}

impl ConfigSpace {
    /// The share that is used, rounded down.
    pub fn used_percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.size_bytes.max(1)
    }

    /// How an operator gets more room.
    pub fn advice(&self) -> String {
        let Some(first) = self.limited_by.first() else {
            return "delete snapshots or volumes".into();
        };
        format!(
            "delete snapshots or volumes, or replace each device that limits it ({}) by one of 16 GiB or more: '{}'; growing a device does not help",
            self.limited_by.join(", "),
            advice::command!("device replace {} --path PATH", first)
        )
    }
}
