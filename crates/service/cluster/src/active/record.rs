//! The active server's copy of the pool's [`Record`], and how it is changed.

use std::sync::Arc;

use api::failure::Failure;
use api::health::Level;
use links::Roster;
use monitoring::health::Finding;
use parking_lot::{Mutex, MutexGuard};

use super::ActiveServer;
use crate::notice::KnownServer;
use crate::record::{Record, Unreadable};

/// This server's in-memory copy of the pool's stored record.
pub(super) struct StoredRecord {
    current: Mutex<Record>,
    /// Why the stored record cannot be read.
    problem: Mutex<Option<String>>,
    /// Held while the record is changed.
    changing: Mutex<()>,
}

impl StoredRecord {
    pub(super) fn new(record: Record) -> Self {
        Self {
            current: Mutex::new(record),
            problem: Mutex::default(),
            changing: Mutex::default(),
        }
    }

    /// Locks the current record. The caller must not wait for device I/O while it holds the lock.
    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        self.current.lock()
    }

    /// Why the stored record cannot be read.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Forgets the record of a pool that was exported, and returns it.
    pub(super) fn take(&self) -> Record {
        *self.problem.lock() = None;
        std::mem::take(&mut *self.lock())
    }
}

impl ActiveServer {
    /// The roster in the pool's record.
    pub(crate) fn stored_roster(&self) -> Option<Roster> {
        self.record.lock().roster.clone()
    }

    /// See [`Record::moved_for_network`].
    pub(crate) fn has_moved_for_network(&self) -> bool {
        self.record.lock().moved_for_network
    }

    /// Adds a server to the pool's record, or updates its entry. The change is durable when this returns.
    pub(crate) fn know(&self, server: &KnownServer) -> Result<(), Failure> {
        self.change_record(|record| {
            // Ignore a server that was removed. A report that it sent before its removal must not add it again.
            if !record.removed.contains(&server.key) {
                record.put(server);
            }
        })
    }

    /// Changes the pool's record, and tells the standbys. Changes are made one after the other.
    pub(crate) fn change_record(&self, change: impl FnOnce(&mut Record)) -> Result<(), Failure> {
        let _changing = self.record.changing.lock();
        let mut record = self.record.lock().clone();
        change(&mut record);
        // The pool must not use a feature that a recorded server lacks. So forbid the new record's missing features before it is
        // stored, and allow features again only after it is durable.
        self.withhold_features(Some(&record));
        let (pool, kept) = (Arc::clone(&self.parts.pool), record.clone());
        self.run(move || async move { kept.keep(&pool).await })?
            .map_err(|error| Failure::failed(format!("the pool cannot be changed: {error}")))?;
        *self.record.lock() = record;
        self.withhold_features(None);
        self.write_notice()
    }

    /// Stops the pool from using features that some server does not understand. The servers of both the current record and `next`
    /// count.
    pub(crate) fn withhold_features(&self, next: Option<&Record>) {
        let (key, is_shared) = (self.key(), self.is_shared());
        let mut withheld = self.record.lock().withheld(key);
        withheld.extend(next.into_iter().flat_map(|next| next.withheld(key)));
        withheld.retain(|_| is_shared);
        self.parts.pool.withhold(withheld);
    }

    /// The servers in the pool's record.
    pub fn known_servers(&self) -> Vec<KnownServer> {
        self.record.lock().servers.clone()
    }

    pub(super) fn stored_record(&self) -> Result<Record, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        let record = self.run(move || async move { Record::load(&pool).await })?;
        // Remember why the record is unreadable, for health. The empty default is safe, because `Record::keep` never overwrites
        // an unreadable record.
        *self.record.problem.lock() = record.as_ref().err().map(Unreadable::to_string);
        Ok(record.unwrap_or_default())
    }

    /// Reads the pool's record at startup, only so that [`ActiveServer::record_finding`] can report it if it is unreadable.
    pub(crate) fn check_record(&self) -> Result<(), Failure> {
        self.stored_record().map(drop)
    }

    /// The problem of a pool whose record of servers and addresses cannot be read.
    pub fn record_finding(&self) -> Option<Finding> {
        let problem = self.record.problem()?;
        Some(
            Finding::new("servers-record", "", Level::Critical, problem).advise(Unreadable::ADVICE),
        )
    }
}
