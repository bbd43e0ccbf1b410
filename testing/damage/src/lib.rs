//! Silent faults of simulated disks, and the oracle that judges what checksums make of them. It computes no checksum and reads no
//! table. It knows each fault, and looks at what the disks hold.
//!
//! A *wound* is one damaged block, with the bytes that it has and the bytes that it should have. It is *exposed* once a disk has
//! held it while the block was in the *window*: its region was in doubt, its volume had no checksums or was computing them, or
//! its range was reported as unprotected. Only exposed wounds may reach a guest.
//!
//! A history may also have sectors that cannot be read. Such a wound is never exposed, because it gives no wrong data.
//!
//! An [`Auditor`] ends the history if a verdict names a block that is intact, or if damage is copied although a good copy exists.
//! The simulation compares the reads of guests with its own model, and asks the [`Ledger`] for excuses.
#![forbid(unsafe_code)]

mod auditor;
mod kinds;
mod ledger;
mod places;
mod replacements;
mod scene;

pub use auditor::{Auditor, Faults, PageFaults, Watching, forbid_verdicts};
pub use kinds::{Damage, destroy, is_rot, kind, run_with};
pub use ledger::Ledger;
pub use replacements::Replacements;
pub use scene::{Scene, Served};
