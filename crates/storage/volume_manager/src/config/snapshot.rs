//! What a volume's record says of its snapshots, and of the store that has their data.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VolumeRecord;

/// A store has the number of its owner's LUN plus this. No initiator can address such a number.
pub const STORE_LUNS: u16 = 16_384;

/// Whether a snapshot can be read, and if not, why. All words have one length, so that a full configuration can record a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// It can be read.
    #[serde(rename = "good")]
    Good,
    /// Lost: its store was full.
    #[serde(rename = "full")]
    NoRoom,
    /// Lost: its store failed, or old data could not be read from the volume.
    #[serde(rename = "fail")]
    Failed,
    /// Lost: its store is damaged.
    #[serde(rename = "harm")]
    Damaged,
    /// Lost: the volume, its store or the configuration may have gone back to an older state.
    #[serde(rename = "back")]
    WentBack,
}

impl SnapshotState {
    /// Why the snapshot is lost, in words. `None` if it is not.
    pub fn loss(self) -> Option<&'static str> {
        match self {
            Self::Good => None,
            Self::NoRoom => Some("there was no room for the old data of a write"),
            Self::Failed => Some("the old data of a write could not be saved"),
            Self::Damaged => Some("its store is damaged"),
            Self::WentBack => {
                Some("the pool was recovered, or a device went back to an older state")
            }
        }
    }
}

/// A snapshot of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    /// Identity of the snapshot.
    pub uuid: Uuid,
    /// The operator's name for it, unique in its volume.
    pub name: String,
    /// Later snapshots of the volume have higher ones. The store tags saved chunks with it.
    pub generation: u32,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: i64,
    /// The size of the volume then.
    pub size_bytes: u64,
    /// Shared by the snapshots of several volumes that were taken at one instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Uuid>,
    /// The store keeps room for all of its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserved: bool,
    /// Whether it can be read.
    pub state: SnapshotState,
}

impl SnapshotRecord {
    /// Whether it can be read.
    pub fn is_good(&self) -> bool {
        self.state == SnapshotState::Good
    }
}

/// Marks a volume as the store of another one's snapshots. It is never served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecord {
    /// The volume whose old data it holds.
    pub owner: Uuid,
    /// The unit in which old data is saved: a power of two, from 4 KiB to 1 MiB.
    pub chunk_bytes: u32,
    /// Its content may be older than the owner's, so all snapshots are lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub went_back: bool,
}

/// The name of a volume's store. No volume can be given such a name.
pub fn store_name(owner: &str) -> String {
    format!("{owner}:snapshots")
}

impl VolumeRecord {
    /// The snapshot with this name.
    pub fn snapshot(&self, name: &str) -> Option<&SnapshotRecord> {
        self.snapshots.iter().find(|it| it.name == name)
    }

    /// The snapshots that can be read, oldest first.
    pub fn good_snapshots(&self) -> impl Iterator<Item = &SnapshotRecord> {
        self.snapshots.iter().filter(|it| it.is_good())
    }

    /// The snapshot that the volume is being rolled back to.
    pub fn rollback_source(&self) -> Option<&SnapshotRecord> {
        self.snapshots
            .iter()
            .find(|it| Some(it.uuid) == self.restoring)
    }

    /// Gives up the snapshots that depend on this volume, because it may have gone back to an older state.
    pub(crate) fn distrust_snapshots(&mut self) {
        for snapshot in self.snapshots.iter_mut().filter(|it| it.is_good()) {
            snapshot.state = SnapshotState::WentBack;
        }
        if let Some(store) = &mut self.store {
            store.went_back = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SnapshotState::*;

    #[test]
    fn a_loss_does_not_lengthen_the_record() {
        let length = |state| serde_json::to_vec(&state).unwrap().len();
        for state in [NoRoom, Failed, Damaged, WentBack] {
            assert_eq!(length(state), length(Good), "{state:?}");
        }
    }
}
