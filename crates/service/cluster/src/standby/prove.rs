//! Proving to the active server, once a second, that this one could take over.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::failure::{Failure, FailureKind};
use api::model::ServerStatus;
use api::peer_line::VALID;
use host::state_file::probe::Condition;
use host::state_file::worker::{self, Reading};
use volume_manager::standby::STILL;

use crate::addresses::Reach;
use crate::proof::{Sender, StandbyProof, own_features};
use crate::route::Route;
use crate::standby::Standby;
use crate::standby_view::View;
use crate::talk::{Ask, Reply, Request};
use crate::trials::Trials;
use crate::{Notice, addresses, talk};

/// The interval between two proofs.
const PROVE_EVERY: Duration = Duration::from_secs(1);
/// For this long after its start, a standby sends a proof only if all devices are open and show the heartbeat. An earlier proof
/// would report problems that only come from the startup.
const FIRST_LOOKS: Duration = Duration::from_secs(2);

/// The checks that a proof reports, the latest proof, and the active server's answer.
#[derive(Default)]
pub(super) struct Prover {
    /// Tries the fence agents of the other servers.
    trials: Trials,
    /// Tries the pool addresses.
    reach: Reach,
    /// The latest result of checking that the files of the event log can be opened.
    log_fault: Reading<Option<String>>,
    /// When the latest proof was made.
    made: Option<Instant>,
    sending: Option<JoinHandle<Reply>>,
    /// The route to the active server, and the latest proof.
    latest: Option<(Route, Request)>,
    /// What the latest proof found wrong.
    problems: Vec<String>,
    /// The latest list of servers from the active server, and the time of the proof to which that list was the answer.
    servers: Option<(Vec<ServerStatus>, Instant)>,
    /// When the active server last answered, even with a refusal.
    answered: Option<Instant>,
    /// Why the latest proof was not accepted.
    rejection: Option<String>,
}

impl Prover {
    /// Abandons the pending request, and makes a new proof due. It is called when the active server's portals or secret have
    /// changed.
    pub(super) fn start_over(&mut self) {
        self.sending = None;
        self.made = None;
    }

    /// The servers, if the active one has listed them within `limit`.
    pub(super) fn servers_within(&self, limit: Duration) -> Option<&[ServerStatus]> {
        let (servers, at) = self.servers.as_ref()?;
        (at.elapsed() < limit).then_some(servers)
    }

    /// Whether the active server has answered within the last [`VALID`].
    pub(super) fn has_answer(&self) -> bool {
        self.answered.is_some_and(|at| at.elapsed() < VALID)
    }

    /// Adds the latest proof, its problems and the answer to `view`.
    pub(super) fn show(&self, view: &mut View) {
        let problems = self.problems.iter().chain(&self.rejection);
        view.problems.extend(problems.cloned());
        view.servers.clone_from(&self.servers);
        view.talk.clone_from(&self.latest);
    }

    fn take_answer(&mut self) {
        let Some(sending) = self.sending.take_if(|sending| sending.is_finished()) else {
            return;
        };
        let unfinished = |_| {
            Err(Failure::new(
                FailureKind::Unreachable,
                "the request did not finish",
            ))
        };
        match sending.join().unwrap_or_else(unfinished) {
            Ok(servers) => {
                self.servers = self.made.map(|made| (servers, made));
                self.answered = self.made;
                self.rejection = None;
            }
            Err(failure) => {
                if failure.kind != FailureKind::Unreachable {
                    self.answered = self.made;
                }
                self.rejection = Some(failure.to_string());
            }
        }
    }
}

impl Standby {
    /// Tries the fence agents that a takeover would need, so that a broken one is known before then.
    pub(super) fn try_fence_agents(&mut self) {
        if self.devices.notice().is_some() && self.devices.is_served(STILL) {
            let (others, reserved) = self.devices.others();
            self.prover.trials.follow(&others, reserved);
        }
    }

