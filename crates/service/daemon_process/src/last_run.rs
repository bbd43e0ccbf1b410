//! Detects whether the previous daemon crashed. A marker file exists from when a daemon starts to serve until it has flushed all
//! data.
//!
//! Only reports depend on the file, so a daemon serves without it on a file system that is full or read-only.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use api::events::Crash;
use host::state_file::{StateFile, Unusable};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::state_dir::if_room;

/// The name of the file in the state directory.
const NAME: &str = "running.json";
const FILE: StateFile<Running> = StateFile::new(NAME);

/// The content of the marker file.
#[derive(Debug, Serialize, Deserialize)]
struct Running {
    pid: u32,
    boot_id: Uuid,
}

/// The marker file of a daemon that serves a pool.
#[derive(Debug)]
pub struct RunMark(PathBuf);

impl RunMark {
    /// Writes the marker file. Also returns how the previous daemon crashed, or `None` if it stopped cleanly.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub fn set(state: &Path, boot_id: Uuid) -> io::Result<(Self, Option<Crash>)> {
        let path = state.join(NAME);
        let crash = match FILE.read(state) {
            Ok(None) => None,
            Ok(Some(before)) if before.boot_id == boot_id => Some(Crash::Daemon),
            // The marker file is from an earlier boot, or is incomplete. Both mean that the whole computer went down.
            Ok(Some(_)) | Err(Unusable::Content(_)) => Some(Crash::Computer),
            Err(Unusable::Io(error)) => return Err(error),
        };
        let running = Running {
            pid: std::process::id(),
            boot_id,
        };
        // Write the file in place. On a full file system it may stay empty, but even an empty file reveals a crash.
        let write = || {
            let mut file = File::create(&path)?;
            file.write_all(&serde_json::to_vec(&running)?)?;
            file.sync_all()?;
            sync(state)
        };
        if_room(NAME, write())?;
        Ok((Self(path), crash))
    }

    /// Removes the marker file after all data is flushed, so that the next start reports no crash.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub fn remove(self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), forget)
    }
}

/// Removes any marker file, so that no crash is reported. This is for a previous daemon that gave up the pool on purpose.
///
/// # Errors
/// The state directory cannot be written.
pub fn forget(state: &Path) -> io::Result<()> {
    let removed = match std::fs::remove_file(state.join(NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => sync(state),
    };
    if_room(NAME, removed)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_told_from_a_stop_and_a_computer_from_a_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let (boot, later) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let start = |boot| RunMark::set(dir.path(), boot).unwrap();
        let (first, crash) = start(boot);
        assert_eq!(crash, None);
        first.remove().unwrap();
        assert_eq!(start(boot).1, None);
        assert_eq!(start(boot).1, Some(Crash::Daemon));
        assert_eq!(start(later).1, Some(Crash::Computer));
        std::fs::write(dir.path().join(NAME), "").unwrap();
        assert_eq!(start(later).1, Some(Crash::Computer));
    }
}
