//! Which iSCSI sessions of a guest may carry writes that it has since repeated through another server.
//!
//! Sessions of one initiator at different servers are *rivals*. A session that begins to write *takes the turn*, and its rivals
//! are *overtaken* until they write again. The flags change only under the lock of the registry. A session that keeps writing
//! only reads its own flags, and takes no lock.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use super::{Entry, Registry, SessionInfo, Sessions};

/// For this long after a ping was sent, its answer proves that the guest uses the path. A guest waits at least 3 s before it
/// gives up a path.
const PROOF_LASTS: Duration = Duration::from_secs(2);

/// The state of one session.
#[derive(Default)]
pub(crate) struct Turn {
    /// Set if a rival has logged in or taken the turn since this session last took it.
    is_contested: AtomicBool,
    is_overtaken: AtomicBool,
}

impl Turn {
    /// Whether the next write has to [take the turn](Registry::take_turn).
    pub(crate) fn is_contested(&self) -> bool {
        self.is_contested.load(SeqCst)
    }

    /// Whether a write that arrives now may be one that the guest has given up. `pinged` is when the last answered ping on this
    /// session was sent. The time of the answer does not count, because the network may have delayed the answer together with the
    /// write.
    pub(crate) fn may_be_late(
        &self,
        pinged: Option<Instant>,
        now: impl FnOnce() -> Instant,
    ) -> bool {
        self.is_overtaken.load(SeqCst)
            && pinged.is_none_or(|at| now() >= at + PROOF_LASTS)
            && planted::keeps(planted::Rule::PingBeforeLateWrite)
    }
}

fn are_rivals(one: &SessionInfo, other: &SessionInfo) -> bool {
    let is_iscsi_path = |it: &SessionInfo| !it.discovery && it.nvme.is_none();
    one.via != other.via
        && one.initiator == other.initiator
        && one.tenant == other.tenant
        && is_iscsi_path(one)
        && is_iscsi_path(other)
}

impl Sessions {
    fn rivals(&self, of: &Entry) -> Vec<Arc<Entry>> {
        self.by_id
            .values()
            .filter(|it| are_rivals(&it.info, &of.info))
            .cloned()
            .collect()
    }

    /// Marks a new session and the initiator's sessions at other servers (its rivals), so that the next write of each calls
    /// [`Registry::take_turn`]. A login counts as a change of path.
    pub(super) fn contest_turn(&self, new: &Entry) {
        for rival in self.rivals(new) {
            rival.turn.is_contested.store(true, SeqCst);
            new.turn.is_contested.store(true, SeqCst);
        }
    }
}

impl Registry {
    /// Notes that `writer` begins to write. Returns the initiator's sessions at other servers (its rivals), which the caller must
    /// challenge.
    pub(crate) fn take_turn(&self, writer: &Entry) -> Vec<Arc<Entry>> {
        let sessions = self.sessions.lock();
        let rivals = sessions.rivals(writer);
        for rival in &rivals {
            rival.turn.is_overtaken.store(true, SeqCst);
            rival.turn.is_contested.store(true, SeqCst);
        }
        writer.turn.is_overtaken.store(false, SeqCst);
        writer.turn.is_contested.store(false, SeqCst);
        rivals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overtaken_session_needs_a_recent_ping() {
        let registry = Registry::default();
        let enter = |via: Option<&str>| {
            let info = SessionInfo {
                via: via.map(str::to_owned),
                ..crate::registry::tests::info()
            };
            registry.enter(info, Arc::default(), 0).unwrap()
        };
        let (direct, second) = (enter(None), enter(None));
        assert!(!direct.turn.is_contested() && !second.turn.is_contested());
        let forwarded = enter(Some("b"));
        assert!(direct.turn.is_contested() && forwarded.turn.is_contested());
        assert_eq!(registry.take_turn(&forwarded).len(), 2);
        assert_eq!(registry.take_turn(&second).len(), 1);
        assert!(!second.turn.is_contested());
        let pinged = Instant::now();
        let may_be_late = |ms| {
            [&direct, &second, &forwarded].map(|it| {
                it.turn
                    .may_be_late(Some(pinged), || pinged + Duration::from_millis(ms))
            })
        };
        assert_eq!(may_be_late(1999), [false; 3]);
        assert_eq!(may_be_late(2000), [true, false, true]);
    }
}
