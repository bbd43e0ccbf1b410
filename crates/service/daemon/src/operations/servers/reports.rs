//! What the standbys report to the active server: their state and their events.

use std::collections::BTreeMap;
use std::time::Instant;

use api::failure::Failure;
use event_log::copies::{Copies, Message};
use heads::proof::Sender;

use super::{ServerOps, lock};

/// The last report of a standby.
#[derive(Clone, Debug)]
pub(in crate::operations) struct Heard {
    pub says: Sender,
    pub at: Instant,
    /// The latest heartbeat that it had seen.
    pub counter: u64,
}

impl ServerOps {
    /// The last report of each standby, by name.
    pub(in crate::operations) fn reports(&self) -> BTreeMap<String, Heard> {
        lock(&self.heads.heard).clone()
    }

    /// When this standby has reported last.
    pub(in crate::operations) fn reported_at(&self, name: &str) -> Option<Instant> {
        lock(&self.heads.heard).get(name).map(|heard| heard.at)
    }

    /// Since when reports are collected.
    pub(in crate::operations) fn reports_since(&self) -> Instant {
        *lock(&self.heads.since)
    }

    pub(in crate::operations) fn note_report(&self, says: Sender, counter: u64) {
        let (name, at) = (says.name.clone(), Instant::now());
        lock(&self.heads.heard).insert(name, Heard { says, at, counter });
    }

    pub(in crate::operations) fn forget_report(&self, name: &str) {
        lock(&self.heads.heard).remove(name);
    }

    /// Changes the secret of the servers. The reports are forgotten, because their digests were made with the old one. The
    /// standbys report again within a second.
    pub(in crate::operations) fn set_secret(&self, secret: String) {
        self.heads.responder.set_secret(secret);
        lock(&self.heads.heard).clear();
        *lock(&self.heads.since) = Instant::now();
    }

    /// Copies the new events of a standby, and answers with those that it lacks.
    pub(in crate::operations) fn exchange_events(
        &self,
        theirs: &Message,
    ) -> Result<Message, Failure> {
        let copies = self
            .heads
            .event_copies
            .get_or_init(|| Copies::new(self.audit.log(), self.name(), self.key()));
        let answer = copies
            .receive(theirs)
            .and_then(|()| copies.message(Some(theirs)));
        answer.map_err(|error| Failure::failed(format!("the events cannot be copied: {error}")))
    }
}
