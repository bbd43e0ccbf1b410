//! A planned switch to another server.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::events::{Event, Operator, ServerEvent};
use api::failure::{Code, Failure};
use api::model::{FailoverState, ServerStatus};
use daemon_process::restart;
use diagnosis::server::{Switch, judge_switch};
use links::Links;
use monitoring::health::check_cable;
use volume_manager::pool::{devices, opening, servers};

use super::LOOK_AGAIN;
use super::list::unknown;
use crate::active::ActiveServer;
use crate::call::Call;
use crate::proof::Checked;

/// How long the preparation of a switch may take. Together with [`PROOF_PATIENCE`], it must be less than the time for which a
/// standby waits for the reply.
const PREPARE_PATIENCE: Duration = Duration::from_secs(30);
/// How long a server that has closed the pool spends notifying the standbys. It is short, because the successor needs this
/// server's disks, which are lent again only after the restart.
const TELL_PATIENCE: Duration = Duration::from_millis(50);
/// How long a switch waits for the chosen standby to send a new proof that it can take over.
const PROOF_PATIENCE: Duration = Duration::from_secs(10);
/// The shorter wait of a switch while the chosen standby's proofs show that it cannot take over. The switch does not fail at
/// once, because that standby may have started a moment ago.
const FAULT_PATIENCE: Duration = Duration::from_secs(3);
/// Why a server with a bad cable does not get the pool.
const LOSES_PACKETS: &str = "its link loses packets";

impl ActiveServer {
    /// Hands the pool over to another server, once that has proven that it can take over.
    pub fn switch_to(&self, to: &str, operator: &Operator) -> Result<Vec<ServerStatus>, Failure> {
        let servers = self.server_list()?;
        let Some(server) = servers.iter().find(|server| server.name == to) else {
            return Err(unknown(to));
        };
        if server.serving {
            return Err(Failure::refused(format!("{to} already serves the pool")));
        }
        if self.in_maintenance().is_some_and(|it| it.server == to) {
            return Err(
                Failure::refused(format!("{to} is in maintenance")).advise(format!(
                    "restart it, or run '{}'",
                    advice::command!("server maintenance {} --cancel", to)
                )),
            );
        }
        // Just after a switch, the previous active server has not reported as a standby yet. So wait for its proof too, although
        // it is not listed as a standby.
        let proven = if server.state == FailoverState::Standby
            || self.reports_since().elapsed() < FAULT_PATIENCE
        {
            self.prepare_to_leave()?;
            let proven = self.await_proof(to)?;
            // A bad link causes other problems of the standby, so it is named instead of them.
            self.check_link(to)?;
            proven
        } else {
            Err(format!("it is {}", server.state))
        };
        let heir = proven
            .map_err(|why| refusal(to, &why).advise("'ringfence server list' shows when it can"))?;
        let servers = self.server_list()?;
        if let Err(failure) = self.record_local_guests() {
            tracing::warn!(%failure, "the next server may not report the guests that lose their disks");
        }
        // Over a link that has just turned bad, the steps since the proof may have taken seconds.
        self.check_link(to)?;
        self.parts
            .log
            .record(Event::Server(ServerEvent::ServerSwitched {
                server: to.to_owned(),
                by: operator.clone(),
            }));
        self.hand_over(to, heir);
        if self.parts.links.is_in_pool() {
            self.watch_successor(to);
        }
        Ok(servers)
    }

    /// Refuses a switch to the server `to` while its link loses packets.
    fn check_link(&self, to: &str) -> Result<(), Failure> {
        if judge_links(&self.parts.links, to) == Switch::Proceed {
            return Ok(());
        }
        let advice = format!("{}, and then those of {}", check_cable(to), self.name());
        Err(refusal(to, LOSES_PACKETS).advise(advice))
    }

    /// Abandons the switch if the cable of the successor `to` turns bad while this server closes the pool. The close would wait
    /// for the successor's disks, and the takeover for its link. So this daemon restarts at once, as after a crash, and opens the
    /// pool again. The restart that ends a normal close also ends the watch.
    fn watch_successor(&self, to: &str) {
        let (links, to) = (Arc::clone(&self.parts.links), to.to_owned());
        let watch = move || {
            while judge_links(&links, &to) != Switch::Abandon {
                std::thread::sleep(LOOK_AGAIN);
            }
            restart::start_again(&format!("the switch to {to} is abandoned: {LOSES_PACKETS}"))
        };
        let thread = std::thread::Builder::new().name("watch-successor".to_owned());
        if let Err(error) = thread.spawn(watch) {
            tracing::warn!(%error, "the switch continues even if the successor's link fails");
        }
    }

