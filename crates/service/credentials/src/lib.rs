//! The credentials that all servers of a pool share: tokens, webhooks and CHAP accounts.
//!
//! Each server has a copy of the pool's [`Document`] in its state directory, because alerts must work when the pool cannot be
//! opened. A change is made in that copy first, and then merged with the pool. The active server merges directly, and a standby
//! merges through the active server. An alert that runs a program belongs to one server, and is never shared.

mod changes;
mod chap;
mod document;
pub mod exchange;
mod files;
mod saved;
mod standby;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::credentials::{ChapAccount, Digests};
use api::failure::Failure;
pub use chap::combine as accounts_in_force;
pub use document::{Document, MAX_BYTES};
use files::Cache;
use host::chap_file::Accounts;
use host::token::Tokens;
use jiff::Timestamp;
use monitoring::alert::Alerts;
use monitoring::health::{CredentialFacts as Facts, Damaged};
use parking_lot::Mutex;
use uuid::Uuid;

/// Whether a change has reached the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// The pool has stored the change.
    Stored,
    /// The daemon has no pool.
    NoPool,
    /// The change is not shared, because a server of the pool runs an older version that does not support shared credentials.
    Withheld,
}

type ChapObserver = Box<dyn Fn(Option<Accounts>) + Send + Sync>;

/// The credentials of a daemon.
pub struct Credentials {
    /// The alerts in force.
    pub alerts: Arc<Alerts>,
    /// The tokens in force.
    pub tokens: Arc<Tokens>,
    directory: PathBuf,
    state: Mutex<State>,
    /// Held while the active server merges with the pool, so that an older document never overwrites a newer one.
    pub storing: Mutex<()>,
}

struct State {
    cache: Cache,
    /// The digests of the document in `cache`.
    digests: Digests,
    /// The ids of the entries that this process has added, and is about to share.
    new: BTreeSet<String>,
    chap_file: Option<Accounts>,
    chap_observer: Option<ChapObserver>,
    standby: Option<standby::Standby>,
    damaged: Vec<Damaged>,
    unsaved: Option<(Timestamp, String)>,
    unshared: Option<(Timestamp, String)>,
    unreadable: Option<Timestamp>,
}

/// Stores `failure` in `problem`, or clears `problem` if there is no failure. Repeated failures keep the time of the first one.
fn note(problem: &mut Option<(Timestamp, String)>, failure: Option<&Failure>) {
    let since = problem
        .as_ref()
        .map_or_else(Timestamp::now, |(since, _)| *since);
    *problem = failure.map(|failure| (since, failure.to_string()));
}

impl Credentials {
    /// Reads the credential files of the state directory, and starts to deliver alerts. A damaged file does not fail the start;
    /// health reports it.
    pub fn start(state: &Path) -> Result<Arc<Self>, Failure> {
        let loaded = files::load(state);
        let this = Self {
            alerts: Alerts::start(state, loaded.alerts)?,
            tokens: Arc::new(Tokens::new(state, Vec::new())),
            directory: state.to_owned(),
            storing: Mutex::new(()),
            state: Mutex::new(State {
                digests: loaded.cache.document.digests(),
                cache: loaded.cache,
                new: BTreeSet::new(),
                chap_file: None,
                chap_observer: None,
                standby: None,
                damaged: loaded.damaged,
                unsaved: None,
                unshared: None,
                unreadable: None,
            }),
        };
        if loaded.must_write {
            this.put_in_force(&mut this.state.lock());
        }
        Ok(Arc::new(this))
    }

    /// This server's copy of the pool's credentials.
    pub fn document(&self) -> Document {
        self.state.lock().cache.document.clone()
    }

    /// The digests of this server's copy of the pool's credentials.
    pub fn digests(&self) -> Digests {
        self.state.lock().digests.clone()
    }

