//! Collects the facts that may show this server to be at fault, and hands the pool over if `diagnosis` says so (decision 36).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use daemon_process::timer::{Next, Task};
use diagnosis::packets::Quality;
use diagnosis::server::{Facts, Remedy, Symptom, judge};
use event_log::writer::EventLog;
use links::Links;
use volume_manager::pool::{keeper, opening, servers};

use super::carrier::Outage;
use crate::active::ActiveServer;
use crate::local_disks::probe::Probes;
use crate::members::Members;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How often this server checks whether a cut link keeps it from serving any volume: see [`Members::serves_nothing`].
const ASK_EVERY: Duration = Duration::from_secs(5);

/// A sign that guests would be better served by another server.
pub(super) struct Suspicion {
    pub(super) symptom: Symptom,
    /// The symptom as a message.
    pub(super) reason: String,
    /// The name and the key of a server that could take over.
    pub(super) successor: Option<(String, u64)>,
}

/// Tells the pool's keeper about the quality of the links, and lets it switch to a spare link.
struct Connections {
    links: Arc<Links>,
    probes: Arc<Probes>,
    active: Weak<ActiveServer>,
    log: EventLog,
    name: String,
}

impl keeper::Connections for Connections {
    fn qualities(&self) -> BTreeMap<String, Quality> {
        self.links.qualities()
    }

    fn has_spare_link(&self, computer: &str) -> bool {
        let peer = self.links.peer(computer);
        peer.is_ok_and(|it| self.probes.spare_link(&it).is_some())
    }

    fn use_spare_link(&self, computer: &str) {
        if let Ok(peer) = self.links.peer(computer)
            && let Some(link) = self.probes.spare_link(&peer)
        {
            self.links.use_link(&peer, link);
        }
    }

    fn is_hindered(&self, server: &str) -> bool {
        // A standby counts as unable to take over only if its state directory has a fault. Its other problems may be caused by
        // this server's bad link, so they are no reason against a handover.
        let heard = self
            .active
            .upgrade()
            .and_then(|it| it.reports().remove(server));
        heard.is_some_and(|it| it.says.is_hindered_by_state_directory())
    }

    fn note_offer(&self, to: &str) {
        tracing::warn!(
            to,
            "the links of this server lose packets, so it offers the pool"
        );
        self.log.record(Event::Server(ServerEvent::ServerHandsOver {
            server: self.name.clone(),
            to: to.to_owned(),
            reason:
                "its links to all other computers lose packets; it continues if nobody takes over"
                    .to_owned(),
        }));
    }
}

impl Members {
    /// Watches this server's networks while other servers share the pool, until the pool is handed over.
    pub(super) fn watch_networks(self: &Arc<Self>) -> Result<(), Failure> {
        let connections = Connections {
            links: Arc::clone(&self.links),
            probes: Arc::clone(&self.probes),
            active: Arc::downgrade(&self.active),
            log: self.log.clone(),
            name: self.active.name().to_owned(),
        };
        self.pool
            .watch_connections(connections, self.active.predecessor().is_some());
        let (this, mut outage, mut asked) = (Arc::clone(self), Outage::default(), Instant::now());
        let again = Next::After(CHECK_EVERY);
        let started = self.timer.add(Task::Carrier, again, move |_| {
            let mut hands_over = this.hands_over(this.guests_network(&mut outage));
            if !hands_over && asked.elapsed() >= ASK_EVERY {
                asked = Instant::now();
                hands_over = this.hands_over(Ok(this.serves_nothing()));
            }
            if hands_over {
                return Next::Never;
            }
            match this.active.is_shared() || !this.active.detours().is_empty() {
                true => again,
                false => Next::WhenWoken,
            }
        });
        started.map_err(|error| {
            Failure::failed(format!("cannot start a thread to watch the links: {error}"))
        })
    }

    /// Acts on the result of a check. Returns whether the pool is being handed over.
    fn hands_over(&self, found: Result<Option<Suspicion>, Failure>) -> bool {
        let acted = found.and_then(|it| it.map_or(Ok(false), |it| self.act_on(it)));
        acted.unwrap_or_else(|failure| {
            tracing::warn!(%failure, "cannot check the links of the pool addresses");
            false
        })
    }

    fn act_on(&self, suspicion: Suspicion) -> Result<bool, Failure> {
        if opening::is_under_way(&self.pool) {
            return Ok(false);
        }
        let remedy = judge(&Facts {
            symptom: suspicion.symptom,
            has_lease: servers::lease(&self.pool).is_in_force(reactor::now()),
            has_successor: suspicion.successor.is_some(),
        });
        let (Remedy::HandOver, Some((to, key))) = (remedy, suspicion.successor) else {
            return Ok(false);
        };
        if matches!(suspicion.symptom, Symptom::Unreached { .. }) {
            self.active
                .change_record(|record| record.moved_for_network = true)?;
        }
        self.log.record(Event::Server(ServerEvent::ServerHandsOver {
            server: self.active.name().to_owned(),
            to: to.clone(),
            reason: suspicion.reason,
        }));
        self.active.hand_over(&to, key);
        Ok(true)
    }

    /// Returns a suspicion if this server can serve no volume, and cannot reach another server. That other server is proposed as
    /// the successor if a third computer still reaches it. It then has a majority with the third computer, and may have the
    /// current copies.
    fn serves_nothing(&self) -> Option<Suspicion> {
        let is_cut_off = |name: &str| {
            self.probes
                .of(name)
                .is_some_and(|it| it.unreachable().is_some())
        };
        let mut others = self.active.known_servers();
        others.retain(|server| is_cut_off(&server.name));
        others.first()?;
        let volumes = self.pool.volumes();
        let is_served = |it: &Arc<volume_manager::Volume<_>>| {
            it.fault().is_none() && it.thin().fault().is_none()
        };
        if volumes.is_empty() || volumes.iter().any(is_served) {
            return None;
        }
        let name = self.probes.server_behind_cut_link();
        let other = others
            .into_iter()
            .find(|it| Some(&it.name) == name.as_ref());
        Some(Suspicion {
            symptom: Symptom::ServesNothing,
            reason: "it can serve no volume, and only a third computer reaches that server"
                .to_owned(),
            successor: other.map(|it| (it.name, it.key)),
        })
    }
}
