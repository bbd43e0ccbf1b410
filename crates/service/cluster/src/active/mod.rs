//! The active server: what it knows of the other servers, its notice to them, and the pool addresses.

mod addresses;
mod admit;
pub mod credentials;
mod guests;
mod https;
mod list;
mod maintenance;
mod parts;
mod paths;
mod record;
mod reports;
mod switch;

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::model::Writes;
use daemon_process::signals::Order;
use disks::disk::Disk;
use disks::explain::explain;
use disks::on_reactor::on_reactor;
use fencing::Method;
use host::connection_limit::ConnectionLimit;
use parking_lot::Mutex;
use uuid::Uuid;
use volume_manager::pool::{DeviceState, devices, region_logs, servers};
use volume_manager::{DeviceInfo, Pool};

use self::addresses::OwnAddresses;
pub use self::addresses::WantedAddress;
pub use self::guests::with_reasons;
pub(crate) use self::list::unknown;
pub use self::parts::{FenceDomains, Parts, Start};
use self::record::StoredRecord;
use self::reports::Reports;
use crate::notice::{KnownServer, NoticeDevice};
use crate::options::Digests;
use crate::proof::{Initiator, own_features};
use crate::responder::Responder;
use crate::role::{self, Action, Input};
use crate::{Membership, Notice, Options};

/// A server that has not reported for this long counts as silent. Each standby reports every second.
pub(crate) const SILENT: Duration = Duration::from_secs(10);
/// How long a reply to an operator waits for the lease to be renewed.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
pub(crate) const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The server that has the pool open. A pool with only one server uses this type too.
pub struct ActiveServer {
    /// The other parts of the daemon.
    parts: Parts,
    me: Me,
    /// The server that was active before this one.
    before: Option<KnownServer>,
    /// The channel on which this server asks the daemon to restart.
    orders: mpsc::Sender<Order>,
    record: StoredRecord,
    reports: Reports,
    addresses: OwnAddresses,
    /// Holds the certificate and the secret that protect the requests of other servers to this one.
    responder: Responder,
    /// Limits the number of standbys' tunnels that have connected to a portal, but have not presented the notice's secret yet.
    handshakes: Arc<ConnectionLimit>,
    /// Serializes `https_on` and `https_off`. It is held from the creation of a CA until the pool's record has that CA.
    changing_https: Mutex<()>,
}

/// The identity and the options of this server. [`Start`] documents the fields.
struct Me {
    name: String,
    initiator: Initiator,
    membership: Mutex<Membership>,
    options: Options,
}

impl ActiveServer {
    /// Makes this server the active one. It does nothing else until [`Members::start`](crate::members::Members::start).
    pub fn new(parts: Parts, start: Start) -> Result<Arc<Self>, Failure> {
        role::handle(Input::Opened);
        Ok(Arc::new(Self {
            parts,
            me: Me {
                name: start.name,
                initiator: start.initiator,
                membership: Mutex::new(start.membership),
                options: start.options,
            },
            before: start.before,
            orders: start.orders,
            record: StoredRecord::new(start.record),
            reports: Reports::new(),
            addresses: OwnAddresses::new(start.addresses, start.listening),
            responder: Responder::new()?,
            handshakes: ConnectionLimit::new(paths::HANDSHAKES_MAX),
            changing_https: Mutex::default(),
        }))
    }

    /// The secret with which other servers authenticate. It changes when a server is removed.
    fn secret(&self) -> String {
        self.responder.secret()
    }

    /// Whether other servers may serve the pool.
    pub fn is_shared(&self) -> bool {
        self.me.membership.lock().pool.is_some()
    }

    /// The name of this server.
    pub fn name(&self) -> &str {
        &self.me.name
    }

    /// The key with which this server takes devices.
    pub(crate) fn key(&self) -> u64 {
        self.me.membership.lock().key
    }

    /// The name with which this server logs in to its devices.
    pub(crate) fn initiator(&self) -> Initiator {
        self.me.initiator.clone()
    }

    /// This server's current entry for the pool's record.
    pub(crate) fn me(&self) -> KnownServer {
        let (key, record) = (self.key(), self.record.lock().clone());
        KnownServer {
            name: self.me.name.clone(),
            key,
            addresses: crate::addresses::of_this_computer(&record.addresses),
            methods: methods_of(&record.servers, key),
            features: own_features(),
            initiator: Some(self.me.initiator.clone()),
        }
    }

    /// The name of the other server from which this one took the pool over.
    pub fn predecessor(&self) -> Option<String> {
        // The key 0 means that the previous serving mark was written before the pool was shared. Such a mark has only a host
        // name, and names no other server of the pool.
        let before = self.before.as_ref().filter(|server| server.key != 0)?;
        (before.name != self.name()).then(|| before.name.clone())
    }

    /// Asks the daemon to close the pool and to restart. `heir` is the key of the server that should serve next, or 0 for any
    /// server.
    pub(crate) fn leave(&self, reason: String, heir: u64) {
        if role::handle(Input::Leave) == Some(Action::Close) {
            daemon_process::restart::announce(heir == self.key());
            // The send fails only if the daemon is ending already.
            let _ = self.orders.send(Order::StartAgain { reason, heir });
        }
    }

