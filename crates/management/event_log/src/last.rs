//! The newest event, so that what happens again and again is written once.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use api::events::{Event, LogEntry};
use jiff::Timestamp;

use super::reader::Reader;
use crate::{Limits, Query};

/// The last event in the log of `directory`; `None` also when that cannot be told.
pub fn last(directory: &Path) -> Option<Event> {
    last_entry(directory, None).map(|entry| entry.event)
}

/// When that was.
pub fn last_time(directory: &Path) -> Option<Timestamp> {
    last_entry(directory, None).map(|entry| entry.time)
}

/// The portals with which a daemon last began to serve.
pub fn last_portals(directory: &Path) -> Vec<SocketAddr> {
    match last_entry(directory, Some("daemon-started")).map(|entry| entry.event) {
        Some(Event::DaemonStarted { portals, .. }) => {
            portals.iter().map_while(|it| it.parse().ok()).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether the log has an event of this kind.
pub fn has_kind(directory: &Path, kind: &str) -> bool {
    last_entry(directory, Some(kind)).is_some()
}

fn last_entry(directory: &Path, kind: Option<&str>) -> Option<LogEntry> {
    let mut query = Query::default();
    query.selection.filter.kinds.extend(kind.map(str::to_owned));
    // Copies from other servers may follow this server's last event of that kind.
    query.selection.last = kind.is_none().then_some(1);
    let mut last = None;
    let mut reader = Reader::of(directory, Limits::default().rotated_files, query);
    let read = reader.poll(|entry| {
        // The clock, the failures and the portals of another server say nothing about this one.
        if entry.copied_from.is_none() {
            last = Some(entry);
        }
        Ok::<(), io::Error>(())
    });
    read.ok().and(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::Copies;
    use crate::writer::EventLog;

    #[test]
    fn a_copied_start_of_another_server_does_not_hide_the_own_portals() {
        let server = |key: u64, portal: &str| {
            let folder = tempfile::tempdir().unwrap();
            let (log, thread) = EventLog::start(folder.path(), Limits::default()).unwrap();
            log.record(Event::DaemonStarted {
                version: String::new(),
                pid: 1,
                portals: vec![portal.to_owned()],
                after_crash: None,
            });
            log.settle();
            (Copies::new(&log, portal, key), folder, thread)
        };
        let (a, folder, _thread) = server(1, "10.0.0.1:3260");
        let (b, _folder, _thread) = server(2, "10.0.0.2:3260");
        let request = a.message(None).unwrap();
        a.receive(&b.message(Some(&request)).unwrap()).unwrap();
        assert_eq!(last(folder.path()), None, "the newest event is the copy");
        let own: SocketAddr = "10.0.0.1:3260".parse().unwrap();
        assert_eq!(last_portals(folder.path()), [own]);
        assert!(has_kind(folder.path(), "daemon-started"));
    }
}