    /// If a proof is due, checks everything that a takeover needs, and sends the result to the active server.
    pub(super) fn prove(&mut self) -> Result<(), Failure> {
        let prover = &mut self.prover;
        prover.take_answer();
        let is_early = prover.made.is_some_and(|at| at.elapsed() < PROVE_EVERY);
        if is_early || prover.sending.is_some() {
            return Ok(());
        }
        prover.made = Some(Instant::now());
        prover.latest = None;
        let Some(notice) = self.devices.notice().cloned() else {
            prover.problems = self.devices.not_opened();
            return Ok(());
        };
        self.devices.check_write_protection()?;
        let from = self.proof(&notice);
        // Each request must name a recent heartbeat. A standby that has lost its devices names the last one that it read. So it
        // can still report the loss, until the active server refuses that heartbeat as too old.
        let Some(last) = self.devices.heartbeat() else {
            return Ok(());
        };
        let request = Request {
            pool: self.devices.opener.pool,
            opening: last.opening,
            counter: last.counter,
            from,
            ask: Ask::Here,
        };
        let route = Route::to(&notice, &self.links);
        self.prover.latest = Some((route.clone(), request.clone()));
        if !self.devices.is_complete() && self.me.started.elapsed() < FIRST_LOOKS {
            self.prover.made = None;
        } else if !self.devices.is_removed() {
            let thread = std::thread::Builder::new().name("heads".to_owned());
            let ask = move || talk::ask(&route, &request);
            self.prover.sending = thread.spawn(ask).ok();
        }
        Ok(())
    }

    /// Builds this standby's report: whether it could take over now, and what would prevent that.
    fn proof(&mut self, notice: &Notice) -> Sender {
        let mut blockers: Vec<String> = self.takeover.failure().into_iter().collect();
        blockers.extend(self.prover.trials.problems().iter().cloned());
        blockers.extend(self.portals.blockers(&notice.addresses));
        let mut proof = StandbyProof::default();
        let (state, log_fault) = (&*self.me.state, &self.prover.log_fault);
        let log_fault = log_fault.get(
            (state, "log of a standby"),
            Duration::ZERO,
            event_log::fault,
        );
        proof
            .notes
            .extend(log_fault.map(|what| format!("its {what}")));
        let condition = worker::condition(state);
        proof.state_directory = condition.fault(state);
        let is_blocker = match condition {
            // A full state directory prevents a takeover only in a pool of local disks, where the new ballot must be stored
            // there.
            Condition::Full(shortage) => shortage.blocks_writes && self.links.is_in_pool(),
            Condition::Failing(_) | Condition::Hung(_) => true,
            Condition::Well => false,
        };
        let fault = proof.state_directory.as_ref().map(|it| format!("its {it}"));
        match is_blocker {
            true => blockers.extend(fault),
            false => proof.notes.extend(fault),
        }
        match self
            .prover
            .reach
            .follow(notice, self.devices.opening(), self.links.is_in_pool())
        {
            Ok(attempts) => proof.pool_addresses = attempts,
            Err(error) => proof
                .notes
                .push(format!("it cannot try the pool addresses: {error}")),
        }
        blockers.extend(self.prover.reach.blockers());
        let absent = addresses::absent_listeners(&self.me.options.listeners, &notice.addresses);
        proof.notes.extend(absent.into_iter().map(|(_, what)| what));
        if let Some(why) = &self.me.options.without_certificate {
            let what = format!("it has no certificate until its daemon is restarted ({why})");
            // With `--api`, the missing certificate is a blocker, because fence agents could not reach this server after a
            // takeover.
            match self.me.options.api {
                true => blockers.push(what),
                false => proof.notes.push(what),
            }
        }
        proof.notes.extend(self.portals.note());
        proof.notes.extend(self.copies.https().problems());
        proof.https = self.copies.https().served();
        let attempts = proof.pool_addresses.iter();
        proof
            .notes
            .extend(attempts.filter_map(crate::attempt::Attempt::problem));
        let mut problems = blockers.clone();
        let devices = self.devices.prove(notice, &mut proof, &mut problems);
        problems.extend(proof.notes.iter().cloned());
        proof.logins = Some(self.me.options.logins.clone());
        proof.clock = Some(jiff::Timestamp::now());
        self.prover.problems = problems;
        Sender {
            name: self.me.name.clone(),
            key: self.me.key,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            devices,
            problems: blockers,
            tried_seconds: self.prover.trials.worked().map(|ago| ago.as_secs()),
            options: self
                .me
                .options
                .digests(&notice.secret, &self.copies.credentials().alerts.list()),
            addresses: addresses::of_this_computer(&notice.addresses),
            features: own_features(),
            initiator: Some(self.me.initiator.clone()),
            has_foreign_luns: self.devices.has_foreign_luns(),
            proof: Some(proof),
            portals: self.portals.offered(),
            process: crate::maintenance::process(),
        }
    }
}
