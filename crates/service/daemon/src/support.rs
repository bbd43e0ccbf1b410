//! Collects the support file, in the same way on an active server, a standby and a witness.
//!
//! This module reads no state file and no record of the pool. The support file's sections are the daemon's log and the replies of
//! ordinary commands, and none of those contains a secret. A new section must not contain one either.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::commands;
use api::events::filter::Selection;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::SupportFile;
use api::protocol::{Answer, Frame, Handler, JobScope, Reply, Request, Sink, WantedPool};
use api::serve::ServeArgs;
use jiff::Timestamp;
use serde_json::{Value, json};

/// How long collecting all sections of the support file may take. The command `health` answers within half of that time, even
/// while the pool hangs.
const PATIENCE: Duration = Duration::from_secs(20);

/// The size limit for all sections together. It is below [`api::line::LINE_MAX_BYTES`], the largest reply that a client reads.
const MAX_BYTES: usize = 15 << 20;

/// The name of each section, and the request that fills it.
fn sections() -> Vec<(&'static str, Request)> {
    let events = |kinds: &[&str]| {
        let mut selection = Selection {
            last: Some(SupportFile::EVENTS),
            ..Selection::default()
        };
        selection.filter.kinds = kinds.iter().map(ToString::to_string).collect();
        Request::from(commands::Events {
            since: None,
            follow: false,
            selection,
            all_jobs: true,
            revision: Some(Event::REVISION),
        })
    };
    let volumes = commands::VolumeList {
        tenant: None,
        uuid: None,
        label: None,
        after: None,
        limit: None,
    };
    let jobs = commands::JobList {
        show: Some(JobScope::All),
    };
    // Fences and failovers get their own section, because routine events soon push them out of the latest events.
    let fences = events(&["fenced", "preempted", "race", "member-fenced", "head"]);
    vec![
        ("status", commands::Status {}.into()),
        ("health", commands::Health {}.into()),
        ("pool", commands::PoolShow {}.into()),
        ("space", commands::PoolSpace {}.into()),
        (
            "configuration",
            commands::PoolBackup { secrets: false }.into(),
        ),
        ("devices", commands::DeviceList {}.into()),
        ("volumes", volumes.into()),
        ("jobs", jobs.into()),
        ("domains", commands::DomainList {}.into()),
        ("sessions", commands::SessionList {}.into()),
        ("overview", commands::Overview { cursor: None }.into()),
        ("schedules", commands::ScheduleList {}.into()),
        ("verification", commands::PoolVerifyShow {}.into()),
        ("sites", commands::SiteList {}.into()),
        ("replicas", commands::ReplicaList {}.into()),
        ("alerts", commands::AlertList {}.into()),
        ("events", events(&[])),
        ("fences_and_failovers", fences),
    ]
}

/// Answers the command `support` for the listeners, and passes all other requests on.
pub struct WithSupport {
    handler: Arc<dyn Handler>,
    /// The options of `serve`, as text. They contain the paths of secret files, but no secret.
    options: String,
}

impl WithSupport {
    /// Wraps `handler`, which runs the commands whose replies become the sections of the support file.
    pub fn new(handler: Arc<dyn Handler>, args: &ServeArgs) -> Self {
        Self {
            handler,
            options: format!("{args:?}"),
        }
    }
}

impl Handler for WithSupport {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        if !matches!(request, Request::Support(_)) {
            return self.handler.handle(request, operator, sink);
        }
        let mut file = collect(&self.handler, operator, PATIENCE);
        file.add("system", Ok(host::system::describe()));
        file.add("options", Ok(json!(self.options)));
        file.add("log", Ok(json!(daemon_process::recent_log::lines())));
        fit(&mut file, MAX_BYTES);
        Ok(file.into_answer())
    }

    fn handle_in(
        &self,
        wanted: WantedPool,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        if !matches!(request, Request::Support(_)) {
            return self.handler.handle_in(wanted, request, operator, sink);
        }
        self.handler
            .handle_in(wanted, commands::Health {}.into(), operator, sink)?;
        self.handle(request, operator, sink)
    }
}

