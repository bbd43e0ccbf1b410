//! How a standby keeps its copy of the credentials current.
//!
//! The active server's notice on the devices contains the digests of its document. When they differ from the digests of the
//! standby's copy, the standby exchanges documents with the active server. The standby accepts no token until it has merged all
//! removals that those digests cover.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::credentials::Digests;
use api::failure::Failure;
use uuid::Uuid;

use super::exchange::{Ask, Offer};
use super::{Credentials, Sharing, State};

/// The shortest time between two automatic exchanges of credentials with the active server, while its digests stay the same.
const PAUSE: Duration = Duration::from_secs(1);
/// How many digests `Standby::merged` keeps. The active server's notice on the devices may describe a document that this standby
/// merged up to this many exchanges ago.
const MERGED_MAX: usize = 8;

/// What a standby knows about the active server.
pub(super) struct Standby {
    key: u64,
    /// `None` until the standby has read the active server's notice from the devices.
    serving: Option<Serving>,
    /// For each of the last documents received from the active server, the digest of its list of removed ids. The newest is
    /// first.
    merged: VecDeque<String>,
    /// When the last automatic exchange with the active server ended; `None` while an exchange runs.
    idle_since: Option<Instant>,
}

#[derive(Clone)]
struct Serving {
    ask: Ask,
    /// The digests of the active server's document. `None` if some server of the pool runs an older version.
    digests: Option<Digests>,
}

impl State {
    /// Whether this server may hold a token that was removed elsewhere.
    pub(super) fn may_be_stale(&self) -> bool {
        let Some(standby) = &self.standby else {
            return false;
        };
        let Some(serving) = &standby.serving else {
            return true;
        };
        serving.digests.as_ref().is_some_and(|theirs| {
            theirs.removed != self.digests.removed && !standby.merged.contains(&theirs.removed)
        })
    }
}

impl Credentials {
    /// Records that this server is a standby of `pool`, with the reservation key `key`. No token is accepted until this server
    /// knows that it has learned of every token that was removed on another server.
    pub fn stand_by(&self, pool: Uuid, key: u64) {
        let mut state = self.state.lock();
        state.standby = Some(Standby {
            key,
            serving: None,
            merged: VecDeque::new(),
            idle_since: Some(Instant::now()),
        });
        self.belong_to(&mut state, pool);
        self.tokens.suspend(true);
    }

    /// Stores the digests from the active server's newest notice. If they differ from the digests of this server's credentials,
    /// starts a thread that exchanges credentials with the active server through `ask`. Does not wait for the network.
    pub fn see(self: &Arc<Self>, digests: Option<Digests>, ask: Ask) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(standby) = &mut state.standby else {
            return;
        };
        let has_news = (standby.serving.as_ref()).is_none_or(|old| old.digests != digests);
        standby.serving = Some(Serving {
            ask,
            digests: digests.clone(),
        });
        let differs = digests
            .as_ref()
            .is_some_and(|theirs| *theirs != state.digests);
        let is_due = standby
            .idle_since
            .is_some_and(|since| has_news || since.elapsed() >= PAUSE);
        if differs && is_due {
            let this = Arc::clone(self);
            let thread = std::thread::Builder::new().name("credentials".to_owned());
            let started = thread.spawn(move || {
                // Health reports a failed exchange, and a later call tries again.
                let _ = this.exchange();
                if let Some(standby) = &mut this.state.lock().standby {
                    standby.idle_since = Some(Instant::now());
                }
            });
            standby.idle_since = started.is_err().then(Instant::now);
        } else if !differs {
            state.unshared = None;
        }
        self.tokens.suspend(state.may_be_stale());
    }

    /// Sends this standby's copy to the active server, and merges the answer.
    pub fn exchange(&self) -> Result<Sharing, Failure> {
        let (key, serving) = match &self.state.lock().standby {
            Some(Standby {
                key,
                serving: Some(serving),
                ..
            }) => (*key, serving.clone()),
            _ => {
                return Err(Failure::refused(
                    "this server does not know yet which server is active",
                )
                .advise("try again when 'ringfence server list' shows one"));
            }
        };
        if serving.digests.is_none() {
            return Ok(Sharing::Withheld);
        }
        let document = self.publish();
        let offered = document.generation;
        let reply = (serving.ask)(&Offer { key, document });
        self.note_sharing(reply.as_ref().err());
        // Even if the request fails, the pool may have stored the entries that this server has just added, and an operator may
        // then remove them on another server. So clear the set `new`; otherwise a later merge could bring those entries back.
        let theirs = reply.inspect_err(|_| self.state.lock().new.clear())?;
        let (_, merged) = self.merge(&theirs);
        if offered < theirs.generation && merged != theirs {
            // The pool has begun a new generation of the document, and takes no entries from a copy of an earlier generation. So
            // it ignored the entries that this server has added. The merge above has moved this server's copy to the new
            // generation: send the copy again.
            return self.exchange();
        }
        let mut state = self.state.lock();
        if let Some(standby) = &mut state.standby {
            standby.merged.push_front(theirs.digests().removed);
            standby.merged.truncate(MERGED_MAX);
        }
        self.suspend_if_unsure(&state);
        Ok(Sharing::Stored)
    }
}
