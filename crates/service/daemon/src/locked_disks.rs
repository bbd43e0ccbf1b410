//! Finds the encrypted disks that are still locked, for a daemon that does not serve the pool. A daemon that serves the pool does
//! not use this module: it reports the locked disks of all servers itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::health::{Level, Problem};
use disks::device_list::Entry;
use disks::disk::lent;
use disks::encryption::locks::Locks;
use jiff::Timestamp;

/// The paths of this computer's locked disks, each with a message that says what must happen before the disk can be used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedDisks(pub BTreeMap<PathBuf, String>);

impl LockedDisks {
    /// Finds the locked disks among `paths`. The state directory `state` records which LUKS containers lie below each path.
    pub fn among(state: &Path, paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let locks = Locks::of(state);
        let awaited = |path: PathBuf| locks.awaited(&path).map(|reason| (path, reason));
        Self(paths.into_iter().filter_map(awaited).collect())
    }

    /// Finds the locked disks among the `entries` of the device list that belong to the server named `server`.
    pub fn listed(state: &Path, entries: &[Entry], server: &str) -> Self {
        let own = entries.iter().filter_map(|entry| match lent(&entry.path) {
            Some(address) => (address.computer == server).then_some(address.path),
            None => Some(entry.path.clone()),
        });
        Self::among(state, own)
    }

    /// The health problem to report, if any disk is locked. `effect` describes the consequence, and begins the message.
    pub fn problem(&self, level: Level, effect: &str, since: Timestamp) -> Option<Problem> {
        let each = self
            .0
            .iter()
            .map(|(path, reason)| format!("{} ({reason})", path.display()));
        (!self.0.is_empty()).then(|| Problem {
            id: "disks-locked".to_owned(),
            level,
            what: format!("{effect}, and waits for {}", Vec::from_iter(each).join(", ")),
            advice: Some("check the Tang server or the TPM, or unlock the disks by hand; they are then used automatically".to_owned()),
            since,
        })
    }
}
