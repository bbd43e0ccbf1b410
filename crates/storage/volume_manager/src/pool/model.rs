//! The arguments and results of the pool's operations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pool_config::{Access, BlockSize, DeviceRole, Persist, Writes};
use pool_device::device::{DeviceErrors, DeviceTrouble, FailureCause};
use uuid::Uuid;

use super::placement::PlexSize;
use super::{DeviceClosed, VolumeIdentity};

/// A block device offered to the pool.
pub struct DeviceSource<D> {
    /// Where it was opened; shown and stored, to find it again.
    pub path: String,
    /// The device.
    pub device: Arc<D>,
}

/// The data for `device list` and `device show`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Identity of the device.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Where it was last opened.
    pub path: String,
    /// Its role.
    pub role: DeviceRole,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Bytes that extents may use.
    pub capacity_bytes: u64,
    /// Bytes of them that are free.
    pub free_bytes: u64,
    /// Names of the volumes that have an extent on it.
    pub volumes: Vec<String>,
    /// False if the device was not given when the pool was opened, or its server no longer answers.
    pub present: bool,
    /// Its copy of the configuration is current, or it needs none.
    pub config_current: bool,
    /// Why it is failed, by an error or by an operator.
    pub failed: Option<String>,
    /// The cause, if it has failed.
    pub failure_cause: Option<FailureCause>,
    /// It is in use.
    pub online: bool,
    /// Its errors since the pool was opened.
    pub errors: DeviceErrors,
    /// Abandoned operations that may still land.
    pub abandoned: u64,
    /// Why nothing new is placed on it, if it is closed.
    pub closed: Option<DeviceClosed>,
    /// What is wrong with it although it is in use.
    pub trouble: Option<DeviceTrouble>,
}

/// The data for `pool show`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    /// Identity of the pool.
    pub uuid: Uuid,
    /// Number of devices, including tiebreakers and missing ones.
    pub devices: usize,
    /// Names of the missing devices.
    pub missing: Vec<String>,
    /// Number of volumes.
    pub volumes: usize,
    /// Bytes of all data devices that extents may use.
    pub capacity_bytes: u64,
    /// Bytes of them that are free.
    pub free_bytes: u64,
    /// Devices whose copy of the configuration is current.
    pub config_current: usize,
    /// Devices that have one; more than half must be current.
    pub config_members: usize,
    /// Number of the last change of the configuration.
    pub config_sequence: u64,
    /// How full the configuration is.
    pub config_space: pool_model::ConfigSpace,
    /// It was exported and not served since.
    pub handover: bool,
}

/// How a copy of a volume is laid out over devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LayoutRequest {
    /// Concatenated, and on a single device if one has room.
    #[default]
    Linear,
    /// Stripes over several devices.
    Striped {
        /// Number of devices, at least 2; `None` for as many as each copy can have.
        columns: Option<usize>,
        /// Bytes of a stripe unit, a power of two from 4 KiB to 16 MiB; `None` for [`DEFAULT_STRIPE_UNIT_BYTES`].
        stripe_unit_bytes: Option<u64>,
    },
}

/// The default stripe unit in bytes.
pub const DEFAULT_STRIPE_UNIT_BYTES: u64 = 64 << 10;

/// Most columns of a striped plex.
pub const MAX_COLUMNS: usize = 128;

/// The default number of replicas of a private region, if there are enough devices.
pub const DEFAULT_KEYS_REPLICAS: usize = 3;

/// What to create.
#[derive(Clone, Debug, Default)]
pub struct CreateVolume {
    /// Name: 1 to 64 letters, digits, `-`, `_` and `.`, with a letter or digit first.
    pub name: String,
    /// Size in bytes, a multiple of the block size.
    pub size_bytes: u64,
    /// How each copy is laid out.
    pub layout: LayoutRequest,
    /// Number of copies, each on devices of its own; 0 means 1.
    pub mirrors: usize,
    /// While devices or servers are out of use, it may begin with fewer copies of its data and keys. It gets the others later.
    pub allow_degraded: bool,
    /// Names of the devices that the data is restricted to, now and when it grows; empty for any.
    pub on: Vec<String>,
    /// The operator has not named `on` for this volume: the list is that of its tenant, or of a clone's source. A device that has
    /// failed is then no error, and an evacuated one is not taken into use again. Both get nothing now.
    pub inherits_devices: bool,
    /// Names of the devices for the private region, with one replica each. An even number gets one more replica elsewhere. If
    /// it is empty, [`DEFAULT_KEYS_REPLICAS`] go to any devices, preferably those of the data.
    pub keys_on: Vec<String>,
    /// Logical block size.
    pub block_size: BlockSize,
    /// What survives a reboot.
    pub persist: Persist,
    /// When a write is acknowledged.
    pub writes: Writes,
    /// Its LUN; `None` for one that the pool chooses.
    pub lun: Option<u16>,
    /// LUNs that it must not get, because an initiator may still associate them with a deleted volume.
    pub luns_held: BTreeSet<u16>,
    /// The identifiers that initiators see; `None` for new ones.
    pub identity: Option<VolumeIdentity>,
    /// Its initial grants, as in [`VolumeRecord::grants`](crate::VolumeRecord::grants).
    pub grants: BTreeMap<String, Access>,
    /// Its grants to prefixes, each written with its `*`.
    pub prefix_grants: BTreeMap<String, Access>,
    /// How often its copies are to be compared, in seconds.
    pub verify_every_s: Option<u64>,
    /// Whether every read is verified; `None` for the pool's default, or for the setting of a clone's source.
    pub checksums: Option<bool>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its rate limits.
    pub limits: pool_config::Limits,
    /// The limits that its tenant cannot raise; `None` if those are `limits`.
    pub provider_limits: Option<pool_config::Limits>,
    /// It is the mailbox of a fence domain.
    pub is_mailbox: bool,
    /// Its record may use the reserve of the configuration, because the promotion of a replica waits for it.
    pub is_urgent: bool,
    /// Its UUID, which nothing in the pool has ever had; `None` for a random one.
    pub uuid: Option<uuid::Uuid>,
    /// It takes space only for the chunks that are written.
    pub thin: bool,
    /// The size of a thin volume's chunks, one of [`pool_config::THIN_CHUNK_SIZES`]; `None` for the default.
    pub chunk_bytes: Option<u32>,
    /// Set if it is a replica from the start.
    pub replica: Option<pool_config::ReplicaRecord>,
    /// The devices that count as absent for its keys. The pool fills this in when it has to place the volume again.
    pub refused_keys: Vec<super::create::RefusedKeys>,
}

impl CreateVolume {
    /// The size of each copy that it takes at once. See [`VolumeRecord::plex_bytes`](crate::VolumeRecord::plex_bytes).
    pub fn plex_bytes(&self) -> u64 {
        match self.thin {
            true => pool_config::THIN_PLEX_BYTES,
            false => self.size_bytes,
        }
    }

    /// What each copy takes at once. It has checksums only if the request asks for them.
    pub(super) fn plex_size(&self) -> PlexSize {
        PlexSize::new(
            self.plex_bytes(),
            self.checksums == Some(true) && !self.thin,
        )
    }
}
