//! Proving to the active server, once a second, that this one could take over.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::failure::{Failure, FailureKind};
use api::model::Head;
use block::BlockDevice;
use block::join::{boxed, join_all};
use disks::on_reactor::on_reactor;
use host::secret;
use host::state_file::room;
use volume_manager::standby::PROMPT;

use crate::proof::{Proof, Sender, own_features, unseen};
use crate::route::Route;
use crate::standby::Standby;
use crate::standby::devices::OpenDevice;
use crate::talk::{Ask, Reply, Request};
use crate::{Notice, addresses, talk};

/// Between two proofs.
const SPEAK_EVERY: Duration = Duration::from_secs(1);
/// For this long after its start a server sends no incomplete proof: it is still opening devices and waiting for a heartbeat.
const FIRST_LOOKS: Duration = Duration::from_secs(2);

/// The conversation with the active server.
#[derive(Default)]
pub(crate) struct Conversation {
    /// When the latest proof was made.
    spoke: Option<Instant>,
    speaking: Option<JoinHandle<Reply>>,
    /// The route to the active server, and the latest proof.
    pub(crate) talk: Option<(Route, Request)>,
    /// What the latest proof found wrong.
    pub(crate) problems: Vec<String>,
    /// The latest list of servers, and when the proof was made that it answers.
    pub(crate) servers: Option<(Vec<Head>, Instant)>,
    /// When the active server last answered, be it with a refusal.
    pub(crate) answered: Option<Instant>,
    /// Why the latest proof was not accepted.
    pub(crate) unheard: Option<String>,
}

impl Conversation {
    /// The active server listens elsewhere now: a request that waits at its old portals is abandoned.
    pub(crate) fn start_over(&mut self) {
        self.speaking = None;
        self.spoke = None;
    }

    fn gather(&mut self) {
        let Some(speaking) = self.speaking.take_if(|speaking| speaking.is_finished()) else {
            return;
        };
        let unfinished = |_| {
            Err(Failure::new(
                FailureKind::Unreachable,
                "the request did not finish",
            ))
        };
        match speaking.join().unwrap_or_else(unfinished) {
            Ok(servers) => {
                self.servers = self.spoke.map(|spoke| (servers, spoke));
                self.answered = self.spoke;
                self.unheard = None;
            }
            Err(failure) => {
                if failure.kind != FailureKind::Unreachable {
                    self.answered = self.spoke;
                }
                self.unheard = Some(failure.to_string());
            }
        }
    }
}

impl Standby {
    /// Checks everything that a takeover needs, and tells the active server.
    pub(crate) fn speak(&mut self) -> Result<(), Failure> {
        let conversation = &mut self.conversation;
        conversation.gather();
        let rests = conversation
            .spoke
            .is_some_and(|at| at.elapsed() < SPEAK_EVERY);
        if rests || conversation.speaking.is_some() {
            return Ok(());
        }
        conversation.spoke = Some(Instant::now());
        conversation.talk = None;
        let Some(notice) = self.notice.clone() else {
            let away = self.away.iter();
            let away = away.map(|(path, away)| unseen(&path.to_string_lossy(), Some(&away.why)));
            self.conversation.problems = away.collect();
            return Ok(());
        };
        self.check_write_protection()?;
        let from = self.prove(&notice);
        // A server that has lost its devices says so with the last heartbeat that it saw, for as long as that is accepted.
        let Some(last) = self.last_mark.as_ref().filter(|mark| mark.serving) else {
            return Ok(());
        };
        let request = Request {
            pool: self.devices.pool,
            opening: last.opening,
            counter: last.counter,
            from,
            ask: Ask::Here,
        };
        let route = Route::to(&notice, &self.links);
        self.conversation.talk = Some((route.clone(), request.clone()));
        let is_complete =
            self.away.is_empty() && self.members.iter().all(OpenDevice::has_heartbeat);
        if !is_complete && self.started.elapsed() < FIRST_LOOKS {
            self.conversation.spoke = None;
        } else if !self.is_removed() {
            let thread = std::thread::Builder::new().name("heads".to_owned());
            let ask = move || talk::ask(&route, &request);
            self.conversation.speaking = thread.spawn(ask).ok();
        }
        Ok(())
    }

