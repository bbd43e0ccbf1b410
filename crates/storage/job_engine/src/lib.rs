//! The engine that runs the background work of a pool.
//!
//! The engine has one registry of jobs. It decides which of them run and how fast, and it records their events. It does no I/O
//! and stores nothing. The owner of a job keeps what must survive a restart, [registers](Engine::register) the job, and
//! asks for a [permit](Job::permit) before each piece of work. [`run_pieces`] keeps several pieces in flight.
#![forbid(unsafe_code)]

mod engine;
mod kind;
mod model;
mod pacer;
mod pieces;
mod places;
mod registry;
mod tasks;
#[cfg(test)]
mod tests;

#[cfg(test)]
use repeatable_clock as _;

pub use engine::{DEFAULT_LIMIT, Engine, Hold, Job, JobGuard, Permit, Ran};
pub use kind::{Priority, Rules};
pub use model::{JobState, Listed, Outcome, Settings, Spec, Stall, Status, Stopped, Subject};
pub use pacer::{ClientLoad, Pace, Rate};
pub use pieces::{InFlight, run_pieces};
pub use pool_device::device::in_background;
pub use tasks::Tasks;
