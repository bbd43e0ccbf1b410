//! Schedules, which take and delete snapshots.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::time::parse_seconds;

/// The longest period in seconds: 365 days.
const LONGEST_S: u64 = 365 * 86_400;

/// A schedule takes a snapshot of some volumes in each period, and deletes its oldest ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Schedule {
    /// Its name. Its snapshots are named `NAME-YYYYMMDD-HHMMSS`, in UTC.
    pub name: String,
    /// The volumes. Empty if it is for a fence domain.
    pub volumes: Vec<String>,
    /// The fence domain, or null.
    pub domain: Option<String>,
    /// The period in seconds.
    pub every_s: u64,
    /// How many of its snapshots each volume keeps.
    pub keep: u16,
    /// When it last took a snapshot. Null if it has taken none.
    pub last: Option<Timestamp>,
    /// When the next snapshot is due. It is in the past while the schedule is late.
    pub next: Timestamp,
    /// Why its last attempt failed. Null if it did not.
    pub failure: Option<String>,
}

/// The settings of a schedule, in a request or in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// Its name, of at most 47 characters. The default is the first volume or the domain, and the period, like `web-1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The volumes. Leave it out if `domain` is given.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// A fence domain, for all the volumes that it has at the time of each snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The period, from `1s` to `365d`.
    pub every: String,
    /// How many of its snapshots each volume keeps, from 1 to 200.
    pub keep: u16,
}

/// Reads the value of `--every`, in seconds.
///
/// # Errors
/// What is wrong with it, and what to give.
pub fn schedule_period(text: &str) -> Result<u64, String> {
    let seconds = parse_seconds(text).filter(|seconds| (1..=LONGEST_S).contains(seconds));
    seconds.ok_or_else(|| "the period must be 1s to 365d, like 15m, 1h or 1w".to_owned())
}

/// Reads how often a volume is verified, in seconds. `never` is `None`.
///
/// # Errors
/// What is expected.
pub fn verify_period(text: &str) -> Result<Option<u64>, String> {
    match text.trim().eq_ignore_ascii_case("never") {
        true => Ok(None),
        false => schedule_period(text)
            .map(Some)
            .map_err(|_| "the period must be 1s to 365d, like 30d, or 'never'".to_owned()),
    }
}
