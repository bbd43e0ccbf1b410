//! How a daemon gets its pool. A single server opens the pool directly. A server of a shared pool waits as a standby until it may
//! become active.

use std::sync::Arc;

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use cluster::notice::KnownServer;
use cluster::standby::{Standby, Turn};
use daemon_process::signals::{Inbox, Order};
use daemon_process::{last_run, notify, restart};
use disks::device_list::DeviceList;
use disks::disk::Disk;
use jiff::Timestamp;
use serde_json::json;
use volume_manager::Pool;

use super::Ended;
use super::listeners::Listeners;
use super::standby_handler::StandbyHandler;
use super::witness_handler::WitnessHandler;
use crate::this_server::{PoolFiles, ThisServer};
use crate::wait_for_unlock::Unlocked;

/// The result of waiting for the pool.
pub enum Waited {
    /// This daemon has opened the pool, and is to serve it.
    Serves {
        /// The open pool.
        pool: Arc<Pool<Disk>>,
        /// The previous active server.
        before: Option<KnownServer>,
        /// The portal sockets that this server opened as a standby.
        portals: portals::forwarder::Listeners,
        /// Whether another server was active while this one stood by.
        is_takeover: bool,
        /// The listeners for operators that this daemon opened while it waited.
        listeners: Option<Box<Listeners>>,
    },
    /// The daemon was told to stop or restart before it got the pool.
    Ended(Ended),
}

impl ThisServer<'_> {
    /// Opens the pool. If the pool is shared, stands by until this server may take over.
    pub fn wait_for_pool(
        &self,
        files: &mut PoolFiles,
        signals: &mut Inbox,
    ) -> Result<Waited, Failure> {
        if self.links.is_in_pool() && self.links.me().is_none_or(|me| me.is_witness) {
            return self.be_witness(signals).map(Waited::Ended);
        }
        let Some(shared) = files.membership.pool else {
            return Ok(
                match self.open_when_unlocked(&mut files.devices, signals)? {
                    Unlocked::Opened(pool, listeners) => Waited::Serves {
                        pool,
                        before: None,
                        portals: Default::default(),
                        is_takeover: false,
                        listeners: listeners.map(Box::new),
                    },
                    Unlocked::Ordered(listeners, order) => Waited::Ended(ended(listeners, order)),
                },
            );
        };
        self.credentials.stand_by(shared, files.membership.key);
        let standby = Standby::new(self.as_standby(files), files.devices.entries(), shared);
        let handler = Arc::new(StandbyHandler {
            links: Arc::clone(&self.links),
            probes: Arc::clone(&self.probes),
            state: self.state.to_owned(),
            view: standby.view(),
            devices: standby.devices(),
            orders: parking_lot::Mutex::new(signals.sender()),
            log: self.log.clone(),
            credentials: Arc::clone(&self.credentials),
            https: Arc::clone(&self.https),
            locked: Default::default(),
        });
        let listeners = self.open_listeners(Arc::clone(&handler) as Arc<_>)?;
        self.say_that_it_stands_by()?;
        Ok(match standby.wait(signals)? {
            Turn::Serves {
                pool,
                before,
                is_takeover,
                portals,
            } => {
                // Load the device list again: while it stood by, this server has recorded the devices that were added to the
                // pool.
                host::state_file::worker::drain(self.state);
                files.devices = DeviceList::load(self.state)?;
                if before.is_some() {
                    // Another server has served the pool since this daemon last ran. If this daemon crashed back then, the crash
                    // no longer affects the pool, so do not report it.
                    last_run::forget(self.state).map_err(|error| self.unmarked(&error))?;
                }
                Waited::Serves {
                    pool,
                    before,
                    portals,
                    is_takeover,
                    listeners: Some(Box::new(listeners)),
                }
            }
            Turn::Ends(order) => {
                if matches!(order, Order::Stop(_)) {
                    cluster::local_disks::shutdown::wait_for_resync(
                        &self.name,
                        || handler.computers(),
                        || false,
                        signals,
                        self.log,
                    );
                }
                Waited::Ended(ended(listeners, order))
            }
        })
    }

    fn as_standby(&self, files: &PoolFiles) -> cluster::standby::Daemon<'_> {
        cluster::standby::Daemon {
            state: self.state,
            name: &self.name,
            key: files.membership.key,
            options: &self.options,
            server: &self.server,
            initiator: self.initiator(),
            args: self.args,
            reactors: self.data.reactors(),
            opener: &self.opener,
            links: &self.links,
            control: self.control(),
            credentials: &self.credentials,
            https: &self.https,
            log: self.log,
        }
    }

    /// Runs the daemon as a witness, which only gives the servers access to the file that holds its vote. A computer that was
    /// removed from its pool waits here too, until the operator runs `server leave` on it.
    fn be_witness(&self, signals: &mut Inbox) -> Result<Ended, Failure> {
        self.https.forget();
        let listeners = self.open_listeners(Arc::new(WitnessHandler {
            state: self.state.to_owned(),
            links: Arc::clone(&self.links),
            probes: Arc::clone(&self.probes),
            orders: signals.sender(),
            log: self.log.clone(),
            since: Timestamp::now(),
            files: Default::default(),
        }))?;
        restart::end_wait();
        notify::notify("READY=1");
        last_run::forget(self.state).map_err(|error| self.unmarked(&error))?;
        if restart::why().is_none() {
            let name = &self.name;
            self.output.line(&json!({ "witness": name }), || {
                format!("{name} is a witness")
            })?;
            self.say_ready()?;
        }
        loop {
            match signals.wait() {
                Order::Reload | Order::Look => {}
                order => return Ok(ended(listeners, order)),
            }
        }
    }

    fn say_that_it_stands_by(&self) -> Result<(), Failure> {
        restart::stands_by();
        notify::notify("READY=1");
        let server = &self.name;
        let Some(reason) = restart::why() else {
            self.output.line(&json!({ "standby": server }), || {
                format!("{server} stands by")
            })?;
            return self.say_ready();
        };
        // This process comes from a deliberate restart, in which the daemon gave up the pool. Remove the run mark, so that the
        // restart is not reported as a crash.
        last_run::forget(self.state).map_err(|error| self.unmarked(&error))?;
        self.log.record(Event::Server(ServerEvent::ServerStandsBy {
            server: server.clone(),
            reason,
        }));
        Ok(())
    }
}

fn ended(listeners: Listeners, order: Order) -> Ended {
    Ended {
        server: listeners.close(),
        again: match order {
            Order::StartAgain { reason, .. } => Some(reason),
            Order::Stop(_) | Order::Reload | Order::Look => None,
        },
    }
}
