//! A standby: a server that watches a pool which another one serves, and takes it over when that one stops.
//!
//! One loop on the main thread runs four times a second. Work that can take long, such as opening a disk whose target does not
//! answer, runs on other threads. Each part has a module:
//!
//! | module | question |
//! | --- | --- |
//! | `devices` | Which devices are open? What do their serving marks and the notice say? Which would a takeover use? |
//! | `prove` | Could this server take over? What has the active server answered to that proof? |
//! | `forward` | Where do the guests go that connect to this server? |
//! | `copies` | Does this server have the active server's credentials, events and CA? |
//! | `status` | What do operators and alerts see? |
//! | `take_over` | How does this server carry out the steps that its [role](crate::role) decides on? |

mod copies;
pub mod counters;
mod devices;
mod forward;
mod prove;
mod status;
mod take_over;

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::failure::Failure;
use daemon_process::signals::{Inbox, Order};
use disks::device_list::Entry;
use disks::disk::Disk;
use disks::opener::Opener;
use event_log::writer::EventLog;
use links::Links;
use parking_lot::Mutex;
use reactor::Handle;
use uuid::Uuid;
use volume_manager::{Pool, Server};

use self::copies::Copies;
use self::devices::Devices;
pub use self::devices::PoolOpener;
use self::prove::Prover;
use self::status::Status;
use self::take_over::{Outcome, Takeover};
use crate::Options;
use crate::notice::KnownServer;
use crate::proof::Initiator;
use crate::standby_view::View;

/// The interval between two reads of the devices.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The reason why a server stops standing by.
pub enum Turn {
    /// This server has opened the pool, and becomes the active server.
    Serves {
        /// The open pool.
        pool: Arc<Pool<Disk>>,
        /// The previous active server.
        before: Option<KnownServer>,
        /// This server has seen the heartbeat of another server, so this is not a cold start.
        is_takeover: bool,
        /// The sockets at which this server has listened as a standby.
        portals: portals::forwarder::Listeners,
    },
    /// The daemon is to end.
    Ends(Order),
}

/// The daemon that stands by.
pub struct Daemon<'a> {
    /// Its state directory.
    pub state: &'a Path,
    /// Its name among the servers.
    pub name: &'a str,
    /// The key with which it takes devices.
    pub key: u64,
    /// The options that servers compare.
    pub options: &'a Options,
    /// Its identity in the serving marks on the devices.
    pub server: &'a Server,
    /// The name with which it logs in to iSCSI targets.
    pub initiator: Initiator,
    /// Its command line.
    pub args: &'a api::serve::ServeArgs,
    /// The reactors of the connections that it forwards.
    pub reactors: reactor::Reactors,
    /// Opens devices.
    pub opener: &'a Arc<Opener>,
    /// Its links to other computers.
    pub links: &'a Arc<Links>,
    /// The reactor that reads the devices.
    pub control: &'a Handle,
    /// Its tokens, webhooks and CHAP accounts.
    pub credentials: &'a Arc<credentials::Credentials>,
    /// Its copy of the settings for HTTPS, and the key of the pool's CA.
    pub https: &'a Arc<crate::https::PoolHttps>,
    /// Its event log.
    pub log: &'a EventLog,
}

/// This server. See [`Daemon`] for the fields.
struct Me {
    state: PathBuf,
    name: String,
    key: u64,
    options: Options,
    server: Server,
    initiator: Initiator,
    started: Instant,
}

/// A standby.
pub struct Standby {
    me: Me,
    links: Arc<Links>,
    log: EventLog,
    devices: Devices,
    prover: Prover,
    portals: forward::Portals,
    copies: Copies,
    status: Status,
    takeover: Takeover,
}

impl Standby {
    /// Creates a standby for `pool`, whose devices are listed in `devices`.
    pub fn new(daemon: Daemon<'_>, devices: &[Entry], pool: Uuid) -> Self {
        // Forget the alerts' state, because the active server reports the pool's problems while this server is a standby.
        daemon.credentials.alerts.forget();
        Self {
            links: Arc::clone(daemon.links),
            log: daemon.log.clone(),
            devices: Devices::new(&daemon, devices, pool),
            prover: Prover::default(),
            copies: Copies::new(&daemon),
            status: Status::new(daemon.name),
            takeover: Takeover::default(),
            portals: forward::Portals::new(
                daemon.name,
                daemon.args,
                daemon.control,
                daemon.reactors,
            ),
            me: Me {
                state: daemon.state.to_owned(),
                name: daemon.name.to_owned(),
                key: daemon.key,
                options: daemon.options.clone(),
                server: daemon.server.clone(),
                initiator: daemon.initiator,
                started: Instant::now(),
            },
        }
    }

    /// The state that operators' commands read.
    pub fn view(&self) -> Arc<Mutex<View>> {
        Arc::clone(&self.status.view)
    }

    /// Returns an opener for the devices of this standby's pool.
    pub fn devices(&self) -> PoolOpener {
        self.devices.opener.clone()
    }

    /// Stands by until this server has taken the pool over, or until the daemon must end.
    pub fn wait(mut self, signals: &mut Inbox) -> Result<Turn, Failure> {
        let mut is_takeover = false;
        loop {
            let began = Instant::now();
            self.look()?;
            is_takeover |= self.devices.sees_heartbeat();
            self.follow()?;
            match self.try_takeover()? {
                Outcome::Waits => {}
                Outcome::Failed => continue,
                Outcome::Opened(pool, before) => {
                    let moving = self.devices.notice().filter(|it| !it.addresses.is_empty());
                    let connections = moving.map(|notice| notice.connections.clone());
                    crate::addresses::reset_old_connections(connections.unwrap_or_default());
                    return Ok(Turn::Serves {
                        pool,
                        before,
                        is_takeover,
                        portals: self.portals.into_listeners(),
                    });
                }
            }
            self.devices.remember_counters()?;
            match signals.next_within(LOOK_EVERY.saturating_sub(began.elapsed())) {
                // Nothing to do: a standby has no files to reload, and the next round of the loop reads the devices anyway.
                None | Some(Order::Reload | Order::Look) => {}
                Some(order) => return Ok(Turn::Ends(order)),
            }
        }
    }

    /// Reads the devices.
    fn look(&mut self) -> Result<(), Failure> {
        self.devices.open_missing();
        if self.devices.look()? {
            self.prover.start_over();
        }
        Ok(())
    }

    /// Updates each part of the standby after the devices have been read.
    fn follow(&mut self) -> Result<(), Failure> {
        self.devices.count_voters()?;
        if let Some(votes) = self.devices.follow_votes() {
            self.status.view.lock().votes = Some(votes);
        }
        self.copies.follow(&self.devices, &self.links);
        self.try_fence_agents();
        self.follow_portals();
        self.prove()?;
        self.forget_takeover_if_served();
        self.show();
        Ok(())
    }
}

/// The channel on which parts of the daemon send it an [`Order`], such as to stop or restart.
pub type Orders = mpsc::Sender<Order>;
