//! The events of the settings of automatic repair.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::Operator;

/// What an operator has done to automatic repair.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum RepairEvent {
    /// An operator chose when lost copies are rebuilt.
    #[display("repair-after set to {after} by {by}")]
    RepairSet {
        /// A time like `10m`, or `never`.
        after: String,
        /// Who requested it.
        by: Operator,
    },
    /// No automatic repair starts until it is resumed.
    #[display("automatic repair suspended by {by}")]
    RepairSuspended {
        /// Who requested it.
        by: Operator,
    },
    /// Automatic repair may start again, also where it was cancelled.
    #[display("automatic repair resumed by {by}")]
    RepairResumed {
        /// Who requested it.
        by: Operator,
    },
}
