//! The support file.

use std::collections::BTreeMap;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::failure::Failure;

/// What a bug report needs to say about one server. It has names and addresses, but no secrets and no data of volumes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SupportFile {
    /// When it was collected.
    pub time: Timestamp,
    /// The version of the program that collected it.
    pub version: String,
    /// Why a section could not be collected, by its name.
    pub missing: BTreeMap<String, String>,
    /// The sections by name, such as `health`, `configuration`, `events` and `log`. They may change in any version.
    pub sections: BTreeMap<String, Value>,
}

impl SupportFile {
    /// How many of the latest events it has.
    pub const EVENTS: usize = 5000;

    /// A file without sections.
    pub fn new(time: Timestamp) -> Self {
        Self {
            time,
            version: crate::version::own().to_owned(),
            missing: BTreeMap::new(),
            sections: BTreeMap::new(),
        }
    }

    /// Adds a section, or the reason why it is missing.
    pub fn add(&mut self, name: &str, section: Result<Value, Failure>) {
        match section {
            Ok(content) => drop(self.sections.insert(name.to_owned(), content)),
            Err(failure) => drop(self.missing.insert(name.to_owned(), failure.message)),
        }
    }
}
