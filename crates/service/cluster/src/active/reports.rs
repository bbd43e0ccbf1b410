//! What the standbys report to the active server: their state and their events.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Instant;

use api::failure::Failure;
use api::peer_line::VALID;
use event_log::copies::{Copies, Message};
use host::state_file::probe::Fault;
use host::state_file::worker;
use parking_lot::Mutex;
use uuid::Uuid;

use super::ActiveServer;
use crate::proof::Sender;

/// The last report of a standby.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    pub says: Sender,
    pub at: Instant,
    /// The counter of the latest heartbeat that the standby had seen.
    pub counter: u64,
}

/// The reports of all standbys.
pub(super) struct Reports {
    /// The last report of each standby, by its name.
    heard: Mutex<BTreeMap<String, Heard>>,
    /// Since when reports are collected.
    since: Mutex<Instant>,
    /// The copies of the event logs. Created at the first exchange of events with a standby.
    events: OnceLock<Copies>,
}

impl Reports {
    pub(super) fn new() -> Self {
        Self {
            heard: Mutex::default(),
            since: Mutex::new(Instant::now()),
            events: OnceLock::new(),
        }
    }

    /// The last report of one standby.
    pub(super) fn of(&self, name: &str) -> Option<Heard> {
        self.heard.lock().get(name).cloned()
    }
}

impl ActiveServer {
    /// The last report of each standby, by name.
    pub(crate) fn reports(&self) -> BTreeMap<String, Heard> {
        self.reports.heard.lock().clone()
    }

    /// The faults of the state directories of the standbys and witnesses that answer, each with the computer's name.
    pub fn sick_state_directories(&self) -> Vec<(String, Fault)> {
        let mut found = self.parts.probes.sick_witnesses();
        let heard = self.reports.heard.lock();
        let recent = heard
            .iter()
            .filter(|(_, it)| it.at.elapsed() < super::SILENT);
        found.extend(recent.filter_map(|(name, it)| {
            Some((
                name.clone(),
                it.says.proof.as_ref()?.state_directory.clone()?,
            ))
        }));
        found
    }

    /// Waits up to `VALID` until each reporting standby has proven that it can use a new device. Until then, a takeover might
    /// lack data that has moved to that device.
    pub fn wait_until_standbys_use(&self, device: Uuid) -> Result<(), Failure> {
        if !self.is_shared() {
            return Ok(());
        }
        self.write_notice()?;
        let lacks_it = |heard: &Heard| {
            let is_still = heard
                .says
                .proof
                .as_ref()
                .is_some_and(|it| it.still.contains(&device));
            heard.at.elapsed() < VALID && (is_still || !heard.says.devices.contains(&device))
        };
        // `health` names a standby that takes longer.
        let deadline = Instant::now() + VALID;
        while self.reports.heard.lock().values().any(lacks_it) && Instant::now() < deadline {
            std::thread::sleep(super::LOOK_AGAIN);
        }
        Ok(())
    }

    /// When this standby has reported last.
    pub(crate) fn reported_at(&self, name: &str) -> Option<Instant> {
        self.reports.heard.lock().get(name).map(|heard| heard.at)
    }

    /// Since when reports are collected.
    pub(crate) fn reports_since(&self) -> Instant {
        *self.reports.since.lock()
    }

    pub(crate) fn note_report(&self, says: Sender, counter: u64) {
        let (name, at) = (says.name.clone(), Instant::now());
        self.reports
            .heard
            .lock()
            .insert(name, Heard { says, at, counter });
    }

    pub(crate) fn forget_report(&self, name: &str) {
        self.reports.heard.lock().remove(name);
    }

    /// Changes the secret of the servers. The reports are forgotten, because their digests were made with the old one. The
    /// standbys report again within a second.
    pub(crate) fn set_secret(&self, secret: String) {
        self.responder.set_secret(secret);
        self.reports.heard.lock().clear();
        *self.reports.since.lock() = Instant::now();
    }

    /// Copies the new events of a standby, and answers with those that it lacks.
    pub(crate) fn exchange_events(&self, theirs: &Message) -> Result<Message, Failure> {
        // Fail at once if the state directory hangs. The standby keeps asking, and each request would leave another blocked
        // thread.
        let answer = worker::check(self.parts.log.directory()).and_then(|()| {
            let new = || Copies::new(&self.parts.log, self.name(), self.key());
            let copies = self.reports.events.get_or_init(new);
            copies.receive(theirs)?;
            copies.message(Some(theirs))
        });
        answer.map_err(|error| Failure::failed(format!("the events cannot be copied: {error}")))
    }
}
