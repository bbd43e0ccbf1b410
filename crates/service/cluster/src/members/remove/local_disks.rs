//! The steps of a removal in a pool of local disks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Operator;
use api::failure::{Code, Failure};
use disks::explain::explain;
use jiff::Timestamp;
use links::Peer;
use volume_manager::pool::servers;

use crate::members::Members;

/// How long the keeper may take to move a computer's vote, and its copies of the volumes' keys, to other computers.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

impl Members {
    /// Removes a computer's devices from the pool. The computer need not be fenced, because the others will refuse its
    /// connections.
    pub(super) fn remove_devices_of(&self, name: &str, operator: &Operator) -> Result<(), Failure> {
        if name == self.active.name() {
            return Err(Failure::refused(format!("{name} serves the pool"))
                .advise("switch to another server first: 'ringfence server switch NAME'"));
        }
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let released = self
            .active
            .run(move || async move { servers::release(&pool, &owned).await })?;
        let devices = released.map_err(|error| explain(&error).advise(self.way_to_remove(name)))?;
        let deadline = Instant::now() + PATIENCE;
        for device in devices {
            while !self.active.device_info(&device)?.volumes.is_empty() {
                if Instant::now() > deadline {
                    return Err(Failure::refused(format!(
                        "the keys are still being moved away from {name}"
                    ))
                    .with_code(Code::TryAgain)
                    .advise(
                        "check 'ringfence health', make room on any full disk of 'ringfence device list', and give the command again",
                    ));
                }
                std::thread::sleep(LOOK_AGAIN);
            }
            self.storage.device_remove(&device, operator)?;
        }
        Ok(())
    }

    /// The last step of a removal: withdraws the computer's invitation, and removes the computer from the roster.
    pub(super) fn remove_from_roster(&self, peer: &Peer) -> Result<(), Failure> {
        crate::local_disks::invitation::withdraw(&self.state, &peer.fingerprint, Timestamp::now())?;
        if let Some(mut roster) = self.links.roster() {
            roster.computers.retain(|other| other.name != peer.name);
            self.change_roster(roster)?;
        }
        Ok(())
    }

    /// Advice for the operator when the computer `name` cannot be removed because the pool still needs it.
    fn way_to_remove(&self, name: &str) -> String {
        let mut computers = self.links.roster().into_iter().flat_map(|it| it.computers);
        if computers.any(|it| it.name == name && it.is_witness) {
            return format!(
                "for each domain that has its quorum device on {name}, run '{}' or '{}', and give the command again",
                advice::command!("domain quorum DOMAIN --device DEVICE"),
                advice::command!("domain quorum DOMAIN --none")
            );
        }
        if self.probes.of(name).is_none_or(|found| found.answers()) {
            return "mirror a volume that is only there ('ringfence pool protect'), and move a quorum device ('ringfence domain quorum')"
                .to_owned();
        }
        format!(
            "bring {name} back; if it was reinstalled, or its disks are in another server now: '{}'; \
             a quorum device is moved with 'ringfence domain quorum'; only if the disks of {name} are lost for good: '{}'",
            advice::command!("server invite --replace {}", name),
            advice::command!(
                "pool recover --lost {}",
                crate::local_disks::describe::others(&self.links).join(",")
            )
        )
    }

    /// Makes the last server of a pool of local disks a single server again, and restarts it.
    pub(super) fn stop_lending(&self, stop_chores: &dyn Fn()) -> Result<(), Failure> {
        let _turn = self.turn.lock();
        let computers = self
            .links
            .roster()
            .into_iter()
            .flat_map(|roster| roster.computers);
        let others: Vec<String> = computers
            .map(|peer| peer.name)
            .filter(|name| *name != self.active.name())
            .collect();
        if !others.is_empty() {
            return Err(Failure::refused(format!(
                "this server serves the pool, which also has {}",
                others.join(", ")
            ))
            .advise(
                "remove the other servers and the witness first: 'ringfence server remove NAME'",
            ));
        }
        self.need_local_disks(false)?;
        self.active
            .change_record(|record| (record.servers, record.roster) = Default::default())?;
        // Stop the periodic work first. `become_single` writes plain local paths into the device list, and that work would
        // replace them with `head://` addresses again.
        stop_chores();
        self.active.become_single(&mut self.storage.lock_list())?;
        self.active.start_again("it is a single server again");
        Ok(())
    }
}
