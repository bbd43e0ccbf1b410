//! The checksums that every read verifies.

use std::collections::BTreeSet;
use std::ops::Range;

use pool_device::fresh_uuid::fresh_uuid;
use pool_model::{ByteRange, ChecksumsDefault};
use serde::{Deserialize, Serialize};

use super::moves::ConversionStep;
use super::resume::StoredJob;
use super::{Extent, VolumeRecord, is_default};

/// The pool's settings for checksums and their verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumSettings {
    /// Which new volumes get checksums.
    #[serde(default)]
    pub default: ChecksumsDefault,
    /// The memory for cached checksums, if an operator has set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_bytes: Option<u64>,
    /// How often the volumes without a schedule of their own are verified, in seconds. `None` is never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_every_s: Option<u64>,
    /// An operator has chosen them. Otherwise they are the defaults of the version that created the pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_chosen: bool,
}

/// The part of a volume, store or slab in the pool's schedule of verifications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolVerifyRecord {
    /// An operator has said that the volume is never to be verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_exempt: bool,
    /// When the last verification of that schedule ended, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<i64>,
    /// When the last complete verification ended, whoever had started it. It does not move a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<i64>,
    /// What that verification has repaired.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repaired_bytes: u64,
}

/// Says that the data of a volume is to have checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumsRecord {
    /// They were turned on for existing data, and are not all computed yet. So a missing checksum is no loss.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub computing: bool,
    /// What an operator has set for the job that computes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<StoredJob>,
    /// The first ranges that no copy had intact, in the addresses of its plexes. They are verified again after each start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<ByteRange>,
    /// The further ranges, in a short form: the distance from the end of the range before, and the length, both in 4 KiB blocks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_damaged: Vec<(u64, u64)>,
    /// The stored checksums of those ranges are never out of date, so they count after a crash.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// A recovery has dropped the checksums of those ranges, and the new ones do not say yet that they are damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub carried_over: bool,
    /// The bytes whose checksums were lost since the last complete verification.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_bytes: u64,
}

impl ChecksumsRecord {
    /// How many ranges [`ChecksumsRecord::damaged`] takes. Only these may use the reserve of the configuration.
    pub const FIRST_RANGES: usize = 64;
    const BLOCK_BYTES: u64 = 4096;

    /// All damaged ranges, in bytes.
    pub fn damage(&self) -> Vec<Range<u64>> {
        let first = self.damaged.iter();
        let mut ranges = Vec::from_iter(
            first.map(|it| it.offset_bytes..it.offset_bytes.saturating_add(it.length_bytes)),
        );
        let after =
            |at: u64, blocks: u64| at.saturating_add(blocks.saturating_mul(Self::BLOCK_BYTES));
        for &(distance, length) in &self.more_damaged {
            let start = after(ranges.last().map_or(0, |it| it.end), distance);
            ranges.push(start..after(start, length));
        }
        ranges
    }

    /// Replaces the damaged ranges. They are sorted, do not overlap, and consist of whole blocks.
    pub fn set_damage(&mut self, ranges: &[Range<u64>]) {
        let first = ranges.iter().take(Self::FIRST_RANGES);
        self.damaged = first.cloned().map(ByteRange::from).collect();
        let blocks = |from: u64, to: u64| (to - from) / Self::BLOCK_BYTES;
        let pairs = ranges.windows(2).skip(Self::FIRST_RANGES - 1);
        self.more_damaged = pairs
            .map(|it| {
                (
                    blocks(it[0].end, it[1].start),
                    blocks(it[1].start, it[1].end),
                )
            })
            .collect();
    }

    /// The setting for data that has no checksums yet.
    pub fn computing() -> Self {
        Self {
            computing: true,
            ..Self::default()
        }
    }
}

/// Where a plex has its copy of the checksums. Either all plexes of a volume have one, or none has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumArea {
    /// A random number. Each attachment of the plex gets another, which makes all that the area holds invalid.
    pub attachment: u64,
    /// The extents in address order, on devices of the plex. No other plex shares them.
    pub extents: Vec<Extent>,
}

impl ChecksumArea {
    /// An area in which nothing is valid yet, whatever its extents hold.
    pub fn new(extents: Vec<Extent>) -> Self {
        ChecksumArea {
            attachment: new_attachment(),
            extents,
        }
    }

    /// The length of all its extents.
    pub fn length_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.length_bytes).sum()
    }
}

fn new_attachment() -> u64 {
    fresh_uuid().as_u64_pair().1
}

impl VolumeRecord {
    /// Whether its plexes need room for checksums: it has the setting, and they hold its data or are about to.
    pub fn needs_checksum_areas(&self) -> bool {
        let becomes_thick = self
            .resume
            .conversion
            .is_some_and(|it| it.step == ConversionStep::ToThick);
        self.checksums.is_some() && (self.thin.is_none() || becomes_thick)
    }

    /// Makes all its checksums invalid, because it continues with data that they may not describe. A job computes them again.
    /// The volume must not be served meanwhile. Known damage stays unreadable until it is overwritten or accepted.
    pub fn forget_checksums(&mut self) {
        if !self.has_checksum_areas() {
            return;
        }
        for area in self
            .plexes
            .iter_mut()
            .filter_map(|plex| plex.checksums.as_mut())
        {
            area.attachment = new_attachment();
        }
        let before = self.checksums.take().unwrap_or_default();
        self.checksums = Some(ChecksumsRecord {
            job: before.job,
            carried_over: !before.damaged.is_empty(),
            damaged: before.damaged,
            more_damaged: before.more_damaged,
            ..ChecksumsRecord::computing()
        });
    }

    /// The attachment numbers of the checksum areas. An area gets a new number whenever its checksums are discarded, so equal
    /// numbers show that earlier work on the checksums is still valid.
    pub fn attachments(&self) -> BTreeSet<u64> {
        let areas = self.plexes.iter().filter_map(|it| it.checksums.as_ref());
        areas.map(|it| it.attachment).collect()
    }

    /// Makes the checksums of the plexes invalid that were detached in `before`, and are attached now. They have missed changes.
    pub fn renew_attachments(&mut self, before: &VolumeRecord) {
        let was_detached = |uuid| {
            before
                .plexes
                .iter()
                .any(|it| it.uuid == uuid && !it.is_attached())
        };
        let returning = self
            .plexes
            .iter_mut()
            .filter(|it| it.is_attached() && was_detached(it.uuid));
        for area in returning.filter_map(|plex| plex.checksums.as_mut()) {
            area.attachment = new_attachment();
        }
    }

    /// Whether its plexes have checksums. Those of a thin volume have none, because its data is in slabs.
    pub fn has_checksum_areas(&self) -> bool {
        self.plexes.iter().any(|plex| plex.checksums.is_some())
    }

    /// Whether its checksums were turned on, and are not all computed yet.
    pub fn is_computing_checksums(&self) -> bool {
        self.checksums.as_ref().is_some_and(|it| it.computing)
    }

    /// Whether it needs a region log. Checksums need one even with a single plex.
    pub fn has_region_log(&self) -> bool {
        self.plexes.len() > 1 || self.has_checksum_areas()
    }
}
