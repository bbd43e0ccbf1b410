//! End-to-end tests: real clients against a real daemon, one file or folder a scenario. `cargo xtask test` runs [`STEPS`].

mod arm64;
mod ceph;
mod checksums;
pub mod cli;
mod cluster;
pub mod context;
mod copies;
pub mod devices;
mod domains;
mod downgrade;
mod encryption;
mod guests;
mod hostile;
mod installed;
mod jobs;
mod kill9;
mod kubernetes;
mod libiscsi;
mod logrotate;
mod metrics;
pub mod packages;
pub mod page;
mod power_cut;
mod proxmox;
mod qemu;
mod qemu_reconnect;
pub mod released;
mod servers;
mod shared_disks;
mod side_by_side;
mod sites_upgrade;
mod smart;
mod steps;
mod storage;
pub mod targets;
mod tenants;
mod thin;
mod vm;
pub mod vm_command;
mod wait;
pub mod wire;

pub use steps::{IN_MEMORY, STEPS, Step};

pub use vm::network::Network as Namespace;
