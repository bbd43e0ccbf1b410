//! The membership of the pool: servers and witnesses that join, leave, fail and return. It also answers their requests.

mod carrier;
mod handover;
mod join;
mod recover;
mod remove;
mod requests;
mod roster;
mod storage;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use disks::opener::Opener;
use event_log::writer::EventLog;
use links::Links;
use parking_lot::Mutex;
use portals::Service;
use reactor::Handle;
use volume_manager::Pool;

pub use self::join::{Joining, Welcome};
pub use self::requests::Requests;
pub use self::storage::Storage;
use crate::active::{ActiveServer, Parts};
use crate::local_disks::probe::Probes;
use crate::notice::KnownServer;
use crate::pool_lock::PoolLock;
use crate::proof::Sender;

/// Changes which computers belong to the pool. It is not a part of [`ActiveServer`], because it needs a [`Storage`], which can
/// only be built after the `ActiveServer`.
pub struct Members {
    // The following fields are documented in `Parts`.
    state: PathBuf,
    control: Handle,
    opener: Arc<Opener>,
    links: Arc<Links>,
    probes: Arc<Probes>,
    pool: Arc<Pool<Disk>>,
    pool_lock: Arc<PoolLock>,
    service: Arc<Service<Disk>>,
    log: EventLog,
    timer: Timer,

    active: Arc<ActiveServer>,
    storage: Box<dyn Storage>,
    /// The lock that lets a pool of local disks invite, admit or remove only one computer at a time.
    turn: Mutex<()>,
    /// The paths of the missing devices that have failed to open or have hung for several seconds, although their server answers.
    /// A shutdown does not wait for their resync.
    not_returning: Mutex<BTreeSet<PathBuf>>,
}

impl Members {
    /// The members of the pool that `active` has open.
    pub fn new(parts: Parts, active: &Arc<ActiveServer>, storage: Box<dyn Storage>) -> Arc<Self> {
        Arc::new(Self {
            state: parts.state,
            control: parts.control,
            opener: parts.opener,
            links: parts.links,
            probes: parts.probes,
            pool: parts.pool,
            pool_lock: parts.pool_lock,
            service: parts.service,
            log: parts.log,
            timer: parts.timer,
            active: Arc::clone(active),
            storage,
            turn: Mutex::default(),
            not_returning: Mutex::default(),
        })
    }

    /// Starts to watch the other servers, takes the pool addresses, and tells the standbys that this server is active.
    pub fn start(self: &Arc<Self>) -> Result<(), Failure> {
        self.watch_roster()?;
        self.active.check_record()?;
        self.active.open_addresses();
        self.watch_networks()?;
        self.active.watch_maintenance()?;
        if self.active.is_shared() {
            self.storage.list_shared_devices()?;
            if let Err(failure) = self.active.know(&self.active.me()) {
                tracing::warn!(%failure, "the pool does not know this server yet");
            }
            if let Err(failure) = self.active.follow_paths() {
                tracing::warn!(%failure, "the portals of the standbys are served later");
            }
            self.log.record(Event::Server(ServerEvent::ServerServes {
                server: self.active.name().to_owned(),
                before: self.active.predecessor(),
            }));
        }
        self.active.write_notice()
    }
}

/// Builds the pool's entry for a server from its report `says`. The entry has no fence methods yet.
fn known_as(says: &Sender) -> KnownServer {
    KnownServer {
        name: says.name.clone(),
        key: says.key,
        addresses: says.addresses.clone(),
        methods: Vec::new(),
        features: says.features.clone(),
        initiator: says.initiator.clone(),
    }
}
