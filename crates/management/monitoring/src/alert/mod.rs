//! Alerts send one message when a problem begins, and one when it is over. Optionally they also send heartbeats, and report
//! fences.
//!
//! [`Alert::follow`] compares the problems with those that were reported, and queues the differences. [`Alerts`] keeps the queues
//! on disk and delivers them, so that neither a restart nor a receiver that is down loses a message. Each alert has its own
//! thread: one that hangs delays no other.

mod causes;
mod deliver;
mod fences;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::alert::schedule::Work;
use api::alert::{Alert, Message, NOT_STARTED};
use api::failure::Failure;
use api::health::{Health, Level, Problem};
use api::model::Volume;
use causes::Causes;
use deliver::Undelivered;
pub use deliver::check;
pub use fences::report as report_fences;
use host::state_file::{StateFile, Unusable};
use jiff::Timestamp;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

/// The name of the file in the state directory.
pub const FILE: &str = "alerts.json";
const VERSION: u32 = 1;
const ALERTS: StateFile<Content> = StateFile::new(FILE).version(VERSION).queued();
/// A daemon that has not checked its health for this long sends no heartbeat.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(120);

/// The content of the file. Older versions read it too. They ignore new fields of an alert, but refuse new fields in this struct
/// and new kinds of messages.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    alerts: Vec<Alert>,
}

/// The delivery status of an alert's receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receiver {
    /// The name of the alert.
    pub alert: String,
    /// The alert's destination, without secrets.
    pub to: String,
    /// Since when and why it cannot be reached.
    pub failure: Option<(Timestamp, String)>,
    /// How many messages wait for it.
    pub queued: usize,
}

/// All alerts of a daemon.
pub struct Alerts {
    directory: PathBuf,
    computer: String,
    state: Mutex<State>,
    /// Signalled when an alert or its queue has changed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    alerts: BTreeMap<String, Alert>,
    /// The serial number of the most recently added alert. Each alert's thread finds its alert by such a number.
    number: u64,
    causes: Causes,
    /// The problems at the last check of health, grouped by cause.
    problems: Vec<Problem>,
    /// The time of the last health check.
    checked: Option<Instant>,
}

impl Alerts {
    /// Reads the file of the state directory; `None` if there is none.
    ///
    /// # Errors
    /// Why it cannot be used. The text quotes nothing from the file.
    pub fn read(state: &Path) -> Result<Option<Vec<Alert>>, Unusable> {
        Ok(ALERTS.read(state)?.map(|content| content.alerts))
    }

    /// Starts to deliver `alerts`, which are kept in the directory `state`.
    pub fn start(state: &Path, alerts: Vec<Alert>) -> Result<Arc<Self>, Failure> {
        let told = alerts.iter().flat_map(|alert| alert.told.keys().cloned());
        let this = Arc::new(Self {
            directory: state.to_owned(),
            computer: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            state: Mutex::new(State {
                causes: Causes::after(told),
                ..State::default()
            }),
            changed: Condvar::new(),
        });
        for mut alert in alerts {
            // An older version may have stored the address, with its secrets, in the failure reason.
            alert.problem = alert
                .problem
                .take()
                .map(|why| alert.hide_secrets(deliver::without_quotation(&why)));
            this.insert(&mut this.state.lock(), alert)?;
        }
        Ok(this)
    }

    /// All alerts, sorted by name. They include their secrets, so use [`Alert::shown`] to display one.
    pub fn list(&self) -> Vec<Alert> {
        self.state.lock().alerts.values().cloned().collect()
    }

    /// The delivery status of each alert's receiver.
    pub fn receivers(&self) -> Vec<Receiver> {
        let receiver = |alert: &Alert| Receiver {
            alert: alert.name.clone(),
            to: alert.to.to_string(),
            failure: alert.failing_since.zip(alert.problem.clone()),
            queued: alert.queue.len(),
        };
        self.state.lock().alerts.values().map(receiver).collect()
    }

