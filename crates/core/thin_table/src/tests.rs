//! Property tests against oracles that keep all entries in one list.

mod format;
mod index;