    /// Prepares a switch: flushes the volumes and takes hung disks out of use. Guests are still served meanwhile, so this work
    /// does not add to their pause.
    ///
    /// # Errors
    /// The preparation takes longer than 30 s.
    pub fn prepare_to_leave(&self) -> Result<(), Failure> {
        let (pool, (report, done)) = (Arc::clone(&self.parts.pool), mpsc::channel());
        // The task is detached, and continues after the timeout below. Cancelling it would abandon its writes, which would take a
        // device out of use that is only slow.
        drop(self.parts.background.spawn(move || async move {
            opening::ended(&pool).await;
            Box::pin(pool.prepare_to_close()).await;
            let _ = report.send(());
        }));
        done.recv_timeout(PREPARE_PATIENCE).map_err(|_| {
            Failure::refused(format!(
                "the disks have not finished their work in {} s, and the guests would wait for them during a switch",
                PREPARE_PATIENCE.as_secs()
            ))
            .with_code(Code::TryAgain)
            .advise("try again; 'ringfence health' names a disk that is slow or hangs")
        })
    }

    /// Tells the standbys of a pool of local disks that the pool is closed, so that they read the devices at once.
    pub fn tell_standbys_to_look(&self) {
        let (report, done) = mpsc::channel::<()>();
        let roster = self.parts.links.roster().into_iter();
        let others = roster.flat_map(|it| it.computers);
        for peer in others.filter(|it| !it.is_witness && it.name != self.name()) {
            let (links, report) = (Arc::clone(&self.parts.links), report.clone());
            let tell = move || {
                if let Err(failure) = links.ask::<()>(&peer, &Call::Closed, TELL_PATIENCE) {
                    tracing::debug!(%failure, "the standby sees at its next look that the pool is closed");
                }
                drop(report);
            };
            // If no thread can be started, the standby finds out at its next periodic read of the devices.
            let _ = std::thread::Builder::new()
                .name("tell-standby".to_owned())
                .spawn(tell);
        }
        drop(report);
        let _ = done.recv_timeout(TELL_PATIENCE);
    }

    /// Closes the pool so that the server `to`, whose key is `heir`, takes over. This daemon restarts as a standby.
    pub(crate) fn hand_over(&self, to: &str, heir: u64) {
        self.leave(format!("{to} is to serve"), heir);
    }

    /// Restarts a daemon that shares its pool with no other server.
    pub fn start_again(&self, reason: &str) {
        self.leave(reason.to_owned(), 0);
    }

    /// Waits until the standby `name` sends a proof that it can take over. The proof must name a heartbeat that was written after
    /// this call began, which shows that the proof is new. Returns the standby's key, or the reason why it cannot serve.
    fn await_proof(&self, name: &str) -> Result<Result<u64, String>, Failure> {
        let ((_, next_counter), begun) = (servers::last_sign(&self.parts.pool), Instant::now());
        let mut judged = None;
        let mut why = format!(
            "it has sent no new proof for {} s",
            PROOF_PATIENCE.as_secs()
        );
        let mut patience = PROOF_PATIENCE;
        while begun.elapsed() < patience {
            std::thread::sleep(LOOK_AGAIN);
            let heard = self.reports.of(name);
            let Some(heard) = heard.filter(|heard| heard.at > begun && Some(heard.at) != judged)
            else {
                continue;
            };
            judged = Some(heard.at);
            let mut serving = self.serving_facts()?;
            serving.paused = self.accepted_for(self.name());
            // A switch restarts this daemon, but the kernel blocks that restart while a local disk hangs. This server could then
            // lend none of its disks, so the standby must be able to serve without them.
            if let Some(disk) = devices::hung_local_disk(&self.parts.pool) {
                let verdict = self.verdict_after_failure(&heard.says, Duration::ZERO, &serving)?;
                if !verdict.automatic {
                    let (me, problems) = (self.name(), verdict.problems.join("; "));
                    return Ok(Err(format!(
                        "{me} could lend no disk while {disk} hangs, and {problems}"
                    )));
                }
            }
            let judge = |checked| self.verdict(&heard.says, Duration::ZERO, &serving, checked);
            let verdict = judge(Checked::Now)?;
            // Do not switch while a device has missed the standby's latest check. The takeover would wait for that device until
            // the standby gave up on it.
            let proof = heard.says.proof.as_ref();
            let is_late = |device| proof.is_some_and(|it| !it.answering.contains(device));
            if judge_links(&self.parts.links, name) != Switch::Proceed {
                why = LOSES_PACKETS.to_owned();
            } else if heard.says.devices.iter().any(is_late) {
                why = "a device answers it late".to_owned();
            } else if verdict.automatic && heard.counter >= next_counter {
                return Ok(Ok(heard.says.key));
            }
            if !verdict.automatic {
                why = verdict.problems.join("; ");
            }
            patience = match judge(Checked::Lately)?.automatic {
                true => PROOF_PATIENCE,
                false => FAULT_PATIENCE,
            };
        }
        Ok(Err(why))
    }
}

/// What the links of a pool of local disks say about a switch to the server `to`.
fn judge_links(links: &Links, to: &str) -> Switch {
    let mut others = links.qualities();
    let successor = others.remove(to).unwrap_or_default();
    judge_switch(successor, &Vec::from_iter(others.into_values()))
}

fn refusal(to: &str, why: &str) -> Failure {
    Failure::refused(format!("{to} cannot serve the pool: {why}"))
}
