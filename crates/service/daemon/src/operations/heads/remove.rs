//! Removing a head that is gone for good.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::{Event, HeadEvent, Operator};
use api::failure::Failure;
use api::head_line::VALID;
use api::model::Head;
use heads::fences::{Fences, Progress};
use heads::notice::KnownHead;

use crate::operations::servers::unknown;
use crate::operations::{MembershipOps, Operations};

/// How many keys of removed heads the pool remembers.
const REMEMBERED: usize = 64;
const LOOK_AGAIN: Duration = Duration::from_millis(100);

api::handles! { Operations (self, operator, sink):
    HeadRemove { head, dead } => self.membership.head_remove(&head, dead, operator),
}

impl MembershipOps {
    /// Removes a head that does not report any more. It is fenced first, unless the operator knows that it is `dead`.
    pub(in crate::operations) fn head_remove(
        &self,
        name: &str,
        dead: bool,
        operator: &Operator,
    ) -> Result<Vec<Head>, Failure> {
        self.still_serves()?;
        if self.links.is_in_pool() {
            return self.machine_remove(name, operator);
        }
        let head = self
            .servers
            .known_heads()
            .into_iter()
            .find(|head| head.name == name);
        let head = head
            .filter(|_| self.servers.is_shared())
            .ok_or_else(|| unknown(name))?;
        if head.key == self.servers.key() {
            return Err(Failure::refused(format!("{name} serves the pool")).advise(format!(
                "switch to another server ('ringfence server switch'), then run 'ringfence server leave' on {name}"
            )));
        }
        if self.still_reports(name) {
            return Err(Failure::refused(format!("{name} is running"))
                .advise(format!("run 'ringfence server leave' on {name}")));
        }
        if !dead {
            self.fence_head(&head).map_err(|why| {
                Failure::refused(format!("{name} is not fenced: {why}")).advise(format!(
                    "set a fence agent ('ringfence server fence-by {name}'); or make sure that it is off and stays off, then add --dead"
                ))
            })?;
        }
        self.forget_head(head.key)?;
        self.audit.log().record(Event::Head(HeadEvent::HeadRemoved {
            head: head.name,
            declared_dead: dead,
            by: operator.clone(),
        }));
        self.servers.head_list()
    }

    /// Removes a head from the record, and changes the secret that it knew.
    pub(super) fn forget_head(&self, key: u64) -> Result<(), Failure> {
        let secret = heads::responder::fresh_secret()?;
        self.servers.change_record(|record| {
            record.heads.retain(|other| other.key != key);
            record.removed.push(key);
            let surplus = record.removed.len().saturating_sub(REMEMBERED);
            record.removed.drain(..surplus);
        })?;
        self.servers.set_secret(secret);
        self.servers.tell_heads()
    }

    /// Waits until a head reports again, or has been silent for as long as a proof is valid.
    fn still_reports(&self, name: &str) -> bool {
        let asked = Instant::now();
        loop {
            let heard = self.servers.reported_at(name);
            match heard.unwrap_or(self.servers.reports_since()) {
                at if heard.is_some() && at > asked => return true,
                at if at.elapsed() >= VALID => return false,
                _ => std::thread::sleep(LOOK_AGAIN),
            }
        }
    }

    /// Keeps a head from the devices by its methods, as a takeover would.
    fn fence_head(&self, head: &KnownHead) -> Result<(), String> {
        let reserved = self.pool.servers().unreserved().is_empty();
        let mut fences = Fences::default();
        let is_off = loop {
            let progress = fences.go_on(std::slice::from_ref(head), reserved, &BTreeSet::new());
            for event in fences.events() {
                self.audit.log().record(Event::Head(event));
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
        // Reservations stop its writes, but not its next takeover. Only a head that reads of its removal refrains from that.
        if head.features.is_empty() {
            return Err("its version would take the pool over again if it came back".to_owned());
        }
        let pool = Arc::clone(&self.pool);
        let lost = self.run(move || async move { pool.servers().not_taken_any_more().await });
        match lost.map_err(|failure| failure.to_string())?.as_slice() {
            [] => Ok(()),
            lost => Err(format!(
                "this server does not hold the reservation of {}",
                lost.join(", ")
            )),
        }
    }
}