    /// Replaces the alerts with `wanted`, and writes the file. An alert that exists already keeps its queue. A new alert reports
    /// the current problems.
    ///
    /// # Errors
    /// The file cannot be written. The alerts are in force nevertheless.
    pub fn set(self: &Arc<Self>, wanted: Vec<Alert>) -> Result<(), Failure> {
        let mut state = self.state.lock();
        let mut old = std::mem::take(&mut state.alerts);
        let mut started = Ok(());
        for mut new in wanted {
            let is_same = |old: &Alert| match (&old.id, &new.id) {
                (Some(old), Some(new)) => old == new,
                _ => old.name == new.name && old.to == new.to,
            };
            let kept = old.extract_if(.., |_, old| is_same(old)).next();
            match kept {
                Some((_, mut kept)) => {
                    (kept.name, kept.id, kept.options) = (new.name, new.id, new.options);
                    state.alerts.insert(kept.name.clone(), kept);
                }
                None => {
                    new.follow(&state.problems, Timestamp::now());
                    started = started.and(self.insert(&mut state, new));
                }
            }
        }
        self.changed.notify_all();
        started.and(ALERTS.store(&self.directory, &state.content()))
    }

    /// Sends a test message now. A failure counts like that of any other message.
    pub fn test(&self, name: &str) -> Result<(), Failure> {
        let alert = self.state.lock().alerts.get(name).cloned();
        let alert = alert.ok_or_else(|| unknown(name))?;
        let result = deliver::deliver(&alert, &Message::Test, &self.computer);
        self.record(alert.number, &Message::Test, &result);
        result.map_err(|Undelivered { why, in_full, .. }| {
            let why = in_full.unwrap_or(why);
            Failure::failed(format!("alert {name} cannot be delivered: {why}"))
                .advise("fix the receiver, or remove the alert and add it again")
        })
    }

    /// Forgets the problems that were reported: another server reports them from now on.
    pub fn forget(&self) {
        let now = Timestamp::now();
        self.change(&mut self.state.lock(), |alert| alert.forget(now));
    }

    /// Reports what has changed in `health`.
    pub fn follow(&self, health: &Health) {
        self.follow_with(health, &[]);
    }

    /// Reports what has changed in `health`. `volumes` must include the volumes that have problems. They are used to find the
    /// device that causes each volume's problem.
    pub fn follow_with(&self, health: &Health, volumes: &[Volume]) {
        let now = Timestamp::now();
        let mut state = self.state.lock();
        state.checked = Some(Instant::now());
        let problems = state.causes.group(health, volumes, now);
        self.change(&mut state, |alert| alert.follow(&problems, now));
        state.problems = problems;
    }

    /// Reports that the daemon cannot start, unless an earlier attempt to start has reported that. The problem counts as over at
    /// the first health check after a successful start. The process ends after this call, so the call waits, for a limited time,
    /// until each alert has delivered its queue or has failed to.
    pub fn not_started(&self, failure: &Failure) {
        let problem = Problem {
            id: NOT_STARTED.to_owned(),
            level: Level::Critical,
            what: format!("ringfence cannot start, and serves no volume: {failure}"),
            advice: failure.advice.clone(),
            since: Timestamp::now(),
        };
        let mut state = self.state.lock();
        state.checked = None;
        self.change(&mut state, |alert| alert.raise(&problem));
        let deadline = Instant::now() + deliver::COMMAND_LIMIT;
        while !state
            .alerts
            .values()
            .all(|alert| alert.has_tried(Instant::now()))
            && !self.changed.wait_until(&mut state, deadline).timed_out()
        {}
    }

    /// Queues one message about each fence for the alerts that subscribe to fences.
    fn fenced(&self, fences: &[Problem]) {
        self.change(&mut self.state.lock(), |alert| {
            let fences = if alert.options.fences { fences } else { &[] };
            for fence in fences {
                alert.push(Message::Begun {
                    problem: fence.clone(),
                    before: None,
                    once: true,
                });
            }
            !fences.is_empty()
        });
    }

