//! Reports about failing plexes, from the data path to the keeper.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use event_listener::{Event, EventListener};
use parking_lot::Mutex;
use uuid::Uuid;

use pool_config::change_marks::ChangeMarks;

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Data could not be written, and why.
    WriteFailed(String),
    /// A flush failed, and why.
    FlushFailed(String),
    /// The region log or an intent could not be written, and why.
    LogFailed(String),
    /// An operation is waiting for this plex, after it failed on another with this error and no plex has completed it. The
    /// keeper has nothing to decide, because neither plex is better.
    Awaited(String),
    /// An operation did not end in time.
    Hung {
        /// How long it was waited for.
        seconds: u64,
    },
}

/// A plex that failed an operation, to be dealt with by the pool's keeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The volume.
    pub volume: Uuid,
    /// The plex.
    pub plex: Uuid,
    /// The device that failed, where it is known.
    pub device: Option<Uuid>,
    /// The regions of the operation; empty if it has none.
    pub regions: Range<u32>,
    /// What happened.
    pub what: Trouble,
}

/// The queue of reports for the keeper. All volumes of a pool share one.
///
/// A report is queued before listeners are notified. So a keeper that listens, then takes, and then waits misses none.
#[derive(Default)]
pub struct Reports {
    queue: Mutex<VecDeque<Report>>,
    pushed: Event,
    /// The volumes that have changed without a failure.
    pub change_marks: Arc<ChangeMarks>,
}

impl Reports {
    /// Adds a report, unless the same one is waiting.
    pub fn push(&self, report: Report) {
        let mut queue = self.queue.lock();
        if queue.contains(&report) {
            return;
        }
        queue.push_back(report);
        drop(queue);
        self.pushed.notify(usize::MAX);
    }

    /// Takes all reports, oldest first.
    pub fn take(&self) -> Vec<Report> {
        self.queue.lock().drain(..).collect()
    }

    /// Resolves after the next report.
    pub fn listen(&self) -> EventListener {
        self.pushed.listen()
    }
}
