//! Work on volumes that survives restarts: new mirrors, migration, evacuation and replacement of devices.
//!
//! A job is a part of the volume's record. It lists the plexes that are being filled (*fresh*), those that will be removed
//! (*retire*), and the same for replicas of the keys. One commit adds the fresh plexes, attached and stale, and another removes
//! the retired ones. In between the keeper copies, and the region log records the progress. So a crash at any moment leaves the
//! volume before the job, in it, or after it:
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. extents placed and held, logs written: everything stale in the fresh plexes | the volume as before; the extents are free
//! |
//! | 2. commit: fresh plexes, job | the job, from its beginning |
//! | 3. copying, region by region; bits cleared after a flush | the job, at the last bits that were cleared |
//! | 4. keys: members are added and removed alternately | the job; members are as their headers say; step 4 continues |
//! | 5. commit: retired plexes and replicas are gone, no job | the volume after the job; retired extents are free |
//! | 6. retired extents are discarded on the devices | the same |
//!
//! Cancelling first restores the members of the keys. It then makes the commit of step 5, but removes the fresh plexes and
//! replicas instead of the retired ones.

mod cancel;
mod command;
mod control;
mod dispensable;
mod error;
mod evacuate;
mod finish;
mod kinds;
mod moved;
mod plexes;
mod progress;
mod queue;
mod start;
mod verify;

use super::LayoutRequest;

pub use super::devices::Loss;
pub(super) use cancel::cancel_job;
pub use command::{Command, CommandKind, Submitted, is_busy, submit};
pub(super) use command::{Start, check_not_queued_for};
pub use control::{control, control_of, limit, set_limit};
pub(super) use dispensable::only_in;
pub use error::JobError;
pub use evacuate::{evacuate, replace};
pub(super) use evacuate::{stale_in_replacement, volumes_on};
pub use finish::finish_job;
pub(super) use finish::is_filled;
pub use job_engine::{DEFAULT_LIMIT, JobState};
pub use kinds::{move_job, resync_job};
pub(super) use kinds::{settings_of, stored_job};
pub(super) use plexes::remove_plex_and;
pub use plexes::{
    CopyRemoval, add_mirror, add_plex, migrate, remove_mirror, remove_mirror_with, remove_plex,
};
pub(super) use plexes::{devices_of, draft_migration, draft_new_plexes, new_job, request_of};
pub use pool_config::VerifyOptions;
pub use pool_model::{ByteRange, JobName, Mismatch};
pub use progress::{
    JobInfo, PlexInfo, job_info, known, list, move_stall, of_volumes, plexes, plexes_of,
    resync_bytes,
};
pub(super) use progress::{devices_by_name, filling_info};
pub(super) use queue::later_copies;
pub use queue::{is_needless, start_queued, stranded_copy};
pub(super) use start::{Draft, retry_when_changed, start_jobs};
pub use verify::{Verification, Verified, device_to_believe, verification_of, verify};

/// What to migrate, and how.
#[derive(Clone, Debug, Default)]
pub struct Migrate {
    /// Names of the devices for the data; at least one.
    pub to: Vec<String>,
    /// Names of the devices for the private region. If it is empty, those of the data are used, and then others that the data
    /// is not leaving.
    pub keys_to: Vec<String>,
    /// Layout of the new plexes; `None` for that of the first existing plex.
    pub layout: Option<LayoutRequest>,
    /// Number of new plexes; `None` for the current number.
    pub mirrors: Option<usize>,
    /// The thin volumes that share chunks with it may lose copies too.
    pub with_related: bool,
    /// The limit in bytes per second.
    pub rate: Option<u64>,
}

impl Migrate {
    /// A request with only devices and a rate, which is all that a new copy has.
    pub fn onto(devices: &[String], rate: Option<u64>) -> Self {
        Migrate {
            to: devices.to_vec(),
            rate,
            ..Migrate::default()
        }
    }
}

/// Which plex.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum WhichPlex {
    /// A detached plex if there is one, or else the last.
    #[default]
    Any,
    /// The one at this position, from 0.
    Position(usize),
    /// The one on this device.
    On(String),
}

/// What to do with a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobControl {
    /// Copy nothing more until it is resumed.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Stop the job, and undo its changes to the volume.
    Cancel,
    /// Limit it to this many bytes per second. With `None`, it yields to clients.
    Rate(Option<u64>),
}

impl JobControl {
    /// Changes a job's pause and rate accordingly.
    pub(super) fn apply(self, paused: &mut bool, rate: &mut Option<u64>) {
        match self {
            JobControl::Pause => *paused = true,
            JobControl::Resume => *paused = false,
            JobControl::Rate(new) => *rate = new,
            JobControl::Cancel => {}
        }
    }
}
