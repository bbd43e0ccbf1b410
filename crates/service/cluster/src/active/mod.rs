//! What the active server knows of the other servers and tells them, and the pool addresses.

mod addresses;
mod admit;
pub mod credentials;
mod https;
mod list;
mod maintenance;
mod parts;
mod paths;
mod reports;
mod switch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ::credentials::Credentials;
use api::failure::Failure;
use api::model::Writes;
use daemon_process::signals::Order;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use disks::explain::explain;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use event_log::writer::EventLog;
use fencing::Method;
use links::{Links, Roster};
use logical_unit::Target;
use parking_lot::Mutex;
use portals::Service;
use reactor::Handle;
use uuid::Uuid;
use volume_manager::pool::{DeviceState, devices, servers};
use volume_manager::{DeviceInfo, Pool};

pub use self::addresses::WantedAddress;
pub(crate) use self::list::unknown;
pub use self::parts::{FenceDomains, Parts, Start};
pub(crate) use self::reports::Heard;
use crate::addresses::Addresses;
use crate::listen::Listening;
use crate::local_disks::probe::Probes;
use crate::notice::{KnownServer, NoticeDevice};
use crate::options::Digests;
use crate::pool_lock::PoolLock;
use crate::proof::{Initiator, own_features};
use crate::record::Record;
use crate::responder::Responder;
use crate::{Membership, Notice, Options};

/// A server that has not been heard of for so long is silent; each reports every second.
pub(crate) const SILENT: Duration = Duration::from_secs(10);
/// How long an operator's answer waits for the devices.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
pub(crate) const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The server that has the pool open. A single server is one too.
pub struct ActiveServer {
    // See `Parts` for these.
    target_name: String,
    background: Handle,
    control: Handle,
    heartbeat: Handle,
    opener: Arc<Opener>,
    links: Arc<Links>,
    probes: Arc<Probes>,
    credentials: Arc<Credentials>,
    https: Arc<crate::https::PoolHttps>,
    pool: Arc<Pool<Disk>>,
    pool_lock: Arc<PoolLock>,
    target: Arc<Target<Disk>>,
    service: Arc<Service<Disk>>,
    domains: Arc<dyn FenceDomains>,
    log: EventLog,
    timer: Timer,

    /// This one's name.
    name: String,
    initiator: Initiator,
    /// Since when it collects the reports of the others.
    since: Mutex<Instant>,
    membership: Mutex<Membership>,
    /// The certificate and the secret with which the other servers ask this one.
    responder: Responder,
    /// What the other servers must have too.
    options: Options,
    /// Where the end of this daemon is asked for.
    orders: mpsc::Sender<Order>,
    /// It exists from the first exchange of events with a standby on.
    event_copies: std::sync::OnceLock<event_log::copies::Copies>,
    /// Who served before this one, and what it takes devices with.
    before: Option<KnownServer>,
    /// What the pool knows.
    record: Mutex<Record>,
    /// Why the stored record cannot be read.
    record_problem: Mutex<Option<String>>,
    /// Held while the record is changed.
    changing: Mutex<()>,
    /// Held from the creation of a CA until the record has it.
    changing_https: Mutex<()>,
    /// The addresses of the pool that this server has.
    addresses: Addresses,
    /// Why it does not have all of them.
    without_address: Mutex<Vec<String>>,
    listening: Arc<Listening>,
    /// Where it answers servers while a pool address has no carrier.
    detours: Mutex<Vec<SocketAddr>>,
    /// By name.
    heard: Mutex<BTreeMap<String, Heard>>,
    /// The tunnels that arrive at the portals, until they have shown the secret.
    handshakes: Arc<host::connection_limit::ConnectionLimit>,
    paths: Mutex<addresses::local_guests::PathMemory>,
}

