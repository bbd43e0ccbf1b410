//! `STATE/restarting` exists while a daemon restarts itself. Commands wait for it to go, so a script never meets the gap.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::state_file::worker::{self, HANG_LIMIT};

/// A restart that takes longer has failed. Its mark no longer counts.
pub const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The content of the file if the daemon will serve its pool again.
const RESUMES: &str = "resumes\n";

/// The mark of one state directory.
#[derive(Clone, Debug)]
pub struct RestartMark(PathBuf);

impl RestartMark {
    /// It may not be set.
    pub fn of(state: &Path) -> Self {
        Self(state.join("restarting"))
    }

    /// Sets the mark. `resumes` says that the restart ends only when this daemon serves its pool again.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub fn set(&self, resumes: bool) -> io::Result<()> {
        let (path, content) = (self.0.clone(), if resumes { RESUMES } else { "" });
        worker::run(&self.0, HANG_LIMIT, move || std::fs::write(path, content))
    }

    /// Removes the mark, if it is set.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub fn remove(&self) -> io::Result<()> {
        let path = self.0.clone();
        worker::run(&self.0, HANG_LIMIT, move || {
            match std::fs::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })
    }

    /// Whether a restart began less than [`PATIENCE`] ago, and has not ended.
    pub fn is_set(&self) -> bool {
        let set_at = std::fs::metadata(&self.0).and_then(|file| file.modified());
        set_at.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < PATIENCE))
    }

    /// Whether the daemon will serve its pool again.
    pub fn resumes(&self) -> bool {
        std::fs::read(&self.0).is_ok_and(|content| content == RESUMES.as_bytes())
    }

    /// Waits until the mark is not set, for at most [`PATIENCE`]. Returns whether it had to wait.
    pub fn wait(&self) -> bool {
        let (was_set, begun) = (self.is_set(), std::time::Instant::now());
        while self.is_set() && begun.elapsed() < PATIENCE {
            std::thread::sleep(LOOK_EVERY);
        }
        was_set
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_mark_of_a_daemon_that_died_in_its_restart_expires() {
        let state = tempfile::tempdir().unwrap();
        let mark = RestartMark::of(state.path());
        assert!(!mark.is_set() && !mark.wait());
        mark.set(true).unwrap();
        assert!(mark.is_set() && mark.resumes());
        let file = std::fs::File::open(&mark.0).unwrap();
        // The second time is ahead because the clock was set back.
        for time in [SystemTime::now() - PATIENCE, SystemTime::now() + PATIENCE] {
            file.set_modified(time).unwrap();
            assert!(!mark.is_set());
        }
        mark.set(false).unwrap();
        assert!(mark.is_set() && !mark.resumes());
        mark.remove().unwrap();
        mark.remove().unwrap();
        assert!(!mark.is_set());
    }
}
