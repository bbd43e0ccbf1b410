//! Tracks the paths of devices: records them for the next start, and searches for devices that are missing.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::failure::Failure;
use cluster::call::Search;
use disks::device_list::known::{Known, KnownDevice};
use disks::device_list::{DeviceList, Entry, unwritten};
use disks::disk::{Address, Disk, address, lent};
use disks::find_disk;
use disks::opener::Opener;
use reactor::FileDevice;
use volume_manager::DeviceInfo;
use volume_manager::pool::devices;

use super::DeviceOps;
use crate::explain::explain;
use crate::lookup;

impl DeviceOps {
    /// Records the UUIDs of the pool and its devices with the device list. The next start finds the disks by these UUIDs, even if
    /// their paths have changed.
    pub(super) fn record_devices(&self) -> Result<(), Failure> {
        let mut list = self.lock_list();
        let pool = Arc::clone(&self.pool);
        let (pool, states) = self
            .threads
            .run(move || async move { (pool.uuid().await, devices::states(&pool).await) })?;
        let Some(pool) = pool else {
            return Ok(());
        };
        let mut known = Known::empty(pool);
        for state in states {
            let path = PathBuf::from(state.path);
            let before = list.known().and_then(|known| known.get(state.uuid));
            let was_left_out = before.is_none_or(|it| it.is_left_out);
            let (before, listed) = (
                before.map(|it| it.direct),
                list.get(&path).map(|it| it.direct),
            );
            let is_in_use = state.unusable.is_none();
            // For a device that is not in use, prefer the setting `direct` that was recorded for its UUID. The list entry at its
            // path may belong to another disk now.
            let direct = if is_in_use {
                listed.or(before)
            } else {
                before.or(listed)
            };
            let entry = Entry {
                path,
                direct: direct.unwrap_or_default(),
                ..Entry::default()
            };
            let is_left_out =
                was_left_out && !is_in_use && listed.is_none() && !self.servers.is_shared();
            known.devices.push(KnownDevice {
                is_left_out,
                ..KnownDevice::at(state.uuid, &entry)
            });
            // Add the list entry again if a known device is in use but has none. That happens when the device had the same path
            // as a missing disk, and the entry was removed as that of the missing disk.
            if is_in_use && listed.is_none() && before.is_some() && entry.path.is_absolute() {
                list.put(entry).map_err(|error| unwritten(&error))?;
            }
        }
        list.know(known).map_err(|error| unwritten(&error))
    }

    /// Searches for a local disk by its label, on this server or on another one. Returns `None` for other kinds of device.
    fn locate(&self, info: &DeviceInfo, recent: bool) -> Option<Result<PathBuf, Failure>> {
        let pool = Arc::clone(&self.pool);
        let pool = self
            .threads
            .run(move || async move { pool.uuid().await })
            .ok()??;
        if let Some(address) = lent(info.path.as_ref()) {
            let search = Search {
                among: Some(vec![info.uuid]),
                except: Vec::new(),
            };
            return Some(search.run(&self.links, address).map(PathBuf::from));
        }
        find_disk::locate(pool, info.uuid, Path::new(&info.path), recent)
    }

    /// Whether a missing device seems to have returned, and this daemon may open it automatically.
    pub(super) fn is_back(&self, info: &DeviceInfo) -> bool {
        if !self.is_named(info) {
            return false;
        }
        match self.locate(info, true) {
            Some(Ok(_)) => true,
            Some(Err(failure)) => {
                self.opener.note(Path::new(&info.path), Some(&failure));
                false
            }
            None => Opener::is_there(Path::new(&info.path)),
        }
    }

    /// Whether an operator or another server has told this daemon to use the device. No other device is opened automatically. The
    /// reason is that the imported pool may be a copy of another pool. The recorded path and the label of a device that the
    /// import did not name would then lead to a disk of the original pool.
    fn is_named(&self, info: &DeviceInfo) -> bool {
        let path = Path::new(&info.path);
        let list = self.lock_list();
        // The device list is keyed by path, so a disk loses its entry when another disk takes its path. The list still knows the
        // UUID of the disk, so look that up too.
        let known = list.known().and_then(|known| known.get(info.uuid));
        let is_known = known.is_some_and(|known| !known.is_left_out);
        let is_named = self.servers.is_shared() || is_known || list.get(path).is_some();
        if !is_named {
            let failure = Failure::refused(format!(
                "it was not named in 'pool import', so it is used only after '{}'",
                advice::command!("device online {} --path PATH", info.name)
            ))
            .with_code(api::failure::Code::WrongState);
            self.opener.note(path, Some(&failure));
        }
        is_named
    }

