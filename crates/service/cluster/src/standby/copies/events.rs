//! A standby exchanges new events with the active server once a second.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::peer_line::VALID;
use event_log::copies::{Copies, Message};
use links::Links;

use crate::Notice;
use crate::request::Topic;
use crate::route::Route;

const EVERY: Duration = Duration::from_secs(1);

/// Runs the exchanges on a thread, one after the other.
pub(super) struct EventCopier {
    copies: Arc<Copies>,
    /// The thread of the latest exchange. It returns the active server's last message.
    running: Option<JoinHandle<Option<Message>>>,
    due: Instant,
}

impl EventCopier {
    pub(super) fn new(copies: Copies) -> Self {
        Self {
            copies: Arc::new(copies),
            running: None,
            due: Instant::now(),
        }
    }

    /// Starts an exchange with the server that wrote `notice`, if one is due. It does not wait for the network.
    pub(super) fn follow(&mut self, notice: &Notice, links: &Arc<Links>) {
        if self.running.as_ref().is_some_and(|it| !it.is_finished()) || Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + EVERY;
        let last = self.running.take().and_then(|it| it.join().ok()).flatten();
        let (copies, route) = (Arc::clone(&self.copies), Route::to(notice, links));
        let thread = std::thread::Builder::new().name("copy-events".to_owned());
        let started = thread.spawn(move || {
            // A failure needs no warning here, because health reports its causes: a server that does not answer, or a full state
            // directory.
            exchange(&copies, &route, last)
                .inspect_err(|failure| tracing::debug!(%failure, "the events were not copied"))
                .ok()
        });
        self.running = started
            .inspect_err(|error| tracing::warn!(%error, "no thread can copy the events"))
            .ok();
    }
}

/// Exchanges messages until neither server has more events.
fn exchange(copies: &Copies, route: &Route, mut last: Option<Message>) -> Result<Message, Failure> {
    let failed = |error: std::io::Error| Failure::failed(error.to_string());
    loop {
        let request = copies.message(last.as_ref()).map_err(failed)?;
        let answer = route.ask::<Result<Message, Failure>>(Topic::Events, &request, VALID)??;
        copies.receive(&answer).map_err(failed)?;
        if last.is_some() && !request.is_partial() && !answer.is_partial() {
            return Ok(answer);
        }
        last = Some(answer);
    }
}
