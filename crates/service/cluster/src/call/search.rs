//! Finding a server's disk by its label. The server reads its own disks, by the rules of [`disks::find_disk`].

use std::path::PathBuf;
use std::time::Duration;

use api::failure::{Failure, FailureKind};
use disks::device_list::Entry;
use disks::find_disk;
use links::{Address, Links};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Call;

/// How long another server may take for a search. That server may wait twice for a disk that hangs.
const PATIENCE: Duration = Duration::from_secs(12);

/// Which devices of the pool are looked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Search {
    /// The UUIDs of the devices that the searching server should have. `None` if they are not known, and then any device matches.
    pub among: Option<Vec<Uuid>>,
    /// The devices that were found already.
    pub except: Vec<Uuid>,
}

impl Search {
    /// Whether `device` is looked for.
    pub fn wants(&self, device: Uuid) -> bool {
        !self.except.contains(&device)
            && self.among.as_ref().is_none_or(|all| all.contains(&device))
    }

    /// Returns the current address of the device that was at `address`. That is `address` itself for a file, or if the server
    /// does not answer, or if its version cannot search. The caller checks the device's label in any case.
    pub fn run(self, links: &Links, address: Address) -> Result<Address, Failure> {
        let (peer, path) = (links.peer(&address.computer)?, address.path.clone());
        if peer.is_witness {
            return Ok(address);
        }
        let found = match peer.fingerprint == links.fingerprint()? {
            true => self.here(links, path),
            false => links.call(&peer).and_then(|mut channel| {
                let patient = channel.set_patience(Some(PATIENCE));
                patient.map_err(|error| Failure::failed(error.to_string()))?;
                channel.ask(&peer.name, &Call::FindDisk { path, search: self })
            }),
        };
        match found {
            Ok(path) => Ok(Address { path, ..address }),
            Err(failure) if failure.kind == FailureKind::Unreachable => Ok(address),
            Err(failure) => Err(failure.about(&peer.name)),
        }
    }

    /// Searches this server's disks, and returns the current path of the device that was at `path`.
    pub fn here(&self, links: &Links, path: PathBuf) -> Result<PathBuf, Failure> {
        let Some(roster) = links.roster() else {
            return Ok(path);
        };
        let found = find_disk::for_standby(&Entry::shared(path), roster.pool, |device| {
            self.wants(device)
        });
        found.map(|entry| entry.path)
    }
}