impl ActiveServer {
    /// Builds it. It does nothing until [`Members::start`](crate::members::Members::start).
    pub fn new(parts: Parts, start: Start) -> Result<Arc<Self>, Failure> {
        let Start {
            name,
            initiator,
            membership,
            orders,
            before,
            options,
            record,
            addresses,
            listening,
        } = start;
        Ok(Arc::new(Self {
            target_name: parts.target_name,
            background: parts.background,
            control: parts.control,
            heartbeat: parts.heartbeat,
            opener: parts.opener,
            links: parts.links,
            probes: parts.probes,
            credentials: parts.credentials,
            https: parts.https,
            pool: parts.pool,
            pool_lock: parts.pool_lock,
            target: parts.target,
            service: parts.service,
            domains: parts.domains,
            log: parts.log,
            timer: parts.timer,
            name,
            initiator,
            since: Mutex::new(Instant::now()),
            membership: Mutex::new(membership),
            responder: Responder::new()?,
            options,
            orders,
            before,
            record: Mutex::new(record),
            addresses,
            without_address: Mutex::default(),
            listening,
            record_problem: Mutex::default(),
            changing: Mutex::default(),
            changing_https: Mutex::default(),
            detours: Mutex::default(),
            heard: Mutex::default(),
            handshakes: host::connection_limit::ConnectionLimit::new(paths::HANDSHAKES_MAX),
            paths: Mutex::default(),
            event_copies: std::sync::OnceLock::new(),
        }))
    }

    /// What other servers authenticate with. It changes when a server is removed.
    fn secret(&self) -> String {
        self.responder.secret()
    }

    /// Whether other servers may serve the pool.
    pub fn is_shared(&self) -> bool {
        self.membership.lock().pool.is_some()
    }

    /// The name of this server.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The key with which this server takes devices.
    pub(crate) fn key(&self) -> u64 {
        self.membership.lock().key
    }

    /// The name with which this server logs in to its devices.
    pub(crate) fn initiator(&self) -> Initiator {
        self.initiator.clone()
    }

    /// This server, as the pool should know it.
    pub(crate) fn me(&self) -> KnownServer {
        let (key, record) = (self.key(), self.record.lock().clone());
        KnownServer {
            name: self.name.clone(),
            key,
            addresses: crate::addresses::of_this_computer(&record.addresses),
            methods: methods_of(&record.servers, key),
            features: own_features(),
            initiator: Some(self.initiator.clone()),
        }
    }

    /// The name of the other server from which this one took the pool over.
    pub(crate) fn predecessor(&self) -> Option<String> {
        // A mark without a key is from before the pool was shared, and has only a host name.
        let before = self.before.as_ref().filter(|server| server.key != 0)?;
        (before.name != self.name()).then(|| before.name.clone())
    }

    /// Asks for the end or the restart of this daemon.
    pub(crate) fn order(&self, order: Order) {
        if let Order::StartAgain { heir, .. } = &order {
            daemon_process::restart::announce(*heir == self.key());
        }
        // The daemon ends already.
        let _ = self.orders.send(order);
    }

    /// What authenticates the requests of other servers.
    pub(crate) fn responder(&self) -> &Responder {
        &self.responder
    }

    /// The roster in the pool's record.
    pub(crate) fn stored_roster(&self) -> Option<Roster> {
        self.record.lock().roster.clone()
    }

    /// See [`Record::moved_for_network`].
    pub(crate) fn has_moved_for_network(&self) -> bool {
        self.record.lock().moved_for_network
    }

    /// Records for the next start which pool this server shares with others.
    pub(crate) fn set_shared_pool(&self, pool: Option<Uuid>) -> Result<(), Failure> {
        self.membership.lock().set(pool)
    }

    /// Records for the next start that this server is alone with its local disks.
    pub(crate) fn become_single(
        &self,
        list: &mut disks::device_list::DeviceList,
    ) -> Result<(), Failure> {
        crate::local_disks::member::become_single(&self.links, list, &mut self.membership.lock())
    }

