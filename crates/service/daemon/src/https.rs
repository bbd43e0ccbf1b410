//! The listeners for HTTPS and for fence agents, which use a certificate from the pool's CA. They are opened and closed according
//! to [the pool's HTTPS settings](cluster::https).
//!
//! Each address has listeners of its own. A wildcard address would collide with the web UI on loopback, and one busy address
//! would then prevent listening on all others. The server's certificate exists only in memory. It is issued again when the
//! addresses change, and each month.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::failure::Failure;
use api::model::HttpsServer;
use api::protocol::Handler;
use api::web_address::WebAddress;
use cluster::https::{PoolHttps, Served, Wanted, guest_ports};
use host::listen::IfAbsent;
use host::token::Tokens;
use parking_lot::{Condvar, Mutex};
use server::agent_port::{self, Guard};
use server::web;
use tls::certificates::{Pair, is_address};
use tls::pool_ca::Configs;

/// How often this server's IP addresses are listed again, and a port that was in use is tried again.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const RENEW_AFTER: Duration = Duration::from_secs(30 * 86_400);
/// The most addresses to listen on. Each address costs two threads, and a Kubernetes node can have thousands of addresses.
const MOST_ADDRESSES: usize = 32;

/// The settings and the command handler for the HTTPS listeners.
pub struct Web {
    /// Runs the commands that arrive over HTTPS.
    pub handler: Arc<dyn Handler>,
    /// The API tokens that authenticate the clients.
    pub tokens: Arc<Tokens>,
    /// `--public-url`.
    pub public_url: Option<WebAddress>,
}

/// This server's TLS certificate, with the CA, the names and the time that it was issued with.
struct Issued {
    ca: String,
    names: Vec<String>,
    time: SystemTime,
    configs: Configs,
}

impl Issued {
    fn is_current(&self, ca: &Pair, names: &[String], now: SystemTime) -> bool {
        let is_fresh = now
            .duration_since(self.time)
            .is_ok_and(|age| age < RENEW_AFTER);
        is_fresh && self.ca == ca.certificate && self.names == names
    }
}

#[derive(Default)]
struct Open {
    issued: Option<Issued>,
    web: BTreeMap<SocketAddr, web::server::Server>,
    agents: BTreeMap<SocketAddr, agent_port::Server>,
}

impl Open {
    /// Closes all listeners but those at these addresses.
    fn keep_only(&mut self, web: &[SocketAddr], agents: &[SocketAddr]) {
        let closed = self.agents.extract_if(.., |at, _| !agents.contains(at));
        closed.for_each(|(_, it)| it.close());
        let closed = self.web.extract_if(.., |at, _| !web.contains(at));
        closed.for_each(|(_, it)| it.close());
    }
}

/// Messages from other threads to the thread that opens and closes the listeners.
#[derive(Default)]
struct Orders {
    has_thread: bool,
    has_news: bool,
    is_closed: bool,
    /// Decides which fence agents may connect to the agent port. `None` unless this server is active.
    guard: Option<Arc<dyn Guard>>,
}

/// The HTTPS and agent port listeners of this server.
pub struct Ports {
    name: String,
    https: Arc<PoolHttps>,
    portal_ports: Vec<u16>,
    web: Web,
    orders: Mutex<Orders>,
    news: Condvar,
    open: Mutex<Open>,
}

impl Ports {
    /// Opens and closes listeners from now on, as the settings in `https` change. No thread is started until HTTPS is turned on.
    pub fn start(name: &str, https: &Arc<PoolHttps>, portal_ports: &[u16], web: Web) -> Arc<Self> {
        let ports = Arc::new(Self {
            name: name.to_owned(),
            https: Arc::clone(https),
            portal_ports: portal_ports.to_vec(),
            web,
            orders: Mutex::default(),
            news: Condvar::new(),
            open: Mutex::default(),
        });
        let weak = Arc::downgrade(&ports);
        https.on_change(move || weak.upgrade().iter().for_each(Self::wake));
        ports.wake();
        ports
    }

    /// Opens the port for fence agents in addition to HTTPS. Called when this server becomes active. `guard` decides which agents
    /// may connect.
    pub fn admit_agents(self: &Arc<Self>, guard: Arc<dyn Guard>) {
        self.orders.lock().guard = Some(guard);
        self.wake();
    }

    /// Closes all listeners for good.
    pub fn close(&self) {
        self.orders.lock().is_closed = true;
        self.news.notify_one();
        self.open.lock().keep_only(&[], &[]);
    }

    fn wake(self: &Arc<Self>) {
        let is_wanted = self.https.wanted().is_some();
        let mut orders = self.orders.lock();
        orders.has_news = true;
        self.news.notify_one();
        if is_wanted && !orders.has_thread {
            let (ports, thread) = (Arc::clone(self), std::thread::Builder::new());
            match thread
                .name("https".to_owned())
                .spawn(move || ports.follow())
            {
                Ok(_) => orders.has_thread = true,
                Err(error) => tracing::error!(%error, "cannot start a thread for HTTPS"),
            }
        }
    }

    fn follow(&self) {
        loop {
            let guard = {
                let mut orders = self.orders.lock();
                self.news.wait_while_for(
                    &mut orders,
                    |it| !it.has_news && !it.is_closed,
                    LOOK_EVERY,
                );
                orders.has_news = false;
                orders.guard.clone()
            };
            let mut open = self.open.lock();
            if self.orders.lock().is_closed {
                return;
            }
            let served = self
                .https
                .wanted()
                .map(|it| self.serve(&mut open, &it, guard.as_ref()));
            if served.is_none() {
                open.keep_only(&[], &[]);
            }
            self.https.set_served(served);
        }
    }