    /// Merges `other` into this server's copy of the credentials. Returns this server's copy before and after the merge.
    pub fn merge(&self, other: &Document) -> (Document, Document) {
        let mut state = self.state.lock();
        let before = state.cache.document.clone();
        self.merge_into(&mut state, other);
        (before, state.cache.document.clone())
    }

    /// Adds the credentials from a backup; `change` is the result of [`Credentials::plan_restore`]. Returns this server's copy of
    /// the credentials before and after the change.
    pub fn restore(&self, change: &Document) -> (Document, Document) {
        let mut state = self.state.lock();
        let before = state.cache.document.clone();
        self.apply(&mut state, change);
        (before, state.cache.document.clone())
    }

    /// Returns this server's copy of the credentials for sending to the pool, and marks its entries as *published*: other servers
    /// may have them from now on. So removing a published entry is complete only when the pool has stored the removal.
    pub fn publish(&self) -> Document {
        let mut state = self.state.lock();
        let document = state.cache.document.clone();
        if document.ids().any(|id| !state.cache.published.contains(id)) {
            state.cache.published.extend(document.ids().cloned());
            self.put_in_force(&mut state);
        }
        document
    }

    /// Records that this server is now the active server of `pool`, and merges the pool's document into this server's copy.
    /// `stored` is the result of loading the pool's document.
    ///
    /// # Errors
    /// This version does not understand the document. No token is accepted then, and CHAP is required.
    pub fn serve(
        &self,
        pool: Option<Uuid>,
        stored: serde_json::Result<Option<Document>>,
    ) -> Result<Document, Failure> {
        let mut state = self.state.lock();
        if let Some(pool) = pool {
            self.belong_to(&mut state, pool);
        }
        let document = stored.ok().map(Option::unwrap_or_default);
        let was_unreadable = state.unreadable.is_some();
        let since = state.unreadable.unwrap_or_else(Timestamp::now);
        state.unreadable = document.is_none().then_some(since);
        if let Some(document) = &document {
            self.merge_into(&mut state, document);
        }
        if was_unreadable != document.is_none() || state.unsaved.is_some() {
            self.put_in_force(&mut state);
        }
        state.standby = None;
        self.suspend_if_unsure(&state);
        document.ok_or_else(|| {
            Failure::refused("a newer version of ringfence has written the pool's credentials")
        })
    }

    /// Records whether the last attempt to merge with the pool has failed.
    pub fn note_sharing(&self, failure: Option<&Failure>) {
        note(&mut self.state.lock().unshared, failure);
    }

    /// Fails if the last change could not be saved in the state directory.
    pub fn check_saved(&self) -> Result<(), Failure> {
        match &self.state.lock().unsaved {
            Some((_, why)) => Err(Failure::failed(format!(
                "the change is in force, but a restart would undo it: {why}"
            ))
            .advise("make room in the state directory, or repair its disk; the change is then saved automatically")),
            None => Ok(()),
        }
    }

    /// Sets the accounts of `--chap-file`.
    pub fn set_chap_file(&self, accounts: Accounts) {
        let mut state = self.state.lock();
        state.chap_file = Some(accounts);
        state.announce_chap();
    }

    /// Calls `observer` with the CHAP settings now and after each change; with `None` if CHAP is not required.
    pub fn observe_chap(&self, observer: impl Fn(Option<Accounts>) + Send + Sync + 'static) {
        let mut state = self.state.lock();
        state.chap_observer = Some(Box::new(observer));
        state.announce_chap();
    }

    /// The CHAP settings in force; `None` if CHAP is not required.
    pub fn chap(&self) -> Option<Accounts> {
        self.state.lock().chap()
    }

    /// The CHAP settings that a server without `--chap-file` has; `None` if CHAP is not required there.
    pub fn chap_without_file(&self) -> Option<Accounts> {
        let state = self.state.lock();
        state.chap_of(None, state.cache.document.chap.values())
    }