    /// Asks the targets whether this computer may write. A device that does not answer keeps its last result.
    fn check_write_protection(&mut self) -> Result<(), Failure> {
        let disks = self.members.iter().map(|member| {
            let is_idle = member.is_answering && member.disk.abandoned() == 0;
            is_idle.then(|| Arc::clone(&member.disk))
        });
        let disks: Vec<_> = disks.collect();
        let answers = on_reactor(&self.devices.control, move || async move {
            let asking = disks.into_iter().map(|disk| {
                boxed(async move {
                    reactor::timeout(PROMPT, disk?.is_write_protected())
                        .await
                        .ok()
                })
            });
            join_all(asking).await
        })?;
        for (member, answer) in self.members.iter_mut().zip(answers) {
            member.is_write_protected = answer.unwrap_or(member.is_write_protected);
        }
        Ok(())
    }

    /// What this server can say of itself now.
    fn prove(&mut self, notice: &Notice) -> Sender {
        let mut blockers: Vec<String> = self.failed.iter().cloned().collect();
        blockers.extend(self.trials.problems().iter().cloned());
        blockers.extend(self.portals.blockers(&notice.addresses));
        let (mut devices, mut proof) = (Vec::new(), Proof::default());
        proof
            .notes
            .extend(event_log::fault(&self.state).map(|what| format!("its {what}")));
        if let Some(shortage) = room::shortage(&self.state) {
            let what = format!("its {}", shortage.what);
            // Only with local disks does a takeover have to store something there: the ballot.
            match shortage.blocks_writes && self.links.is_in_pool() {
                true => blockers.push(what),
                false => proof.notes.push(what),
            }
        }
        match self
            .reach
            .follow(notice, self.notice_of.0, self.links.is_in_pool())
        {
            Ok(attempts) => proof.pool_addresses = attempts,
            Err(error) => proof
                .notes
                .push(format!("it cannot try the pool addresses: {error}")),
        }
        blockers.extend(self.reach.blockers());
        let absent = addresses::absent_listeners(&self.options.listeners, &notice.addresses);
        proof.notes.extend(absent.into_iter().map(|(_, what)| what));
        if let Some(why) = &self.options.without_certificate {
            let what = format!("it has no certificate until its daemon is restarted ({why})");
            // Fence agents would not reach it.
            match self.options.api {
                true => blockers.push(what),
                false => proof.notes.push(what),
            }
        }
        proof.notes.extend(self.portals.note());
        proof.notes.extend(self.ca_key.https.problems());
        proof.https = self.ca_key.https.served();
        let attempts = proof.pool_addresses.iter();
        proof
            .notes
            .extend(attempts.filter_map(crate::attempt::Attempt::problem));
        let mut problems = blockers.clone();
        for device in &notice.devices {
            let member = self.members.iter().find(|one| one.uuid == device.uuid);
            let why = match (member, self.away.get(&device.path)) {
                (Some(member), _) => self.left_out(member),
                (None, Some(away)) => Some(away.why.clone()),
                (None, None) => Some(format!("{} is another device", device.path.display())),
            };
            if let Some(why) = why {
                problems.push(unseen(&device.name, Some(&why)));
                proof.unusable.insert(device.uuid, why);
            } else if let Some(member) = member {
                devices.push(device.uuid);
                proof
                    .answering
                    .extend(member.is_answering.then_some(device.uuid));
                proof
                    .still
                    .extend((!member.has_heartbeat()).then_some(device.uuid));
                // The open session does not need the file, but the next start does.
                if let Some(Err(failure)) = member.entry.secret_file.as_deref().map(secret::load) {
                    let name = &device.name;
                    proof
                        .notes
                        .push(format!("it could not open {name} again: {failure}"));
                }
            }
        }
        problems.extend(proof.notes.iter().cloned());
        proof.logins = Some(self.options.logins.clone());
        self.conversation.problems = problems;
        Sender {
            name: self.name.clone(),
            key: self.key,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            devices,
            problems: blockers,
            tried_seconds: self.trials.worked().map(|ago| ago.as_secs()),
            options: self.options.digests(&notice.secret, &self.alerts.list()),
            addresses: addresses::of_this_computer(&notice.addresses),
            features: own_features(),
            initiator: Some(self.initiator.clone()),
            has_foreign_luns: self.members.iter().any(|one| one.disk.is_foreign_lun()),
            proof: Some(proof),
            portals: self.portals.offered(),
            process: crate::maintenance::process(),
        }
    }
}
