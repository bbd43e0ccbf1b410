//! The checksums that every read verifies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;

/// The checksums of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeChecksums {
    /// A job is computing the checksums that it lacks.
    pub computing: bool,
    /// About how much of its data has no checksums now.
    pub unprotected_bytes: u64,
    /// How much of its data has lost its checksums since the last complete verification.
    pub lost_bytes: u64,
}

impl From<pool_model::ChecksumState> for VolumeChecksums {
    fn from(state: pool_model::ChecksumState) -> Self {
        Self {
            computing: state.is_computing,
            unprotected_bytes: state.unprotected_bytes,
            lost_bytes: state.lost_bytes,
        }
    }
}

/// The pool's settings for checksums and verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolChecksums {
    /// Which new volumes get checksums, unless the request decides.
    pub default: ChecksumsDefault,
    /// No new volume gets checksums now, because a server of the pool runs an older version.
    pub withheld: bool,
    /// The memory for cached checksums.
    pub cache_bytes: u64,
    /// How often the volumes without a schedule of their own are verified, in seconds. Null is never.
    pub verify_every_s: Option<u64>,
}

words! {
    /// Which new volumes get checksums.
    #[derive(clap::ValueEnum)]
    pub enum ChecksumsDefault {
        /// None
        Off => "off",
        /// Those with several copies
        Mirrored => "mirrored",
        /// All
        On => "on",
    }
}

impl From<pool_model::ChecksumsDefault> for ChecksumsDefault {
    fn from(source: pool_model::ChecksumsDefault) -> Self {
        match source {
            pool_model::ChecksumsDefault::Off => Self::Off,
            pool_model::ChecksumsDefault::Mirrored => Self::Mirrored,
            pool_model::ChecksumsDefault::On => Self::On,
        }
    }
}

impl From<ChecksumsDefault> for pool_model::ChecksumsDefault {
    fn from(source: ChecksumsDefault) -> Self {
        match source {
            ChecksumsDefault::Off => Self::Off,
            ChecksumsDefault::Mirrored => Self::Mirrored,
            ChecksumsDefault::On => Self::On,
        }
    }
}

/// The value of a volume's `--verify-every` that makes it follow the pool's schedule.
pub const VERIFY_WITH_POOL: &str = "pool";

/// What to do about the damaged ranges of a volume and its snapshots, if none of its copies is missing.
pub fn damage_advice(
    volume: &str,
    replica_of: Option<&str>,
    damaged: &[pool_model::DamagedRange],
) -> String {
    let in_snapshots = damaged.iter().filter(|it| it.snapshot.is_some()).count();
    let snapshots = match in_snapshots {
        0 => "",
        all if all == damaged.len() => {
            return "delete the snapshots that have these ranges; the volume's present data is intact".to_owned();
        }
        _ => ", and delete the snapshots that have them",
    };
    if let Some(site) = replica_of {
        return format!(
            "the next recovery point fetches these ranges, if site {site} has them intact; 'ringfence replica sync GROUP' there sends \
             one now. Older points keep the damage"
        );
    }
    format!(
        "overwrite these ranges in the guest, for example from a backup{snapshots}; or accept the damaged data with '{}'. If \
         the volume is replicated, first try 'ringfence replica sync GROUP', which fetches what the replica has intact",
        advice::command!("volume verify {} --repair --believe DEVICE", volume)
    )
}
