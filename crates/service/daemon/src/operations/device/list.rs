//! Changes of the list of devices to open at startup, when the pool is shared with other servers.

use std::path::PathBuf;

use api::failure::Failure;
use disks::device_list::{Entry, unwritten};
use disks::disk::address;

use super::DeviceOps;
use crate::{lookup, tiebreaker};

impl DeviceOps {
    /// Adds the pool's devices that this server's device list lacks, so that the next start opens them. Those are the devices
    /// that joined the pool while this server was a standby.
    pub(in crate::operations) fn list_shared_devices(&self) -> Result<(), Failure> {
        let mut list = self.lock_list();
        for info in lookup::device_infos(&self.pool, &self.threads)?
            .into_iter()
            .filter(|info| info.present)
        {
            let path = PathBuf::from(info.path);
            if list.get(&path).is_none() {
                list.put(Entry::shared(path))
                    .map_err(|error| unwritten(&error))?;
            }
        }
        Ok(())
    }

    /// Makes the next start open all disks without the page cache, whose content would be lost in a failover. Returns true if a
    /// disk uses the page cache now, so that a restart is needed.
    pub(in crate::operations) fn bypass_the_cache(&self) -> Result<bool, Failure> {
        let mut list = self.lock_list();
        // Skip the tiebreaker. It is removed when the pool is shared with other servers, so its use of the cache does not matter.
        let tiebreakers = tiebreaker::files(&self.state);
        let cached: Vec<Entry> = list
            .entries()
            .iter()
            .filter(|entry| !entry.direct && matches!(address(&entry.path), Ok(None)))
            .filter(|entry| !tiebreakers.contains(&entry.path))
            .cloned()
            .collect();
        let needs_restart = !cached.is_empty();
        for entry in cached {
            let direct = true;
            list.put(Entry { direct, ..entry })
                .map_err(|error| unwritten(&error))?;
        }
        Ok(needs_restart)
    }
}
