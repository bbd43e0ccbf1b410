//! What operations wait for that one copy failed and no other one has answered.

use parking_lot::Mutex;
use uuid::Uuid;

/// Writes wait for a plex that does not answer: the others have failed them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Awaited {
    /// The plex that does not answer.
    pub plex: Uuid,
    /// The error of another one.
    pub error: String,
}

/// The operations of a volume that wait so.
#[derive(Debug, Default)]
pub(super) struct AllAwaited(Mutex<Vec<Awaited>>);

/// An operation that waits; not any more when it is dropped.
pub(super) struct Awaiting<'a> {
    all: &'a AllAwaited,
    what: Awaited,
}

impl AllAwaited {
    pub(super) fn begin(&self, plex: Uuid, error: String) -> Awaiting<'_> {
        let what = Awaited { plex, error };
        self.0.lock().push(what.clone());
        Awaiting { all: self, what }
    }

    pub(super) fn first(&self) -> Option<Awaited> {
        self.0.lock().first().cloned()
    }
}

impl Drop for Awaiting<'_> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(at) = all.iter().position(|what| *what == self.what) {
            all.remove(at);
        }
    }
}
