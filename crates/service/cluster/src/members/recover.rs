//! The active server's part in the [recovery on one server](crate::local_disks::recovery).

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::commands::ServerRecover;
use api::events::{Event, Operator, ServerEvent};
use api::failure::Failure;
use api::model::ServerRecovery;

use crate::local_disks::recovery::{Decision, Server};
use crate::members::Members;

/// The first pause between two attempts to remove the lost devices. It doubles each time, because a removal may need an operator.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

impl Members {
    /// Runs `pool recover --lost` on a server that is not a standby. That is a reinstalled server without a pool, or an active
    /// server that lacks a current copy of some volume.
    pub fn server_recover(
        &self,
        request: ServerRecover,
        operator: &Operator,
    ) -> Result<ServerRecovery, Failure> {
        let _turn = self.turn.lock();
        if self.links.is_in_pool()
            && self
                .pool
                .volumes()
                .iter()
                .all(|it| it.fault().is_none() && it.thin().fault().is_none())
        {
            return Err(Failure::refused(
                "this server serves all volumes, so there is nothing to recover",
            )
            .advise("remove a lost server or witness with 'ringfence server remove NAME'"));
        }
        let server = Server {
            state: &self.state,
            links: &self.links,
            probes: &self.probes,
            opener: &self.opener,
            control: &self.control,
        };
        let plan = server.decide(request, operator)?;
        if plan.recovered {
            self.active.start_again("it recovers its pool");
        }
        Ok(plan)
    }

    /// Finishes a recovery, if one is under way. Each step can be repeated.
    pub fn finish_recovery(self: &Arc<Self>) -> Result<(), Failure> {
        if Decision::load(&self.state)?.is_none() {
            return Ok(());
        }
        let (this, thread) = (Arc::clone(self), std::thread::Builder::new());
        let started = thread
            .name("recovery".to_owned())
            .spawn(move || this.insist_on_recovery());
        started.map(drop).map_err(|error| {
            Failure::failed(format!("cannot start a thread for the recovery: {error}"))
        })
    }

    /// Refuses a joining computer that has the name of a lost witness whose device is still in the pool. A new witness with that
    /// name would get no vote. The recovery keeps trying to remove that device, so this first waits long enough for another
    /// attempt.
    pub(crate) fn check_no_lost_witness(&self, name: &str) -> Result<(), Failure> {
        if !self.links.is_in_pool() || self.links.peer(name).is_ok() {
            return Ok(());
        }
        let address = links::Address {
            computer: name.to_owned(),
            path: links::WITNESS_PATH.into(),
        };
        let (path, begun) = (address.to_string(), Instant::now());
        while let Some(lost) = self
            .active
            .device_states()?
            .into_iter()
            .find(|it| it.path == path)
        {
            if begun.elapsed() > 2 * LONGEST_PAUSE {
                return Err(Failure::exists(format!("the pool still has device {} of the lost witness {name}", lost.name)).advise(
                    "give this computer another name (ringfence serve --server NAME), and use the same invitation again; the \
                     device leaves the pool when no domain has it as its quorum device ('ringfence domain quorum')",
                ));
            }
            std::thread::sleep(FIRST_PAUSE);
        }
        Ok(())
    }

    fn insist_on_recovery(&self) {
        let mut pause = FIRST_PAUSE;
        while !self.timer.has_stopped() {
            match self.try_to_finish_recovery() {
                Ok(()) => return,
                Err(failure) => {
                    tracing::debug!(%failure, "the recovery of the pool is not complete yet")
                }
            }
            std::thread::sleep(pause);
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    }

    fn try_to_finish_recovery(&self) -> Result<(), Failure> {
        let Some(mut decision) = Decision::load(&self.state)? else {
            return Ok(());
        };
        if !decision.lost.is_empty() {
            self.forget_lost(&mut decision)?;
        }
        if !decision.doubtful.is_empty() {
            for volume in std::mem::take(&mut decision.doubtful) {
                // A failure is not retried. Health reports the volume, and an operator then chooses which copy of its keys to
                // use.
                if let Err(failure) = self.storage.recover_keys_of(&volume, &decision.by) {
                    tracing::warn!(volume, %failure, "the keys were not recovered");
                }
            }
            decision.store(&self.state)?;
        }
        let mut removed = Ok(());
        for device in self.active.device_infos()? {
            if decision.devices_lost.contains(&device.name)
                && !device.present
                && device.failed.is_some()
            {
                removed = removed.and(self.storage.device_remove(&device.name, &decision.by));
            }
        }
        removed.and_then(|()| Decision::remove(&self.state))
    }

    /// Removes the lost computers from the pool's record of its servers.
    fn forget_lost(&self, decision: &mut Decision) -> Result<(), Failure> {
        let _turn = self.turn.lock();
        let Some(roster) = self.links.roster() else {
            return Ok(());
        };
        for server in self.active.known_servers() {
            if roster.named(&server.name).is_none() {
                self.forget_server(server.key)?;
            }
        }
        self.change_roster(roster)?;
        for computer in std::mem::take(&mut decision.lost) {
            let by = decision.by.clone();
            self.log
                .record(Event::Server(ServerEvent::ComputerRemoved { computer, by }));
        }
        decision.store(&self.state)
    }
}
