//! Health, alerts, metrics, and the space of thin volumes.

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
