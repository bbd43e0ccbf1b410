//! Rate limits, as commands carry them. Zero stands for no limit.

use std::num::NonZeroU64;

use crate::failure::Failure;

/// Below these, the commands in a guest's queue would time out.
const IOPS_MIN: u64 = 10;
const RATE_MIN_BYTES: u64 = 1_000_000;

fn checked(
    limit: Option<u64>,
    least: u64,
    what: &str,
) -> Result<Option<Option<NonZeroU64>>, Failure> {
    match limit {
        Some(limit) if (1..least).contains(&limit) => Err(Failure::usage(format!(
            "a limit must be at least {least} {what} per second"
        ))
        .advise("with less, the commands of a guest would time out")),
        _ => Ok(limit.map(NonZeroU64::new)),
    }
}

/// The new limit of commands per second, if one is given.
///
/// # Errors
/// It is too low.
pub fn iops(limit: Option<u64>) -> Result<Option<Option<NonZeroU64>>, Failure> {
    checked(limit, IOPS_MIN, "commands")
}

/// The new limit of bytes per second, if one is given.
///
/// # Errors
/// It is too low.
pub fn rate(limit: Option<u64>) -> Result<Option<Option<NonZeroU64>>, Failure> {
    checked(limit, RATE_MIN_BYTES, "bytes")
}

/// Limits in words, such as `500 IOPS, 100 MiB/s`.
pub fn in_words(iops: Option<u64>, bytes_per_second: Option<u64>) -> String {
    let iops = iops.map(|iops| format!("{iops} IOPS"));
    let rate = bytes_per_second.map(|rate| format!("{}/s", volume_manager::HumanSize(rate)));
    match (iops, rate) {
        (Some(iops), Some(rate)) => format!("{iops}, {rate}"),
        (iops, rate) => iops.or(rate).unwrap_or_else(|| "none".to_owned()),
    }
}
