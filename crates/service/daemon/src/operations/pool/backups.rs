//! The pool's records of its backups. The command line makes the backups, and reports each run. The records are stored in one
//! document of the pool, so they survive a failover.

use std::sync::{Arc, Mutex};

use api::commands::BackupNote;
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::BackupState;
use api::plain::plain;
use daemon_process::timer::Task;
use jiff::{SignedDuration, Timestamp};
use volume_manager::config::DocumentKind;

use super::PoolOps;
use crate::explain::explain;
use crate::operations::{Operations, lock};

/// The kind and name of the document. An older daemon that does not know this kind leaves the document unchanged.
pub(super) const KIND: DocumentKind<Vec<BackupState>> =
    DocumentKind::new("backups").removed_when(Vec::is_empty);

const RECORDS_MAX: usize = 32;
const PATH_MAX_BYTES: usize = 1024;
/// Error messages and lists of volumes are truncated to this length.
const TEXT_MAX_BYTES: usize = 500;

/// Held while the document is read, changed and written.
static EDITING: Mutex<()> = Mutex::new(());

api::handles! { Operations (self, operator, sink):
    BackupNote(note) => self.whole_pool.note_backup(&note, operator),
    BackupForget { directory } => self.whole_pool.forget_backups(directory, operator),
}

fn shortened(text: &str) -> String {
    let text = plain(text);
    text[..text.floor_char_boundary(TEXT_MAX_BYTES)].to_owned()
}

impl PoolOps {
    pub(super) fn backups(&self) -> Result<Vec<BackupState>, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.documents_of(KIND).load(KIND.kind).await })?
            .map(Option::unwrap_or_default)
            .map_err(|error| {
                Failure::failed(format!(
                    "the pool's record of its backups cannot be read: {error}"
                ))
                .advise("run the version that wrote it, or 'ringfence pool discard-record backups'")
            })
    }

    fn edit_backups(
        &self,
        edit: impl FnOnce(&mut Vec<BackupState>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (_pool, _editing) = (self.locks.shared()?, lock(&EDITING));
        let mut all = self.backups()?;
        edit(&mut all)?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.documents_of(KIND).store(KIND.kind, &all).await })?
            .map_err(|error| explain(&error))?;
        self.timer.wake(Task::Health);
        Ok(())
    }

    fn note_backup(&self, note: &BackupNote, operator: &Operator) -> Result<(), Failure> {
        let directory = &note.directory;
        if !directory.starts_with('/')
            || directory.len() > PATH_MAX_BYTES
            || plain(directory) != **directory
        {
            return Err(Failure::usage(format!(
                "the directory of a backup must be an absolute path of at most {PATH_MAX_BYTES} bytes, without control characters"
            )));
        }
        // Compute the start time from this server's clock, because the client's clock may differ.
        let begun = Timestamp::now() - SignedDuration::from_secs(note.took_s.unwrap_or(0).into());
        let (volumes, failure) = (
            shortened(&note.volumes),
            note.failure.as_deref().map(shortened),
        );
        self.edit_backups(|all| {
            let known = all.iter().position(|it| it.directory == *directory && it.volumes == volumes);
            if known.is_none() && all.len() >= RECORDS_MAX {
                return Err(Failure::refused(format!("a pool can have {RECORDS_MAX} different backups"))
                    .advise("'ringfence backup list' shows them, and 'ringfence backup forget DIRECTORY' removes some"));
            }
            let at = known.unwrap_or_else(|| {
                all.push(BackupState {
                    directory: directory.clone(),
                    volumes: volumes.clone(),
                    last_good: None,
                    first: begun,
                    failure: None,
                    warn_after_s: None,
                });
                all.len() - 1
            });
            let state = &mut all[at];
            state.warn_after_s = note.warn_after_s;
            if note.took_s.is_some() {
                state.failure.clone_from(&failure);
                state.last_good = failure.is_none().then_some(begun).or(state.last_good);
            }
            Ok(())
        })?;
        if note.took_s.is_some() {
            self.audit
                .log()
                .record(Event::Service(ServiceEvent::BackupEnded {
                    directory: directory.clone(),
                    volumes,
                    failure,
                    by: operator.clone(),
                }));
        }
        Ok(())
    }

    fn forget_backups(&self, directory: String, operator: &Operator) -> Result<(), Failure> {
        self.edit_backups(|all| {
            match all.extract_if(.., |it| it.directory == directory).count() {
                0 => Err(
                    Failure::not_found(format!("the pool has no backups in {directory}"))
                        .advise("'ringfence backup list' shows its directories"),
                ),
                _ => Ok(()),
            }
        })?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Service(ServiceEvent::BackupForgotten {
                directory,
                by,
            }));
        Ok(())
    }
}
