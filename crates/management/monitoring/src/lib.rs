//! Health, alerts, metrics, and the space of thin volumes.
//!
//! - `health/judge` turns facts into problems, and is pure. `health/causes.rs` finds the failure that each problem follows from.
//!   Health reports each failure, together with its effects, as one incident.
//! - Nothing that runs periodically may visit all volumes. A health check describes only the volumes that have changed, or
//!   that had a problem.
//! - Stuck I/O is read from the sessions' task sets, without a lock of the pool. Health therefore answers while the pool hangs.
//! - `alert` groups problems by cause, queues the messages and delivers them.
//! - `feed` is the daemon's side of the web UI. It describes only the volumes that the pool or a logical unit has marked as
//!   changed. Each tenant has its own feed with its own cursors, which is derived from the feed of the whole pool.
//! - `history` reads the counters of the volumes in use every 10 s.

pub mod alert;
pub mod combined_jobs;
pub mod disk_health;
pub mod feed;
pub mod fencing;
pub mod health;
pub mod history;
pub mod job_endings;
pub mod job_history;
pub mod job_rates;
pub mod metrics;
pub mod space;
pub mod usage;
