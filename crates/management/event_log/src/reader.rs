//! Reading the event log, over rotations and while it is written.

use std::io;
use std::path::{Path, PathBuf};

use api::events::LogEntry;
use api::events::filter::Selection;
use jiff::Timestamp;

use super::renames::Names;
use super::search::Snapshot;
use super::series::Series;
use crate::Query;

/// Reads the log of a directory. [`Reader::poll`] gives what is new each time.
///
/// Between polls it keeps a sequence number and no open file, so it does not matter how the files are rotated.
#[derive(Debug)]
pub struct Reader {
    directory: PathBuf,
    rotated_files: u32,
    query: Query,
}

impl Reader {
    /// A reader of all events of `directory` at or after `since`.
    pub fn new(directory: &Path, rotated_files: u32, since: Option<Timestamp>) -> Self {
        let selection = Selection::default();
        Self::of(directory, rotated_files, Query { since, selection })
    }

    /// A reader of the events that match `query`. [`Selection::last`] applies to the first poll only.
    pub fn of(directory: &Path, rotated_files: u32, query: Query) -> Self {
        Self {
            directory: directory.to_owned(),
            rotated_files,
            query,
        }
    }

    /// Whether the directory has a log that this process can open.
    pub fn has_log(&self) -> bool {
        Snapshot::open(&self.directory, self.rotated_files).is_ok_and(|log| !log.is_missing())
    }

    /// The present and earlier names of the volumes that the query asks for.
    fn names(&self) -> io::Result<Names> {
        let Selection { filter, after, .. } = &self.query.selection;
        if filter.volumes.is_empty() {
            return Ok(Names::default());
        }
        let changes = Snapshot::of([Series::Changes], &self.directory, self.rotated_files)?;
        Names::of(&changes, &filter.volumes, *after)
    }

    /// Gives every event that was not given before to `each`, oldest first, until that returns an error. Lines
    /// that are no event (torn by a crash, or of a newer version) are skipped.
    pub fn poll<E: From<io::Error>>(
        &mut self,
        mut each: impl FnMut(LogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let log = Snapshot::open(&self.directory, self.rotated_files)?;
        let newest = log.last_sequence()?;
        let mut given = self.query.selection.after;
        let (names, mut query) = (self.names()?, self.query.clone());
        query.selection.filter.volumes = names.all();
        let read = log.read_where(&query, &|entry| names.include(entry), |entry| {
            given = Some(entry.sequence);
            each(entry)
        });
        self.query.selection.last = None;
        self.query.selection.after = match read {
            Ok(()) => given.max(Some(newest)),
            Err(_) => given,
        };
        read
    }
}
