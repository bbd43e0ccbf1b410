//! Commands on devices.

use std::path::PathBuf;

use crate::model::{self};
use crate::protocol::command::commands;

commands! { $
    /// Labels a device and adds it to the pool.
    DeviceAdd {
        /// Its name in the pool.
        name: String,
        /// The absolute path of the file or block device, or the address of a network disk.
        path: PathBuf,
        /// Create a sparse file of this size first; `path` must not exist.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size_bytes: Option<u64>,
        /// Allocate all space for that file immediately.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocate: bool,
        /// Bypass the page cache (O_DIRECT). That is the default for block devices, and for files on ext4 and XFS.
        #[serde(default)]
        direct: bool,
        /// Use the page cache instead.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        page_cache: bool,
        /// Add the device even if it contains other data.
        #[serde(default)]
        force: bool,
        /// The absolute path, on the server, of the file with the secret for a network disk.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secret_file: Option<PathBuf>,
        /// The server that the disk is in. The default is the one that receives the command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "head")]
        server: Option<String>,
    } -> model::Device,
    route: POST "/devices", role: Operate, runs_on: Serving, rules: {
        fn only_local(&self) -> Option<&'static str> {
            if self.size_bytes.is_some() || self.preallocate {
                Some("files can be created")
            } else if self.force {
                Some("disks that contain data can be added")
            } else {
                self.secret_file.is_some().then_some("files with secrets can be read")
            }
        }

        fn disks(&self) -> &[PathBuf] {
            std::slice::from_ref(&self.path)
        }
    };

    /// Lists the unused disks of a server.
    DeviceAvailable {
        /// The server. The default is the one that receives the command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "head")]
        server: Option<String>,
    } -> Vec<model::AvailableDisk>,
    route: GET "/disks", role: Read, runs_on: Serving;

    /// Lists the devices.
    DeviceList {} -> Vec<model::Device>,
    route: GET "/devices", role: Read, runs_on: Serving;

    /// Shows one device.
    DeviceShow {
        /// Its name.
        name: String,
    } -> model::Device,
    route: GET "/devices/{name}", role: Read, runs_on: Serving;

    /// Removes an unused device from the pool.
    DeviceRemove {
        /// Its name.
        name: String,
    } -> (),
    route: DELETE "/devices/{name}", role: Operate, runs_on: Serving;

    /// Moves everything off a device, which stays in the pool. The reply lists the jobs, which continue in the background.
    DeviceEvacuate {
        /// Its name.
        name: String,
        /// The rate limit in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> Vec<model::Job>,
    route: POST "/devices/{name}/evacuate", role: Operate, runs_on: Serving;

    /// Replaces a device with another. The reply lists the jobs, which continue in the background.
    DeviceReplace {
        /// The device to replace.
        old: String,
        /// The replacement device. It must already be in the pool.
        new: String,
        /// The rate limit in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> Vec<model::Job>,
    route: POST "/devices/{old}/replace", role: Operate, runs_on: Serving;

    /// Tells what would be lost if a device failed now.
    DeviceImpact {
        /// Its name.
        name: String,
    } -> model::Impact,
    route: GET "/devices/{name}/impact", role: Read, runs_on: Serving;

    /// Marks a device as failed and stops using it.
    DeviceFail {
        /// Its name.
        name: String,
        /// Mark the device as failed even if it is still needed.
        #[serde(default)]
        force: bool,
    } -> model::Device,
    route: POST "/devices/{name}/fail", role: Operate, runs_on: Serving;

    /// Renames a device that is online.
    DeviceRename {
        /// Its name.
        name: String,
        /// Its new name.
        new_name: String,
    } -> model::Device,
    route: POST "/devices/{name}/rename", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            4
        }
    };

    /// Resets the checksum errors of a device, and accepts the present defects and wear of its disks.
    DeviceClearErrors {
        /// Its name.
        name: String,
    } -> model::Device,
    route: POST "/devices/{name}/clear-errors", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            2
        }
    };

    /// Brings a failed or missing device back online.
    DeviceOnline {
        /// Its name.
        name: String,
        /// Its current absolute path. The default is its previous path.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        path: Option<PathBuf>,
        /// The secret for a network disk, as for `device-add`. The default is its previous secret.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secret_file: Option<PathBuf>,
        /// Overwrites a device that a recovery of the pool has left behind. It may have newer data than the pool.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    } -> model::Device,
    route: POST "/devices/{name}/online", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.force { 4 } else { 1 }
        }

        fn only_local(&self) -> Option<&'static str> {
            self.secret_file.is_some().then_some("files with secrets can be read")
        }

        fn disks(&self) -> &[PathBuf] {
            self.path.as_slice()
        }
    };
}
