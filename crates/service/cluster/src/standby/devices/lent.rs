//! The devices of a standby in a pool of local disks: finding disks whose paths have changed, and counting the votes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::failure::{Failure, FailureKind};
use block::BlockDevice;
use disks::device_list::Entry;
use disks::device_list::known::{Known, KnownDevice};
use disks::disk::lent;
use links::{Address, Links};
use uuid::Uuid;
use volume_manager::standby::STILL;

use super::{Devices, OpenDevice, PoolOpener};
use crate::Notice;
use crate::call::Search;
use crate::standby_view::{ComputerSeen, Votes};

/// Converts the devices that `notice` lists to the form in which the state directory stores them.
pub(super) fn known(pool: Uuid, notice: &Notice) -> Known {
    let devices = notice.devices.iter();
    let devices = devices.map(|it| KnownDevice::at(it.uuid, &Entry::shared(it.path.clone())));
    Known {
        pool,
        devices: devices.collect(),
    }
}

fn computer_of(path: &Path) -> Option<String> {
    lent(path).map(|address| address.computer)
}

impl PoolOpener {
    /// Opens the device at `address`. If that fails, or if the disk there is already open under another address, the server that
    /// has the disk searches its disks by label for a missing device.
    pub(super) fn open_lent(
        &self,
        links: &Links,
        address: Address,
        search: Search,
    ) -> Result<OpenDevice, Failure> {
        let failure = match self.open(&Entry::shared(address.clone().into())) {
            Ok(open) if !search.except.contains(&open.uuid) => return Ok(open),
            Ok(open) => {
                open.disk.close();
                Failure::not_found(format!("{address} is another device now"))
            }
            Err(failure) if failure.kind == FailureKind::Unreachable => return Err(failure),
            Err(failure) => failure,
        };
        match search.run(links, address.clone())? {
            found if found == address => Err(failure),
            found => self.open(&Entry::shared(found.into())),
        }
    }
}

impl Devices {
    /// The pool's devices according to the notice, or else to the state directory. After a power cut, there is no notice until a
    /// device has been found.
    pub(super) fn known_devices(&self) -> Option<Known> {
        match &self.notice {
            Some(notice) => Some(known(self.opener.pool, notice)),
            None => Known::load(&self.state),
        }
    }

    /// For each lent disk that is not open: its address, and which devices may be found in its place.
    pub(super) fn searches(&self) -> BTreeMap<PathBuf, (Address, Search)> {
        if self.away.is_empty() || !self.links.is_in_pool() {
            return BTreeMap::new();
        }
        let known = self.known_devices();
        let search = |path: &PathBuf| {
            let address = lent(path)?;
            let is_there =
                |it: &&KnownDevice| computer_of(&it.path).as_ref() == Some(&address.computer);
            let there = known.iter().flat_map(|it| &it.devices).filter(is_there);
            let there: Vec<Uuid> = there.map(|it| it.uuid).collect();
            let search = Search {
                among: (!there.is_empty()).then_some(there),
                except: self.open.iter().map(|open| open.uuid).collect(),
            };
            Some((path.clone(), (address, search)))
        };
        self.away.keys().filter_map(search).collect()
    }

    /// Counts the voters that this server reaches. `None` on shared disks. Once all devices of the current notice are open, it
    /// also stops searching for further disks.
    pub(in crate::standby) fn follow_votes(&mut self) -> Option<Votes> {
        if !self.links.is_in_pool() {
            return None;
        }
        let listed = self.notice.iter().flat_map(|notice| &notice.devices);
        let is_open = |device: &Uuid| self.open.iter().any(|it| it.uuid == *device);
        if self.is_notice_current
            && !self.away.is_empty()
            && listed.clone().all(|it| is_open(&it.uuid))
        {
            self.away.clear();
            self.record_devices();
        }
        let voters = self.watch.voters();
        let answering = self.open.iter().filter(|it| it.is_answering);
        let is_watching = answering.clone().count() > 0 && !self.watch.is_any_free(reactor::now());
        let mut votes = Votes {
            is_waiting: voters.is_empty() && (is_watching || self.started.elapsed() < STILL),
            reached: answering.filter(|it| voters.contains(&it.uuid)).count(),
            of: voters.len(),
            computers: BTreeMap::new(),
        };
        for device in listed {
            if let Some(computer) = computer_of(&device.path) {
                let seen: &mut ComputerSeen = votes.computers.entry(computer).or_default();
                seen.devices.push(device.name.clone());
                seen.votes |= voters.contains(&device.uuid);
            }
        }
        Some(votes)
    }
}
