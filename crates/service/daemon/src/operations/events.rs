//! The event log as a stream.

use api::commands;
use api::failure::Failure;
use api::protocol::{Frame, Sink};
use event_log::Query;
use event_log::reader::Reader;
use event_log::writer::EventLog;

use super::Operations;

api::handles! { Operations (self, operator, sink):
    Events(request) => stream_events(self.audit.log(), request, sink),
}

/// Sends the stored events of a log to the client. With `follow`, it then keeps sending new events.
pub(crate) fn stream_events(
    log: &EventLog,
    request: commands::Events,
    sink: &mut dyn Sink,
) -> Result<(), Failure> {
    let query = Query {
        since: request.since,
        selection: request.selection,
    };
    let reader = Reader::of(log.directory(), log.limits().rotated_files, query);
    let mut client = Client {
        sink,
        all_jobs: request.all_jobs,
        revision: request.revision.unwrap_or(0),
    };
    event_log::stream::send(log, reader, request.follow, &mut client)
}

/// A sink that drops the events that an older client could not parse.
struct Client<'a> {
    sink: &'a mut dyn Sink,
    all_jobs: bool,
    revision: u32,
}

impl Sink for Client<'_> {
    fn send(&mut self, frame: &Frame) -> std::io::Result<()> {
        match frame {
            Frame::Event(entry) if entry.event.needs_all_jobs() && !self.all_jobs => Ok(()),
            Frame::Event(entry) if entry.event.revision() > self.revision => Ok(()),
            _ => self.sink.send(frame),
        }
    }

    fn is_gone(&self) -> bool {
        self.sink.is_gone()
    }
}
