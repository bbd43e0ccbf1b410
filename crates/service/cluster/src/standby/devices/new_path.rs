//! `device online --path` in a pool of local disks while no server is active. Files are not searched for, so an operator must
//! name one that has moved. The next opening of the pool checks the device like any other, and records its path.

use std::path::PathBuf;
use std::sync::mpsc;

use api::failure::{Code, Failure};
use api::model::{Device, DeviceRole, DeviceStatus};
use disks::device_list::{Entry, LIST_NAME, unwritten};
use disks::disk::{kept_form, lent};
use host::state_file::worker;
use links::Address;

use super::{Devices, OpenDevice, PoolOpener};

/// A device that was opened at its new path, and the channel on which the standby replies whether it accepts the device.
pub(super) type Offer = (OpenDevice, mpsc::Sender<Result<(), Failure>>);

impl PoolOpener {
    /// Tells the standby `server` that its device `name` is at `path` now.
    ///
    /// # Errors
    /// Something else is there, or the device belongs to another server, or it is still at its old path.
    pub fn offer(&self, server: &str, name: &str, path: PathBuf) -> Result<Device, Failure> {
        let path = kept_form(path)?;
        if !path.is_absolute() {
            return Err(Failure::usage(
                "while no server is active, the path must be a file or disk of this server",
            ));
        }
        let address = Address {
            computer: server.to_owned(),
            path: path.clone(),
        };
        let opened = self.open(&Entry::shared(address.into()));
        let offered = opened.map_err(|failure| failure.about(&path.display().to_string()))?;
        let label = offered.label.clone();
        if label.name != name {
            return Err(Failure::refused(format!(
                "{} is device {}, not {name}",
                path.display(),
                label.name
            )));
        }
        let (answer, answered) = mpsc::channel();
        let sent = self.offers.send((offered, answer)).ok();
        sent.and_then(|()| answered.recv().ok()).ok_or_else(|| {
            Failure::refused("this server has just stopped standing by").with_code(Code::TryAgain)
        })??;
        Ok(Device {
            name: label.name,
            path,
            server: Some(server.to_owned()),
            uuid: label.device.to_string(),
            state: DeviceStatus::Missing,
            cause: None,
            reason: Some(
                "the pool is not open yet; this server opens it as soon as it has a majority"
                    .to_owned(),
            ),
            warnings: Vec::new(),
            role: DeviceRole::Data,
            size_bytes: label.size_bytes,
            used_bytes: 0,
            free_bytes: 0,
            direct: false,
            encryption: Default::default(),
            locked: false,
            volumes: Vec::new(),
            keys_of: Vec::new(),
            errors: Default::default(),
            checksum_errors: 0,
            latency: Default::default(),
            disks: Vec::new(),
            no_disks: None,
            symptoms: Vec::new(),
        })
    }
}

impl Devices {
    /// Uses the devices that an operator has named since the last call.
    pub(super) fn accept_offers(&mut self) {
        while let Ok((offered, answer)) = self.offers.try_recv() {
            // The command may have been interrupted.
            let _ = answer.send(self.accept(offered));
        }
    }

    fn accept(&mut self, offered: OpenDevice) -> Result<(), Failure> {
        let name = &offered.label.name;
        // A copy of another server's device would give this server a second vote.
        let home = self
            .known_devices()
            .and_then(|known| lent(&known.get(offered.uuid)?.path));
        if home.is_none_or(|home| home.computer != self.name) {
            return Err(
                Failure::refused(format!("device {name} is not a device of this server"))
                    .advise("run the command on the server that the device belongs to"),
            );
        }
        match self.open.iter().find(|it| it.uuid == offered.uuid) {
            Some(open) if open.entry.path == offered.entry.path => {}
            Some(_) => {
                return Err(Failure::refused(format!("device {name} is open at another path"))
                    .advise("if you have moved it since this daemon started, restart the daemon and repeat the command"));
            }
            None => {
                self.away.remove(&offered.entry.path);
                self.open.push(offered);
            }
        }
        let listing = self.listing(self.notice.as_ref());
        worker::run(&self.state.join(LIST_NAME), worker::HANG_LIMIT, listing)
            .map_err(|error| unwritten(&error))
    }
}
