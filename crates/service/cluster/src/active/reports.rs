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
    /// The counter in the latest serving mark that the standby had read when it sent the report.
    pub counter: u64,
}

/// The reports of all standbys.
pub(super) struct Reports {
    /// The last report of each standby, by its name.
    heard: Mutex<BTreeMap<String, Heard>>,
    /// When this server began to collect reports: at its start, or at the last change of the secret.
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

    /// Waits up to `VALID` until each reporting standby has reported that it can use the new `device`. Until then, a standby that
    /// took over could lack data that has moved to that device.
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
        // A timeout is not an error here, because `health` reports a standby that cannot use a device.
        let deadline = Instant::now() + VALID;
        while self.reports.heard.lock().values().any(lacks_it) && Instant::now() < deadline {
            std::thread::sleep(super::LOOK_AGAIN);
        }
        Ok(())
    }

    /// When the standby `name` last reported.
    pub(crate) fn reported_at(&self, name: &str) -> Option<Instant> {
        self.reports.heard.lock().get(name).map(|heard| heard.at)
    }

    /// When this server began to collect reports: at its start, or at the last change of the secret.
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

    /// Replaces the secret with which standbys authenticate. The stored reports are dropped, because the digests of options in
    /// them were keyed with the old secret. The standbys report again within a second.
    pub(crate) fn set_secret(&self, secret: String) {
        self.responder.set_secret(secret);
        self.reports.heard.lock().clear();
        *self.reports.since.lock() = Instant::now();
    }

    /// Stores the new events in a standby's message, and returns a message with the events that the standby lacks.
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
