//! Prepares a server or the witness for a reboot. The pool stores the request, so the next active server continues it.

mod plan;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::{Event, Operator, ServerEvent};
use api::failure::{Code, Failure};
use api::health::Level;
use api::model::{Maintenance, MaintenanceState};
use daemon_process::timer::{Next, Task};
use jiff::Timestamp;
use monitoring::health::Finding;
use volume_manager::pool::{opening, repair};

use super::{SILENT, unknown};
use crate::active::ActiveServer;
use crate::active::still_serves;
use crate::call::Call;
use crate::maintenance::{Action, Request, Seen, Step, Stored};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A maintenance suspends the automatic repair for the devices of its computer. If some are still missing after that computer's
/// daemon has restarted, the maintenance ends after this long, and the repair may begin.
const DEVICE_PATIENCE: Duration = Duration::from_secs(60);

/// The most names that a maintenance stores in each of its lists `accepted` and `expected`.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 320;

impl ActiveServer {
    pub(super) fn in_maintenance(&self) -> Option<Stored> {
        self.record.lock().maintenance.clone()
    }

    /// Shows, begins or cancels the maintenance of `server`. `None` means this server.
    pub fn maintain(
        &self,
        server: Option<String>,
        action: Action,
        accepted: Vec<String>,
        timeout_ms: Option<u64>,
        by: &Operator,
    ) -> Result<Maintenance, Failure> {
        self.maintenance(Request {
            server: server.unwrap_or_else(|| self.name().to_owned()),
            action,
            accepted,
            timeout_ms,
            by: by.clone(),
        })
    }

    /// Carries out a maintenance request. The operator may have given it at this server or at a standby.
    pub(crate) fn maintenance(
        &self,
        Request {
            server,
            action,
            by,
            mut accepted,
            timeout_ms,
        }: Request,
    ) -> Result<Maintenance, Failure> {
        still_serves(&self.parts.pool).map_err(|failure| failure.with_code(Code::TryAgain))?;
        if !self.is_shared() {
            return Err(Failure::refused(
                "this is the only server of its pool, so its guests pause while it is stopped",
            )
            .advise("stop the guests first, or add a server with 'ringfence server invite'"));
        }
        if !self.is_member(&server) {
            return Err(unknown(&server));
        }
        if accepted.len() > NAMES_MAX || accepted.iter().any(|it| it.len() > NAME_BYTES_MAX) {
            return Err(Failure::usage(format!(
                "a maintenance accepts the pause of at most {NAMES_MAX} volumes and guests, each given by its name"
            )));
        }
        match action {
            Action::Show if accepted.is_empty() => accepted = self.accepted_for(&server),
            Action::Show => {}
            Action::Begin => self.begin_maintenance(&server, &accepted, timeout_ms, by)?,
            Action::Cancel => self.end_maintenance(&server, Some(by))?,
        }
        let plan = self.plan_maintenance(&server, &accepted)?;
        Ok(Maintenance {
            state: self
                .maintenance_of(&server)
                .unwrap_or(MaintenanceState::None),
            server,
            safe: plan.obstacles.is_empty(),
            obstacles: plan.obstacles,
            needs_operator: plan.needs_operator,
            checking: plan.is_checking,
        })
    }

    /// The state of the maintenance of the computer `server`. `None` if that computer is not in maintenance.
    pub(crate) fn maintenance_of(&self, server: &str) -> Option<MaintenanceState> {
        let stored = self.in_maintenance().filter(|it| it.server == server)?;
        Some(match stored.is_ready && server != self.name() {
            true => MaintenanceState::Ready,
            false => MaintenanceState::Preparing,
        })
    }

    /// The names of the volumes and guests whose interruption the operator has accepted for the maintenance of `server`.
    pub(super) fn accepted_for(&self, server: &str) -> Vec<String> {
        let stored = self.in_maintenance().filter(|it| it.server == server);
        stored.map(|it| it.accepted).unwrap_or_default()
    }

    /// Refuses to mark a working local disk as failed while a different computer is ready for maintenance, because that computer
    /// may stop at any moment. `force` skips the check.
    pub fn check_may_fail(&self, device: &str, force: bool) -> Result<(), Failure> {
        let Some(Stored { server, .. }) = self.in_maintenance().filter(|it| it.is_ready && !force)
        else {
            return Ok(());
        };
        let is_elsewhere = self.device_states()?.iter().any(|it| {
            it.name == device
                && it.unusable.is_none()
                && disks::disk::lent(it.path.as_ref()).is_some_and(|at| at.computer != server)
        });
        if is_elsewhere {
            return Err(Failure::refused(format!(
                "{server} is in maintenance, and the pool may need device {device} while it is away"
            ))
            .advise(format!(
                "wait until it is back, or run '{}'; --force does it anyway",
                advice::command!("server maintenance {} --cancel", server)
            )));
        }
        Ok(())
    }

