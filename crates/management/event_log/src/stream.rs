//! A log as a stream of frames.

use std::io;
use std::time::Duration;

use api::failure::Failure;
use api::protocol::{Frame, Sink};

use crate::reader::Reader;
use crate::writer::EventLog;

/// How often a quiet stream looks whether it should end.
const LOOK: Duration = Duration::from_secs(1);

/// Sends the events of `reader`, and with `follow` those that `log` writes later.
///
/// # Errors
/// The files cannot be read.
pub fn send(
    log: &EventLog,
    mut reader: Reader,
    follow: bool,
    sink: &mut dyn Sink,
) -> Result<(), Failure> {
    // What happened before the question is part of the answer.
    log.settle();
    loop {
        let seen = log.written();
        let sent = reader.poll(|event| sink.send(&Frame::Event(event)));
        match sent {
            Ok(()) => {}
            // The client has enough.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => {
                return Err(Failure::failed(format!(
                    "the event log cannot be read: {error}"
                )));
            }
        }
        // A log that was stopped has its last events read too.
        loop {
            if !follow || sink.is_gone() {
                return Ok(());
            }
            let is_running = log.wait(seen, LOOK);
            if log.written() > seen {
                break;
            }
            if !is_running {
                return Ok(());
            }
        }
    }
}