    /// The CHAP settings that would be in force after `change` to the pool's accounts; `None` if CHAP would not be required.
    pub fn chap_after(&self, change: impl FnOnce(&mut Vec<ChapAccount>)) -> Option<Accounts> {
        let state = self.state.lock();
        let mut pool = Vec::from_iter(state.cache.document.chap.values().cloned());
        change(&mut pool);
        state.chap_of(state.chap_file.as_ref(), pool.iter())
    }

    /// The state of the alerts, the tokens and the credential files, for health and metrics.
    pub fn facts(&self) -> Facts {
        let mut state = self.state.lock();
        state.damaged.retain(|damaged| damaged.kept_at.exists());
        Facts {
            receivers: self.alerts.receivers(),
            expiring: self.tokens.expiring(Timestamp::now()),
            damaged: state.damaged.clone(),
            unsaved: state.unsaved.clone(),
            unshared: state.unshared.clone(),
            unreadable: state.unreadable,
        }
    }

    fn belong_to(&self, state: &mut State, pool: Uuid) {
        let cache = &mut state.cache;
        if cache.pool.replace(pool).is_some_and(|old| old != pool) {
            cache.document.leave_pool();
            cache.published.clear();
            self.put_in_force(state);
        }
    }

    fn suspend_if_unsure(&self, state: &State) {
        self.tokens
            .suspend(state.unreadable.is_some() || state.may_be_stale());
    }

    fn apply(&self, state: &mut State, change: &Document) {
        let before = state.cache.document.clone();
        state
            .new
            .extend(change.ids().filter(|id| !before.has(id)).cloned());
        state.cache.document.apply(change);
        if state.cache.document != before {
            self.put_in_force(state);
        }
    }

    fn merge_into(&self, state: &mut State, other: &Document) {
        let before = state.cache.document.clone();
        state.cache.document.merge(other, &state.new);
        if before.generation < other.generation {
            let mut dropped = before.clone();
            dropped.retain(|id| !state.cache.document.has(id) && !other.removed.contains(id));
            for name in dropped.names() {
                tracing::warn!(
                    name,
                    "a token, webhook or CHAP account of this server was dropped, because the pool does not have it"
                );
            }
        }
        state.new.retain(|id| !other.has(id));
        state.cache.published.extend(other.ids().cloned());
        if state.cache.document != before {
            self.put_in_force(state);
        }
    }

    /// Passes this server's copy of the credentials to the token store, the alerts and the CHAP observer. Writes
    /// `credentials.json` after `tokens.json` and `alerts.json`, because [`files`] relies on that order.
    fn put_in_force(&self, state: &mut State) {
        let Cache {
            document,
            commands,
            published,
            ..
        } = &mut state.cache;
        published.retain(|id| document.has(id));
        state.new.retain(|id| document.has(id));
        state.digests = document.digests();
        let tokens = self.tokens.set(document.tokens.values().cloned().collect());
        let alerts = self
            .alerts
            .set([document.alerts(commands), commands.clone()].concat());
        state.announce_chap();
        let saved = tokens
            .and(alerts)
            .and_then(|()| files::FILE.store(&self.directory, &state.cache));
        note(&mut state.unsaved, saved.as_ref().err());
    }
}

impl State {
    fn chap(&self) -> Option<Accounts> {
        self.chap_of(self.chap_file.as_ref(), self.cache.document.chap.values())
    }

    /// Combines the accounts of the CHAP file with those of the pool. `None` if CHAP is not required.
    fn chap_of<'a>(
        &self,
        file: Option<&Accounts>,
        pool: impl Iterator<Item = &'a ChapAccount>,
    ) -> Option<Accounts> {
        let mut pool = pool.peekable();
        let is_required = file.is_some() || pool.peek().is_some() || self.unreadable.is_some();
        is_required.then(|| chap::combine(file, pool))
    }

    fn announce_chap(&self) {
        if let Some(observer) = &self.chap_observer {
            observer(self.chap());
        }
    }
}

#[cfg(test)]
mod tests;
