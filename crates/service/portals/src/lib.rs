//! The portals serve the connections of guests. They join the protocols ([`iscsi`], [`nvme`]) to the target ([`logical_unit`]),
//! and run on the reactors ([`::reactor`]).
//!
//! A connection runs on one reactor. Its commands run to completion even if the connection closes; only then is the nexus
//! detached. Both protocols share the list of sessions, the limit on connections that have not logged in, and the lease.
//!
//! A standby runs only the [`forwarder`]. Its guests reach the active server through tunnels, and are served like all others.
//!
//! The active server treats a tunnel like a socket, but ends it if the standby stops answering pings. When a guest changes its
//! path, `registry/turns.rs` and `paths.rs` keep its old writes from landing after newer ones (decision 26).
//!
//! Every response goes through `leased.rs`, which checks the server's lease.

mod discovery;
mod forecast;
mod forwarded;
pub mod forwarder;
mod heard;
mod inherit;
mod iscsi_portal;
mod leased;
mod memory;
mod nvme_portal;
pub mod open_files;
mod paths;
mod pending_logins;
mod ping;
mod refusals;
mod registry;
mod signal;
mod tasks;
mod tenants;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::advertised::Advertised;
use block::BlockDevice;
use event_listener::Event;
pub use forecast::LoginRules;
pub use forwarded::{ForwardedPortal, Forwarding};
use futures_lite::future;
use host::chap_file::Accounts;
use ipnet::IpNet;
use iscsi::target::Config;
use iscsi_portal::{connection, peers};
use leased::Incoming;
use links::tunnel::Protocol;
use logical_unit::{Ask, Target};
pub use memory::usable_memory_bytes;
pub use nvme_portal::{NvmeConfig, NvmePortal};
use parking_lot::Mutex;
use pending_logins::{PendingLogins, Place};
use reactor::{Accepted, Reactors, TcpListener};
pub use refusals::FailingLogin;
use registry::Registry;
pub use registry::{NvmeSession, Presented, SessionInfo};
pub use tenants::Tenant;
use volume_manager::Lease;
pub use withheld::Withheld;

/// The maximum number of sessions. Connections that have not logged in have a separate limit.
pub const MAX_SESSIONS: usize = 4096;

/// How long accepting pauses when the kernel has no file descriptors or memory left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a shutdown waits for the commands of the sessions that it has dropped.
const DROP_PATIENCE: Duration = Duration::from_secs(10);

/// An iSCSI portal: an address that initiators connect to. Each portal is one target port, in its own portal group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortalInfo {
    /// The bound address, with its real port.
    pub address: SocketAddr,
    /// Relative target port identifier and target portal group tag.
    pub target_port: u16,
}

/// Receives the events of sessions, for the event log.
pub trait SessionObserver: Send + Sync + 'static {
    /// A session has reached the full feature phase.
    fn session_started(&self, session: &SessionInfo);
    /// A session is over: its commands have ended and its nexus is detached.
    fn session_ended(&self, session: &SessionInfo, reason: &str);
    /// An initiator asked for something that it has no grant for.
    fn not_granted(&self, session: &SessionInfo, withheld: &Withheld);
    /// A login was refused.
    fn login_refused(&self, refused: &RefusedLogin<'_>);
}

/// A refused login.
#[derive(Clone, Copy, Debug)]
pub struct RefusedLogin<'a> {
    /// The name that the initiator claims, if the login got that far.
    pub initiator: Option<&'a str>,
    /// The target that the initiator asked for, if the login got that far.
    pub target: Option<&'a str>,
    /// The tenant that has that target.
    pub tenant: Option<&'a str>,
    /// The initiator's address.
    pub peer: SocketAddr,
    /// The portal's address.
    pub portal: SocketAddr,
    /// Why the login was refused.
    pub reason: &'a str,
}

/// Answers the requests of other servers, which arrive at the portals. The protocol is in `cluster::responder`.
pub trait ServerRequests: Send + Sync + 'static {
    /// Creates the handler for one new connection.
    fn accept(self: Arc<Self>) -> ServerConnection;
    /// Takes the socket of a standby that has sent [`api::peer_line::TUNNEL_OPENING`]. It must not block.
    fn accept_tunnel(self: Arc<Self>, socket: std::net::TcpStream);
}

/// Handles one connection of another server: takes the received bytes, and returns the bytes to send. After `Break`, the
/// connection is closed. It may block.
pub type ServerConnection = Box<dyn FnMut(&[u8]) -> ControlFlow<Vec<u8>, Vec<u8>> + Send>;

