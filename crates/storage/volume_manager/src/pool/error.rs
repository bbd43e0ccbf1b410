//! The errors of a pool. Each message says what to do.

use pool_config::ConfigError;
use pool_device::error::VolumeError;
use pool_device::label::{LabelError, MIN_DEVICE_BYTES};
use pool_model::HumanSize;
use private_region::PrivateRegionError;
use thiserror::Error;
use uuid::Uuid;

/// Why an operation on the pool failed; the text says what to do.
#[derive(Debug, Error)]
pub enum PoolError {
    /// No volume of that name.
    #[error("no volume named {name}; `ringfence volume list` shows them")]
    NoSuchVolume {
        /// The name.
        name: String,
    },
    /// An error about snapshots.
    #[error(transparent)]
    Snapshot(#[from] super::SnapshotError),
    /// No device of that name.
    #[error("no device named {name}; `ringfence device list` shows them")]
    NoSuchDevice {
        /// The name.
        name: String,
    },
    /// The name is in use.
    #[error("there is already a {what} named {name}; choose another name")]
    NameTaken {
        /// `volume` or `device`.
        what: &'static str,
        /// The name.
        name: String,
    },
    /// An invalid name.
    #[error(
        "'{name}' cannot be the name of a {what}: use 1 to 64 letters, digits, '-', '_' and '.', with a letter or digit first"
    )]
    InvalidName {
        /// `volume` or `device`.
        what: &'static str,
        /// What was given.
        name: String,
    },
    /// An invalid initiator name.
    #[error("{name:?} is not an initiator name: {reason}; '*' is everyone")]
    InvalidInitiator {
        /// What was given.
        name: String,
        /// Why not.
        reason: iscsi_name::NameError,
    },
    /// A grant with a `*` that is not at its end.
    #[error(
        "{name} is not a prefix: a grant has one '*', at its end, like iqn.2026-11.com.example:vm*"
    )]
    InvalidPrefix {
        /// What was given.
        name: String,
    },
    /// A feature that an older server of the pool does not understand.
    #[error(
        "not every server of this pool understands {feature}: upgrade all servers first (`ringfence server list`)"
    )]
    ServerTooOld {
        /// The feature, in words.
        feature: &'static str,
    },
    /// An invalid size.
    #[error("a volume of {size_bytes} bytes: {problem}")]
    InvalidSize {
        /// What was given.
        size_bytes: u64,
        /// What is wrong, and what to give.
        problem: &'static str,
    },
    /// Growing to a size that is not larger.
    #[error("volume {name} has {size_bytes} bytes already and can only grow; give a larger size")]
    NotLarger {
        /// The volume.
        name: String,
        /// Its size.
        size_bytes: u64,
    },
    /// A device below the smallest size.
    #[error("{path} has {size_bytes} bytes; a device needs at least {MIN_DEVICE_BYTES} (16 MiB)")]
    DeviceTooSmall {
        /// The device.
        path: String,
        /// Its size.
        size_bytes: u64,
    },
    /// The label is unusable.
    #[error(
        "{path}: {source}; if nobody needs what is on it, add the device with --force, which erases it"
    )]
    Label {
        /// The device.
        path: String,
        /// What is wrong with the label.
        source: LabelError,
    },
    /// A device of another pool.
    #[error(
        "{path} belongs to pool {pool} (as device {name}). If this is a reinstalled server of that pool, keep its data: run \
         'ringfence server invite --replace SERVER' on the other server. Otherwise remove the device there, or if nobody needs that \
         pool, add it with --force, which erases it"
    )]
    OtherPool {
        /// The device.
        path: String,
        /// The pool that it belongs to.
        pool: Uuid,
        /// Its name there.
        name: String,
    },
    /// A device that a recovery of this pool left out.
    #[error(
        "{path} was device {name} of this pool, and the pool was recovered without it. It may have newer writes than the \
         pool. If nobody needs them, add it with --force, which gives them up"
    )]
    FormerMember {
        /// The device.
        path: String,
        /// The name in its label.
        name: String,
    },
    /// A device that is in the pool already.
    #[error("{path} is device {name} of this pool already")]
    AlreadyMember {
        /// The device.
        path: String,
        /// Its name.
        name: String,
    },
    /// Another server serves the pool of a device.
    #[error(
        "server {computer} is serving the pool on {path}, and a second writer would destroy it; stop ringfence there first, or release \
         the pool there with `ringfence pool export`"
    )]
    Served {
        /// The device.
        path: String,
        /// The server's name.
        computer: String,
    },
    /// It cannot be determined whether another server serves the pool of a device.
    #[error(
        "another server may be serving the pool on {path}, and the device responds too slowly to check; make sure that no other server \
         serves it, then try again"
    )]
    MaybeServed {
        /// The device.
        path: String,
    },
    /// A shared device on which other servers cannot be blocked from writing.
    #[error("other servers cannot be blocked from writing to {path}: {reason}")]
    NotTaken {
        /// The device.
        path: String,
        /// Why not.
        reason: String,
    },
    /// The same device, or a copy of it, was given twice.
    #[error(
        "{first} and {second} have the same label: one is a copy of the other; leave the copy out"
    )]
    Duplicate {
        /// One path.
        first: String,
        /// The other.
        second: String,
    },
    /// Devices of different pools were given together.
    #[error(
        "{first} belongs to pool {first_pool} and {second} to pool {second_pool}; open one pool at a time"
    )]
    MixedPools {
        /// One path.
        first: String,
        /// Its pool.
        first_pool: Uuid,
        /// The other path.
        second: String,
        /// Its pool.
        second_pool: Uuid,
    },
    /// None of the devices has a usable label.
    #[error("none of the devices carries a pool: {reasons}")]
    NoPool {
        /// Each device and why.
        reasons: String,
    },
    /// The copies of the configuration that could be reached do not suffice.
    #[error("the pool cannot be opened from {}: {source}{missing}", .devices.join(", "))]
    NotOpened {
        /// The devices that were given and belong to it.
        devices: Vec<String>,
        /// Why.
        source: ConfigError,
        /// What was given but could not be used.
        missing: String,
    },
    /// The devices that were given have a majority of the configuration.
    #[error(
        "these devices have a majority of the pool's configuration: there is nothing to recover; start the daemon, or `ringfence pool import` them"
    )]
    NothingToRecover,
    /// Copies of the configuration that contradict one another.
    #[error(
        "{detail}; the pool was served from two places: choose the copy to continue from with --from PATH"
    )]
    ChooseCopy {
        /// The state of the copies.
        detail: String,
    },
    /// No version of the configuration is on that device.
    #[error("{path} is not among the devices that have a copy of the configuration")]
    NoSuchCopy {
        /// What was named.
        path: String,
    },
    /// No complete copy of the data is available, so recovering the keys would be useless.
    #[error(
        "volume {volume} has no complete copy of its data on the available devices; bring {missing} back first (`ringfence device online \
         NAME`)"
    )]
    DataAway {
        /// The volume.
        volume: String,
        /// The devices.
        missing: String,
    },
    /// A device that volumes use.
    #[error(
        "device {name} is in use by {volumes}; {}",
        match .is_last {
            true => "it is the last device for data, so delete them first".to_owned(),
            false => format!(
                "first move them with `{}`, or delete them",
                advice::command!("device evacuate {}", name)
            ),
        }
    )]
    DeviceInUse {
        /// The device.
        name: String,
        /// The volumes.
        volumes: String,
        /// No other device could take them.
        is_last: bool,
    },
    /// A device with slabs that no volume reads, which a recovered pool keeps.
    #[error(
        "device {name} has slabs that no volume reads, and the pool keeps them since its recovery; see `ringfence pool reclaim \
         --help`"
    )]
    UnreclaimedSlabs {
        /// The device.
        name: String,
    },
    /// An operation in progress is in the way. It ends by itself.
    #[error("{what}; try again shortly")]
    UnderWay {
        /// What it is.
        what: String,
    },
    /// A volume's I/O does not end, or its logs cannot be written.
    #[error("{what}; try again when `ringfence health` shows no device that hangs or has failed")]
    NotResized {
        /// The volume and the cause.
        what: String,
    },
    /// A device that a document has a quorum region on.
    #[error(
        "device {name} holds the quorum region of {documents}, which does not move: first choose another one with `ringfence domain quorum NAME --device DEVICE`"
    )]
    QuorumDevice {
        /// The device.
        name: String,
        /// The documents that own the regions.
        documents: String,
    },
    /// A document that this version cannot read, and therefore does not change.
    #[error("the pool's record {record} cannot be read ({problem}); see `ringfence health`")]
    UnreadableRecord {
        /// What operators call it.
        record: &'static str,
        /// What is wrong.
        problem: String,
    },
    /// A document that cannot be stored.
    #[error("the document cannot be stored: {problem}")]
    InvalidDocument {
        /// What is wrong.
        problem: String,
    },
    /// A quorum region could not be created.
    #[error("no quorum region could be created on device {device}: {problem}")]
    QuorumRegion {
        /// The device.
        device: String,
        /// Why.
        problem: String,
    },
    /// A device that is missing.
    #[error(
        "device {name} is not at {path}; fix that, then run `{}`",
        advice::command!("device online {}", .name)
    )]
    DeviceMissing {
        /// The device.
        name: String,
        /// Where it was last.
        path: String,
    },
    /// The same device was named twice for replicas that must be apart.
    #[error(
        "device {name} is named twice for the private region; its copies belong on different devices"
    )]
    KeysTwice {
        /// The device.
        name: String,
    },
    /// An invalid layout.
    #[error("{problem}")]
    InvalidLayout {
        /// What is wrong, and what is right.
        problem: String,
    },
    /// Fewer devices than the layout needs.
    #[error(
        "{what} needs {needed} device{} online and free of other copies of the volume, and there {}; add devices or name others",
        if *.needed == 1 { "" } else { "s" },
        match .available { 0 => "is none".to_owned(), 1 => "is 1".to_owned(), more => format!("are {more}") }
    )]
    TooFewDevices {
        /// What needs them.
        what: String,
        /// How many are needed.
        needed: usize,
        /// How many there are.
        available: usize,
    },
    /// The request conflicts with the rules for a pool of local disks, such as surviving the loss of a server.
    #[error("{problem}")]
    Computers {
        /// Why.
        problem: String,
    },
    /// A device that nothing new can be put on.
    #[error("device {name} cannot be used now: {problem}")]
    DeviceUnusable {
        /// The device.
        name: String,
        /// Why.
        problem: String,
    },
    /// A device with something else on it.
    #[error(
        "{path} carries {what}; if nobody needs it, add the device with --force, which erases it"
    )]
    Foreign {
        /// The device.
        path: String,
        /// What was found, by name.
        what: String,
    },
    /// The pool has devices already.
    #[error("there is a pool with {devices} devices already; export it first")]
    NotEmpty {
        /// How many are needed.
        devices: usize,
    },
    /// Nothing to recover.
    #[error("the keys of volume {volume} are intact and current; there is nothing to recover")]
    KeysHaveQuorum {
        /// The volume.
        volume: String,
    },
    /// The version of the keys that an operator chose is not, or no longer, on that device.
    #[error(
        "device {device} does not hold that version of the keys of volume {volume}; look again with `{}`",
        advice::command!("keys {}", .volume)
    )]
    KeysNotThere {
        /// The volume.
        volume: String,
        /// The device that was named.
        device: String,
    },
    /// The volume is growing already.
    #[error("volume {name} is growing already")]
    Growing {
        /// The volume.
        name: String,
    },
    /// The keys are being changed.
    #[error(
        "the keys of volume {volume} are being changed, or a device that holds them hangs; try again, or first take that device out with `ringfence device fail NAME`"
    )]
    KeysBusy {
        /// The volume.
        volume: String,
    },
    /// No device at all.
    #[error("the pool has no device; add one with `ringfence device add NAME PATH`")]
    NoDevice,
    /// Not enough free space.
    #[error("no space for {what} of {}: {places}", HumanSize(*.needed_bytes))]
    NoSpace {
        /// What needs them.
        what: &'static str,
        /// How much is needed.
        needed_bytes: u64,
        /// How much is free where, and who uses the rest.
        places: String,
    },
    /// The overcommit does not allow it.
    #[error(transparent)]
    Overcommitted(#[from] super::Overcommitted),
    /// No tenant of that name.
    #[error("no tenant named {name}; `ringfence tenant list` shows them")]
    NoSuchTenant {
        /// The name.
        name: String,
    },
    /// A tenant that still has volumes.
    #[error("tenant {name} still has volumes; delete them first")]
    TenantInUse {
        /// The tenant.
        name: String,
    },
    /// A volume that cannot be given to a tenant.
    #[error("volume {volume} cannot be given to a tenant: {problem}")]
    NotAssignable {
        /// The volume.
        volume: String,
        /// Why, and what to do.
        problem: String,
    },
    /// The tenant's quota does not allow it.
    #[error("tenant {tenant} {problem}")]
    OverQuota {
        /// The tenant.
        tenant: String,
        /// What it has, and what it may have.
        problem: String,
    },
    /// All LUNs are taken.
    #[error("all 16384 logical unit numbers are in use; delete a volume first")]
    NoLun,
    /// No LUN has that number.
    #[error("{lun} is not a valid logical unit number: use 0 to 16383")]
    InvalidLun {
        /// What was asked for.
        lun: u16,
    },
    /// A volume has the LUN already.
    #[error(
        "LUN {lun} belongs to volume {name}; choose another number, or omit it to get a free one"
    )]
    LunTaken {
        /// What was asked for.
        lun: u16,
        /// The volume.
        name: String,
    },
    /// An invalid NAA identifier or serial number.
    #[error("{problem}")]
    InvalidIdentity {
        /// What is wrong.
        problem: String,
    },
    /// A volume has the identity already.
    #[error(
        "initiators know volume {name} by that identity already; they would treat two volumes with the same identity as one disk"
    )]
    IdentityTaken {
        /// The volume.
        name: String,
    },
    /// The devices are full of configuration records.
    #[error("{source}")]
    ConfigFull {
        /// The details.
        source: ConfigError,
    },
    /// The devices come from copies of the pool that were served separately, and nothing shows which one counts.
    #[error(
        "the devices come from copies of the pool that were served separately: {histories}; use the devices of only one history, \
         and detach the others or leave them out (docs/operators/copied-pools.md)"
    )]
    Diverged {
        /// The devices of each history, in words.
        histories: String,
    },
    /// The devices may be the pool's own, or those of a copy that was served separately.
    #[error(
        "the pool on {devices} was opened too often elsewhere to tell it from a copy; if these are the right disks, stop the \
         daemon, remove counters.json from its state directory, and try again (docs/operators/copied-pools.md)"
    )]
    UnknownAncestry {
        /// Their paths.
        devices: String,
    },
    /// The records contradict one another.
    #[error("the configuration contradicts itself: {problem}")]
    Inconsistent {
        /// What is wrong.
        problem: String,
    },
    /// A job or a change of plexes is refused.
    #[error(transparent)]
    Job(#[from] super::jobs::JobError),
    /// A conversion or a move of thin volumes is refused.
    #[error(transparent)]
    Move(#[from] super::MoveError),
    /// The configuration could not be read or changed.
    #[error(transparent)]
    Config(ConfigError),
    /// A device failed.
    #[error(transparent)]
    Device(#[from] VolumeError),
    /// A private region could not be created.
    #[error(transparent)]
    PrivateRegion(#[from] PrivateRegionError),
}

impl From<ConfigError> for PoolError {
    fn from(source: ConfigError) -> Self {
        match source {
            ConfigError::Store(page_store::StoreError::Full { .. })
            | ConfigError::Full(_)
            | ConfigError::DeviceTooSmall(_) => PoolError::ConfigFull { source },
            source => PoolError::Config(source),
        }
    }
}

/// The kind of a failure, for exit codes and API replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolErrorKind {
    /// There is no such thing.
    NotFound,
    /// The request is invalid.
    Usage,
    /// The request is valid, but the current state does not allow it. Nothing was changed.
    Refused,
    /// Something broke.
    Failed,
}

impl PoolError {
    /// What kind of failure it is.
    pub fn kind(&self) -> PoolErrorKind {
        match self {
            PoolError::NoSuchVolume { .. }
            | PoolError::NoSuchDevice { .. }
            | PoolError::NoSuchTenant { .. } => PoolErrorKind::NotFound,
            PoolError::InvalidName { .. }
            | PoolError::InvalidInitiator { .. }
            | PoolError::InvalidPrefix { .. }
            | PoolError::InvalidSize { .. }
            | PoolError::InvalidLayout { .. }
            | PoolError::InvalidDocument { .. }
            | PoolError::InvalidLun { .. }
            | PoolError::InvalidIdentity { .. }
            | PoolError::KeysTwice { .. } => PoolErrorKind::Usage,
            PoolError::NameTaken { .. }
            | PoolError::ServerTooOld { .. }
            | PoolError::NotLarger { .. }
            | PoolError::DeviceTooSmall { .. }
            | PoolError::Label { .. }
            | PoolError::OtherPool { .. }
            | PoolError::FormerMember { .. }
            | PoolError::AlreadyMember { .. }
            | PoolError::Served { .. }
            | PoolError::MaybeServed { .. }
            | PoolError::NotTaken { .. }
            | PoolError::Duplicate { .. }
            | PoolError::MixedPools { .. }
            | PoolError::Diverged { .. }
            | PoolError::UnknownAncestry { .. }
            | PoolError::DeviceInUse { .. }
            | PoolError::UnreclaimedSlabs { .. }
            | PoolError::UnderWay { .. }
            | PoolError::QuorumDevice { .. }
            | PoolError::DeviceMissing { .. }
            | PoolError::DeviceUnusable { .. }
            | PoolError::TooFewDevices { .. }
            | PoolError::Computers { .. }
            | PoolError::Foreign { .. }
            | PoolError::NotEmpty { .. }
            | PoolError::KeysHaveQuorum { .. }
            | PoolError::KeysNotThere { .. }
            | PoolError::KeysBusy { .. }
            | PoolError::NothingToRecover
            | PoolError::ChooseCopy { .. }
            | PoolError::NoSuchCopy { .. }
            | PoolError::DataAway { .. }
            | PoolError::Growing { .. }
            | PoolError::NoDevice
            | PoolError::NoSpace { .. }
            | PoolError::Overcommitted(_)
            | PoolError::NoLun
            | PoolError::TenantInUse { .. }
            | PoolError::NotAssignable { .. }
            | PoolError::OverQuota { .. }
            | PoolError::LunTaken { .. }
            | PoolError::IdentityTaken { .. }
            | PoolError::ConfigFull { .. } => PoolErrorKind::Refused,
            PoolError::NoPool { .. }
            | PoolError::NotOpened { .. }
            | PoolError::Inconsistent { .. }
            | PoolError::UnreadableRecord { .. }
            | PoolError::NotResized { .. }
            | PoolError::Config(_)
            | PoolError::QuorumRegion { .. }
            | PoolError::Device(_)
            | PoolError::PrivateRegion(_) => PoolErrorKind::Failed,
            PoolError::Job(error) => error.kind(),
            PoolError::Move(_) => PoolErrorKind::Refused,
            PoolError::Snapshot(error) => error.kind(),
        }
    }
}