    /// The responder, which authenticates the requests of other servers.
    pub(crate) fn responder(&self) -> &Responder {
        &self.responder
    }

    /// Records for the next start which pool this server shares with others.
    pub(crate) fn set_shared_pool(&self, pool: Option<Uuid>) -> Result<(), Failure> {
        self.me.membership.lock().set(pool)
    }

    /// Changes the state directory so that this server serves its local disks as a single server from its next start on.
    pub(crate) fn become_single(
        &self,
        list: &mut disks::device_list::DeviceList,
    ) -> Result<(), Failure> {
        crate::local_disks::member::become_single(
            &self.parts.links,
            list,
            &mut self.me.membership.lock(),
        )
    }

    /// Restarts this server if it no longer holds the reservation of a device. A disk array that cannot store reservations loses
    /// them in a power failure.
    pub fn look_whose_devices(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.parts.pool);
        let lost = self.run(move || async move { servers::not_taken_any_more(&pool).await })?;
        if !lost.is_empty() {
            role::device_lost(&lost.join(", "));
        }
        Ok(())
    }

    /// Writes the notice for the standbys. The periodic work calls this too, because the list of devices can change.
    pub fn write_notice(&self) -> Result<(), Failure> {
        if self.is_shared() {
            // The task that checks the network carriers sleeps while the pool is not shared. The first standby may have just
            // joined, so wake that task.
            self.parts.timer.wake(daemon_process::timer::Task::Carrier);
        }
        let https = self.follow_https();
        let devices = self.device_states()?;
        let unreserved = servers::unreserved(&self.parts.pool);
        let connections = self.connections_to_pool();
        let notice = Notice {
            server: self.me.name.clone(),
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
            lacks_ca_key: https.is_some() && self.parts.https.ca().is_none(),
            https,
            relies_on_standby: region_logs::relies_on_standby(&self.parts.pool),
        };
        let pool = Arc::clone(&self.parts.pool);
        // Writing the notice also writes the serving marks. So it runs on the heartbeat reactor, where no busy thread can delay
        // the heartbeat.
        let telling = move || async move { servers::tell_servers(&pool, notice.encode()).await };
        let told = on_reactor(&self.parts.heartbeat, telling)?;
        told.map_err(|error| Failure::failed(error.to_string()))
    }

    /// The addresses at which standbys can connect to this server, in the order in which the standbys try them.
    fn portals_for_standbys(&self) -> Vec<SocketAddr> {
        let mut all = self.detours();
        for portal in self.parts.service.portals() {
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

    /// The key of the server that should take over when this daemon stops, or 0 for any server. A specific server is named if
    /// some device has no reservations, because only a named server may then open the pool without powering this one off. It is a
    /// standby that could take over, or else this server itself.
    pub fn heir(&self) -> u64 {
        if !self.is_shared() || servers::unreserved(&self.parts.pool).is_empty() {
            return 0;
        }
        let listed = self.server_list().unwrap_or_default();
        let next = listed
            .iter()
            .find(|server| !server.serving && server.automatic);
        let known = self.known_servers();
        let next = next.and_then(|next| known.iter().find(|server| server.name == next.name));
        next.map_or_else(|| self.key(), |next| next.key)
    }

    /// The digests of this server's options and alert settings, which must be the same on all servers.
    pub(crate) fn digests(&self, secret: &str) -> Digests {
        self.me
            .options
            .digests(secret, &self.parts.credentials.alerts.list())
    }

    /// Refuses the volume setting `Writes::Cached` in a shared pool. With several servers, an acknowledged write must survive the
    /// loss of one server.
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
        on_reactor(&self.parts.background, make)
    }

    /// The devices, with their volumes.
    pub(crate) fn device_infos(&self) -> Result<Vec<DeviceInfo>, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        self.run(move || async move { devices::list(&pool).await })
    }

    pub(crate) fn device_info(&self, name: &str) -> Result<DeviceInfo, Failure> {
        let (pool, name) = (Arc::clone(&self.parts.pool), name.to_owned());
        self.run(move || async move { devices::get(&pool, &name).await })?
            .map_err(|error| explain(&error))
    }

    /// The state of each device. The cost does not depend on the number of volumes.
    pub(crate) fn device_states(&self) -> Result<Vec<DeviceState>, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        on_reactor(&self.parts.control, move || async move {
            devices::states(&pool).await
        })
    }
}

/// How the server with this key is fenced.
pub(crate) fn methods_of(servers: &[KnownServer], key: u64) -> Vec<Method> {
    let known = servers.iter().find(|server| server.key == key);
    known.map_or_else(Vec::new, |server| server.methods.clone())
}

/// Waits up to 5 s for this server's lease to be valid, and fails otherwise. Without the lease, this server's answers may be
/// wrong. For example, another server may be active by now, and may have unfenced a member that this server still lists as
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
