//! Why a conversion or a move of thin volumes is refused. Each message says what to do.

use thiserror::Error;

/// Why a conversion or a move of thin volumes is refused, or has to wait.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MoveError {
    /// The data would lose a good copy.
    #[error(
        "the data's new place, {target}, has fewer good copies than its old one, and so has all that is written there: bring back \
         or replace the device that `ringfence device list` shows as failed or missing; if a device is being evacuated, add \
         another one, or cancel the evacuation and run `ringfence device online NAME`"
    )]
    FewerCopies {
        /// The slab or the volume.
        target: String,
    },
    /// A thick volume is to be restricted to devices that do not have all its data.
    #[error(
        "volume {volume} has data on other devices; name those too, or first move it with `{}` if these devices can hold all its copies",
        advice::command!("volume migrate {} --to {}", .volume, .devices)
    )]
    Outside {
        /// The volume.
        volume: String,
        /// The devices, separated by commas.
        devices: String,
    },
    /// The command cannot run beside a conversion.
    #[error(
        "volume {volume} is being converted between thick and thin; wait for that with `{}`, or cancel it",
        advice::command!("job wait {}", .volume)
    )]
    Converting {
        /// The volume.
        volume: String,
    },
    /// Thick and thin snapshots are stored differently.
    #[error(
        "volume {volume} has snapshots, which cannot be converted; to keep them, make a converted clone with `{}` and --thin or --thick; otherwise take the volume out of its schedule and its \
         replica group, and delete what `{}` shows",
        advice::command!("volume create NAME --from {}@SNAPSHOT", .volume),
        advice::command!("snapshot list {}", .volume)
    )]
    HasSnapshots {
        /// The volume.
        volume: String,
    },
    /// The volume is not an ordinary one.
    #[error("volume {volume} cannot be converted, because it is {what}")]
    Special {
        /// The volume.
        volume: String,
        /// What it is.
        what: &'static str,
    },
    /// Something else is being done to the volume.
    #[error("volume {volume} cannot be converted while {what}; try again when that has ended")]
    NotNow {
        /// The volume.
        volume: String,
        /// What is being done.
        what: String,
    },
    /// The volume has a job that must end first.
    #[error(
        "volume {volume} cannot be converted while {what}; wait for that with `{}`, and try again",
        advice::command!("job wait {}", .volume)
    )]
    HasJob {
        /// The volume.
        volume: String,
        /// What the job does.
        what: String,
    },
    /// Volumes that were not named would lose a copy.
    #[error("volume {volume} cannot lose a copy alone, because it shares chunks with {}; --with-related takes the copy from all of them{}", .others.join(", "), way_apart(.volume, *.has_snapshots))]
    Related {
        /// The volume.
        volume: String,
        /// The volumes that would lose a copy too.
        others: Vec<String>,
        /// It has snapshots, so it cannot be made thick.
        has_snapshots: bool,
    },
    /// The job that copies a slab is stalled.
    #[error("{slab} cannot be copied: {reason}")]
    SlabStalled {
        /// Its name.
        slab: String,
        /// Why its job is stalled.
        reason: String,
    },
    /// The job is past the point at which it can be cancelled.
    #[error("it is too late to cancel the job of volume {volume}, because all data has moved")]
    TooLate {
        /// The volume.
        volume: String,
    },
    /// The job undoes a cancelled one, or completes a conversion or a move.
    #[error(
        "the job of volume {volume} undoes a cancelled job or completes a conversion or a move, so it can be paused or limited, \
         but not cancelled; `{}` replaces it",
        advice::command!("volume migrate {} --to DEVICE", .volume)
    )]
    Returning {
        /// The volume.
        volume: String,
    },
    /// A slab that the job would have to read is missing or damaged.
    #[error("volume {volume} cannot be moved or converted, because {reason}; {advice}")]
    Stopped {
        /// The volume that reads the slab.
        volume: String,
        /// What is wrong with the slab.
        reason: String,
        /// What to do.
        advice: String,
    },
    /// A copy can neither be dropped in place nor be removed by moving the chunks.
    #[error(
        "the pool has no room to move the chunks of volume {volume} to fewer copies, and they cannot lose one in place, because \
         {why}; add a device, or make room by deleting snapshots or volumes"
    )]
    NoRoomToRemove {
        /// The volume.
        volume: String,
        /// What keeps its slabs from losing a copy.
        why: String,
    },
    /// The devices of a goal have been evacuated or removed.
    #[error("the devices that it moves to are evacuated, or have left the pool")]
    GoalClosed,
    /// Chunks cannot leave their slabs.
    #[error(
        "no chunks are moved while the pool erases nothing after its recovery; see `ringfence pool reclaim --help`"
    )]
    ReclaimHeld,
    /// A slab keeps a move from ending.
    #[error(
        "{slab} {problem}; see `{}`",
        advice::command!("volume show {}", .slab)
    )]
    Slab {
        /// Its name.
        slab: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The job waits for another one.
    #[error("it waits for the {job} job of volume {volume}")]
    Waits {
        /// The volume.
        volume: String,
        /// The kind of its job.
        job: String,
    },
}

/// The advice for ending the sharing of chunks, if that is possible.
fn way_apart(volume: &str, has_snapshots: bool) -> String {
    match has_snapshots {
        true => String::new(),
        false => format!(
            ", and `{}` ends the sharing",
            advice::command!("volume migrate {} --thick", volume)
        ),
    }
}