/// The reason for refusing guests while the daemon has no pool. The daemon may be a reinstalled server to which guests still have
/// a path. If they could log in, they would treat their missing LUNs as permanently lost.
const WITHOUT_POOL: &str = "this server has no pool yet";

/// The settings from which a [`Service`] is created.
pub struct ServiceConfig<D: BlockDevice> {
    /// The daemon's SCSI target.
    pub target: Arc<Target<D>>,
    /// This computer's portals, in the order of the command line.
    pub portals: Vec<PortalInfo>,
    /// The addresses that discovery reports instead of the portals' own (`--advertise`).
    pub advertised: Vec<Advertised>,
    /// CHAP; `None` lets every initiator in.
    pub chap: Option<Accounts>,
    /// The networks from which iSCSI initiators need no CHAP.
    pub no_chap_from: Vec<IpNet>,
    /// Silence after which an initiator is pinged; `None` never pings.
    pub ping_interval: Option<Duration>,
    /// How long an initiator may leave a ping unanswered.
    pub ping_timeout: Duration,
    /// How many files and connections the process may have open.
    pub open_files_max: u64,
    /// The most sessions that fit within `open_files_max`; at most [`MAX_SESSIONS`].
    pub sessions_max: usize,
    /// The event log.
    pub observer: Arc<dyn SessionObserver>,
    /// The server's lease. Responses are sent only while it is valid.
    pub lease: Arc<Lease>,
    /// Whether the daemon has a pool.
    pub has_pool: Box<dyn Fn() -> bool + Send + Sync>,
    /// The settings of NVMe.
    pub nvme: NvmeConfig,
}

/// The iSCSI and NVMe service of a daemon.
pub struct Service<D: BlockDevice> {
    target: Arc<Target<D>>,
    /// The iSCSI portals by relative target port, each with the protocol settings for new connections.
    portals: Mutex<BTreeMap<u16, (PortalInfo, Arc<Config>)>>,
    /// The relative target ports of the portals that are pool addresses.
    of_pool: Mutex<BTreeSet<u16>>,
    /// The addresses of the iSCSI portals that were given on the command line, in that order.
    given: Vec<SocketAddr>,
    advertised: Vec<Advertised>,
    /// The settings that all portals have in common.
    config: Mutex<Config>,
    no_chap_from: Vec<IpNet>,
    observer: Arc<dyn SessionObserver>,
    tenants: Mutex<Arc<tenants::Tenants>>,
    registry: Registry,
    refusals: refusals::Refusals,
    memory: Arc<memory::SessionMemory>,
    forwarding: Mutex<Arc<Forwarding>>,
    guests: paths::Guests<D>,
    subsystem: Arc<nvme_portal::Subsystem<D>>,
    pending_logins: Arc<PendingLogins>,
    lease: Arc<Lease>,
    has_pool: Box<dyn Fn() -> bool + Send + Sync>,
    servers: OnceLock<Arc<dyn ServerRequests>>,
    /// Each request of another server holds a clone until its reply is sent.
    answering: Arc<()>,
    stopping: AtomicBool,
    stop: Event,
}

impl<D: BlockDevice> Service<D> {
    /// Creates the service. It has no connections yet.
    pub fn new(config: ServiceConfig<D>) -> Arc<Self> {
        let subsystem = nvme_portal::Subsystem::new(&config.target, config.nvme);
        subsystem.set_accounts(config.chap.as_ref());
        let common = Config {
            target_names: vec![config.target.config().name.clone()],
            chap: config.chap.map(|accounts| accounts.iscsi),
            ping_interval: config.ping_interval,
            ping_timeout: config.ping_timeout,
            ..Config::default()
        };
        let service = Arc::new(Self {
            target: config.target,
            portals: Mutex::default(),
            of_pool: Mutex::default(),
            given: config.portals.iter().map(|portal| portal.address).collect(),
            advertised: config.advertised,
            config: Mutex::new(common),
            no_chap_from: config.no_chap_from,
            observer: config.observer,
            tenants: Mutex::default(),
            registry: Registry::new(config.sessions_max),
            refusals: Default::default(),
            memory: memory::SessionMemory::of_this_process(),
            forwarding: Mutex::default(),
            guests: paths::Guests::default(),
            subsystem,
            pending_logins: PendingLogins::new(config.open_files_max),
            lease: config.lease,
            has_pool: config.has_pool,
            servers: OnceLock::new(),
            answering: Arc::new(()),
            stopping: AtomicBool::new(false),
            stop: Event::new(),
        });
        for portal in config.portals {
            service.open_portal(portal);
        }
        service
    }

