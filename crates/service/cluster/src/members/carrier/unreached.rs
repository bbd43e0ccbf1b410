//! Detects that the guests' network has failed at this server although its carrier is up.
//!
//! The active server cannot tell a dead network from idle guests, and a standby cannot tell whose network has failed. So the pool
//! is handed over only if both see the fault. No initiator reaches the active server. A standby gets no answer at a pool address,
//! but reaches a guest or a gateway in that network. The pool records the handover, and is not handed over for this reason again
//! until a standby gets an answer at every address.
//!
//! On shared disks without a pool address, the standby tries this server's portals instead, and all of them must fail.

use std::time::Instant;

use api::failure::Failure;
use api::peer_line::VALID;
use diagnosis::server::Symptom;

use crate::attempt::{Attempt, failing};
use crate::members::Members;
use crate::members::handover::Suspicion;
use crate::proof::{Checked, Sender};

fn attempts(says: &Sender) -> &[Attempt] {
    says.proof
        .as_ref()
        .map_or(&[], |proof| &proof.pool_addresses)
}

impl Members {
    /// Whether a fault of the guests' network may be keeping a standby's reports from this server. On shared disks, the reports
    /// arrive at the portals.
    pub(super) fn may_miss_reports(&self, has_detours: bool) -> bool {
        if !self.active.is_shared()
            || self.links.is_in_pool()
            || self.active.address_list().is_empty() && self.active.guest_portals().is_empty()
        {
            return false;
        }
        let (since, heard) = (self.active.reports_since(), self.active.reports());
        let others = self.active.known_servers().into_iter();
        let mut others = others.filter(|server| server.name != self.active.name());
        let is_cut_off = others.any(|server| match heard.get(&server.name) {
            Some(heard) => {
                heard.at.elapsed() >= VALID || attempts(&heard.says).iter().any(|it| !it.answers)
            }
            None => since.elapsed() >= VALID,
        });
        is_cut_off && (has_detours || !self.service.hears_an_initiator())
    }

    /// Checks once whether this server is cut off from the guests' network: no initiator reaches it, and a standby reaches that
    /// network but not this server. `since` keeps the time at which that state began.
    pub(super) fn unreached(
        &self,
        since: &mut Option<Instant>,
    ) -> Result<Option<Suspicion>, Failure> {
        let begun = since.take().unwrap_or_else(Instant::now);
        let mut heard = self.active.reports();
        heard.retain(|_, heard| heard.at.elapsed() < VALID);
        // If any standby gets an answer at every address, this server's network works.
        let mut reports = heard.values().map(|heard| attempts(&heard.says));
        let is_reached = reports.any(|all| !all.is_empty() && all.iter().all(|it| it.answers));
        let has_moved = self.active.has_moved_for_network();
        if has_moved && is_reached {
            self.active
                .change_record(|record| record.moved_for_network = false)?;
        }
        let mut suspicion = None;
        for (name, heard) in heard.iter().filter(|_| !is_reached) {
            let mut failed = failing(attempts(&heard.says), |it| it.answers).into_iter();
            let Some((place, other)) = failed.find_map(|it| Some((it.place(), it.reaches?))) else {
                continue;
            };
            if self.service.hears_an_initiator() {
                return Ok(None);
            }
            *since = Some(begun);
            let serving = self.active.serving_facts()?;
            let verdict =
                self.active
                    .verdict(&heard.says, heard.at.elapsed(), &serving, Checked::Now)?;
            suspicion = Some(Suspicion {
                symptom: Symptom::Unreached {
                    lasts: begun.elapsed(),
                    has_moved,
                },
                reason: format!(
                    "no initiator reaches it, and {name} reaches {other} but not {place}"
                ),
                successor: verdict.automatic.then(|| (name.clone(), heard.says.key)),
            });
            if verdict.automatic {
                break;
            }
        }
        Ok(suspicion)
    }
}
