//! Finding and opening the devices of a pool: files, block devices, iSCSI LUNs and Ceph images.

pub mod available;
pub mod ceph_errors;
pub mod device_list;
pub mod disk;
pub mod encryption;
pub mod explain;
pub mod facts;
pub mod find_disk;
pub mod new_file;
pub mod on_reactor;
pub mod opener;
pub mod place;
pub mod readings;
pub mod smartctl;
pub mod stack;
