//! Notices a guest that registers again while it has a session from before its fence. SCSI allows that, but
//! the guest has probably not rebooted.

use std::time::{Duration, Instant};

use block::BlockDevice;
use reservation::effects::Effects;
use reservation::{Fact, Nexus};

use super::LogicalUnit;
use super::nexus_unit::NexusUnit;

/// `fence_scsi` preempts its peer within this time after it has registered.
const ONE_AGENT_RUN: Duration = Duration::from_secs(10);

/// Whether another guest's PREEMPT AND ABORT has fenced a session, and what the session has done since.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FenceHistory {
    #[default]
    NeverFenced,
    Fenced,
    Returned(Return),
}

/// The new registration of a session that was fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Return {
    /// When it registered.
    pub at: Instant,
    /// It has fenced another guest right afterwards.
    pub has_fenced: bool,
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Updates the sessions' histories after a command of `sender`.
    pub(super) fn watch_returns(&self, sender: &NexusUnit, effects: &Effects) {
        let (access, now) = (self.access.lock(), self.shared.runtime.now());
        let is_other = |it: &&Nexus| it.initiator.name != sender.nexus.initiator.name;
        let losers = Vec::from_iter(effects.abort.iter().filter(is_other));
        // The guest can return on any of its sessions, also on one that had no key.
        let has_lost = |it: &Nexus| {
            losers
                .iter()
                .any(|loser| loser.initiator.name == it.initiator.name)
        };
        let keys = &access.current.reservations.persistent;
        let is_fenced = |it: &Nexus| has_lost(it) && !keys.is_registered(&keys.registrant_of(it));
        for session in access.nexuses.values().filter(|it| is_fenced(&it.nexus)) {
            *session.fence_history.lock() = FenceHistory::Fenced;
        }
        let registers = effects
            .facts
            .iter()
            .any(|it| matches!(it, Fact::Registered { .. }));
        let mut history = sender.fence_history.lock();
        match &mut *history {
            FenceHistory::Fenced if registers => {
                *history = FenceHistory::Returned(Return {
                    at: now,
                    has_fenced: false,
                });
            }
            FenceHistory::Returned(it) if !losers.is_empty() => {
                it.has_fenced |= now.saturating_duration_since(it.at) <= ONE_AGENT_RUN;
            }
            _ => {}
        }
    }

    /// The return of this session, if it was fenced here and has a key again.
    pub fn return_of(&self, nexus: &Nexus) -> Option<Return> {
        let access = self.access.lock();
        let FenceHistory::Returned(found) = *access.nexuses.get(nexus)?.fence_history.lock() else {
            return None;
        };
        let keys = &access.current.reservations.persistent;
        keys.is_registered(&keys.registrant_of(nexus))
            .then_some(found)
    }
}
