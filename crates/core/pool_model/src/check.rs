//! What the check of a pool that is not served finds.

use schemars::JsonSchema;
use serde::Serialize;

/// The length of the sectors in which the kernel's messages count.
pub const SECTOR_BYTES: u64 = 512;

/// The result of `pool check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PoolCheck {
    /// The pool's UUID.
    pub pool: String,
    /// The devices hold a majority of the configuration. Otherwise a missing device may have a newer one.
    pub has_majority: bool,
    /// The names of the pool's devices that were not read, because they were not given or have failed.
    pub missing: Vec<String>,
    /// The given paths that cannot be used, each with the reason.
    pub unusable: Vec<String>,
    /// The number of slabs.
    pub slabs: usize,
    /// The size of all chunks in the tables that could be read, for one copy.
    pub stored_bytes: u64,
    /// The part of them that no volume or snapshot reads. The daemon frees it.
    pub unread_bytes: u64,
    /// What is wrong, by slab.
    pub findings: Vec<Finding>,
    /// The answers for the sectors that were asked about.
    pub sectors: Vec<SectorUse>,
}

/// Something that is wrong with the maps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Finding {
    /// How bad it is.
    pub kind: FindingKind,
    /// The slab's name, if it concerns one.
    pub slab: Option<String>,
    /// What was found, in words.
    pub detail: String,
    /// The damaged sectors.
    pub sectors: Vec<DeviceSector>,
    /// The volumes and snapshots that depend on it, as `VOLUME` and `VOLUME@SNAPSHOT`.
    pub affects: Vec<String>,
}

/// The kinds of findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FindingKind {
    /// A copy of a header or of a table's sector is damaged, and another copy is intact.
    DamagedCopy,
    /// A header or a table's sector has no intact copy.
    Lost,
    /// No copy that was read is intact, but a missing device has another one.
    NotChecked,
    /// The tables are intact, but do not fit the configuration.
    Contradiction,
}

/// A sector of 512 bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
pub struct DeviceSector {
    /// The device's name. In a question it may also be its path.
    pub device: String,
    /// The sector's number, from the start of the device.
    pub sector: u64,
}

/// What a sector of a device holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SectorUse {
    /// The sector.
    #[serde(flatten)]
    pub at: DeviceSector,
    /// What is in it.
    pub content: SectorContent,
    /// The name of the volume, slab or other store that it belongs to.
    pub part_of: Option<String>,
    /// Another copy of its content exists, or it has no content.
    pub has_other_copy: bool,
    /// The volumes and snapshots that read it.
    pub affects: Vec<Affected>,
}

/// The kinds of sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SectorContent {
    /// Nothing that anybody reads.
    Unused,
    /// The device's label, or its copy of the pool's configuration.
    Configuration,
    /// The state of a fence domain's quorum device.
    Quorum,
    /// A copy of a volume's keys.
    Keys,
    /// The region log of a copy, or its intents of atomic writes.
    Log,
    /// The checksums of a copy. They are computed again if they are lost.
    Checksums,
    /// Data of volumes or snapshots.
    Data,
    /// A slab's header or table.
    Table,
    /// It is in a slab whose table cannot be read.
    Unknown,
}

/// A volume or snapshot that reads a sector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Affected {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// Where it reads the sector, if that has data of one known address.
    pub offset_bytes: Option<u64>,
}
