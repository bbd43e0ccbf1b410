//! The portals of a standby: the addresses at which it listens, and whether it forwards, holds or refuses new connections of
//! guests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::advertised::Advertised;
use api::model::PoolAddress;
use api::serve::ServeArgs;
use links::tunnel::Protocol;
use portals::forwarder::{Course, Forwarder, Listeners};
use reactor::{Handle, Reactors};

use super::Standby;
use crate::addresses::portal_problems;
use crate::listen;
use crate::route::Route;
use crate::target_ports::Offered;

/// New connections of guests are held, instead of forwarded, once the active server has shown no heartbeat for this long. The
/// tunnels to a dead server take longer than that to close. So when their guests reconnect, they are already held, and this
/// server serves them after the takeover.
const QUIET: Duration = Duration::from_millis(1500);

/// New connections of guests are refused when no server has been active for this long.
const UNSERVED: Duration = Duration::from_secs(10);

pub(super) struct Portals {
    iscsi: Vec<SocketAddr>,
    nvme: Vec<SocketAddr>,
    api: Option<SocketAddr>,
    advertised: Vec<Advertised>,
    forwarder: Forwarder,
    /// The portals that this standby should forward. `None` while the pool does not allow forwarding.
    wanted: Option<Vec<(Protocol, SocketAddr)>>,
    /// The errors of the portals that could not be bound.
    problems: Vec<String>,
    /// When a server was last seen to be active.
    served: Instant,
    /// The opening of the pool in which the last notice was written.
    opening: u64,
}

impl Portals {
    pub(super) fn new(name: &str, args: &ServeArgs, control: &Handle, reactors: Reactors) -> Self {
        Self {
            iscsi: args.portals.clone(),
            nvme: args.nvme.clone(),
            api: args.api,
            advertised: args.advertise.clone(),
            forwarder: Forwarder::new(name, control.clone(), reactors),
            wanted: None,
            problems: Vec::new(),
            served: Instant::now(),
            opening: 0,
        }
    }

    fn own(&self, of_pool: &[PoolAddress]) -> Vec<(Protocol, SocketAddr)> {
        let iscsi = listen::own_portals(&self.iscsi, &listen::of_pool(of_pool))
            .into_iter()
            .map(|it| (Protocol::Iscsi, it));
        iscsi
            .chain(
                listen::own_nvme_portals(&self.nvme, of_pool)
                    .into_iter()
                    .map(|(it, _)| (Protocol::Nvme, it)),
            )
            .collect()
    }

    /// The problems that would keep this server from listening at its portals and at the pool's addresses after a takeover.
    pub(super) fn blockers(&self, of_pool: &[PoolAddress]) -> Vec<String> {
        let is_tried = |address: &SocketAddr| {
            self.wanted
                .iter()
                .flatten()
                .any(|(_, wanted)| wanted == address)
        };
        let untried = Vec::from_iter(
            self.iscsi
                .iter()
                .copied()
                .chain(self.api)
                .filter(|it| !is_tried(it)),
        );
        let cut_off = match of_pool.is_empty() {
            true => [portal_problems(&self.iscsi), portal_problems(&self.nvme)].concat(),
            false => Vec::new(),
        };
        [
            crate::addresses::standby_problems(of_pool, &untried),
            cut_off,
            self.problems.clone(),
        ]
        .concat()
    }

    /// A message if this standby fails to forward its guests to the active server.
    pub(super) fn note(&self) -> Option<String> {
        self.forwarder
            .failure()
            .map(|why| format!("it cannot forward its guests: {why}"))
    }

    /// The portals that this standby forwards, for its report to the active server. `None` while the pool does not allow
    /// forwarding.
    pub(super) fn offered(&self) -> Option<Vec<Offered>> {
        let offer = |(at, &(protocol, wanted)): (usize, &(Protocol, SocketAddr))| {
            let address = self.forwarder.bound(protocol, wanted).unwrap_or(wanted);
            let advertised = self
                .advertised
                .iter()
                .find(|it| it.applies_to(address, at == 0 && protocol == Protocol::Iscsi));
            Offered {
                protocol,
                address,
                advertised: advertised.map(|it| it.address().to_owned()),
            }
        };
        Some(
            self.wanted
                .as_ref()?
                .iter()
                .enumerate()
                .map(offer)
                .collect(),
        )
    }

    /// Holds new connections of guests, because this server is taking over.
    pub(super) fn hold(&self) {
        self.forwarder.set_course(Course::Hold);
    }

    pub(super) fn into_listeners(self) -> Listeners {
        self.forwarder.into_listeners()
    }
}

impl Standby {
    /// Listens at this server's portals if the pool allows that, and decides where new guests go.
    pub(super) fn follow_portals(&mut self) {
        let devices = &self.devices;
        let has_answered = self.prover.servers_within(QUIET).is_some();
        let is_served = devices.is_served(QUIET) || has_answered && !devices.is_closed();
        let notice = devices
            .notice()
            .filter(|notice| notice.takes_tunnels && !devices.is_removed());
        let portals = &mut self.portals;
        portals.wanted = notice.map(|notice| portals.own(&notice.addresses));
        portals.problems = portals
            .forwarder
            .listen(portals.wanted.as_deref().unwrap_or_default());
        // A notice with this server's own name is from before its restart. There is no server to forward to.
        let course = match notice.filter(|notice| is_served && notice.server != self.me.name) {
            Some(notice) => {
                portals.served = Instant::now();
                let route = Route::to(notice, &self.links);
                Course::Forward(Arc::new(move |origin| route.tunnel(origin)))
            }
            None if portals.served.elapsed() < UNSERVED => Course::Hold,
            None => Course::Refuse,
        };
        portals.forwarder.set_course(course);
        // After the active server has announced that it stops, the forwarder holds new connections. End that hold only when the
        // pool has been opened again. A change of `course` is no sign of a new active server, because a late heartbeat changes it
        // too.
        if std::mem::replace(&mut portals.opening, devices.opening()) != devices.opening() {
            portals.forwarder.forget_stop();
        }
    }
}