/// The answer to a command `support` that did not come through this server's own listeners.
pub fn not_passed_on() -> Failure {
    Failure::refused(
        "a support file is collected only by the server that the client has connected to",
    )
}

/// Collects the sections of the support file, and gives up on those that take longer than `patience`. Each section has its own
/// thread, because the file is needed most while a part of the daemon hangs.
fn collect(handler: &Arc<dyn Handler>, operator: &Operator, patience: Duration) -> SupportFile {
    let (mut file, deadline) = (
        SupportFile::new(Timestamp::now()),
        Instant::now() + patience,
    );
    let ((report, reports), mut pending) = (mpsc::channel(), BTreeSet::new());
    for (name, request) in sections() {
        let (handler, operator, report) = (Arc::clone(handler), operator.clone(), report.clone());
        let work = move || drop(report.send((name, section(&*handler, request, &operator))));
        if let Err(error) = std::thread::Builder::new()
            .name("support".to_owned())
            .spawn(work)
        {
            file.add(
                name,
                Err(Failure::failed(format!(
                    "a thread cannot be started: {error}"
                ))),
            );
        } else {
            pending.insert(name);
        }
    }
    drop(report);
    while let Ok((name, content)) =
        reports.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        pending.remove(name);
        file.add(name, content);
    }
    for name in pending {
        file.add(
            name,
            Err(Failure::failed("the daemon did not answer in time")),
        );
    }
    file
}

/// Removes the largest sections from `file`, until the remaining ones have at most `max_bytes` together.
fn fit(file: &mut SupportFile, max_bytes: usize) {
    let sections = file.sections.iter();
    let by_size = BTreeSet::from_iter(
        sections.map(|(name, content)| (content.to_string().len(), name.clone())),
    );
    let mut total = 0;
    for (bytes, name) in by_size {
        total += bytes;
        if total > max_bytes {
            file.sections.remove(&name);
            file.add(&name, Err(Failure::failed("it is too large")));
        }
    }
}

/// Runs `request`, and returns its reply as the HTTP API would. For a request without an HTTP route, returns the streamed events.
fn section(handler: &dyn Handler, request: Request, operator: &Operator) -> Result<Value, Failure> {
    let (route, mut events) = (request.definition().route, Events(Vec::new()));
    let answer = handler.handle(request, operator, &mut events)?;
    match route {
        Some(route) => (route.body)(answer),
        None => Ok(Value::Array(events.0)),
    }
}

struct Events(Vec<Value>);

impl Sink for Events {
    fn send(&mut self, frame: &Frame) -> std::io::Result<()> {
        if let Frame::Event(entry) = frame {
            self.0.push(serde_json::to_value(entry)?);
        }
        Ok(())
    }

    fn is_gone(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers only while its lock is free.
    struct Stalled(parking_lot::Mutex<()>);

    impl Handler for Stalled {
        fn handle(&self, _: Request, _: &Operator, _: &mut dyn Sink) -> Result<Answer, Failure> {
            drop(self.0.lock());
            Ok(Answer::Done)
        }
    }

    #[test]
    fn a_file_that_is_too_large_loses_its_largest_section() {
        let mut file = SupportFile::new(Timestamp::UNIX_EPOCH);
        for (name, bytes) in [("a", 60), ("b", 10), ("c", 50)] {
            file.add(name, Ok(json!("x".repeat(bytes))));
        }
        fit(&mut file, 100);
        assert_eq!(Vec::from_iter(file.sections.keys()), ["b", "c"]);
        assert_eq!(file.missing["a"], "it is too large");
    }

    #[test]
    fn a_daemon_that_hangs_still_gives_a_file_that_names_the_missing_sections() {
        let daemon = Arc::new(Stalled(Default::default()));
        let handler: Arc<dyn Handler> = daemon.clone();
        let _hanging = daemon.0.lock();
        let operator = Operator::Server { server: "a".into() };
        let file = collect(&handler, &operator, Duration::ZERO);
        assert_eq!(file.missing.len(), sections().len());
        assert_eq!(file.missing["volumes"], "the daemon did not answer in time");
    }
}