    /// All iSCSI portals, sorted by relative target port, except that the portals from the command line keep their given order.
    pub fn portals(&self) -> Vec<PortalInfo> {
        let mut all: Vec<PortalInfo> = self.portals.lock().values().map(|it| it.0).collect();
        let position = |portal: &PortalInfo| self.given.iter().position(|it| *it == portal.address);
        let mut given: Vec<PortalInfo> = all
            .iter()
            .copied()
            .filter(|it| position(it).is_some())
            .collect();
        given.sort_by_key(position);
        let places = all.iter_mut().filter(|it| position(it).is_some());
        places
            .zip(given)
            .for_each(|(place, portal)| *place = portal);
        all
    }

    /// The values of `--advertise` that match no portal.
    pub fn advertised_in_vain(&self) -> Vec<String> {
        let portals = self.portals();
        let is_used = |advertised: &Advertised| {
            let mut portals = portals.iter().enumerate();
            portals.any(|(at, portal)| advertised.applies_to(portal.address, at == 0))
                || self
                    .nvme_portals()
                    .iter()
                    .any(|portal| advertised.applies_to(portal.address, false))
        };
        let unused = self.advertised.iter().filter(|one| !is_used(one));
        unused.map(ToString::to_string).collect()
    }

    /// Adds an iSCSI portal, or replaces the portal with the same target port. [`Service::run_portal`] accepts its connections.
    pub fn open_portal(&self, portal: PortalInfo) {
        let config = Config {
            target_portal_group_tag: portal.target_port,
            ..self.config.lock().clone()
        };
        self.portals
            .lock()
            .insert(portal.target_port, (portal, Arc::new(config)));
        self.publish_ports();
    }

    /// Tells the logical units which target ports there are.
    fn publish_ports(&self) {
        let own = self.portals.lock();
        let forwarded = self
            .forwarding()
            .of(Protocol::Iscsi)
            .map(|it| it.number)
            .collect();
        self.target
            .set_ports(own.keys().copied().collect(), forwarded);
    }

    /// Marks a portal as a pool address, which moves to whichever server is active.
    pub fn give_to_pool(&self, target_port: u16) {
        self.of_pool.lock().insert(target_port);
    }

    /// Whether a portal is a pool address.
    fn is_of_pool(&self, target_port: u16) -> bool {
        self.of_pool.lock().contains(&target_port)
    }

    /// The addresses that a client should store, for iSCSI and for NVMe. For each protocol, these are the pool addresses if there
    /// are any, and otherwise this server's portals. `--advertise` is applied to them.
    pub fn lasting_addresses(&self) -> (Vec<String>, Vec<String>) {
        let lasting = |all: Vec<(SocketAddr, bool, bool)>| -> Vec<String> {
            let has_pool = all.iter().any(|(_, of_pool, _)| *of_pool);
            let chosen = all
                .into_iter()
                .filter(|(_, of_pool, _)| *of_pool == has_pool);
            chosen
                .map(|(address, _, is_first)| {
                    self.advertised_for(address, is_first)
                        .map_or_else(|| address.to_string(), str::to_owned)
                })
                .collect()
        };
        let iscsi = self
            .portals()
            .into_iter()
            .enumerate()
            .map(|(at, portal)| (portal.address, self.is_of_pool(portal.target_port), at == 0));
        let nvme = self
            .nvme_portals()
            .into_iter()
            .map(|portal| (portal.address, portal.is_of_pool(), false));
        (lasting(iscsi.collect()), lasting(nvme.collect()))
    }

    /// Removes an iSCSI portal: stops accepting connections there, and drops its sessions.
    pub fn close_portal(&self, target_port: u16) {
        let closed = self
            .portals
            .lock()
            .remove(&target_port)
            .map(|(portal, _)| portal.address);
        self.of_pool.lock().remove(&target_port);
        self.publish_ports();
        self.stop.notify(usize::MAX);
        for session in self.sessions() {
            if session.nvme.is_none() && session.via.is_none() && Some(session.portal) == closed {
                self.drop_session(session.id);
            }
        }
    }

    /// Sets the handler for the requests of other servers. Later calls have no effect.
    pub fn answer_servers(&self, door: Arc<dyn ServerRequests>) {
        let _ = self.servers.set(door);
    }

    /// Accepts the connections of `portal` on `listener`, and spreads them over `reactors`. Returns when the portal is closed, or
    /// at [`shutdown`](Self::shutdown). It must run on the reactor that bound the listener.
    pub async fn run_portal(
        self: Arc<Self>,
        listener: TcpListener,
        portal: PortalInfo,
        reactors: Reactors,
    ) {
        while let Some((accepted, place)) = self
            .accept(&listener, || self.config(portal).is_some())
            .await
        {
            let service = self.clone();
            drop(reactors.pick().spawn(move || {
                connection::serve(service, Incoming::Direct(accepted), portal, place)
            }));
        }
    }

