//! `STATE/counters.json`: the recorded counters of the pool's devices.
//!
//! The devices record each other's counters, which reveals a reverted disk. This file is an extra copy of those counters. It also
//! reveals that all devices were reverted together, or that the pool's only device was. If some devices come from a clone of the
//! pool that was served separately, the file shows which of the two this server has served. The file may be older than the
//! devices, or missing, and then fewer cases are detected. If the devices remember none of the pool's openings that the file
//! lists, the pool waits for an operator.

use std::path::{Path, PathBuf};

use host::state_file::{Layout, StateFile};
use volume_manager::counter::Counters;

const FILE: StateFile<Counters> = StateFile::new("counters.json")
    .layout(Layout::Compact)
    .expendable()
    .without_secrets();

/// The path to which a damaged `counters.json` is renamed. Health warns until an operator removes that file.
pub fn set_aside(state: &Path) -> PathBuf {
    state.join("counters.json.damaged")
}

/// The counters that were saved. A file that cannot be used is [set aside](set_aside), and the next [`save`] writes the counters
/// that the devices have recorded of each other.
pub fn load(state: &Path) -> Counters {
    FILE.read(state)
        .map(Option::unwrap_or_default)
        .unwrap_or_else(|why| {
            tracing::error!(%why, "{} cannot be used, and is rebuilt from the devices", FILE.name);
            if let Err(error) = std::fs::rename(FILE.path(state), set_aside(state)) {
                tracing::error!(%error, "{} cannot be set aside", FILE.name);
            }
            Counters::new()
        })
}

/// Writes `counters` to the file, unless they equal `saved`, which has the counters last written. An error is only logged,
/// because the devices have the counters too.
pub fn save(state: &Path, counters: Counters, saved: &mut Counters) {
    if counters == *saved {
        return;
    }
    match FILE.write_soon(state, &counters) {
        Ok(()) => *saved = counters,
        Err(error) => {
            tracing::warn!(%error, "the counters of the devices were not saved")
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn counters_are_read_as_they_were_saved_and_a_damaged_file_has_none() {
        let state = tempfile::tempdir().unwrap();
        assert_eq!(load(state.path()), Counters::new());
        let span = serde_json::json!({"opening": u64::MAX, "first": 1});
        let lineage = serde_json::json!({"value": u64::MAX, "leapt_to": 0, "spans": [span]});
        let lineage = serde_json::from_value(lineage).unwrap();
        let counters = Counters::from([(Uuid::from_u128(7), lineage)]);
        save(state.path(), counters.clone(), &mut Counters::new());
        assert_eq!(load(state.path()), counters);
        std::fs::write(FILE.path(state.path()), "").unwrap();
        assert_eq!(load(state.path()), Counters::new());
    }
}
