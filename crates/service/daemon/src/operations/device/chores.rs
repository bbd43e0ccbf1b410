//! Periodic work for the devices: adds and removes the tiebreaker, and updates the list of devices to open at startup so that it
//! matches the pool.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::events::Event;
use api::failure::Failure;
use daemon_process::timer::report;
use disks::device_list::{DeviceList, Entry, unwritten};
use disks::disk::lent;
use disks::new_file::{self, Space};
use volume_manager::pool::{WITNESS_BYTES, devices};
use volume_manager::{DeviceInfo, DeviceSource};

use super::DeviceOps;
use crate::explain::explain;
use crate::{lookup, tiebreaker};

impl DeviceOps {
    /// Adds a tiebreaker if one is needed, removes those that are not, and forgets devices that have left the pool.
    pub(crate) fn keep_tiebreaker_and_list(&self) -> Result<(), Failure> {
        // Run the other periodic updates first. Their failures are only logged, so that they cannot keep the tiebreaker from
        // being added below.
        for kept in [
            self.remember_target_name(),
            self.servers.remember_target_ports(),
            self.servers.follow_paths(),
            self.servers.record_local_guests(),
            self.access.follow_certificates(),
            self.locks.shared().and_then(|_pool| self.tenants.follow()),
            self.record_devices(),
            self.servers.share_credentials().map(drop),
            self.servers.write_notice(),
        ] {
            if let Err(failure) = kept {
                report(&failure);
            }
        }
        self.servers.open_addresses();
        let pool = Arc::clone(&self.pool);
        let (needed, done_with, devices) = self.threads.run(move || async move {
            let needed = devices::witness_needed(&pool).await;
            let done_with = devices::witnesses_to_remove(&pool).await;
            (needed, done_with, devices::states(&pool).await)
        })?;
        // A pool of shared disks gets no tiebreaker, because the other servers could not reach a file on this server.
        if needed && (!self.servers.is_shared() || self.links.is_in_pool()) {
            self.tiebreaker_add()?;
        }
        // Remove a tiebreaker only after the keeper has moved all keys off it.
        for unneeded in done_with
            .iter()
            .filter(|unneeded| unneeded.volumes.is_empty())
        {
            self.tiebreaker_remove(&unneeded.name, &PathBuf::from(&unneeded.path))?;
        }
        let gone = |entry: &Entry| {
            !entry.unsettled
                && devices
                    .iter()
                    .all(|state| entry.path != Path::new(&state.path))
        };
        if !devices.is_empty() && self.lock_list().entries().iter().any(gone) {
            self.forget_gone()?;
        }
        Ok(())
    }

    fn tiebreaker_add(&self) -> Result<(), Failure> {
        let mut list = self.lock_list();
        let pool = Arc::clone(&self.pool);
        let is_needed = self
            .threads
            .run(move || async move { devices::witness_needed(&pool).await })?;
        // If the pool requires encryption and the state directory is not encrypted, no tiebreaker is allowed there. That is no
        // error here, because the health check reports it.
        if !is_needed || !self.encryption.allows_tiebreaker()? {
            return Ok(());
        }
        let file = tiebreaker::new_path(&self.state);
        // The file is sparse. Space is allocated only when something is stored in it.
        new_file::create(&file, WITNESS_BYTES, Space::Sparse)?;
        let path = match self.links.me() {
            Some(me) => PathBuf::from(links::Address {
                computer: me.name,
                path: file.clone(),
            }),
            None => file.clone(),
        };
        let entry = |unsettled| Entry {
            path: path.clone(),
            unsettled,
            ..Entry::default()
        };
        let added = self.opener.open(&entry(true)).and_then(|device| {
            list.put(entry(true)).map_err(|error| unwritten(&error))?;
            let source = DeviceSource {
                path: path.display().to_string(),
                device: Arc::new(device),
            };
            let pool = Arc::clone(&self.pool);
            let added = self.threads.run(move || async move { devices::witness_add(&pool, source).await })?;
            let info = added.map_err(|error| explain(&error))?;
            if let Err(error) = list.put(entry(false)) {
                // Do not fail, because the error path below would delete the file of a tiebreaker that is now in the pool. The
                // next start corrects the device list.
                tracing::warn!(failure = %unwritten(&error), "a new tiebreaker could not be recorded in the device list");
            }
            Ok(info)
        });
        match added {
            Ok(info) => {
                self.audit.log().record(Event::WitnessAdded {
                    device: info.name,
                    path: path.display().to_string(),
                });
                Ok(())
            }
            Err(failure) => {
                list.remove(&path).map_err(|error| unwritten(&error))?;
                std::fs::remove_file(&file).map_err(|error| {
                    Failure::failed(format!("{} was left behind: {error}", file.display()))
                })?;
                Err(failure)
            }
        }
    }

    fn tiebreaker_remove(&self, name: &str, path: &PathBuf) -> Result<(), Failure> {
        let mut list = self.lock_list();
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { devices::remove(&pool, &owned).await })?
            .map_err(|error| explain(&error))?;
        self.audit.log().record(Event::WitnessRemoved {
            device: name.to_owned(),
        });
        // If somebody deleted the old tiebreaker's file, a new tiebreaker has been created at the same path. Keep the new file
        // and its entry in the device list.
        let others = lookup::device_infos(&self.pool, &self.threads)?;
        if others.iter().any(|other| Path::new(&other.path) == path) {
            return Ok(());
        }
        list.remove(path).map_err(|error| unwritten(&error))?;
        let own = lent(path).filter(|it| self.links.me().is_some_and(|me| me.name == it.computer));
        let path = own.as_ref().map_or(path, |own| &own.path);
        // Delete the file only if this daemon created it.
        if crate::operations::pool::is_tiebreaker(&self.state, path)
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), %error, "an old tiebreaker was left behind");
        }
        Ok(())
    }

    fn forget_gone(&self) -> Result<(), Failure> {
        let mut list = self.lock_list();
        let devices = lookup::device_infos(&self.pool, &self.threads)?;
        forget_gone(&mut list, &devices)
    }
}

/// Removes the paths of devices that have left the pool, such as a replaced one, from `list`. `devices` must be all devices of
/// the pool.
pub(super) fn forget_gone(list: &mut DeviceList, devices: &[DeviceInfo]) -> Result<(), Failure> {
    if devices.is_empty() {
        return Ok(());
    }
    let gone: Vec<PathBuf> = list
        .entries()
        .iter()
        .filter(|entry| !entry.unsettled)
        .map(|entry| entry.path.clone())
        .filter(|path| devices.iter().all(|info| path != Path::new(&info.path)))
        .collect();
    for path in gone {
        list.remove(&path).map_err(|error| unwritten(&error))?;
    }
    Ok(())
}
