//! The parts of a daemon that exist before it has opened a pool.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::protocol::Handler;
use api::serve::{IoEngine, ServeArgs};
use client::agent_port::RemoteClient;
use cluster::https::PoolHttps;
use cluster::local_disks::probe::Probes;
use cluster::members::Requests;
use cluster::{Membership, role};
use credentials::Credentials;
use daemon_process::patience;
use disks::device_list::DeviceList;
use disks::opener::Opener;
use event_log::writer::EventLog;
use host::chap_file as chap;
use host::listen::IfAbsent;
use host::output::Output;
use links::Links;
use monitoring::alert;
use monitoring::alert::Alerts;
use reactor::{BackendChoice, Handle};
use serde_json::json;
use tls::Identity;
use volume_manager::Server;

use super::https::Ports;
use super::identity;
use super::listeners::Listeners;
use super::threads::Threads;

/// The parts of the daemon that are the same on a standby and on the active server.
pub struct ThisServer<'a> {
    /// The state directory.
    pub state: &'a Path,
    /// The command line.
    pub args: &'a ServeArgs,
    /// The output on which the daemon prints that it is ready.
    pub output: Output,
    /// The event log.
    pub log: &'a EventLog,
    /// Whether the daemon started as a server or the witness of a shared pool.
    pub is_shared: bool,
    /// The daemon's TLS certificate, key and CA, if it has them.
    pub identity: Option<Identity>,
    /// The client that calls other daemons with that certificate.
    pub remote: Option<RemoteClient>,
    /// This daemon's identity in the serving marks on the devices.
    pub server: Server,
    /// Opens devices.
    pub opener: Arc<Opener>,
    /// This server's links to the other servers, in a pool of local disks.
    pub links: Arc<Links>,
    /// Answers the requests that other servers send over the links.
    pub requests: Arc<Requests>,
    /// Checks periodically whether the other computers can be reached over the links.
    pub probes: Arc<Probes>,
    /// This server's name in the pool.
    pub name: String,
    /// The command-line options that affect initiators and fence agents. The servers of a pool compare them with each other's.
    pub options: cluster::Options,
    /// Delivers the alerts.
    pub alerts: Arc<Alerts>,
    /// This server's tokens, webhooks and CHAP accounts.
    pub credentials: Arc<Credentials>,
    /// This server's copy of the pool's settings for HTTPS, and the key of the pool's CA.
    pub https: Arc<PoolHttps>,
    /// The control, background and heartbeat reactors.
    pub threads: Threads,
    // The runtimes are the last fields, so that a failed start drops them after everything that uses them.
    runtimes: [reactor::Runtime; 3],
    /// The data reactors, which serve the guests' connections.
    pub data: reactor::Runtime,
}

/// The files of the state directory that describe the pool.
pub struct PoolFiles {
    /// Which devices to open.
    pub devices: DeviceList,
    /// Whether the pool is shared, and this server's key in it.
    pub membership: Membership,
}

impl<'a> ThisServer<'a> {
    /// Starts the reactors and reads the state files. An invalid file fails the start before anything is served.
    pub fn start(
        state: &'a Path,
        args: &'a ServeArgs,
        output: Output,
        log: &'a EventLog,
        credentials: &Arc<Credentials>,
        orders: cluster::standby::Orders,
    ) -> Result<(Self, PoolFiles), Failure> {
        if let Some(path) = &args.chap_file {
            credentials.set_chap_file(chap::load(path)?);
        }
        alert::report_fences(&credentials.alerts, log)?;
        disks::smartctl::set_program(&args.smartctl);
        let (data, (threads, runtimes)) = start_reactors(args)?;
        let mut devices = DeviceList::load_or_rebuild(state)?;
        let server = identity::server(state)?;
        let mut membership = Membership::load(state)?;
        let links = Links::new(links::Setup {
            state: state.to_owned(),
            listen: args.links.clone(),
            reactors: data.reactors(),
            open_file: disks::opener::open_to_lend,
            on_fenced: || role::fenced("another server has fenced this server"),
        })?;
        let is_shared = links.is_in_pool() || membership.pool.is_some();
        let identity = Identity::of(args);
        let (identity, remote, without_certificate) =
            match identity.as_ref().map(RemoteClient::new).transpose() {
                Err(failure) if is_shared => {
                    tracing::error!(%failure, "continuing without the certificate");
                    (None, None, Some(failure.to_string()))
                }
                remote => (identity, remote?, None),
            };
        let (own, reactor) = (Opener::new(data.reactors(), &server), &threads.control);
        cluster::local_disks::recovery::carry_out(
            &links,
            &own,
            reactor,
            &mut devices,
            &mut membership,
        )?;
        let probes = Probes::new(&links, log);
        let requests = Requests::install(&links, &probes, orders);
        if links.is_in_pool() {
            patience::until(Instant::now() + patience::PATIENCE, || links.start())?;
            probes.start()?;
        }
        cluster::local_disks::member::follow_roster(&links, &mut devices, &mut membership)?;
        // The name under which this server joined overrides `--server`, because the addresses of its disks contain that name.
        let name = links.me().map(|me| me.name).or(args.server.clone());
        if let Some((wanted, name)) = args
            .server
            .as_ref()
            .zip(name.as_ref())
            .filter(|(wanted, name)| wanted != name)
        {
            tracing::warn!(
                "--server {wanted} is ignored: this server has joined its pool as {name}; to rename it, remove it and let it join again"
            );
        }
        let listeners = [
            ("--link", &args.links[..]),
            ("--http", &args.http[..]),
            ("--api", args.api.as_slice()),
        ];
        let listeners = listeners
            .into_iter()
            .flat_map(|(option, all)| all.iter().map(move |at| (option, *at)));
        let this_server = Self {
            is_shared,
            state,
            args,
            output,
            log,
            identity,
            remote,
            opener: Arc::new(
                Opener::new(data.reactors(), &server)
                    .in_cluster(Arc::clone(&links), role::device_lost),
            ),
            probes,
            links,
            requests,
            name: name.unwrap_or_else(|| server.computer.clone()),
            server,
            options: cluster::Options {
                chap_file: args.chap_file.clone(),
                authority: args.tls_ca.clone(),
                target_name: args.target_name.clone(),
                api: args.api.is_some(),
                listeners: listeners.collect(),
                portal_ports: Vec::from_iter(
                    args.portals.iter().chain(&args.nvme).map(|it| it.port()),
                ),
                without_certificate,
                logins: cluster::logins::Logins {
                    has_chap_file: args.chap_file.is_some(),
                    no_chap_from: args.no_chap_from.iter().map(ToString::to_string).collect(),
                    keep_alive_max_ms: args.nvme_keep_alive_max * 1000,
                },
            },
            alerts: Arc::clone(&credentials.alerts),
            credentials: Arc::clone(credentials),
            https: Arc::new(PoolHttps::load(state)),
            threads,
            runtimes,
            data,
        };
        Ok((
            this_server,
            PoolFiles {
                devices,
                membership,
            },
        ))
    }

