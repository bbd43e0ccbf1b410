//! A daemon that serves: it lets operators and initiators in, obeys signals, and shuts down cleanly.

use std::sync::Arc;
use std::time::Duration;

use api::events::Event;
use api::failure::Failure;
use cluster::role;
use daemon_process::signals::{Inbox, Order};
use daemon_process::{last_run, notify, restart};
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use reactor::Handle;
use serde_json::json;
use server::agent_port::Server as ApiServer;
use server::control::Server;
use volume_manager::Pool;
use volume_manager::pool::servers;

use super::assemble::Assembled;
use super::listeners::Listeners;
use super::operations::Operations;
use super::this_server::ThisServer;
use super::{Ended, open_pool, reload};

/// The parts of an active server that must be shut down when the daemon stops.
pub struct Running<'a> {
    this_server: &'a ThisServer<'a>,
    operations: Arc<Operations>,
    listeners: Listeners,
    api: Option<ApiServer>,
    mark: last_run::RunMark,
}

impl<'a> Running<'a> {
    /// Admits operators and initiators, and reports that the daemon is ready. If this daemon was a standby, `listeners` are the
    /// operator listeners that it already has open, and it does not print `ready` a second time.
    pub fn open(
        this_server: &'a ThisServer,
        assembled: Assembled,
        listeners: Option<Box<Listeners>>,
        is_takeover: bool,
    ) -> Result<Self, Failure> {
        let Assembled {
            operations,
            listening,
        } = assembled;
        if (!is_takeover || this_server.args.wait_for_sites)
            && operations.replicas.has_primary_groups()
        {
            // This site is the primary of some replica groups, but the other site may have been promoted while this daemon was
            // down. So ask the other site first. Its answer may change the groups' volumes, so wait until the volumes are open.
            operations.wait_until_open()?;
            operations
                .replicas
                .ask_before_serving(this_server.args.wait_for_sites);
        }
        let is_announced = listeners.is_some() || restart::why().is_some();
        let listeners = match listeners {
            Some(listeners) => {
                listeners.hand_to(Arc::clone(&operations) as Arc<_>);
                *listeners
            }
            None => this_server.open_listeners(Arc::clone(&operations) as Arc<_>)?,
        };
        if let Some(failure) = &listeners.without_http {
            operations.health.without_http(failure);
        }
        operations
            .status
            .set_web_urls(listeners.web_urls(this_server.args));
        let api = match use_certificate(this_server, &operations) {
            Err(failure) if this_server.is_shared => {
                tracing::error!(%failure, "the pool is served all the same");
                operations.health.without_tls(&failure);
                None
            }
            api => api?,
        };
        listeners
            .https
            .admit_agents(Arc::new(crate::certificates::OfPool(Arc::clone(
                &operations.certificates,
            ))));
        let (mark, after_crash) = last_run::RunMark::set(this_server.state, open_pool::boot_id()?)
            .map_err(|error| this_server.unmarked(&error))?;
        if let Some(crash) = after_crash {
            tracing::warn!("started {crash}");
            operations.health.started_after(crash);
        }
        listening.serve(operations.service.clone());
        this_server.requests.serve(
            Arc::clone(&operations.members),
            Arc::clone(&operations) as Arc<_>,
        );
        this_server
            .links
            .accept_tunnels(Arc::clone(&operations.servers) as Arc<_>);
        let portals = operations.service.portals();
        this_server.log.record(Event::DaemonStarted {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            portals: portals
                .iter()
                .map(|portal| portal.address.to_string())
                .collect(),
            after_crash,
        });
        restart::end_wait();
        // Report that the daemon is ready, and wait until all volumes are open. Guests are already served during the wait.
        // Signals are handled only afterwards, because a pool must not be closed while it opens volumes.
        notify::notify("READY=1");
        while !operations.opens_within(Duration::from_secs(10))? {
            notify::extend_timeout();
        }
        operations.start_chores().map_err(|error| {
            Failure::failed(format!(
                "cannot start a thread for background tasks: {error}"
            ))
        })?;
        operations.members.finish_recovery()?;
        let running = Self {
            this_server,
            operations,
            listeners,
            api,
            mark,
        };
        if !is_announced {
            running.announce()?;
        }
        Ok(running)
    }

    /// Prints the addresses at which the daemon listens, and then that it is ready.
    fn announce(&self) -> Result<(), Failure> {
        let (output, target_name) = (
            self.this_server.output,
            self.operations.status.target_name(),
        );
        for portal in self.operations.service.portals() {
            let object = json!({
                "portal": portal.address.to_string(),
                "target_port": portal.target_port,
                "target_name": target_name,
            });
            output.line(&object, || {
                format!(
                    "portal {} target-port {} {target_name}",
                    portal.address, portal.target_port
                )
            })?;
        }
        let nqn = self.operations.service.nqn();
        for portal in self.operations.service.nvme_portals() {
            output.line(&json!({ "nvme": portal.address, "nqn": nqn }), || {
                format!("nvme {} {nqn}", portal.address)
            })?;
        }
        if let Some(api) = &self.api {
            let address = api.address();
            output.line(&json!({ "api": address }), || format!("api {address}"))?;
        }
        for address in self.listeners.http.iter().flat_map(|http| http.addresses()) {
            output.line(&json!({ "http": address }), || format!("http {address}"))?;
        }
        self.this_server.say_ready()
    }

