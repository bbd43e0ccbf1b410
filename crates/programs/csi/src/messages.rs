//! The messages of CSI, which `build.rs` generates from `messages.proto`.

/// A `map<string, string>`.
pub type Map = std::collections::BTreeMap<String, String>;

include!(concat!(env!("OUT_DIR"), "/messages.rs"));

impl VolumeCondition {
    pub fn of(problem: Option<String>) -> Self {
        Self {
            abnormal: problem.is_some(),
            message: problem.unwrap_or_else(|| "the volume is healthy".to_owned()),
        }
    }
}
