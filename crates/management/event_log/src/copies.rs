//! Servers copy each other's events, so that the history of fences survives a failover.
//!
//! Two servers exchange [`Message`]s. Each says how far its sender has copied the other logs, and brings the sender's own events
//! that the receiver lacks. A copy gets a sequence number of the receiving log, and keeps its time. Copies are not passed on.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use api::events::filter::Selection;
use api::events::{CopiedFrom, LogEntry};
use host::state_file::{Layout, StateFile};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Query;
use crate::index::create_directory;
use crate::search::Snapshot;
use crate::series::DIRECTORY_NAME;
use crate::writer::EventLog;

/// The most bytes of events in one message. With its encryption, the message must fit into a line between servers.
const BATCH_BYTES: usize = api::peer_line::LINE_MAX_BYTES as usize / 2;
/// The most events that are read for one message.
const READ_MAX: usize = 2000;

/// For the key of each server, the last sequence number of its log that was copied.
type Progress = BTreeMap<u64, u64>;

/// It is in the directory of the copies.
const PROGRESS: StateFile<Progress> = StateFile::new("copied.json")
    .layout(Layout::Compact)
    .advice("the events of the other servers are copied again");

/// What one server sends to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Message {
    #[serde(rename = "head")]
    server: String,
    key: u64,
    copied: Progress,
    batch: Option<Batch>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Batch {
    /// How far the receiver had copied. A batch that is repeated no longer matches, and is ignored.
    follows: u64,
    /// How far it has copied with this batch.
    until: u64,
    /// As JSON, because a newer server has kinds that an older one cannot read.
    entries: Vec<Value>,
    /// The log has more events.
    is_partial: bool,
}

impl Message {
    /// How far the sender has copied the log of the server with this key.
    pub fn has_copied(&self, key: u64) -> u64 {
        self.copied.get(&key).copied().unwrap_or_default()
    }

    /// Whether the sender has more events than this message holds.
    pub fn is_partial(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.is_partial)
    }
}

/// A server's end of the exchange.
#[derive(Debug)]
pub struct Copies {
    log: EventLog,
    server: String,
    key: u64,
    copied: Mutex<Progress>,
}

impl Copies {
    /// For the server with this name and key. If the record of earlier copies cannot be read, the events are copied again.
    pub fn new(log: &EventLog, server: &str, key: u64) -> Self {
        let copied = PROGRESS.load_or_ignore(&log.directory().join(DIRECTORY_NAME));
        Self {
            log: log.clone(),
            server: server.to_owned(),
            key,
            copied: Mutex::new(copied.unwrap_or_default()),
        }
    }

    fn copied(&self) -> MutexGuard<'_, Progress> {
        // The map is valid after each of its changes.
        self.copied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next message for the server whose last message was `theirs`. Without one, it has no events yet.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn message(&self, theirs: Option<&Message>) -> io::Result<Message> {
        let batch = theirs.map(|theirs| self.batch(theirs.has_copied(self.key)));
        Ok(Message {
            server: self.server.clone(),
            key: self.key,
            batch: batch.transpose()?,
            copied: self.copied().clone(),
        })
    }

    fn batch(&self, follows: u64) -> io::Result<Batch> {
        let log = Snapshot::open(self.log.directory(), self.log.limits().rotated_files)?;
        let newest = log.last_sequence()?;
        // A log that was deleted counts from 1 again.
        let after = if follows > newest { 0 } else { follows };
        let selection = Selection {
            after: Some(after),
            ..Selection::default()
        };
        let query = Query {
            since: None,
            selection,
        };
        let mut batch = Batch {
            follows,
            until: after,
            ..Batch::default()
        };
        let (mut bytes, mut read) = (0, 0);
        let ended = log.read(&query, |entry| -> io::Result<()> {
            let (sequence, is_own) = (entry.sequence, entry.copied_from.is_none());
            let entry = serde_json::to_value(entry)?;
            let length = if is_own {
                entry.to_string().len() + 1
            } else {
                0
            };
            read += 1;
            if length > BATCH_BYTES {
                tracing::warn!(
                    sequence,
                    "an event is too long to be copied to the other servers"
                );
            } else if bytes + length > BATCH_BYTES || read > READ_MAX {
                batch.is_partial = true;
                return Err(io::ErrorKind::Interrupted.into());
            } else if is_own {
                bytes += length;
                batch.entries.push(entry);
            }
            batch.until = sequence;
            Ok(())
        });
        if !batch.is_partial {
            ended?;
        }
        Ok(batch)
    }

