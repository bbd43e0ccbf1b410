//! `STATE/counters.json`: the recorded counters of the pool's devices.
//!
//! The devices record each other's counters. This copy also shows that all devices went back together, or that the only one did.
//! Where devices come from a copy of the pool that was served separately, it shows which history this machine served. It
//! may be older than the devices, or missing: then less is noticed, and nothing is reported wrongly.

use std::io;
use std::path::Path;

use host::state_file;
use volume_manager::counter::Counters;

/// The name of the file in the state directory.
const NAME: &str = "counters.json";

/// The counters that were saved. A file that cannot be used is logged, and replaced by the next [`save`].
pub fn load(state: &Path) -> Counters {
    let path = state.join(NAME);
    let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "not used: if all disks were reverted at once, that is not noticed at this start");
        }
        Counters::new()
    })
}

/// Saves `counters`, unless they are `saved` already. An error is logged: the devices still have them.
pub fn save(state: &Path, counters: Counters, saved: &mut Counters) {
    if counters == *saved {
        return;
    }
    let path = state.join(NAME);
    let text = serde_json::to_vec(&counters).map_err(io::Error::from);
    match text.and_then(|text| state_file::replace_if_room(&path, &text)) {
        Ok(()) => *saved = counters,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the counters of the devices were not saved")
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
        std::fs::write(state.path().join(NAME), "").unwrap();
        assert_eq!(load(state.path()), Counters::new());
    }
}