    fn serve(&self, open: &mut Open, wanted: &Wanted, guard: Option<&Arc<dyn Guard>>) -> Served {
        let (options, mut problems) = (&wanted.settings.options, Vec::new());
        let own = cluster::addresses::of_this_computer(&wanted.addresses);
        let mut ips = wanted.listening_addresses(&own);
        if ips.is_empty() || ips.len() > MOST_ADDRESSES {
            problems.push(format!(
                "it has {} addresses for HTTPS, and needs 1 to {MOST_ADDRESSES}; choose them with 'ringfence pool https on --network'",
                ips.len()
            ));
            ips.truncate(MOST_ADDRESSES);
        }
        let of_guests = guest_ports(&self.portal_ports, &wanted.addresses);
        let mut at = |port| {
            if of_guests.contains(&port) {
                problems.push(format!(
                    "port {port} stays closed, because guests connect to it"
                ));
                return Vec::new();
            }
            Vec::from_iter(ips.iter().map(|ip| SocketAddr::new(*ip, port)))
        };
        let (web, agents) = (at(options.port), at(options.agent_port));
        match self.certificate(open, wanted, &ips) {
            Ok(configs) => {
                open.keep_only(&web, &agents);
                let mut opened =
                    Vec::from_iter(web.iter().map(|at| self.open_web(open, *at, &configs)));
                if let Some(guard) = guard {
                    opened.extend(
                        agents
                            .iter()
                            .map(|at| self.open_agent_port(open, *at, &configs, guard)),
                    );
                }
                problems.extend(opened.into_iter().filter_map(|it| Some(it.err()?.message)));
            }
            Err(failure) => {
                open.keep_only(&[], &[]);
                problems.push(failure.message);
            }
        }
        Served {
            digest: wanted.settings.digest(),
            has_key: wanted.ca.is_some(),
            server: HttpsServer {
                server: self.name.clone(),
                addresses: open.web.keys().map(SocketAddr::ip).collect(),
                problems,
            },
        }
    }

    /// Returns the TLS settings with a current certificate for `ips`. If a new certificate is needed, the open listeners switch
    /// to it.
    fn certificate(
        &self,
        open: &mut Open,
        wanted: &Wanted,
        ips: &[IpAddr],
    ) -> Result<Configs, Failure> {
        let ca = wanted.ca.as_ref().ok_or_else(|| {
            Failure::refused(
                "it lacks the key of the pool's CA, so it serves neither HTTPS nor fence agents",
            )
        })?;
        let mut names = Vec::from_iter(ips.iter().map(ToString::to_string));
        names.extend(wanted.settings.options.names.iter().cloned());
        names.extend(Some(self.name.clone()).filter(|it| is_address(it)));
        let time = SystemTime::now();
        if let Some(issued) = open
            .issued
            .as_ref()
            .filter(|it| it.is_current(ca, &names, time))
        {
            return Ok(issued.configs.clone());
        }
        let configs = ca.for_server(&self.name, names.clone())?;
        if open
            .issued
            .as_ref()
            .is_some_and(|it| it.ca != ca.certificate)
        {
            // The CA has changed. Closing the agent listeners also refuses the agents that are connected with a certificate of
            // the old CA.
            std::mem::take(&mut open.agents)
                .values()
                .for_each(agent_port::Server::close);
        }
        open.web
            .values()
            .for_each(|it| it.replace(Arc::clone(&configs.web)));
        open.agents
            .values()
            .for_each(|it| it.replace(Arc::clone(&configs.agents)));
        let ca = ca.certificate.clone();
        Ok(open
            .issued
            .insert(Issued {
                ca,
                names,
                time,
                configs,
            })
            .configs
            .clone())
    }

    fn open_web(&self, open: &mut Open, at: SocketAddr, configs: &Configs) -> Result<(), Failure> {
        if let Entry::Vacant(entry) = open.web.entry(at) {
            let daemon =
                web::Daemon::new(Arc::clone(&self.web.handler), Arc::clone(&self.web.tokens));
            let routes = web::routes(daemon, self.web.public_url.clone());
            entry.insert(web::server::Server::start_encrypted(
                at,
                Arc::clone(&configs.web),
                routes,
            )?);
        }
        Ok(())
    }

    fn open_agent_port(
        &self,
        open: &mut Open,
        at: SocketAddr,
        configs: &Configs,
        guard: &Arc<dyn Guard>,
    ) -> Result<(), Failure> {
        if let Entry::Vacant(entry) = open.agents.entry(at) {
            let (config, handler) = (Arc::clone(&configs.agents), Arc::clone(&self.web.handler));
            entry.insert(agent_port::Server::start(
                at,
                IfAbsent::Wait,
                config,
                handler,
                Arc::clone(guard),
            )?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_made_anew_each_month_and_when_its_conditions_change() {
        let [ca, other] = [(); 2].map(|()| Pair::new_ca().unwrap());
        let (names, time) = (vec!["10.0.1.11".to_owned()], SystemTime::now());
        let issued = Issued {
            configs: ca.for_server("a", names.clone()).unwrap(),
            ca: ca.certificate.clone(),
            names: names.clone(),
            time,
        };
        let day = Duration::from_secs(86_400);
        assert!(issued.is_current(&ca, &names, time + 29 * day));
        assert!(!issued.is_current(&ca, &names, time + 31 * day));
        assert!(!issued.is_current(&ca, &names, time - day));
        assert!(!issued.is_current(&other, &names, time));
        assert!(!issued.is_current(&ca, &[], time));
    }
}