    /// Replaces the stored maintenance with `new`, provided that it still equals `old`. Returns whether `new` is stored
    /// afterwards.
    fn replace_maintenance(&self, old: &Stored, new: Stored) -> Result<bool, Failure> {
        if new != *old {
            self.change_record(|record| {
                if record.maintenance.as_ref() == Some(old) {
                    record.maintenance = Some(new.clone());
                }
            })?;
        }
        Ok(self.in_maintenance() == Some(new))
    }

    fn is_member(&self, server: &str) -> bool {
        self.known_servers().iter().any(|it| it.name == server)
            || self.parts.links.peer(server).is_ok()
    }

    fn begin_maintenance(
        &self,
        server: &str,
        accepted: &[String],
        timeout_ms: Option<u64>,
        by: Operator,
    ) -> Result<(), Failure> {
        if !self.takes_tunnels() {
            return Err(Failure::refused(
                "a server of the pool runs a version that knows no maintenance",
            )
            .advise("use --dry-run and 'ringfence server switch' until all servers are upgraded"));
        }
        let process = self.process_of(server);
        let new = Stored {
            server: server.to_owned(),
            since: Timestamp::now(),
            process,
            is_ready: false,
            accepted: accepted.to_vec(),
            until: timeout_ms
                .and_then(|ms| Timestamp::now().checked_add(Duration::from_millis(ms)).ok()),
            expected: Vec::new(),
        };
        let mut stored = self.in_maintenance();
        // A stored maintenance of the same server is about to end if that server's daemon has restarted since. The new request
        // replaces it, so that the request does not end with it.
        let is_replaced =
            |it: &Stored| it.server == server && it.has_restarted(new.process.as_deref());
        if stored.as_ref().is_none_or(is_replaced) {
            self.change_record(|record| {
                record.maintenance.take_if(|it| is_replaced(it));
                stored = Some(record.maintenance.get_or_insert(new.clone()).clone());
            })?;
        }
        match stored {
            Some(other) if other.server != server => {
                let name = other.server;
                return Err(Failure::refused(format!("{name} is in maintenance"))
                    .with_code(Code::TryAgain)
                    .advise(format!(
                        "wait until it is back, or run '{}'",
                        advice::command!("server maintenance {} --cancel", name)
                    )));
            }
            Some(it) if it == new => self.record_maintenance(ServerEvent::MaintenanceBegun {
                server: it.server,
                by,
            }),
            Some(old) if old.accepted != accepted || old.until != new.until => {
                let changed = Stored {
                    accepted: new.accepted,
                    until: new.until,
                    ..old.clone()
                };
                if !self.replace_maintenance(&old, changed)? {
                    return Err(Failure::refused("the maintenance has just changed")
                        .with_code(Code::TryAgain));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn end_maintenance(&self, server: &str, by: Option<Operator>) -> Result<(), Failure> {
        let Some(stored) = self.in_maintenance().filter(|it| it.server == server) else {
            return Ok(());
        };
        self.change_record(|record| {
            drop(record.maintenance.take_if(|it| it.since == stored.since))
        })?;
        self.record_maintenance(ServerEvent::MaintenanceEnded {
            server: stored.server,
            by,
        });
        Ok(())
    }

    fn record_maintenance(&self, event: ServerEvent) {
        self.parts.log.record(Event::Server(event));
        self.parts.timer.wake(Task::Health);
        self.parts.timer.wake(Task::Maintenance);
    }

    /// The [identity of the daemon process](crate::maintenance::process) on `server`. `None` while that computer does not answer.
    fn process_of(&self, server: &str) -> Option<String> {
        match self.parts.links.peer(server) {
            _ if server == self.name() => crate::maintenance::process(),
            Ok(peer) if peer.is_witness => self
                .parts
                .links
                .call(&peer)
                .and_then(|mut it| it.ask(server, &Call::Process))
                .ok()?,
            _ => {
                self.reports()
                    .remove(server)
                    .filter(|it| it.at.elapsed() < SILENT)?
                    .says
                    .process
            }
        }
    }

    /// Starts the periodic task that advances the stored maintenance. Before this returns, it suspends the automatic repair for
    /// the devices of the computer in maintenance.
    pub(crate) fn watch_maintenance(self: &Arc<Self>) -> Result<(), Failure> {
        self.hold_repair(self.in_maintenance().as_ref())?;
        let (this, mut back_since) = (Arc::clone(self), None);
        let started = self
            .parts
            .timer
            .add(Task::Maintenance, Next::After(LOOK_EVERY), move |_| {
                this.follow_maintenance(&mut back_since)
                    .unwrap_or_else(|failure| {
                        daemon_process::timer::report(&failure);
                        Next::After(LOOK_EVERY)
                    })
            });
        started.map_err(|error| {
            Failure::failed(format!("cannot start a thread for maintenance: {error}"))
        })
    }

    /// Suspends the automatic repair for the devices of the computer in maintenance, so that their copies are not rebuilt
    /// elsewhere while it is away. Returns whether all of those devices are present.
    fn hold_repair(&self, stored: Option<&Stored>) -> Result<bool, Failure> {
        let mut devices = if stored.is_some() {
            self.device_infos()?
        } else {
            Vec::new()
        };
        devices.retain(|device| {
            disks::disk::lent(device.path.as_ref())
                .zip(stored)
                .is_some_and(|(at, it)| at.computer == it.server)
        });
        repair::wait_for_maintenance(&self.parts.pool, devices.iter().map(|it| it.uuid).collect());
        Ok(devices.iter().all(|it| it.present))
    }

    fn follow_maintenance(&self, back_since: &mut Option<Instant>) -> Result<Next, Failure> {
        let stored = self.in_maintenance();
        let has_devices = self.hold_repair(stored.as_ref())?;
        let Some(stored) = stored else {
            return Ok(Next::WhenWoken);
        };
        if opening::is_under_way(&self.parts.pool) {
            return Ok(Next::After(LOOK_EVERY));
        }
        let (server, process) = (&*stored.server, self.process_of(&stored.server));
        *back_since = stored
            .has_restarted(process.as_deref())
            .then(|| back_since.unwrap_or_else(Instant::now));
        let plan = self.plan_maintenance(server, &stored.accepted)?;
        let step = stored.step(Seen {
            now: Timestamp::now(),
            process: process.as_deref(),
            is_active: server == self.name(),
            // Just after a takeover, an empty list of obstacles proves nothing. So wait for the standbys to report, which takes
            // up to a second, and for their guests to log in again.
            can_go: self.reports_since().elapsed() > 2 * LOOK_EVERY && plan.obstacles.is_empty(),
            has_devices: has_devices
                || back_since.is_some_and(|since| since.elapsed() > DEVICE_PATIENCE),
        });
        match if self.is_member(server) {
            step
        } else {
            Step::End
        } {
            Step::Wait => {}
            Step::End => self.end_maintenance(server, None)?,
            Step::SetReady(is_ready) => {
                let new = Stored {
                    is_ready,
                    until: None,
                    expected: Vec::new(),
                    ..stored.clone()
                };
                if self.replace_maintenance(&stored, new)? && is_ready {
                    self.record_maintenance(ServerEvent::MaintenanceReady {
                        server: server.to_owned(),
                    });
                }
            }
            Step::HandOver => {
                let new = Stored {
                    expected: plan.guests.into_iter().take(NAMES_MAX).collect(),
                    ..stored.clone()
                };
                if let Some(successor) = plan.successor
                    && self.replace_maintenance(&stored, new)?
                {
                    self.switch_to(
                        &successor,
                        &Operator::Server {
                            server: server.to_owned(),
                        },
                    )?;
                    return Ok(Next::Never);
                }
            }
        }
        Ok(Next::After(LOOK_EVERY))
    }

    /// Adds a health warning to `findings` if a computer is in maintenance, and changes the advice about that computer's absence.
    pub fn add_maintenance(&self, findings: &mut Vec<Finding>) {
        let Some(Stored {
            server, is_ready, ..
        }) = self.in_maintenance()
        else {
            return;
        };
        excuse_absence(&server, findings);
        let (what, next) = match is_ready {
            true => (
                format!("{server} is in maintenance"),
                "it ends when that computer's daemon has started again, or a minute later if a disk is missing".to_owned(),
            ),
            false => (
                format!("{server} is being prepared for maintenance, and must not be stopped yet"),
                format!(
                    "'{}' shows what it waits for",
                    advice::command!("server maintenance {} --dry-run", server)
                ),
            ),
        };
        let advice = format!(
            "{next}; '{}' ends it now",
            advice::command!("server maintenance {} --cancel", server)
        );
        findings.push(Finding::new("maintenance", &server, Level::Warning, what).advise(advice));
    }
}

/// Replaces the advice of the findings about the absence of `server`. It is in maintenance, so nothing should advise removing it.
fn excuse_absence(server: &str, findings: &mut [Finding]) {
    let ids = ["machine", "head-silent", "head-fenced"].map(|kind| format!("{kind}:{server}"));
    for away in findings.iter_mut().filter(|it| ids.contains(&it.id)) {
        away.advice = Some(format!(
            "it is in maintenance; if it does not return, '{}' lets the repair begin",
            advice::command!("server maintenance {} --cancel", server)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_advises_to_remove_a_server_in_maintenance() {
        for kind in ["machine", "head-silent", "head-fenced"] {
            let mut findings = ["b", "c"].map(|name| {
                Finding::new(kind, name, Level::Warning, "it is away".to_owned())
                    .advise("remove it")
            });
            excuse_absence("b", &mut findings);
            assert_eq!(
                findings.map(|it| it.advice.unwrap().contains("remove")),
                [false, true],
                "{kind}"
            );
        }
    }
}
