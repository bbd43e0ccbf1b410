//! Whether the state directory works. The [worker](super::worker) finds that out by writing and flushing `STATE/probe`.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::room::Shortage;

/// The name of the file in the state directory.
pub const NAME: &str = "probe";

/// Overwrites one sector in place and flushes it, as a takeover does with the file `fence`. It leaves the reserve alone.
pub(super) fn write(state: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(state.join(NAME))?;
    file.write_all_at(&[b'\n'; 512], 0)?;
    file.sync_data()
}

/// How a state directory is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It has room, and stores what is written.
    Well,
    /// Its file system is nearly full, or read-only.
    Full(Shortage),
    /// A write or a flush has failed with this error.
    Failing(String),
    /// It has not answered for this long.
    Hung(Duration),
}

/// A [`Condition`] that is not well, in words. Servers and witnesses send it to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fault {
    /// The path of the directory.
    pub directory: String,
    /// What is wrong with it, such as "does not answer".
    pub problem: String,
    /// What to do on its computer.
    pub advice: String,
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "state directory {} {}", self.directory, self.problem)
    }
}

impl Condition {
    /// `error` is that of the latest [`write()`].
    pub(super) fn of(shortage: Option<&Shortage>, error: Option<&io::Error>) -> Self {
        use ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match (shortage, error) {
            (_, Some(error))
                if !matches!(
                    error.kind(),
                    StorageFull | QuotaExceeded | ReadOnlyFilesystem
                ) =>
            {
                Self::Failing(error.to_string())
            }
            (Some(shortage), _) => Self::Full(shortage.clone()),
            // Without a shortage, the reserve is complete.
            (None, Some(error)) => Self::Full(Shortage {
                what: format!("cannot be written ({error})"),
                blocks_writes: error.kind() == ReadOnlyFilesystem,
            }),
            (None, None) => Self::Well,
        }
    }

    /// What is wrong with the directory `state` in this condition.
    pub fn fault(&self, state: &Path) -> Option<Fault> {
        const NO_ROOM: &str = "make room on that file system, or make it writable again";
        const BROKEN: &str = "check the disk of that file system ('dmesg'), and repair it";
        let (problem, advice) = match self {
            Self::Well => return None,
            Self::Full(shortage) => (shortage.what.clone(), NO_ROOM),
            Self::Failing(error) => (format!("cannot be written ({error})"), BROKEN),
            Self::Hung(_) => (
                "does not answer".to_owned(),
                "check whether that file system is frozen, or its disk hangs ('dmesg')",
            ),
        };
        Some(Fault {
            directory: state.display().to_string(),
            problem,
            advice: advice.to_owned(),
        })
    }
}
