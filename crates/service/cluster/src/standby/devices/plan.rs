//! The *plan*: the devices on which this standby would rely in a takeover. The standby's proof reports the plan, and the takeover
//! uses the same one.

use std::sync::Arc;

use api::failure::Failure;
use block::BlockDevice;
use block::join::{boxed, join_all};
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use host::secret;
use uuid::Uuid;
use volume_manager::DeviceSource;
use volume_manager::standby::PROMPT;

use super::{Devices, OpenDevice};
use crate::Notice;
use crate::proof::{StandbyProof, unseen};

impl OpenDevice {
    /// Whether a read of the device has timed out and is still pending. A device that is reconnecting counts only if it has hung
    /// before. Otherwise it may be a disk of the previous active server, which is only restarting, and the takeover should still
    /// use it.
    fn is_late(&self) -> bool {
        self.disk.abandoned() > 0 && (self.hangs || !self.disk.is_reconnecting())
    }
}

impl Devices {
    /// Why a takeover cannot rely on an open device. The devices for which this is `None` form the plan.
    fn left_out(&self, open: &OpenDevice) -> Option<String> {
        let mut listed = self.notice.iter().flat_map(|notice| &notice.devices);
        let needs_reservation = listed.any(|it| it.uuid == open.uuid && !it.unreserved);
        let unfit = self.watch.unfit(open.uuid, reactor::now());
        let read_only = open
            .is_write_protected
            .then_some("this server may only read it");
        open.error()
            .or(unfit.map(|why| why.to_string()))
            .or(open.label_check.problem.clone())
            .or(read_only.map(str::to_owned))
            .or(open
                .without_reservations
                .clone()
                .filter(|_| needs_reservation))
    }

    /// Whether this standby has no device on which a takeover could rely.
    pub(in crate::standby) fn is_blind(&self) -> bool {
        self.open.iter().all(|it| self.left_out(it).is_some())
    }

    /// Whether all devices are open, and show the active server's heartbeat.
    pub(in crate::standby) fn is_complete(&self) -> bool {
        self.away.is_empty() && self.open.iter().all(OpenDevice::has_heartbeat)
    }

    /// See [`Disk::is_foreign_lun`].
    pub(in crate::standby) fn has_foreign_luns(&self) -> bool {
        self.open.iter().any(|it| it.disk.is_foreign_lun())
    }

    /// The server whose link loses packets, if it is the only such computer, and the other computers have a majority without it.
    /// Opening the pool with that server's disks would keep the guests waiting. So the pool opens without them, and adds them
    /// afterwards.
    fn server_with_bad_cable(&self) -> Option<String> {
        let mut troubled = self.links.roster()?.computers;
        troubled.retain(|it| self.links.quality(&it.name).has_trouble);
        let [server] = <[_; 1]>::try_from(troubled).ok()?;
        let voters = self.watch.voters();
        let is_elsewhere =
            |it: &&OpenDevice| it.disk.computer().is_some_and(|it| it.name != server.name);
        let others = self.open.iter().filter(is_elsewhere);
        let votes = others
            .filter(|it| it.is_answering && voters.contains(&it.uuid))
            .count();
        (2 * votes > voters.len() && !server.is_witness).then_some(server.name)
    }

    /// Returns the open devices with which to open the pool. They include those on which the takeover does not rely (see
    /// `left_out`), but not those with a read that has timed out. The flag says that a device on which it does rely was skipped
    /// for such a read. The disks of a server with a lossy link are included only if an earlier attempt `has_failed`.
    pub(in crate::standby) fn sources(&self, has_failed: bool) -> (Vec<DeviceSource<Disk>>, bool) {
        let shunned = self.server_with_bad_cable().filter(|_| !has_failed);
        let is_shunned = |it: &&OpenDevice| {
            it.disk
                .computer()
                .is_some_and(|it| Some(&it.name) == shunned.as_ref())
        };
        let (late, ready): (Vec<_>, Vec<_>) = self
            .open
            .iter()
            .filter(|it| !is_shunned(it))
            .partition(|it| it.is_late());
        let sources = ready.iter().map(|it| DeviceSource {
            path: it.entry.path.display().to_string(),
            device: Arc::clone(&it.disk),
        });
        let has_late_device = late.iter().any(|it| self.left_out(it).is_none());
        (sources.collect(), has_late_device)
    }

    /// Why each device that is not open could not be opened.
    pub(in crate::standby) fn not_opened(&self) -> Vec<String> {
        let away = self.away.iter();
        away.map(|(path, away)| unseen(&path.to_string_lossy(), Some(&away.why)))
            .collect()
    }

    /// Asks each device's target whether this server may write. A device that does not answer keeps its last result.
    pub(in crate::standby) fn check_write_protection(&mut self) -> Result<(), Failure> {
        let disks = self.open.iter().map(|open| {
            let is_idle = open.is_answering && open.disk.abandoned() == 0;
            is_idle.then(|| Arc::clone(&open.disk))
        });
        let disks: Vec<_> = disks.collect();
        let answers = on_reactor(&self.opener.control, move || async move {
            let asking = disks.into_iter().map(|disk| {
                boxed(async move {
                    reactor::timeout(PROMPT, disk?.is_write_protected())
                        .await
                        .ok()
                })
            });
            join_all(asking).await
        })?;
        for (open, answer) in self.open.iter_mut().zip(answers) {
            open.is_write_protected = answer.unwrap_or(open.is_write_protected);
        }
        Ok(())
    }

    /// Writes the state of each device of `notice` into `proof`, and adds a message to `problems` for each unusable device.
    /// Returns the devices on which a takeover would rely.
    pub(in crate::standby) fn prove(
        &self,
        notice: &Notice,
        proof: &mut StandbyProof,
        problems: &mut Vec<String>,
    ) -> Vec<Uuid> {
        let mut devices = Vec::new();
        for device in &notice.devices {
            let open = self.open.iter().find(|one| one.uuid == device.uuid);
            let why = match (open, self.away.get(&device.path)) {
                (Some(open), _) => self.left_out(open),
                (None, Some(away)) => Some(away.why.clone()),
                (None, None) => Some(format!("{} is another device", device.path.display())),
            };
            if let Some(why) = why {
                problems.push(unseen(&device.name, Some(&why)));
                proof.unusable.insert(device.uuid, why);
            } else if let Some(open) = open {
                devices.push(device.uuid);
                proof
                    .answering
                    .extend(open.is_answering.then_some(device.uuid));
                proof
                    .still
                    .extend((!open.has_heartbeat()).then_some(device.uuid));
                // Check that the device's secret file is still readable. The open session does not need that file, but the next
                // start does.
                if let Some(Err(failure)) = open.entry.secret_file.as_deref().map(secret::load) {
                    let name = &device.name;
                    proof
                        .notes
                        .push(format!("it could not open {name} again: {failure}"));
                }
            }
        }
        devices
    }
}
