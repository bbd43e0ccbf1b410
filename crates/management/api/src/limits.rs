//! Rate limits, as commands carry them. Zero stands for no limit.

use std::num::NonZeroU64;

use pool_model::Limits;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::failure::{Code, Failure};

/// The rate limits that the provider has set on a volume of a tenant. The tenant can set lower ones, but no higher ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProviderLimits {
    /// Commands per second. Omitted if the provider has set no such limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    /// Bytes per second. Omitted if the provider has set no such limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes_per_second: Option<u64>,
}

impl From<Limits> for ProviderLimits {
    fn from(limits: Limits) -> Self {
        Self {
            iops: limits.iops.map(Into::into),
            rate_bytes_per_second: limits.bytes_per_second.map(Into::into),
        }
    }
}

/// The limits of a new volume.
///
/// # Errors
/// One is too low.
pub fn of_new_volume(commands: Option<u64>, bytes: Option<u64>) -> Result<Limits, Failure> {
    Ok(Limits {
        iops: iops(commands)?.flatten(),
        bytes_per_second: rate(bytes)?.flatten(),
    })
}

/// Refuses the limits that a tenant wants for a volume, unless they are within the provider's.
///
/// # Errors
/// [`Code::NotPermitted`].
pub fn check_within(volume: &str, wanted: Limits, of_provider: Limits) -> Result<(), Failure> {
    if wanted.within(of_provider) == wanted {
        return Ok(());
    }
    let most = ProviderLimits::from(of_provider);
    let most = in_words(most.iops, most.rate_bytes_per_second);
    Err(Failure::refused(format!(
        "the provider has limited volume {volume} to {most}"
    ))
    .with_code(Code::NotPermitted)
    .advise("set that limit or a lower one, or ask your provider to raise it"))
}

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
    let rate = bytes_per_second.map(|rate| format!("{}/s", pool_model::HumanSize(rate)));
    match (iops, rate) {
        (Some(iops), Some(rate)) => format!("{iops}, {rate}"),
        (iops, rate) => iops.or(rate).unwrap_or_else(|| "none".to_owned()),
    }
}
