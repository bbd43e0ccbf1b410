//! `STATE/counters.json`: the recorded counters of the pool's devices.
//!
//! The devices record each other's counters, which reveals a reverted disk. This extra copy also reveals that all devices were
//! reverted together, or that the pool's only device was. If some devices come from a clone of the pool that was served
//! separately, the file shows which history this server has served. The file may be older than the devices, or missing, and then
//! fewer cases are detected. If the devices no longer remember any of the history in the file, the pool waits for an operator.

use std::path::{Path, PathBuf};

use host::state_file::{Layout, StateFile};
use volume_manager::counter::Counters;

const FILE: StateFile<Counters> = StateFile::new("counters.json")
    .layout(Layout::Compact)
    .expendable()
    .without_secrets();

/// Where a file that could not be used is kept. Health warns until an operator removes it.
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

/// Saves `counters`, unless they are `saved` already. An error is logged: the devices still have them.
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
