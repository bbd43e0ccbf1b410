//! Simulations: histories that follow from a seed, run by the hundred thousand, in which every promise is checked.
//!
//! - [`volumes`]: the volume manager on simulated disks, with clients, an operator, disks in trouble and crashes.
//! - [`thin`]: thin volumes with their snapshots and clones, compared with a shadow copy after crashes.
//! - [`thin::checksums`]: the same with checksums and more thick volumes, on disks that damage data silently.
//! - [`sites`]: two pools that replicate a group, with crashes, a bad network, switches and forced promotions.
//! - [`domains`]: races between the members of fence domains; small clusters also exhaustively.
//! - [`Search`] runs them; `cargo xtask sim` is its command line.
// The pool's futures are nested almost as deeply as the compiler allows by default.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

pub mod domains;
mod search;
pub mod sites;
#[cfg(test)]
mod tests;
pub mod thin;
pub mod volumes;

use repeatable_clock as _;

pub use search::{Failure, Length, Search, Simulation};