    /// Where this server answers the others while a pool address has no carrier.
    pub(crate) fn detours(&self) -> Vec<SocketAddr> {
        self.detours.lock().clone()
    }

    pub(crate) fn set_detours(&self, detours: Vec<SocketAddr>) {
        *self.detours.lock() = detours;
    }

    /// Opens the pool anew when others are not kept from a device any more: arrays lose reservations with their power, if they
    /// cannot store them.
    pub fn look_whose_devices(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        let lost = self.run(move || async move { servers::not_taken_any_more(&pool).await })?;
        if !lost.is_empty() {
            self.opener.shared_pool().lost(&lost.join(", "));
        }
        Ok(())
    }

    /// Writes for the others what they have to know; with the chores too, since devices come and go.
    pub fn write_notice(&self) -> Result<(), Failure> {
        if self.is_shared() {
            // The first standby may have just joined.
            self.timer.wake(daemon_process::timer::Task::Carrier);
        }
        let https = self.follow_https();
        let devices = self.device_states()?;
        let unreserved = servers::unreserved(&self.pool);
        let connections = self.connections_to_pool();
        let notice = Notice {
            server: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            portals: self.portals_for_standbys(),
            secret: self.secret(),
            certificate: Some(self.responder.fingerprint()),
            devices: devices
                .into_iter()
                .map(|device| NoticeDevice {
                    uuid: device.uuid,
                    name: device.name,
                    path: device.path.into(),
                    unreserved: unreserved.contains(&device.uuid),
                })
                .collect(),
            credentials: self.credentials_digests(),
            servers: self.known_servers(),
            addresses: self.address_list(),
            guest_portals: self.guest_portals().into_iter().map(|it| it.0).collect(),
            removed: self.record.lock().removed.clone(),
            connections,
            takes_tunnels: self.takes_tunnels(),
            lacks_ca_key: https.is_some() && self.https.ca().is_none(),
            https,
        };
        let pool = Arc::clone(&self.pool);
        // It writes the marks too, and the heartbeat must not wait for a busy thread to finish that.
        let telling = move || async move { servers::tell_heads(&pool, notice.encode()).await };
        let told = on_reactor(&self.heartbeat, telling)?;
        told.map_err(|error| Failure::failed(error.to_string()))
    }

    /// Where other servers can connect to this one, in the order in which they try.
    fn portals_for_standbys(&self) -> Vec<SocketAddr> {
        let mut all = self.detours.lock().clone();
        for portal in self.service.portals() {
            let (ip, port) = (portal.address.ip(), portal.address.port());
            if ip.is_unspecified() {
                let own = crate::addresses::connected(&self.address_list()).into_iter();
                let own = own.filter(|own| own.is_ipv4() == ip.is_ipv4());
                all.extend(own.map(|own| SocketAddr::new(own, port)));
            }
            if !all.contains(&portal.address) {
                all.push(portal.address);
            }
        }
        all
    }

    /// Has the pool know a server; durable when it returns.
    pub(crate) fn know(&self, server: &KnownServer) -> Result<(), Failure> {
        self.change_record(|record| {
            // A report that was under way when its server was removed does not bring it back.
            if !record.removed.contains(&server.key) {
                record.put(server);
            }
        })
    }

    /// Changes what the pool knows of its servers, and tells them. Changes are made one after the other.
    pub(crate) fn change_record(&self, change: impl FnOnce(&mut Record)) -> Result<(), Failure> {
        let _changing = self.changing.lock();
        let mut record = self.record.lock().clone();
        change(&mut record);
        // A feature is withheld before the record names a server that lacks it, and allowed only after the record is durable.
        self.withhold_features(Some(&record));
        let (pool, kept) = (Arc::clone(&self.pool), record.clone());
        self.run(move || async move { kept.keep(&pool).await })?
            .map_err(|error| Failure::failed(format!("the pool cannot be changed: {error}")))?;
        *self.record.lock() = record;
        self.withhold_features(None);
        self.write_notice()
    }