    /// Applies `change` to all alerts. `change` returns whether it has changed the alert. If any has changed, the file is
    /// written.
    fn change(&self, state: &mut State, mut change: impl FnMut(&mut Alert) -> bool) {
        let mut changed = false;
        for alert in state.alerts.values_mut() {
            changed |= change(alert);
        }
        if !changed {
            return;
        }
        if let Err(error) = self.store_soon(state) {
            tracing::warn!(%error, "a restart may lose queued alerts");
        }
        self.changed.notify_all();
    }

    /// Writes the file in the background, so that a state directory that hangs delays no message. Only the daemon's user can read
    /// the file, because it has secrets.
    fn store_soon(&self, state: &State) -> std::io::Result<()> {
        ALERTS.write_soon(&self.directory, &state.content())
    }

    /// Adds an alert and starts its thread.
    fn insert(self: &Arc<Self>, state: &mut State, mut alert: Alert) -> Result<(), Failure> {
        state.number += 1;
        let (this, number) = (Arc::clone(self), state.number);
        alert.number = number;
        alert.start_timers(Instant::now());
        state.alerts.insert(alert.name.clone(), alert);
        std::thread::Builder::new()
            .name("alert".to_owned())
            .spawn(move || this.work(number))
            .map(drop)
            .map_err(|error| {
                Failure::failed(format!("cannot start a thread for the alert: {error}"))
            })
    }

    /// Delivers the messages of an alert until it is removed.
    fn work(&self, number: u64) {
        while let Some((alert, work)) = self.next(number) {
            match work {
                Work::Send(message) => {
                    let result = deliver::deliver(&alert, &message, &self.computer);
                    self.record(number, &message, &result);
                }
                Work::Probe => {
                    let failure = deliver::probe(&alert).err();
                    if let Some(alert) = self.state.lock().numbered(number) {
                        alert.probe_again(failure.is_some(), Instant::now());
                        alert.probed(failure);
                    }
                }
            }
        }
    }

    /// Waits until an alert has work; `None` when it was removed.
    fn next(&self, number: u64) -> Option<(Alert, Work)> {
        let mut state = self.state.lock();
        loop {
            let is_checked = state
                .checked
                .is_some_and(|at| at.elapsed() < HEALTH_MAX_AGE);
            let (alert, now) = (state.numbered(number)?, Instant::now());
            match alert.due(now) {
                Ok(Work::Send(Message::Heartbeat)) if !is_checked => {
                    alert.skip(&Message::Heartbeat, now)
                }
                Ok(work) => return Some((alert.clone(), work)),
                Err(pause) => drop(self.changed.wait_for(&mut state, pause)),
            }
        }
    }

    /// Records how a delivery went.
    fn record(&self, number: u64, message: &Message, result: &Result<(), Undelivered>) {
        let mut state = self.state.lock();
        let Some(alert) = state.numbered(number) else {
            return;
        };
        match result {
            Ok(()) => alert.sent(message, Instant::now()),
            Err(_) if *message == Message::Test => {}
            Err(Undelivered {
                why, retry_after, ..
            }) => {
                if alert.problem.as_ref() != Some(why) {
                    tracing::warn!(
                        alert = alert.name,
                        why,
                        "the alert was not delivered; it will be retried"
                    );
                }
                alert.not_sent(message, *retry_after, Instant::now());
            }
        }
        let why = result.as_ref().err().map(|failure| failure.why.clone());
        if (alert.tried(message, why) || *message == Message::Test)
            && let Err(error) = self.store_soon(&state)
        {
            tracing::warn!(%error, "a restart may repeat an alert");
        }
        self.changed.notify_all();
    }
}

impl State {
    fn content(&self) -> Content {
        Content {
            version: VERSION,
            alerts: self.alerts.values().cloned().collect(),
        }
    }

    fn numbered(&mut self, number: u64) -> Option<&mut Alert> {
        self.alerts
            .values_mut()
            .find(|alert| alert.number == number)
    }
}

/// The failure for a name that no alert has.
pub fn unknown(name: &str) -> Failure {
    Failure::not_found(format!("there is no alert {name}"))
        .advise("'ringfence alert list' shows them")
}

#[cfg(test)]
mod tests;
