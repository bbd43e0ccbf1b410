//! Appending to the event log.
//!
//! One thread owns the file. Events come over a channel, so that a reactor never waits for the log; a batch of
//! them is written with one call and, if one of them is a fencing event, made durable with one fdatasync. The
//! truth about keys is the private region, which is durable before the command is answered; the log follows it.
//! During a storm of fences the thread [pauses](crate::pace) between batches, unless somebody waits for the log.
//!
//! The log rotates at [`Limits::file_bytes`]: `events.jsonl` becomes `events.jsonl.1`, that `.2` and so on, and
//! the oldest is removed. A torn last line, left by a crash, is ended at start, and readers skip it. If another program moves
//! or truncates the file, the next event goes to the file that has the name then.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::events::{Event, LogEntry};
use host::state_file::worker;
use jiff::Timestamp;

use super::fences::{FenceCounters, Fences};
use super::indexer::Indexer;
use super::pace::Pace;
use super::series::Series;
use crate::Limits;
pub use crate::log_file::LogFile;

/// The path of the `n`th rotated file (from 1), or of the current one (0).
pub fn rotated_path(directory: &Path, n: u32) -> PathBuf {
    Series::All.path(directory, n)
}

enum Message {
    Event(Timestamp, Box<Event>),
    Copies(Vec<LogEntry>),
    Barrier(Sender<()>),
    Tenants(std::collections::BTreeMap<String, String>),
    Stop,
}

/// Tells followers that there is something new, and whether there will be more.
#[derive(Debug, Default)]
struct Bell {
    state: Mutex<(u64, bool)>,
    rung: Condvar,
}

type Observer = Box<dyn Fn(&Event) + Send + Sync>;

/// Sees each event when it is recorded.
#[derive(Default)]
struct Observed(std::sync::OnceLock<Observer>);

impl std::fmt::Debug for Observed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Observed")
    }
}

/// A handle to the running log. Cloning is cheap; any thread may record.
#[derive(Clone, Debug)]
pub struct EventLog {
    sender: Sender<Message>,
    thread: std::thread::Thread,
    bell: Arc<Bell>,
    fences: Arc<FenceCounters>,
    observer: Arc<Observed>,
    directory: PathBuf,
    limits: Limits,
}

/// Ends the thread of the log when told to.
#[derive(Debug)]
pub struct EventLogThread {
    sender: Sender<Message>,
    thread: JoinHandle<()>,
}

impl EventLog {
    /// Opens the log of `directory` and starts its thread.
    pub fn start(directory: &Path, limits: Limits) -> io::Result<(Self, EventLogThread)> {
        let file = LogFile::open(directory, limits);
        let indexer = Indexer::start(directory, limits.rotated_files)?;
        let (sender, receiver) = channel();
        let bell = Arc::new(Bell::default());
        let ring = Arc::clone(&bell);
        let thread = std::thread::Builder::new()
            .name("events".to_owned())
            .spawn(move || write_events(file, indexer, &receiver, &ring))?;
        let log = Self {
            sender: sender.clone(),
            thread: thread.thread().clone(),
            bell,
            fences: Arc::default(),
            observer: Arc::default(),
            directory: directory.to_owned(),
            limits,
        };
        Ok((log, EventLogThread { sender, thread }))
    }

    /// Records that `event` happened now. Never blocks.
    pub fn record(&self, event: Event) {
        self.fences.note(&event);
        if let Some(observer) = self.observer.0.get() {
            observer(&event);
        }
        // It fails only after the log was stopped, at the very end of the daemon.
        if let Err(error) = self
            .sender
            .send(Message::Event(Timestamp::now(), Box::new(event)))
            && let Message::Event(_, event) = error.0
        {
            tracing::warn!(?event, "an event came after the event log was closed");
        }
    }

    /// Appends events of another server. That server has counted and reported them.
    pub(super) fn record_copies(&self, entries: Vec<LogEntry>) {
        // It fails only after the log was stopped.
        let _ = self.sender.send(Message::Copies(entries));
    }

    /// Calls `observer` with each event from now on. It must not block. A log has one observer, the first.
    pub fn observe(&self, observer: impl Fn(&Event) + Send + Sync + 'static) {
        self.observer.0.get_or_init(|| Box::new(observer));
    }