    /// Tells the pool which features some server does not understand, of its record or of the `next` one.
    pub(crate) fn withhold_features(&self, next: Option<&Record>) {
        let (key, is_shared) = (self.key(), self.is_shared());
        let mut withheld = self.record.lock().withheld(key);
        withheld.extend(next.into_iter().flat_map(|next| next.withheld(key)));
        withheld.retain(|_| is_shared);
        self.pool.withhold(withheld);
    }

    /// The servers in the pool's record.
    pub fn known_servers(&self) -> Vec<KnownServer> {
        self.record.lock().servers.clone()
    }

    /// Who is to serve when this daemon stops, by its key; 0 for whoever comes first. Where only one that was named may open the
    /// pool without switching this computer off, one is named.
    pub fn heir(&self) -> u64 {
        if !self.is_shared() || servers::unreserved(&self.pool).is_empty() {
            return 0;
        }
        let listed = self.server_list().unwrap_or_default();
        let next = listed
            .iter()
            .find(|server| !server.serving && server.automatic);
        let known = self.known_servers();
        let next = next.and_then(|next| known.iter().find(|server| server.name == next.head));
        next.map_or_else(|| self.key(), |next| next.key)
    }

    /// What the other servers are to have in common with this one.
    pub(crate) fn digests(&self, secret: &str) -> Digests {
        self.options
            .digests(secret, &self.credentials.alerts.list())
    }

    /// With several servers, an acknowledged write must survive the loss of one.
    pub fn check_writes(&self, writes: Option<Writes>) -> Result<(), Failure> {
        match writes {
            Some(Writes::Cached) if self.is_shared() => Err(Failure::refused(
                "a pool with several servers requires durable writes: guests keep running when this server fails, and could not tell that cached \
                 writes were lost",
            )
            .advise("omit --writes")),
            _ => Ok(()),
        }
    }

    /// Runs an operation on the pool on the background reactor.
    pub(crate) fn run<M, F>(&self, make: M) -> Result<F::Output, Failure>
    where
        M: FnOnce() -> F + Send + 'static,
        F: Future + 'static,
        F::Output: Send + 'static,
    {
        on_reactor(&self.background, make)
    }

    /// The devices, with their volumes.
    pub(crate) fn device_infos(&self) -> Result<Vec<DeviceInfo>, Failure> {
        let pool = Arc::clone(&self.pool);
        self.run(move || async move { devices::list(&pool).await })
    }

    pub(crate) fn device_info(&self, name: &str) -> Result<DeviceInfo, Failure> {
        let (pool, name) = (Arc::clone(&self.pool), name.to_owned());
        self.run(move || async move { devices::get(&pool, &name).await })?
            .map_err(|error| explain(&error))
    }

    /// How the devices stand. It costs the same however many volumes there are.
    pub(crate) fn device_states(&self) -> Result<Vec<DeviceState>, Failure> {
        let pool = Arc::clone(&self.pool);
        on_reactor(&self.control, move || async move {
            devices::states(&pool).await
        })
    }
}

/// How the server with this key is fenced.
pub(crate) fn methods_of(servers: &[KnownServer], key: u64) -> Vec<Method> {
    let known = servers.iter().find(|server| server.key == key);
    known.map_or_else(Vec::new, |server| server.methods.clone())
}

/// Whether what this server knows may be answered: another one may serve by now, and have unfenced whom this one takes for
/// fenced.
pub fn still_serves(pool: &Pool<Disk>) -> Result<(), Failure> {
    let (lease, limit) = (servers::lease(pool), Instant::now() + ANSWER_PATIENCE);
    while !lease.is_in_force(reactor::now()) {
        if Instant::now() > limit {
            return Err(Failure::refused(
                    "this server does not reach a majority of the devices, so its information may be out of date",
                )
                .advise("use the active server: run 'ringfence server list' on the other servers to find it"));
        }
        std::thread::sleep(LOOK_AGAIN);
    }
    Ok(())
}
