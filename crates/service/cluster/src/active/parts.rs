//! The parts of the daemon and the startup data from which an `ActiveServer` is built.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use credentials::Credentials;
use daemon_process::signals::Order;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use disks::opener::Opener;
use event_log::writer::EventLog;
use links::Links;
use logical_unit::Target;
use portals::Service;
use reactor::Handle;
use volume_manager::Pool;

use crate::addresses::Addresses;
use crate::listen::Listening;
use crate::local_disks::probe::Probes;
use crate::notice::KnownServer;
use crate::pool_lock::PoolLock;
use crate::proof::Initiator;
use crate::record::Record;
use crate::{Membership, Options};

/// The parts of the daemon that failover uses.
#[derive(Clone)]
pub struct Parts {
    /// The state directory.
    pub state: PathBuf,
    /// The iSCSI name of the target.
    pub target_name: String,
    /// The reactor that changes the pool.
    pub background: Handle,
    /// The reactor of grants and fences.
    pub control: Handle,
    /// The reactor that writes the serving marks.
    pub heartbeat: Handle,
    /// Opens devices.
    pub opener: Arc<Opener>,
    /// The links of a pool of local disks.
    pub links: Arc<Links>,
    /// The results of the link checks.
    pub probes: Arc<Probes>,
    /// Tokens, webhooks and CHAP accounts.
    pub credentials: Arc<Credentials>,
    /// This server's copy of the settings for HTTPS, and the key of the pool's CA.
    pub https: Arc<crate::https::PoolHttps>,
    /// The pool.
    pub pool: Arc<Pool<Disk>>,
    /// The lock that blocks other changes while the pool is imported, exported or joined.
    pub pool_lock: Arc<PoolLock>,
    /// The logical units.
    pub target: Arc<Target<Disk>>,
    /// The portals and their sessions.
    pub service: Arc<Service<Disk>>,
    /// The fence domains.
    pub domains: Arc<dyn FenceDomains>,
    /// The event log.
    pub log: EventLog,
    /// Runs the periodic work.
    pub timer: Timer,
}

/// What the server knows when it has opened the pool.
pub struct Start {
    /// The name of this server.
    pub name: String,
    /// This server's identity as an iSCSI initiator.
    pub initiator: Initiator,
    /// This server's key, and the pool that it shares with other servers.
    pub membership: Membership,
    /// The channel on which this server asks the daemon to stop or restart.
    pub orders: mpsc::Sender<Order>,
    /// The server from which this server has taken the pool over.
    pub before: Option<KnownServer>,
    /// The options that must be the same on all servers.
    pub options: Options,
    /// The pool's record of its servers.
    pub record: Record,
    /// Keeps the pool addresses on this server.
    pub addresses: Addresses,
    /// Binds the portals.
    pub listening: Arc<Listening>,
}

/// The information about fence domains that failover needs.
pub trait FenceDomains: Send + Sync {
    /// Whether an initiator belongs to a fenced member.
    fn is_fenced(&self, tenant: Option<&str>, initiator: &str) -> bool;
    /// The initiators of all members.
    fn initiators(&self) -> Vec<String>;
    /// The certificates that the pool's CA has issued to members of fence domains, each list with the name `DOMAIN/MEMBER`.
    fn certificates(&self) -> Vec<(String, Vec<tls::validity::Certificate>)>;
}
