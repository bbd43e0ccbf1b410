//! Volumes whose copies differed at the last `volume verify`, and were not repaired.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::health::Level;
use api::model::Verified;
use api::size::HumanSize;
use host::state_file::StateFile;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Finding;

const FILE: StateFile<BTreeMap<Uuid, Difference>> =
    StateFile::new("differences.json").advice("run 'ringfence volume verify --all' again");

/// The results that still need a repair. They survive a restart of the daemon.
#[derive(Debug)]
pub struct Differences {
    state: PathBuf,
    volumes: BTreeMap<Uuid, Difference>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Difference {
    lun: u16,
    bytes: u64,
}

impl Differences {
    /// Reads the results that the previous daemon stored.
    pub fn load(state: &Path) -> Self {
        Self {
            state: state.to_owned(),
            volumes: FILE.load_or_ignore(state).unwrap_or_default(),
        }
    }

    /// Records the result of a volume's verification. A verification that skipped a part of the volume does not clear an earlier
    /// difference.
    pub fn note(&mut self, volume: Uuid, lun: u16, found: &Verified) {
        // Damaged blocks are not counted here. They are reported as a separate problem, which ends as soon as they are
        // overwritten.
        let damaged_bytes: u64 = found.damaged.iter().map(|it| it.length_bytes).sum();
        let left_bytes = found.mismatched_bytes.saturating_sub(found.repaired_bytes);
        let bytes = left_bytes.saturating_sub(damaged_bytes);
        let difference = Difference { lun, bytes };
        let has_changed = match bytes {
            0 => found.skipped_bytes == 0 && self.volumes.remove(&volume).is_some(),
            _ => self.volumes.insert(volume, difference) != Some(difference),
        };
        if has_changed && let Err(error) = FILE.write_soon(&self.state, &self.volumes) {
            tracing::warn!(%error, "the result of the verification will not survive a restart");
        }
    }

    /// One warning for each volume whose copies differ. `name_of` returns the current name for a UUID and LUN, or `None` if the
    /// volume is not in the pool.
    pub fn findings(&self, name_of: impl Fn(Uuid, u16) -> Option<String>) -> Vec<Finding> {
        let finding = |(uuid, difference): (&Uuid, &Difference)| {
            let name = name_of(*uuid, difference.lun)?;
            let what = format!(
                "the last verification of volume {name} found {} that differ between its copies or cannot be read",
                HumanSize(difference.bytes)
            );
            let finding = Finding::new("volume-differs", &name, Level::Warning, what);
            Some(finding.advise(format!(
                "run '{}'; with two copies, add '--believe DEVICE' to name the good one",
                advice::command!("volume verify {} --repair", name)
            )))
        };
        self.volumes.iter().filter_map(finding).collect()
    }
}
