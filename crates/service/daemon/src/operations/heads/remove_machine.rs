//! Removing a server or a witness from a pool that is made of local disks.
//!
//! Each step can be repeated, and the roster changes last. So after a crash the command is simply given again.

mod recover;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::{Event, HeadEvent, Operator};
use api::failure::{Code, Failure};
use api::model::Head;
use daemon_process::signals::Order;
use jiff::Timestamp;

use crate::explain::explain;
use crate::operations::{MembershipOps, Operations, lock};

/// How long the keeper may take to move the machine's vote and keys.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

impl MembershipOps {
    /// The machine needs no fence: the others refuse it from now on, and its own disks no longer count.
    pub(super) fn machine_remove(
        &self,
        name: &str,
        operator: &Operator,
    ) -> Result<Vec<Head>, Failure> {
        let _turn = lock(&self.turn);
        let peer = self.links.peer(name)?;
        if name == self.servers.name() {
            return Err(Failure::refused(format!("{name} serves the pool"))
                .advise("switch to another server first: 'ringfence server switch NAME'"));
        }
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let released = self.run(move || async move { pool.servers().release(&owned).await })?;
        let devices = released.map_err(|error| explain(&error).advise(self.way_to_remove(name)))?;
        let deadline = Instant::now() + PATIENCE;
        for device in devices {
            while !self.device_info(&device)?.volumes.is_empty() {
                if Instant::now() > deadline {
                    return Err(Failure::refused(format!(
                        "the keys are still being moved away from {name}"
                    ))
                    .with_code(Code::TryAgain)
                    .advise("check 'ringfence health', and give the command again"));
                }
                std::thread::sleep(LOOK_AGAIN);
            }
            self.devices.device_remove(&device, operator)?;
        }
        if let Some(head) = self
            .servers
            .known_heads()
            .iter()
            .find(|head| head.name == name)
        {
            self.forget_head(head.key)?;
        }
        machines::invitation::withdraw(&self.state, &peer.fingerprint, Timestamp::now())?;
        if let Some(mut roster) = self.links.roster() {
            roster.machines.retain(|other| other.name != name);
            self.change_roster(roster)?;
        }
        let (machine, by) = (name.to_owned(), operator.clone());
        self.audit
            .log()
            .record(Event::Head(HeadEvent::MachineRemoved { machine, by }));
        self.servers.head_list()
    }

    /// What to do about a machine that the pool still needs.
    fn way_to_remove(&self, name: &str) -> String {
        if self.probes.of(name).is_none_or(|found| found.answers()) {
            return "mirror a volume that is only there ('ringfence pool protect'), and move a quorum device ('ringfence domain quorum')"
                .to_owned();
        }
        format!(
            "bring {name} back; if it was reinstalled, or its disks are in another server now: 'ringfence server invite --replace {name}'; \
             a quorum device is moved with 'ringfence domain quorum'; only if the disks of {name} are lost for good: 'ringfence pool \
             recover --lost {}'",
            machines::describe::others(&self.links).join(",")
        )
    }
}

impl Operations {
    /// The last machine serves the pool as a single server again.
    pub(super) fn become_single(&self) -> Result<(), Failure> {
        let _turn = lock(&self.membership.turn);
        let machines = self
            .links
            .roster()
            .into_iter()
            .flat_map(|roster| roster.machines);
        let others: Vec<String> = machines
            .map(|peer| peer.name)
            .filter(|name| *name != self.servers.name())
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
        self.membership.need_machines(false)?;
        self.servers
            .change_record(|record| (record.heads, record.roster) = Default::default())?;
        // The chores would list the devices by their addresses again.
        self.stop_chores();
        self.servers.become_single(&mut self.devices.lock_list())?;
        self.servers.order(Order::StartAgain {
            reason: "it is a single server again".to_owned(),
            heir: 0,
        });
        Ok(())
    }
}
