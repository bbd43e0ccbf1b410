//! Snapshots: before a chunk is first changed after a snapshot, its old content is saved in the volume's *store*.
//!
//! | file | job |
//! | --- | --- |
//! | [`guard`] | what writers and the saver share: which chunks are saved, and which are asked for |
//! | [`write`](mod@write) | how a write waits for its old data to be saved, and how all writes are held for a new snapshot |
//! | [`read`] | reading a snapshot, and what has changed since |
//! | [`origin`] | how a view or a clone reads what it does not have itself |
//! | [`store`], [`load`] | saving a batch of chunks, and reading the table after a crash |
//! | [`index`], [`slots`], [`sector`] | the table in memory, the free slots, and the table's format |
//!
//! A writer never does the I/O of a save. It asks the keeper's *saver* and waits, so it can be withdrawn at any moment, and a
//! fence never waits for a store. `docs/decisions/0015-snapshots.md` has the rules and a crash at each step.

pub mod bitmap;
pub mod guard;
pub mod index;
pub mod load;
mod origin;
pub mod read;
mod sector;
mod slots;
pub mod store;
pub mod write;

pub use guard::SanitizeTurn;
pub use read::{SnapshotReadError, SnapshotUsage};