    /// Stores the new path of a device that is in use. It stays open, so guests notice nothing.
    pub(super) fn store_new_path(
        &self,
        list: &mut DeviceList,
        info: &DeviceInfo,
        path: PathBuf,
    ) -> Result<(), Failure> {
        let (name, before) = (&info.name, PathBuf::from(&info.path));
        let refusal = |why: String| {
            Failure::wrong_state(format!("device {name} is in use, and {why}")).advise(format!(
                "move it back; or, if the pool can do without it for a moment, run '{}' and repeat this command",
                advice::command!("device fail {}", name)
            ))
        };
        if !before.is_absolute() {
            return Err(refusal(
                "a device on another server or on the network keeps its path until it is opened again".to_owned(),
            ));
        }
        let shown = path.display().to_string();
        let device = self.pool.published().devices.get(&info.uuid).cloned();
        let disk = device.and_then(|it| it.bare());
        let is_there = |file: &&FileDevice| {
            let open = file.node().map(super::identity);
            open.is_ok_and(|open| Some(open) == super::identity_at(&path))
        };
        let file = disk.as_deref().and_then(Disk::as_file).filter(is_there);
        let file = file.ok_or_else(|| refusal(format!("{shown} does not lead to it")))?;
        if list.get(&path).is_some() {
            return Err(refusal(format!("{shown} is the path of another device")));
        }
        // Replace the path in the device list first, with a single write, and then in the pool. After a crash in between, the
        // next start opens the new path and records it in the pool.
        let old = list.entries().to_vec();
        let mut new = old.clone();
        new.retain(|it| it.path != before);
        new.push(Entry {
            path: path.clone(),
            ..list.get(&before).cloned().unwrap_or_default()
        });
        list.replace_all(new).map_err(|error| unwritten(&error))?;
        let (pool, name) = (Arc::clone(&self.pool), name.clone());
        let stored = self
            .threads
            .run(move || async move { devices::set_path(&pool, &name, &shown).await })?;
        if let Err(error) = stored {
            list.replace_all(old).map_err(|error| unwritten(&error))?;
            return Err(explain(&error));
        }
        file.expect_at(&path);
        Ok(())
    }

    /// Returns the path at which to open a device that comes online: the `given` path, or else the one where its label is found.
    pub(super) fn place_of(
        &self,
        list: &mut DeviceList,
        info: &DeviceInfo,
        given: Option<PathBuf>,
    ) -> Result<PathBuf, Failure> {
        let before = PathBuf::from(&info.path);
        if info.online {
            return Ok(given.unwrap_or(before));
        }
        let path = match given {
            Some(path) => path,
            None => self.locate(info, false).unwrap_or(Ok(before.clone()))?,
        };
        // The disk may have come back at the old path of another disk that is still missing. Remove the missing disk's entry from
        // the device list. That disk needs no entry, because it can be found by its label.
        let node = |path: &Path| {
            path.canonicalize()
                .ok()
                .filter(|_| find_disk::is_block_device(path))
        };
        let (Some(found), true) = (node(&path), path != before) else {
            return Ok(path);
        };
        let infos = lookup::device_infos(&self.pool, &self.threads)?;
        let is_open = |path: &Path| {
            infos
                .iter()
                .any(|it| it.online && Path::new(&it.path) == path)
        };
        let stale = list.entries().iter().map(|entry| entry.path.clone());
        let stale: Vec<PathBuf> = stale
            .filter(|old| !is_open(old) && node(old).as_ref() == Some(&found))
            .collect();
        // Keep at least one entry in the device list. With an empty list, the next start would assume that there is no pool.
        for old in stale.iter().take(list.entries().len().saturating_sub(1)) {
            list.remove(old).map_err(|error| unwritten(&error))?;
        }
        Ok(path)
    }
}

impl DeviceOps {
    /// Returns the path of a new device as the pool records it. In a pool of local disks, that path includes `server`, which
    /// defaults to this server.
    pub(super) fn place_on(&self, server: Option<&str>, path: PathBuf) -> Result<PathBuf, Failure> {
        let computer = server.unwrap_or(self.servers.name()).to_owned();
        if !self.links.is_in_pool() && computer == self.servers.name() {
            return Ok(path);
        }
        let address = match address(&path)? {
            None => links::Address { computer, path },
            Some(Address::Lent(address))
                if server.is_none_or(|server| server == address.computer) =>
            {
                address
            }
            Some(_) => {
                return Err(Failure::refused(
                    "a pool of several servers can have only their files and local disks",
                ));
            }
        };
        cluster::local_disks::files::server(&self.links, &address.computer)?;
        Ok(address.into())
    }

    /// Refuses to evacuate or remove the device of the witness. Failover would stop working without anyone noticing.
    pub(super) fn check_not_witness(&self, device: &str) -> Result<(), Failure> {
        let computer = lent(
            lookup::device_info(&self.pool, &self.threads, device)?
                .path
                .as_ref(),
        )
        .map(|it| it.computer);
        match computer.filter(|name| self.links.peer(name).is_ok_and(|peer| peer.is_witness)) {
            Some(name) => Err(Failure::refused(format!("device {device} is the vote of the witness {name}")).advise(format!(
                "to replace the witness, let another one join ('ringfence server invite --witness'), then run '{}'",
                advice::command!("server remove {}", name)
            ))),
            None => Ok(()),
        }
    }
}
