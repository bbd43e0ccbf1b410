//! The copies of the configuration: which devices have one, which of them vote, and how they are verified and repaired.

mod stale;
mod verify;
mod voters;

pub use stale::{repair, spread};
pub use verify::verify_everything;
pub(super) use verify::verify_for;
pub(super) use voters::adjust_voters;
pub use voters::find_disconnected;
