//! What the keeper tells: names, never identities, so that an event can be read years later.
//!
//! The events stand in the log of the daemon as they are here: what a version wrote is read for ever, so that names and fields
//! stay.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{DamagedRange, HumanSize, JobName};

/// Something that happened to a pool by itself, or to work that goes on by itself; what it reads like is beside it.
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum PoolEvent {
    /// A copy of the data was detached. It is no longer read or written.
    #[display("{volume}: copy {plex} on {} DETACHED: {reason}", devices.join(", "))]
    PlexDetached {
        /// The volume.
        volume: String,
        /// Which copy, as `volume map` counts them, from 0.
        plex: usize,
        /// Its devices.
        devices: Vec<String>,
        /// Why.
        reason: String,
    },
    /// A copy of the data is attached again, and receives the writes that it missed.
    #[display("{volume}: copy {plex} on {} attached again", devices.join(", "))]
    PlexAttached {
        /// The volume.
        volume: String,
        /// Which copy, from 0.
        plex: usize,
        /// Its devices.
        devices: Vec<String>,
    },
    /// A device is not used any more until it is brought back.
    #[display("device {device} FAILED: {reason}")]
    DeviceFailed {
        /// The device.
        device: String,
        /// Why.
        reason: String,
    },
    /// A device does not answer.
    #[display("device {device} DOES NOT ANSWER: {reason}")]
    DeviceHung {
        /// The device.
        device: String,
        /// What it was asked, and for how long it has not answered.
        reason: String,
    },
    /// A device is used again.
    #[display("device {device} is used again")]
    DeviceBack {
        /// The device.
        device: String,
    },
    /// A device went back to an older state, such as a snapshot. Its copies are rebuilt from the others.
    #[display("device {device} {}", match diverged {
        true => "is from A COPY OF THE POOL that was served separately".to_owned(),
        false => format!("WENT BACK to an older state: its counter is {counter} and was {recorded}"),
    })]
    DeviceRolledBack {
        /// The device.
        device: String,
        /// The value of its counter.
        counter: u64,
        /// The value that the counter had reached.
        recorded: u64,
        /// Only if true: all devices came from a copy of the pool that was served separately.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        diverged: bool,
    },
    /// An operator accepted the older data of a volume.
    #[display("{volume}: OLDER DATA on {} accepted", devices.join(", "))]
    RollbackAccepted {
        /// The volume.
        volume: String,
        /// The devices of the copy that it continues with.
        devices: Vec<String>,
    },
    /// What copies miss, or may differ in after a crash, is being copied.
    #[display("{volume}: resync of {} began", HumanSize(*size_bytes))]
    ResyncStarted {
        /// The volume.
        volume: String,
        /// How much there is to copy.
        size_bytes: u64,
    },
    /// All copies are the same again.
    #[display("{volume}: resync done")]
    ResyncDone {
        /// The volume.
        volume: String,
    },
    /// A job began.
    #[display("{volume}: {}{}{} began", job.word(), if to.is_empty() { "" } else { " to " }, to.join(", "))]
    JobStarted {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// `add-mirror`, `migrate`, `evacuate`, `replace`, `repair`, `resync`, `clone`, `zero`, `rollback`, `verify`, `send`,
        /// `receive` or `checksums`.
        job: JobName,
        /// The device that is evacuated or replaced.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        device: Option<String>,
        /// Devices that the data goes to.
        to: Vec<String>,
    },
    /// A job is done and has taken effect.
    #[display("{volume}: {} done", job.word())]
    JobDone {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// As in `job-started`.
        job: JobName,
    },
    /// A job cannot go on by itself.
    #[display("{volume}: {} STALLED: {reason}", job.word())]
    JobStalled {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// As in `job-started`.
        job: JobName,
        /// Why, and what has no valid copy.
        reason: String,
    },
    /// An operator stopped a job for a while.
    #[display("{volume}: {} paused", job.word())]
    JobPaused {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// As in `job-started`.
        job: JobName,
    },
    /// A job goes on: an operator said so, or what stalled it has gone.
    #[display("{volume}: {} goes on", job.word())]
    JobResumed {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// As in `job-started`.
        job: JobName,
    },
    /// A job was given up; the volume is as before.
    #[display("{volume}: {} cancelled", job.word())]
    JobCancelled {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// The job ended because its volume was deleted; false when it is read from a log.
        #[serde(skip)]
        is_volume_deleted: bool,
        /// As in `job-started`.
        job: JobName,
    },
    /// A job failed, and is not tried again.
    #[display("{volume}: {} FAILED: {reason}", job.word())]
    JobFailed {
        /// The volume.
        volume: String,
        /// Identity of the job; nil when it is read from a log.
        #[serde(skip)]
        id: Uuid,
        /// As in `job-started`.
        job: JobName,
        /// The reason.
        reason: String,
    },
    /// A lost copy is due to be rebuilt, but the job cannot start.
    #[display("{volume}: repair BLOCKED: {reason}")]
    RepairBlocked {
        /// The volume.
        volume: String,
        /// Why.
        reason: String,
    },
    /// The pool cancelled a repair job itself.
    #[display("{volume}: repair abandoned: {reason}")]
    RepairAbandoned {
        /// The volume.
        volume: String,
        /// Why.
        reason: String,
    },
    /// An older version made the pool, so it does not rebuild lost copies. It is logged at each start until an operator chooses.
    #[display(
        "pool {pool} does not rebuild lost copies automatically: choose with 'ringfence pool set --repair-after 10m' (or never)"
    )]
    RepairNotSet {
        /// Identity of the pool.
        pool: String,
    },
    /// A copy of the keys is not current any more.
    #[display("{volume}: keys on {device} LOST: {reason}")]
    KeysReplicaLost {
        /// The volume.
        volume: String,
        /// The device it is on.
        device: String,
        /// What is wrong with it.
        reason: String,
    },
    /// There is a new copy of the keys.
    #[display("{volume}: keys are on {device} now")]
    KeysReplicaRebuilt {
        /// The volume.
        volume: String,
        /// The device it is on.
        device: String,
    },
    /// A copy of the keys that was behind is current again.
    #[display("{volume}: keys on {device} are current again")]
    KeysReplicaRepaired {
        /// The volume.
        volume: String,
        /// The device it is on.
        device: String,
    },
    /// A copy of the configuration that was behind is current again.
    #[display("configuration on {device} is current again")]
    ConfigReplicaRepaired {
        /// The device it is on.
        device: String,
    },
    /// Metadata that a device holds twice was damaged, or was partly written at a crash. It was written again.
    #[display("repaired the {what}{} on {device}: {problem}", volume.iter().flat_map(|name| [" of ", name]).collect::<String>())]
    MetadataRepaired {
        /// The device it is on.
        device: String,
        /// `label`, `configuration`, `keys`, `region log` or `quorum region`.
        what: String,
        /// The volume of the keys or the log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volume: Option<String>,
        /// The first problem that was found.
        problem: String,
    },
    /// Other devices vote now, in a pool of local disks.
    #[display("the voting devices are now {}", devices.join(", "))]
    VotersChanged {
        /// The devices that vote.
        devices: Vec<String>,
    },
    /// The configuration cannot be changed: too few of its copies can be written. Volumes that need a change refuse
    /// writes until it can.
    #[display("{} LOST: {reason}", quorum("QUORUM", volume))]
    QuorumLost {
        /// The volume whose keys it is; null for the configuration, which alone is told now.
        volume: Option<String>,
        /// What is left.
        reason: String,
    },
    /// The configuration can be changed again.
    #[display("{} is back", quorum("quorum", volume))]
    QuorumBack {
        /// As in `quorum-lost`.
        volume: Option<String>,
    },
    /// The only copy of a part of a volume gives errors.
    #[display("{volume}: copy {plex}, the LAST COPY, FAILS: {reason}")]
    LastCopyFails {
        /// The volume.
        volume: String,
        /// Which copy, from 0.
        plex: usize,
        /// What failed.
        reason: String,
    },
    /// What a volume lacked is back, and it is opened anew: its initiators are told that it was switched off and on.
    #[display("{volume}: reopened, its missing parts are back")]
    VolumeReopened {
        /// The volume.
        volume: String,
    },
    /// A snapshot cannot be read any more. It was given up so that writes could continue, or its snapshot store is damaged.
    #[display("{volume}: snapshot {snapshot} LOST: {reason}")]
    SnapshotLost {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// Why.
        reason: String,
    },
    /// A volume has the data of one of its snapshots again, and is served.
    #[display("{volume}: rolled back to snapshot {snapshot}")]
    RollbackEnded {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
    },
    /// A volume was deleted, because its image did not arrive whole.
    #[display("{volume}: deleted, because its image did not arrive whole")]
    ImportUndone {
        /// The volume.
        volume: String,
    },
    /// The table of a slab cannot be read, so the data of the thin volumes that read the slab is not served.
    #[display("{slab} is DAMAGED: {reason}; thin volumes that are stopped: {stopped}")]
    SlabDamaged {
        /// The slab.
        slab: String,
        /// How many volumes read it.
        stopped: usize,
        /// What is wrong with it.
        reason: String,
    },
    /// A device returned a damaged sector of a slab's table, which was rewritten from another copy. No data was lost.
    #[display("{slab}: a DAMAGED sector of its table on {device} was repaired")]
    SlabRepaired {
        /// The slab.
        slab: String,
        /// The device.
        device: String,
    },
    /// A device returned a damaged sector of a snapshot table, or of the map of a clone or of zeroing. It was rewritten, and no
    /// data was lost.
    #[display("{volume}: a DAMAGED sector of its map on {device} was repaired")]
    MapRepaired {
        /// The store that has the table or the map.
        volume: String,
        /// The device.
        device: String,
    },
    /// An operator gave up the sectors of a slab's table that had no good copy. The slab keeps its other chunks.
    #[display("{slab}: damaged sectors of its table were GIVEN UP: {sectors} in all")]
    SlabSectorsGivenUp {
        /// The slab.
        slab: String,
        /// How many sectors. Each had at most 30 chunks of data.
        sectors: usize,
    },
    /// An operator gave up a slab that was lost or damaged. Its chunks are gone.
    #[display("{slab} was GIVEN UP with its chunks")]
    SlabGivenUp {
        /// The slab.
        slab: String,
    },
    /// A device returned blocks that failed their checksums. Another copy had them intact, and the device has them again.
    #[display("{volume}: {} were DAMAGED on {device} and are repaired: {}", HumanSize(*size_bytes), DamagedRange::list(ranges))]
    BlocksRepaired {
        /// The volume, snapshot store or slab that has the blocks.
        volume: String,
        /// The device.
        device: String,
        /// How much was repaired since the last such event.
        size_bytes: u64,
        /// The first ranges, in the addresses of the volumes and snapshots that read them.
        ranges: Vec<DamagedRange>,
    },
    /// No copy that is in use has these blocks intact. Reading them fails until they are overwritten or accepted.
    #[display("{volume}: {} are DAMAGED IN EVERY COPY THAT IS IN USE: {}", HumanSize(*size_bytes), DamagedRange::list(ranges))]
    BlocksDamaged {
        /// The volume, snapshot store or slab that has the blocks.
        volume: String,
        /// How much was found since the last such event.
        size_bytes: u64,
        /// The first ranges, in the addresses of the volumes and snapshots that read them.
        ranges: Vec<DamagedRange>,
    },
    /// A detached copy was removed, although it may have had blocks intact that are damaged in the attached copies.
    #[display("{volume}: the removed copy on {} can no longer repair these damaged blocks: {}", devices.join(", "), DamagedRange::list(ranges))]
    BlocksGivenUp {
        /// The volume, snapshot store or slab that has the blocks.
        volume: String,
        /// The devices of that copy.
        devices: Vec<String>,
        /// The first ranges, in the addresses of the volumes and snapshots that read them.
        ranges: Vec<DamagedRange>,
    },
    /// The data that was being written before a crash or a failover is settled. Those writes explain the blocks that are listed,
    /// but damage to them cannot be ruled out.
    #[display("{volume}: settled after interrupted writes; {} got new checksums, and the copies differed in {}: {}{}", HumanSize(*accepted_bytes), HumanSize(*differing_bytes), DamagedRange::list(ranges), saved.iter().flat_map(|file| ["; a replaced block was saved in ", file]).collect::<String>())]
    BlocksSettled {
        /// The volume, snapshot store or slab that has the blocks.
        volume: String,
        /// How much did not match its stored checksums, and was accepted.
        accepted_bytes: u64,
        /// How much differed between the copies, which are equal now.
        differing_bytes: u64,
        /// The first ranges, in the addresses of the volumes and snapshots that read them.
        ranges: Vec<DamagedRange>,
        /// The files on the active server with the blocks that a returning copy has replaced.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        saved: Vec<String>,
    },
    /// No copy has the checksums of some data any more. The data stays readable, and a job computes its checksums again.
    #[display("{volume}: {} are UNPROTECTED, because their checksums are lost", HumanSize(*size_bytes))]
    ChecksumsLost {
        /// The volume, snapshot store or slab.
        volume: String,
        /// How much was found since the last such event.
        size_bytes: u64,
    },
    /// A volume gets its second copy without the checksums that the pool's setting asks for.
    #[display("{volume}: mirrored WITHOUT CHECKSUMS, because {reason}")]
    ChecksumsSkipped {
        /// The volume.
        volume: String,
        /// Why.
        reason: String,
    },
    /// A device left the pool because another one has taken its place.
    #[display("device {device} replaced by {with}")]
    DeviceReplaced {
        /// The device.
        device: String,
        /// The one that took its place.
        with: String,
    },
}

/// What has, or has not, enough copies.
fn quorum(word: &str, volume: &Option<String>) -> String {
    match volume {
        Some(volume) => format!("{volume}: {word} of the keys"),
        None => format!("{word} of the pool's configuration"),
    }
}