    /// Accepts the next connection of a portal, and gives it a place among the pending logins. `None` when the portal is closed.
    async fn accept(
        &self,
        listener: &TcpListener,
        is_open: impl Fn() -> bool,
    ) -> Option<(Accepted, Place)> {
        loop {
            // Wait until the connections that were told to make room have closed. The wait is limited, because such a connection
            // may be busy with another server's request.
            let _ = reactor::timeout(ACCEPT_PAUSE, self.pending_logins.within_share()).await;
            let stopped = self.stop.listen();
            if self.is_stopping() || !is_open() {
                return None;
            }
            let accepted = future::or(async { Some(listener.accept().await) }, async {
                stopped.await;
                None
            });
            match accepted.await {
                None => {}
                Some(Ok(accepted)) => {
                    let place = self.pending_logins.enter(accepted.peer_addr().ip());
                    return Some((accepted, place));
                }
                Some(Err(error)) => {
                    tracing::warn!(%error, portal = %listener.local_addr(), "cannot accept a connection");
                    reactor::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Sets the CHAP accounts for new logins; `None` turns CHAP off. Existing sessions are not affected.
    pub fn set_chap(&self, chap: Option<Accounts>) {
        self.subsystem.set_accounts(chap.as_ref());
        let chap = chap.map(|accounts| accounts.iscsi);
        self.config.lock().chap = chap.clone();
        for (_, config) in self.portals.lock().values_mut() {
            *config = Arc::new(Config {
                chap: chap.clone(),
                ..Config::clone(config)
            });
        }
    }

    /// The settings of a portal; `None` when it is closed.
    fn config(&self, portal: PortalInfo) -> Option<Arc<Config>> {
        let portals = self.portals.lock();
        let (known, config) = portals.get(&portal.target_port)?;
        (*known == portal).then(|| config.clone())
    }

    /// The settings for a connection from `peer`.
    fn config_for(
        &self,
        portal: PortalInfo,
        peer: SocketAddr,
    ) -> Option<(Arc<Config>, Arc<tenants::Logins>)> {
        let config = self.config(portal).or_else(|| {
            self.forwarding()
                .of(Protocol::Iscsi)
                .find(|it| it.number == portal.target_port)?;
            Some(Arc::new(Config {
                target_portal_group_tag: portal.target_port,
                ..self.config.lock().clone()
            }))
        })?;
        Some(self.for_peer(config, &self.no_chap_from, self.tenants(), peer.ip()))
    }

    /// Adapts a portal's settings to the initiator's address: whether CHAP is optional, and which tenants may admit the
    /// initiator.
    fn for_peer(
        &self,
        mut config: Arc<Config>,
        no_chap_from: &[IpNet],
        tenants: Arc<tenants::Tenants>,
        peer: IpAddr,
    ) -> (Arc<Config>, Arc<tenants::Logins>) {
        let peer = peer.to_canonical();
        if no_chap_from.iter().any(|network| network.contains(&peer)) {
            Arc::make_mut(&mut config).is_chap_optional = true;
        }
        let logins = Arc::new(tenants::Logins {
            tenants,
            target: self.target.config().name.to_lowercase(),
            provider: config.clone(),
            peer,
        });
        if !logins.tenants.by_name.is_empty() {
            Arc::make_mut(&mut config).tenants = Some(logins.clone());
        }
        (config, logins)
    }

    fn tenants(&self) -> Arc<tenants::Tenants> {
        self.tenants.lock().clone()
    }

    /// Admits the initiators of these tenants from now on. The sessions of a tenant that is gone or suspended are ended.
    pub fn set_tenants(&self, tenants: BTreeMap<String, Tenant>) {
        let now = Arc::new(tenants::Tenants::new(tenants));
        let before = std::mem::replace(&mut *self.tenants.lock(), now.clone());
        self.subsystem.tenants_changed(&before, &now);
        for session in self.sessions().iter().filter(|session| {
            self.shut_out(&before, session.tenant.as_deref(), session.discovery)
                .is_some()
        }) {
            self.registry.ask(session.id, Ask::Stop);
        }
    }

    /// Returns why a session of `tenant` is no longer allowed, if the tenant was suspended or deleted. `judged` has the tenants
    /// against which the login was checked.
    ///
    /// [`Service::set_tenants`] stores the new tenants before it lists the sessions. So either `set_tenants` sees a new session
    /// and ends it, or that session's login sees the new tenants in this function.
    fn shut_out(
        &self,
        judged: &tenants::Tenants,
        tenant: Option<&str>,
        is_discovery: bool,
    ) -> Option<String> {
        let (name, all) = (tenant?, self.tenants());
        match judged.by_name.get(name).zip(all.by_name.get(name)) {
            // A suspension does not end a discovery session, which may cover several tenants.
            Some((judged, now)) if judged.id == now.id => {
                (now.is_suspended && !is_discovery).then(|| "the tenant is suspended".to_owned())
            }
            _ => Some("the tenant was deleted".to_owned()),
        }
    }

    /// How many connections a tenant may have.
    fn sessions_max(&self, tenant: Option<&str>) -> usize {
        tenant.map_or(usize::MAX, |name| {
            self.tenants()
                .by_name
                .get(name)
                .map_or(0, |tenant| tenant.sessions_max)
        })
    }

    /// How many iSCSI sessions and NVMe queues a tenant has.
    pub fn connections_of(&self, tenant: &str) -> usize {
        self.registry.connections_of(tenant)
    }

    /// Records a refused login. If the login asked for the target of an existing tenant, the record names that tenant.
    fn record_refusal(&self, refused: &RefusedLogin<'_>) {
        let providers = [&self.target.config().name.to_lowercase(), self.nqn()];
        let named = refused.target.and_then(|target| {
            providers
                .into_iter()
                .find_map(|provider| iscsi_name::tenant::of_target(provider, target))
        });
        let tenant = named.filter(|name| self.tenants().by_name.contains_key(*name));
        let refused = RefusedLogin { tenant, ..*refused };
        self.refusals.note(&refused, Instant::now());
        self.observer.login_refused(&refused);
    }

    /// The initiators whose logins keep failing. One that has a session from the same IP address is left out.
    pub fn failing_logins(&self) -> Vec<FailingLogin> {
        let mut failing = self.refusals.failing(Instant::now());
        failing.retain(|it| !self.registry.any(|entry| it.is_of(&entry.info)));
        failing
    }

    /// Whether the service is shutting down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// All sessions, sorted by ID.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.registry.sessions()
    }

    /// The sessions that were recognized as QEMU's by their ISID and their pings.
    pub fn sessions_of_qemu(&self) -> Vec<SessionInfo> {
        self.registry.sessions_of_qemu()
    }

    /// Cuts initiators off. `refused` maps each initiator to a reason for the event log; a tenant's initiator is named
    /// `TENANT/NAME`. Refuses their logins on every portal from now on, ends their sessions, and waits until their I/O has ended.
    /// Returns the number of sessions that were ended.
    pub async fn cut(&self, refused: BTreeMap<String, String>) -> usize {
        let initiators: BTreeSet<String> = refused.keys().cloned().collect();
        self.target.refuse(refused);
        self.registry.cut(&initiators).await
    }

    /// Asks a session to end, which it does when its commands have completed. Returns false if no session has this ID.
    pub fn drop_session(&self, id: u64) -> bool {
        self.registry.ask(id, Ask::Drop)
    }

    /// Stops the service. Refuses new sessions, asks every initiator to log out, and drops the sessions that remain after
    /// `grace`. If `grace` is zero, all sessions are ended at once. Returns when no session is left, or at the latest
    /// [`DROP_PATIENCE`] after the grace period.
    pub async fn shutdown(&self, grace: Duration) {
        peers::wait_for_replies(self).await;
        self.stopping.store(true, Ordering::SeqCst);
        self.stop.notify(usize::MAX);
        // A grace period of zero means that another server takes over now, so initiators are told to reconnect at once.
        self.registry.ask_all(match grace.is_zero() {
            true => Ask::Stop,
            false => Ask::Logout {
                seconds: u16::try_from(grace.as_secs().max(1)).unwrap_or(u16::MAX),
            },
        });
        let deadline = Instant::now() + grace;
        let _ = reactor::timeout(
            deadline.saturating_duration_since(Instant::now()),
            self.registry.empty(),
        )
        .await;
        // A login that was under way may still add a session, so keep dropping sessions. A session whose I/O hangs is left
        // behind, and its commands are never reported as complete.
        let deadline = Instant::now() + DROP_PATIENCE;
        while !self.registry.is_empty() {
            if Instant::now() >= deadline {
                tracing::warn!("sessions have I/O that has not completed");
                return;
            }
            self.registry.ask_all(Ask::Drop);
            let _ = reactor::timeout(Duration::from_millis(100), self.registry.empty()).await;
        }
    }
}
