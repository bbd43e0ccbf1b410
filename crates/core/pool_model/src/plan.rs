//! The places of volumes, as a backup records them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The places of volumes, by the volume's name.
pub type Plan = BTreeMap<String, VolumePlan>;

/// The devices that a volume takes space from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumePlan {
    /// The copies of its data.
    pub copies: Vec<CopyPlan>,
    /// The devices with a copy of its keys.
    pub keys: Vec<String>,
}

/// One copy of a volume's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyPlan {
    /// For each column, the bytes that it takes from each device. A linear copy has one column.
    pub columns: Vec<BTreeMap<String, u64>>,
    /// The device with its log.
    pub log: String,
}