    /// Serves until the daemon is told to stop or to restart, and then shuts down.
    pub fn until_ordered(self, signals: &mut Inbox) -> Result<Ended, Failure> {
        let files = reload::Files {
            chap: self.this_server.args.chap_file.as_deref(),
            identity: self.this_server.identity.as_ref(),
            credentials: &self.this_server.credentials,
            api: self.api.as_ref(),
            http: self.listeners.http.as_ref(),
            certificates: &self.operations.certificates,
            remote: self.this_server.remote.as_ref(),
            log: self.this_server.log,
        };
        let (reason, again, heir) = loop {
            match signals.wait() {
                Order::Stop(signal) => {
                    let (name, list) = (&self.this_server.name, || {
                        self.operations.servers.computer_list()
                    });
                    cluster::local_disks::shutdown::wait_for_resync(
                        name,
                        list,
                        || self.operations.members.expects_resync(),
                        signals,
                        self.this_server.log,
                    );
                    if self.operations.servers.is_shared() {
                        if let Err(failure) = self.operations.servers.prepare_to_leave() {
                            tracing::warn!(reason = failure.message, "stopping all the same");
                        }
                        notify::extend_timeout();
                    }
                    break (signal.to_owned(), false, self.operations.servers.heir());
                }
                Order::StartAgain { reason, heir } => break (reason, true, heir),
                Order::Reload => files.read_again(),
                Order::Look => {}
            }
        };
        // Do not send STOPPING=1 to systemd before a restart. After that message, systemd kills the process when its stop timeout
        // expires, even if the process has restarted meanwhile.
        if !again {
            notify::notify("STOPPING=1");
        }
        Ok(Ended {
            server: self.stop(&reason, heir)?,
            again: again.then_some(reason),
        })
    }

    /// Shuts down, and records on the devices that the server with the key `heir` should take over (0 means any server). Returns
    /// the control server, which may still be sending replies.
    fn stop(self, reason: &str, heir: u64) -> Result<Server, Failure> {
        let (this_server, operations) = (self.this_server, &self.operations);
        role::handle(role::Input::Leave);
        tracing::info!(reason, "stopping");
        servers::leave_to(&operations.pool, heir);

        let server = self.listeners.close();
        if let Some(api) = &self.api {
            api.close();
        }
        // In a shared pool another server takes over, so guests need no time to log out.
        let grace = match operations.servers.is_shared() {
            true => Duration::ZERO,
            false => Duration::from_secs(u64::from(this_server.args.shutdown_timeout)),
        };
        let service = Arc::clone(&operations.service);
        on_reactor(this_server.control(), move || async move {
            service.shutdown(grace).await
        })?;
        operations.servers.give_up_addresses();
        operations.stop_chores();
        this_server.links.hold_takes();
        close(
            &this_server.threads.background,
            Arc::clone(&operations.pool),
        )?;
        operations.servers.tell_standbys_to_look();
        operations.devices.save_counters();
        this_server.log.record(Event::DaemonStopped {
            reason: reason.to_owned(),
        });
        self.mark
            .remove()
            .map_err(|error| this_server.unmarked(&error))?;
        Ok(server)
    }
}

/// Starts to track when the daemon's certificate expires. Opens the port for fence agents if `--api` was given.
fn use_certificate(
    this_server: &ThisServer,
    operations: &Arc<Operations>,
) -> Result<Option<ApiServer>, Failure> {
    if let Some(why) = &this_server.options.without_certificate {
        return Err(Failure::failed(why.clone()));
    }
    let Some(identity) = &this_server.identity else {
        return Ok(None);
    };
    operations.certificates.use_own(identity)?;
    let start = |address| {
        let handler = Arc::clone(operations) as Arc<_>;
        let guard = Arc::clone(&operations.certificates) as Arc<_>;
        ApiServer::start(
            address,
            this_server.if_absent(),
            identity.server()?,
            handler,
            guard,
        )
    };
    this_server.args.api.map(start).transpose()
}

/// How long the devices may take for the last flushes.
const CLOSE_PATIENCE: Duration = Duration::from_secs(60);
/// How long a stopping daemon waits for the devices to record that no server is active.
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);

/// Flushes all data, and records a clean stop on the devices.
fn close(background: &Handle, pool: Arc<Pool<Disk>>) -> Result<(), Failure> {
    let closed = on_reactor(background, move || async move {
        let closed = reactor::timeout(CLOSE_PATIENCE, pool.close()).await;
        if let Ok(Ok(())) = closed {
            // Record on the devices that no server is active. A failure is harmless: the other servers then take over after they
            // see that the serving mark has stopped changing.
            let _ = reactor::timeout(LEAVE_PATIENCE, servers::leave(&pool)).await;
        }
        closed
    })?;
    match closed {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Failure::failed(format!(
            "not all data was flushed: {error}"
        ))),
        Err(_) => Err(Failure::failed(format!(
            "a device did not answer for {} s, and not all data was flushed",
            CLOSE_PATIENCE.as_secs()
        ))),
    }
}
