//! The program as its users have it: a real daemon, its command line, initiators. One test program for all of it, since each
//! would be linked with the whole of ringfence.
#![allow(clippy::unwrap_used)] // a test fails by panicking, in its helpers too

mod alerts;
mod backup;
mod boots;
mod bursts;
mod certificates;
mod clones;
mod common;
mod credentials;
mod crowded;
mod daemon;
mod demo;
mod devices;
mod fencing;
mod figures;
mod foreign_target;
mod full;
mod grants;
mod heads;
mod heads_setup;
mod health;
mod http;
mod imports;
mod initiators;
mod jobs;
mod logins;
mod mailbox;
mod monitoring_user;
mod network_disk;
mod nvme_access;
mod nvme_commands;
mod nvme_endings;
mod operator;
mod quorum;
mod registrants;
mod released;
mod repair;
mod restore;
mod rollback;
mod served_elsewhere;
mod snapshot_schedules;
mod snapshots;
mod storage;
mod systemd;
mod write_cache;
