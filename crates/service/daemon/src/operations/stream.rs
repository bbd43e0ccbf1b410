//! The event log as a stream.

use api::events::filter::Selection;
use api::failure::Failure;
use api::protocol::Sink;
use event_log::Query;
use event_log::reader::Reader;
use event_log::writer::EventLog;
use jiff::Timestamp;

use super::Operations;

api::handles! { Operations (self, operator, sink):
    Events { since, follow, selection } => self.events(since, selection, follow, sink),
}

impl Operations {
    pub(super) fn events(
        &self,
        since: Option<Timestamp>,
        selection: Selection,
        follow: bool,
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        stream_events(self.audit.log(), since, selection, follow, sink)
    }
}

/// Sends the events of a log, and with `follow` those that come.
pub(crate) fn stream_events(
    log: &EventLog,
    since: Option<Timestamp>,
    selection: Selection,
    follow: bool,
    sink: &mut dyn Sink,
) -> Result<(), Failure> {
    let reader = Reader::of(
        log.directory(),
        log.limits().rotated_files,
        Query { since, selection },
    );
    event_log::stream::send(log, reader, follow, sink)
}
