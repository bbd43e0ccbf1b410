//! The steps of a removal in a pool of shared disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Event;
use api::failure::Failure;
use api::peer_line::VALID;
use volume_manager::pool::servers;

use crate::active::unknown;
use crate::fences::{Fences, Progress};
use crate::members::Members;
use crate::notice::KnownServer;
use crate::role;

const LOOK_AGAIN: Duration = Duration::from_millis(100);

impl Members {
    /// Refuses to remove a server that is still sending reports. Otherwise fences that server, unless the operator has declared
    /// it `dead`, and returns its entry.
    pub(super) fn shut_out(&self, name: &str, dead: bool) -> Result<KnownServer, Failure> {
        let server = self
            .server_named(name)
            .filter(|_| self.active.is_shared())
            .ok_or_else(|| unknown(name))?;
        if server.key == self.active.key() {
            return Err(Failure::refused(format!("{name} serves the pool")).advise(format!(
                "switch to another server ('ringfence server switch'), then run 'ringfence server leave' on {name}"
            )));
        }
        if self.still_reports(name) {
            return Err(Failure::refused(format!("{name} is running"))
                .advise(format!("run 'ringfence server leave' on {name}")));
        }
        if !dead {
            self.fence(&server).map_err(|why| {
                Failure::refused(format!("{name} is not fenced: {why}")).advise(format!(
                    "set a fence agent ('{}'); or make sure that it is off and stays off, then add --dead",
                    advice::command!("server fence-by {} METHOD", name)
                ))
            })?;
        }
        Ok(server)
    }

    /// Makes the last server of a pool of shared disks a single server again.
    pub(super) fn stop_sharing(&self) -> Result<(), Failure> {
        let key = self.active.key();
        let known = self.active.known_servers();
        let others: Vec<&str> = known
            .iter()
            .filter(|server| server.key != key)
            .map(|server| server.name.as_str())
            .collect();
        if !others.is_empty() {
            return Err(Failure::refused(format!(
                "this server serves the pool, and {} may take it over",
                others.join(", ")
            ))
            .advise(
                "switch to another server first ('ringfence server switch'), or make the other servers leave; 'ringfence server remove NAME' \
                 removes a server that is permanently gone",
            ));
        }
        self.active.change_record(|record| record.servers.clear())?;
        let pool = Arc::clone(&self.pool);
        role::handle(role::Input::Shared(false));
        self.active
            .run(move || async move { servers::share_no_more(&pool).await })?;
        self.active.set_shared_pool(None)
    }

    /// Waits until the server `name` reports again, and returns true. Returns false once it has been silent for as long as a
    /// proof is valid.
    fn still_reports(&self, name: &str) -> bool {
        let asked = Instant::now();
        loop {
            let heard = self.active.reported_at(name);
            match heard.unwrap_or(self.active.reports_since()) {
                at if heard.is_some() && at > asked => return true,
                at if at.elapsed() >= VALID => return false,
                _ => std::thread::sleep(LOOK_AGAIN),
            }
        }
    }

    /// Fences a server with its fence methods, as a takeover would.
    fn fence(&self, server: &KnownServer) -> Result<(), String> {
        let reserved = servers::unreserved(&self.pool).is_empty();
        let mut fences = Fences::default();
        let is_off = loop {
            let progress = fences.go_on(std::slice::from_ref(server), reserved, &BTreeSet::new());
            for event in fences.events() {
                self.log.record(Event::Server(event));
            }
            match progress {
                Progress::Done { alone } => break alone,
                Progress::Failed(why) => return Err(why),
                Progress::UnderWay => std::thread::sleep(LOOK_AGAIN),
            }
        };
        if is_off {
            return Ok(());
        }
        // The server is not off, so only reservations fence it. They stop its writes, but it could take the devices again. A
        // newer version does not, because it reads in the notice that it was removed. A version that reports no features is too
        // old for that.
        if server.features.is_empty() {
            return Err("its version would take the pool over again if it came back".to_owned());
        }
        let pool = Arc::clone(&self.pool);
        let lost = self
            .active
            .run(move || async move { servers::not_taken_any_more(&pool).await });
        match lost.map_err(|failure| failure.to_string())?.as_slice() {
            [] => Ok(()),
            lost => Err(format!(
                "this server does not hold the reservation of {}",
                lost.join(", ")
            )),
        }
    }
}
