//! Databases and cluster software in Debian 13 guests, on the pool of `docs/operators/start.md` with a path to each server.
//!
//! The steps read their commands from the guides. In each failover, the active server loses power and its write cache.

pub mod check;
pub mod conformance;
pub mod gfs2;
mod guide;
mod hold;
mod lab;
pub mod node;
pub mod ocfs2;
pub mod overload;
mod pacemaker;
mod pgbench;
pub mod postgres;
pub mod pr_helper;
pub mod sanlock;
pub mod sbd;
pub mod split;
pub mod watchdog;