    /// Adds the events of `message` to the log, unless they are there already.
    ///
    /// # Errors
    /// The record of what was copied cannot be written. The events are copied again after the next start.
    pub fn receive(&self, message: &Message) -> io::Result<()> {
        let mut copied = self.copied();
        let until = copied.entry(message.key).or_default();
        let Some(batch) = message
            .batch
            .as_ref()
            .filter(|batch| batch.follows == *until)
        else {
            return Ok(());
        };
        *until = batch.until;
        if batch.entries.is_empty() {
            return Ok(());
        }
        let entries = batch.entries.iter().filter_map(|entry| {
            let mut entry = LogEntry::deserialize(entry).ok()?;
            entry.copied_from = Some(CopiedFrom {
                server: message.server.clone(),
                sequence: entry.sequence,
            });
            Some(entry)
        });
        self.log.record_copies(entries.collect());
        // The events come first: a crash in between repeats a batch, and loses none.
        self.log.settle();
        let directory = self.log.directory().join(DIRECTORY_NAME);
        create_directory(&directory)?;
        PROGRESS.write(&directory, &copied)
    }
}

#[cfg(test)]
mod tests {
    use api::events::Event;
    use tempfile::TempDir;

    use super::*;
    use crate::Limits;
    use crate::reader::Reader;

    struct Server(Copies, TempDir);

    impl Server {
        fn new(name: &str, key: u64) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let (log, _thread) = EventLog::start(folder.path(), Limits::default()).unwrap();
            Self(Copies::new(&log, name, key), folder)
        }

        fn record(&self, reason: &str) {
            let reason = reason.to_owned();
            self.0.log.record(Event::DaemonStopped { reason });
            self.0.log.settle();
        }

        fn entries(&self) -> Vec<String> {
            let mut all = Vec::new();
            let read = Reader::new(self.1.path(), 8, None).poll(|entry| {
                let Event::DaemonStopped { reason } = entry.event else {
                    panic!("{entry}")
                };
                let from = entry.copied_from.map(|from| format!(" of {}", from.server));
                all.push(reason + &from.unwrap_or_default());
                io::Result::Ok(())
            });
            read.map(|()| all).unwrap()
        }
    }

    /// Exchanges messages until both have everything. Each message arrives twice.
    fn exchange(standby: &Server, serving: &Server) {
        let mut answer: Option<Message> = None;
        loop {
            let request = standby.0.message(answer.as_ref()).unwrap();
            (0..2).for_each(|_| serving.0.receive(&request).unwrap());
            let next = serving.0.message(Some(&request)).unwrap();
            assert!(serde_json::to_vec(&next).unwrap().len() < BATCH_BYTES + 1000);
            (0..2).for_each(|_| standby.0.receive(&next).unwrap());
            if answer.is_some() && !request.is_partial() && !next.is_partial() {
                return;
            }
            answer = Some(next);
        }
    }

    #[test]
    fn each_event_is_copied_once_in_both_directions_also_after_a_restart() {
        let (a, mut b) = (Server::new("a", 1), Server::new("b", 2));
        a.record("1");
        b.record("2");
        exchange(&b, &a);
        b.0 = Copies::new(&b.0.log, "b", 2);
        a.record("3");
        exchange(&b, &a);
        exchange(&a, &b);
        assert_eq!(a.entries(), ["1", "2 of b", "3"]);
        assert_eq!(b.entries(), ["2", "1 of a", "3 of a"]);
    }

    #[test]
    fn a_long_log_arrives_in_parts_and_a_deleted_log_begins_again() {
        let (a, b) = (Server::new("a", 1), Server::new("b", 2));
        (0..10).for_each(|_| a.record(&"x".repeat(BATCH_BYTES / 4)));
        a.record(&"x".repeat(BATCH_BYTES));
        a.record("last");
        exchange(&b, &a);
        assert_eq!(b.entries().len(), 11);
        let a = Server::new("a", 1);
        a.record("again");
        exchange(&b, &a);
        assert_eq!(b.entries()[10..], ["last of a", "again of a"]);
    }
}