    /// Keeps a log for each of these tenants from now on, and deletes those of others. They are given by name, with their UUIDs.
    pub fn set_tenants(&self, tenants: std::collections::BTreeMap<String, String>) {
        // It fails only after the log was stopped.
        let _ = self.sender.send(Message::Tenants(tenants));
    }

    /// How many fences have been recorded.
    pub fn fences(&self) -> Fences {
        self.fences.read()
    }

    /// Waits until everything recorded before is in the file, unless the state directory hangs.
    pub fn settle(&self) {
        let (done, wait) = channel();
        if self.sender.send(Message::Barrier(done)).is_ok() {
            self.thread.unpark();
            // Any other error means that the log was stopped, and it stops with everything written.
            while worker::check(&self.directory).is_ok()
                && wait.recv_timeout(worker::BRIEFLY) == Err(RecvTimeoutError::Timeout)
            {
            }
        }
    }

    /// The directory of the log.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Its limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// How often the log was written so far: the argument of [`EventLog::wait`].
    pub fn written(&self) -> u64 {
        lock(&self.bell).0
    }

    /// Waits until the log was written more than `seen` times, for at most `patience`. False when the log was
    /// stopped and nothing more will come.
    pub fn wait(&self, seen: u64, patience: Duration) -> bool {
        let guard = lock(&self.bell);
        let (guard, _) = self
            .bell
            .rung
            .wait_timeout_while(guard, patience, |state| state.0 <= seen && !state.1)
            .unwrap_or_else(PoisonError::into_inner);
        !guard.1
    }
}

impl EventLogThread {
    /// Writes what was recorded before, makes it durable, and ends the thread.
    pub fn stop(self) {
        // If the thread is gone there is nothing to stop.
        let _ = self.sender.send(Message::Stop);
        if self.thread.join().is_err() {
            tracing::error!("the event log thread panicked");
        }
    }
}

fn lock(bell: &Bell) -> std::sync::MutexGuard<'_, (u64, bool)> {
    // The state is two words that are always valid.
    bell.state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_events(mut file: LogFile, indexer: Indexer, receiver: &Receiver<Message>, bell: &Bell) {
    if let Err(error) = file.catch_up() {
        tracing::error!(%error, "earlier fences could not be copied, and will be rotated out with routine events");
    }
    let (mut stop, mut pace) = (false, Pace(Instant::now()));
    let (mut tenants, mut copied) = (crate::tenants::TenantLogs::default(), 0);
    while !stop {
        if file.needs_indexing() {
            indexer.wake();
        }
        let (mut events, mut copies) = (Vec::new(), Vec::new());
        let mut barriers = Vec::new();
        let Ok(first) = receiver.recv() else { break };
        for message in std::iter::once(first).chain(receiver.try_iter()) {
            match message {
                Message::Event(time, event) => events.push((time, *event)),
                Message::Copies(entries) => copies.extend(entries),
                Message::Barrier(done) => barriers.push(done),
                Message::Stop => stop = true,
                Message::Tenants(now) => {
                    tenants.append(&events[std::mem::replace(&mut copied, events.len())..]);
                    if let Err(error) = tenants.follow(&file.directory, &now) {
                        tracing::error!(%error, "the logs of the tenants could not be set up");
                    }
                }
            }
        }
        tenants.append(&events[std::mem::take(&mut copied)..]);
        let has_fences = events.iter().any(|(_, event)| event.is_fencing());
        let has_events = !events.is_empty() || !copies.is_empty();
        if let Err(error) = file.append(events).and(file.append_entries(copies)) {
            // The daemon goes on: to stop serving because the log is full would turn it into an outage. The
            // hole in the sequence numbers shows that something is missing.
            tracing::error!(%error, "events could not be written to the event log");
        }
        if has_events {
            lock(bell).0 += 1;
            bell.rung.notify_all();
        }
        for done in barriers {
            // Who asked may have gone.
            let _ = done.send(());
        }
        if has_fences && !stop {
            std::thread::park_timeout(pace.pause_after_flush(Instant::now()));
        }
    }
    if let Err(error) = file.all.sync() {
        tracing::error!(%error, "the event log could not be made durable");
    }
    lock(bell).1 = true;
    bell.rung.notify_all();
    indexer.stop();
}
