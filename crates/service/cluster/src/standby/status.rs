//! What operators and alerts learn from a standby.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use volume_manager::standby::STILL;

use super::Standby;
use crate::standby_view::View;

/// How often this server's health is passed to the alerts.
const ALERT_EVERY: Duration = Duration::from_secs(5);

pub(super) struct Status {
    /// The state that operators' commands read.
    pub(super) view: Arc<Mutex<View>>,
    /// When the alerts last got this server's health.
    alerted: Instant,
    /// The warning that no server is active was already logged for the current outage.
    has_explained: bool,
}

impl Status {
    pub(super) fn new(name: &str) -> Self {
        Self {
            view: Arc::new(Mutex::new(View {
                name: name.to_owned(),
                since: Timestamp::now(),
                unserved_since: Some((Instant::now(), Timestamp::now())),
                ..View::default()
            })),
            // Delay the first alert, because a server that has just started has not checked everything yet.
            alerted: Instant::now(),
            has_explained: false,
        }
    }

    /// The servers that an operator has declared to be off.
    pub(super) fn declared_dead(&self) -> BTreeSet<String> {
        self.view.lock().dead.clone()
    }
}

impl Standby {
    /// Whether some server is serving initiators. A recent answer of the active server decides that. Without one, the heartbeat
    /// on the devices does.
    fn has_active_server(&self) -> bool {
        match self.prover.servers_within(STILL) {
            _ if self.devices.is_closed() => false,
            Some(servers) => servers.iter().any(|server| server.serving),
            None if self.devices.is_blind() && self.prover.has_answer() => true,
            None => self.devices.sees_heartbeat(),
        }
    }

    /// Updates the `View` that operators' commands read, and periodically passes this server's health to the alerts.
    pub(super) fn show(&mut self) {
        let (devices, has_active_server) = (&self.devices, self.has_active_server());
        let (others, _) = devices.others();
        let status = &mut self.status;
        let mut view = status.view.lock();
        view.serving = devices.heartbeat().map(|mark| match devices.notice() {
            Some(notice) if devices.opening() == mark.opening => notice.server.clone(),
            // A new server's heartbeat can arrive before its notice.
            _ => devices.server_of(mark).name,
        });
        view.problems = self.takeover.failure().into_iter().collect();
        self.prover.show(&mut view);
        view.others = others.into_iter().map(|server| server.name).collect();
        view.is_served = devices.is_served(STILL);
        view.is_removed = devices.is_removed();
        view.unserved_since = match has_active_server {
            true => None,
            false => view
                .unserved_since
                .or(Some((Instant::now(), Timestamp::now()))),
        };
        let is_overdue = view
            .unserved_since
            .is_some_and(|(at, _)| at.elapsed() >= 2 * STILL);
        if is_overdue && !status.has_explained {
            let problems = view.problems.join("; ");
            tracing::warn!(
                problems,
                "no server is active; a takeover needs a majority of the devices to answer promptly for 3 s"
            );
        }
        status.has_explained = is_overdue;
        if view.is_served {
            view.dead.clear();
        }
        if status.alerted.elapsed() >= ALERT_EVERY {
            let health = view.check_health(Timestamp::now());
            drop(view);
            status.alerted = Instant::now();
            let credentials = self.copies.credentials();
            let health = monitoring::health::with_alerts(health, &credentials.facts());
            credentials.alerts.follow(&health);
        }
    }
}
