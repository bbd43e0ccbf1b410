//! Whether all is well: one answer for the command line, for monitoring and for alerts.
//!
//! [`judge()`] says what is wrong, from what the daemon tells of itself anyway; [`Memory`] knows since when. A problem that
//! passes by itself within its time of grace is none.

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
    ChecksumFigures, Facts, Finding, Sharing, full_missed_list, guests, is_well, judge,
    keys_shortage, misplaced_store, old_log, single_map,
};
pub use memory::Memory;
