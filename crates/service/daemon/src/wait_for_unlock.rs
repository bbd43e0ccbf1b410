//! Starts the daemon while encrypted disks are still locked. The daemon waits if the state directory's disk is locked, or if a
//! single server cannot open its pool without the locked disks.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::commands;
use api::events::encryption::EncryptionEvent;
use api::events::{Event, Operator};
use api::failure::{Code, Failure, FailureKind};
use api::health::{Health, Level};
use api::protocol::{Answer, Handler, Reply, Request, Sink};
use daemon_process::signals::{Inbox, Order};
use daemon_process::{notify, restart};
use disks::device_list::DeviceList;
use disks::disk::Disk;
use event_log::writer::EventLog;
use jiff::Timestamp;
use monitoring::health::Facts;
use parking_lot::Mutex;
use serde_json::json;
use volume_manager::Pool;

use crate::listeners::Listeners;
use crate::locked_disks::LockedDisks;
use crate::open_pool;
use crate::operations::{since_boot, stream_events};
use crate::this_server::ThisServer;
use crate::witness_handler::{metrics_without_pool, status_without_pool};

/// The pause between two checks for the awaited mount or the locked disks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often to try to open the pool while the set of locked disks is unchanged. A retry can succeed, because a disk that is not
/// locked may have appeared late and completed the majority of the pool's devices.
const TRY_EVERY: Duration = Duration::from_secs(15);
/// How long the first start after a boot waits for all disks. Disks are unlocked one after another. The copies on a disk that is
/// unlocked after the pool has opened are detached, and need a resync.
const FOR_ALL: Duration = Duration::from_secs(30);
/// How long the daemon waits for locked disks before it sends alerts about them. A short wait is normal at every boot.
const ALERT_AFTER: Duration = Duration::from_secs(60);

/// Waits until the file system of the state directory is mounted. Returns false if the daemon is told to stop first.
pub fn wait_for_state(state: &Path, signals: &mut Inbox) -> bool {
    let mut is_logged = false;
    while let Some(point) = host::mounts::awaited_by_state(state) {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(
                "waiting until {} is mounted: /etc/fstab lists it, and it holds the state directory",
                point.display()
            );
        }
        if let Some(Order::Stop(_)) = signals.next_within(LOOK_EVERY) {
            return false;
        }
    }
    true
}

/// How the start of a single server has ended.
pub enum Unlocked {
    /// The pool is open. The listeners are open too if the daemon has waited.
    Opened(Arc<Pool<Disk>>, Option<Listeners>),
    /// The daemon was told to stop or restart before the pool opened.
    Ordered(Listeners, Order),
}

impl ThisServer<'_> {
    /// Opens the pool of a single server. While that fails and disks are locked, the daemon waits and answers operators.
    pub fn open_when_unlocked(
        &self,
        list: &mut DeviceList,
        signals: &mut Inbox,
    ) -> Result<Unlocked, Failure> {
        let (began, since) = (Instant::now(), Timestamp::now());
        let look = |list: &DeviceList| LockedDisks::listed(self.state, list.entries(), &self.name);
        let health = |locked: &LockedDisks| {
            let problem = locked.problem(Level::Critical, "the pool is not served", since);
            Health::new(problem.into_iter().collect(), "")
        };
        // Wait for all disks only on the first start after a boot. If the event log shows that the daemon has already run since
        // the boot, guests are waiting for it, so open the pool without delay.
        let booted = since.checked_sub(since_boot()).ok();
        let has_run = event_log::last_time(self.state) > booted;
        let mut waiting: Option<(Listeners, Arc<LockedHandler>)> = None;
        loop {
            let locked = look(list);
            if locked.0.is_empty() || has_run || began.elapsed() >= FOR_ALL {
                match open_pool::open(
                    list,
                    self.control(),
                    self.log,
                    &self.server,
                    &self.opener,
                    &locked,
                ) {
                    Ok(pool) => {
                        return Ok(Unlocked::Opened(
                            pool,
                            waiting.map(|(listeners, _)| listeners),
                        ));
                    }
                    Err(failure) if locked.0.is_empty() || failure.kind == FailureKind::Busy => {
                        return Err(failure);
                    }
                    // Log only the message. The failure's advice would be to recover the pool without the disks, which are only
                    // locked.
                    Err(failure) => {
                        tracing::warn!("waiting for locked disks, because {}", failure.message)
                    }
                }
            }
            let (listeners, handler) = match waiting.take() {
                Some(open) => open,
                None => self.begin_waiting(&locked, health(&locked))?,
            };
            *handler.health.lock() = health(&locked);
            if began.elapsed() >= ALERT_AFTER {
                self.alerts.follow(&health(&locked));
            }
            let tried = Instant::now();
            while tried.elapsed() < TRY_EVERY && look(list) == locked {
                match signals.next_within(LOOK_EVERY) {
                    None | Some(Order::Reload | Order::Look) => {}
                    Some(order) => return Ok(Unlocked::Ordered(listeners, order)),
                }
            }
            waiting = Some((listeners, handler));
        }
    }

    fn begin_waiting(
        &self,
        locked: &LockedDisks,
        health: Health,
    ) -> Result<(Listeners, Arc<LockedHandler>), Failure> {
        for (path, reason) in &locked.0 {
            let (path, reason) = (path.display().to_string(), reason.clone());
            self.log
                .record(Event::Encryption(EncryptionEvent::DeviceLocked {
                    path,
                    reason,
                }));
        }
        let handler = Arc::new(LockedHandler {
            state: self.state.to_owned(),
            log: self.log.clone(),
            health: Mutex::new(health),
        });
        let listeners = self.open_listeners(Arc::clone(&handler) as Arc<_>)?;
        restart::end_wait();
        notify::notify("READY=1");
        let paths = Vec::from_iter(locked.0.keys().map(|path| path.display().to_string()));
        self.output.line(&json!({ "locked": paths }), || {
            format!("waiting for {}", paths.join(", "))
        })?;
        self.say_ready()?;
        Ok((listeners, handler))
    }
}

/// Handles commands while a single server waits for its encrypted disks to be unlocked.
struct LockedHandler {
    state: PathBuf,
    log: EventLog,
    health: Mutex<Health>,
}

impl Handler for LockedHandler {
    fn handle(
        &self,
        request: Request,
        _: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let health = self.health.lock().clone();
        match request {
            Request::Status(_) => Ok(status_without_pool(&self.state, health).into_answer()),
            Request::Health(_) => Ok(health.into_answer()),
            Request::Metrics(commands::Metrics { format, .. }) => {
                metrics_without_pool(Facts::default(), health, &self.log, format)
                    .map(Reply::into_answer)
            }
            Request::Events(request) => {
                stream_events(&self.log, request, sink).map(Reply::into_answer)
            }
            _ => Err(
                Failure::refused("the pool is not open yet, because its disks are locked")
                    .with_code(Code::TryAgain)
                    .advise("'ringfence health' names them"),
            ),
        }
    }
}
