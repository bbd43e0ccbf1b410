//! The health of the pool: one result for the command line, for metrics and for alerts.
//!
//! [`judge()`] turns the daemon's status reports into findings. [`Memory`] records when each finding began. A finding that ends
//! within its grace period is never reported as a problem.

mod causes;
mod clock;
mod credentials;
mod differences;
mod inspections;
mod judge;
mod memory;

pub use causes::causes;
pub use clock::{Clock, Step};
pub use credentials::{CredentialFacts, Damaged};
pub use differences::Differences;
pub use inspections::{Inspected, Inspections};
pub use judge::alerts::with_alerts;
pub use judge::state_directories::own as own_state_directory;
pub use judge::{
    ChecksumFigures, Facts, Finding, Sharing, check_cable, full_missed_list, guests, is_well,
    judge, keys_shortage, misplaced_store, old_log, single_map,
};
pub use memory::Memory;
