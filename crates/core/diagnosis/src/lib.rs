//! Decides which part is at fault when something is slow, and what to do about it (decision 36).
//!
//! It does no I/O and reads no clock. The [meters](pace) turn counters into facts, and one function for each kind of part turns
//! those into a remedy. The test of each function is a table.
//!
//! | part | facts | remedies, the cheapest first |
//! | --- | --- | --- |
//! | [`disk`] | its [`pace`], its partner, its link, how long writes wait | read elsewhere, leave it out, take it back |
//! | [`link`] | its [`packets`], and those of the other links to that computer | use another link |
//! | [`server`] | its connections, its guests' network, its standby | offer the pool, hand it over, abandon a switch |
//!
//! A remedy decides only who serves. Leases and fences do not depend on it.
#![forbid(unsafe_code)]

pub mod disk;
pub mod link;
pub mod pace;
pub mod packets;
pub mod server;
