//! What the daemon does to devices and volumes when the members of the pool change.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::MutexGuard;

use api::events::Operator;
use api::failure::Failure;
use api::model::Encryption;
use disks::device_list::DeviceList;
use uuid::Uuid;
use volume_manager::DeviceInfo;

/// The operations on devices and volumes that [`Members`](super::Members) uses.
pub trait Storage: Send + Sync {
    /// Locks the list of the devices to open at startup. No device is added or removed meanwhile.
    fn lock_list(&self) -> MutexGuard<'_, DeviceList>;
    /// Adds the devices that joined the pool while this server was a standby to the list of devices to open at startup.
    fn list_shared_devices(&self) -> Result<(), Failure>;
    /// Makes the devices bypass the page cache from the next start on. Returns whether the daemon must restart for that.
    fn bypass_the_cache(&self) -> Result<bool, Failure>;
    /// Opens a missing device again, and puts it back into use.
    fn take_back(&self, device: &str) -> Result<(), Failure>;
    /// Updates the lists of the devices and the notice, once all devices that could return are back.
    fn tidy_up(&self);
    /// Removes a device from the pool.
    fn device_remove(&self, device: &str, by: &Operator) -> Result<(), Failure>;
    /// Returns those of the `missing` devices that are encrypted and wait to be unlocked, and stops their automatic repair.
    fn find_locked(&self, missing: Vec<&DeviceInfo>) -> BTreeSet<Uuid>;
    /// Clears the flag "waits to be unlocked" of every device that is not in `devices`.
    fn keep_locked(&self, devices: &BTreeSet<Uuid>);
    /// Fails if the pool requires encryption and `encryption` shows none. `what` names the storage in the message.
    fn check_encryption(&self, what: &str, encryption: Encryption) -> Result<(), Failure>;
    /// Like [`Storage::check_encryption`], for the storage below an existing path.
    fn check_encryption_at(&self, path: &Path) -> Result<(), Failure>;
    /// Switches all volumes to durable writes, which a pool with several servers requires. `server` is the server that joins.
    fn make_durable_for(&self, server: &str) -> Result<(), Failure>;
    /// Recovers the keys of `volume` from the newest copy that this server has, and marks them as recovered.
    fn recover_keys_of(&self, volume: &str, by: &Operator) -> Result<(), Failure>;
}