    /// The reactor that opens the pool, and then runs grants and fences.
    pub fn control(&self) -> &Handle {
        &self.threads.control
    }

    /// This daemon's identity as an iSCSI initiator, for pool devices that are iSCSI LUNs.
    pub fn initiator(&self) -> cluster::proof::Initiator {
        cluster::proof::Initiator {
            name: self.opener.initiator_name().to_owned(),
            boot: self.server.boot,
        }
    }

    /// What a listener does if its address does not exist. A server of a shared pool waits for the address instead of failing,
    /// because the pool needs the server even while one of its networks is missing.
    pub fn if_absent(&self) -> IfAbsent {
        match self.is_shared {
            true => IfAbsent::Wait,
            false => IfAbsent::Fail,
        }
    }

    /// Opens the listeners for operators, such as the control socket and HTTP. `handler` answers their requests.
    pub fn open_listeners(&self, handler: Arc<dyn Handler>) -> Result<Listeners, Failure> {
        let identity = self.identity.as_ref();
        Listeners::open(
            self.state,
            self.args,
            self.if_absent(),
            identity,
            &self.credentials.tokens,
            handler,
            |web| Ports::start(&self.name, &self.https, &self.options.portal_ports, web),
        )
    }

    /// Prints `ready`, the last line of the startup output.
    pub fn say_ready(&self) -> Result<(), Failure> {
        self.output
            .line(&json!({ "ready": true }), || "ready".to_owned())
    }

    /// The failure to report when the file that marks a running daemon cannot be written or removed.
    pub fn unmarked(&self, error: &std::io::Error) -> Failure {
        Failure::failed(format!(
            "the state directory {} cannot be written: {error}",
            self.state.display()
        ))
    }

    /// Ends the reactors.
    pub fn stop(self) {
        self.data.shutdown();
        drop(self.runtimes);
    }
}

/// How long an idle data reactor polls for work before it sleeps. It polls only while its recent waits were about this short. The
/// time is longer than the gap between two commands of a client at queue depth 1, and longer than a CPU takes to wake up.
const SPIN: Duration = Duration::from_micros(50);

fn start_reactors(
    args: &ServeArgs,
) -> Result<(reactor::Runtime, (Threads, [reactor::Runtime; 3])), Failure> {
    let backend = match args.io {
        IoEngine::Auto => BackendChoice::Auto,
        IoEngine::IoUring => BackendChoice::IoUring,
        IoEngine::Epoll => BackendChoice::Epoll,
    };
    let mut config = reactor::Config {
        backend,
        spin: SPIN,
        ..reactor::Config::default()
    };
    if let Some(reactors) = args.reactors {
        config.reactors = usize::from(reactors);
    }
    let started =
        reactor::Runtime::start(&config).and_then(|data| Ok((data, Threads::start(&config)?)));
    started.map_err(|error| {
        let failure = Failure::failed(format!("the reactors cannot be started: {error}"));
        match args.io {
            IoEngine::IoUring => failure.advise(
                "this kernel or container forbids io_uring (see sysctl kernel.io_uring_disabled); use --io auto or --io epoll",
            ),
            _ => failure,
        }
    })
}
