//! The shared objects from which the parts of [`super::Operations`] are built. A part, such as `VolumeOps`, handles the commands
//! of one subject.

use std::path::PathBuf;
use std::sync::Arc;

use api::failure::Failure;
use cluster::active::{ActiveServer, Parts, Start};
use cluster::pool_lock::PoolLock;
use credentials::Credentials;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use disks::opener::Opener;
use links::Links;
use logical_unit::Target;
use monitoring::alert::Alerts;
use monitoring::history::History;
use portals::Service;
use tenants::Tenants;
use volume_manager::Pool;

use crate::audit::Audit;
use crate::certificates::Certificates;
use crate::domains::Domains;
use crate::locks::ChangeLocks;
use crate::serving::Serving;
use crate::this_server::ThisServer;
use crate::threads::Threads;
use crate::units::Units;
use monitoring::job_endings::Endings;

/// The shared objects of the daemon. The constructor of each part of the operations, such as `VolumeOps::new`, copies the objects
/// that it needs. No part keeps the whole context, so the fields of a part show what it can reach.
pub(super) struct Context {
    pub(super) pool: Arc<Pool<Disk>>,
    pub(super) threads: Threads,
    pub(super) locks: Arc<ChangeLocks>,
    pub(super) audit: Arc<Audit>,
    pub(super) timer: Timer,
    /// The state directory.
    pub(super) state: PathBuf,
    pub(super) target_name: String,
    /// Whether the operator has chosen the target name.
    pub(super) is_named: bool,
    pub(super) target: Arc<Target<Disk>>,
    pub(super) serving: Arc<Serving>,
    pub(super) service: Arc<Service<Disk>>,
    pub(super) domains: Arc<Domains>,
    pub(super) tenants: Arc<Tenants>,
    pub(super) endings: Arc<Endings>,
    pub(super) opener: Arc<Opener>,
    pub(super) links: Arc<Links>,
    pub(super) alerts: Arc<Alerts>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) history: Arc<History>,
    pub(super) servers: Arc<ActiveServer>,
}

impl Context {
    /// Builds the context for an open pool, and makes this server the active one. Also returns the daemon's objects that the
    /// crate `cluster` needs.
    pub(super) fn new(
        this_server: &ThisServer,
        pool: Arc<Pool<Disk>>,
        units: Units,
        service: Arc<Service<Disk>>,
        target_name: &str,
        start: Start,
    ) -> Result<(Self, Parts), Failure> {
        let ThisServer {
            state,
            threads,
            opener,
            links,
            credentials,
            ..
        } = this_server;
        let Units {
            target, domains, ..
        } = &units;
        let (timer, pool_lock) = (Timer::default(), Arc::new(PoolLock::default()));
        let locks = Arc::new(ChangeLocks::new(&pool_lock));
        let history = Arc::new(History::new(target.watch_units()));
        let tenants = Arc::new(Tenants::new(tenants::Parts {
            history: Arc::clone(&history),
            control: threads.control.clone(),
            pool: Arc::clone(&pool),
            target: Arc::clone(target),
            service: Arc::clone(&service),
            tokens: Arc::clone(&credentials.tokens),
            log: this_server.log.clone(),
        }));
        tenants.follow()?;
        let for_cluster = Parts {
            state: state.to_path_buf(),
            target_name: target_name.to_owned(),
            background: threads.background.clone(),
            control: threads.control.clone(),
            heartbeat: threads.heartbeat.clone(),
            opener: Arc::clone(opener),
            links: Arc::clone(links),
            probes: Arc::clone(&this_server.probes),
            credentials: Arc::clone(credentials),
            https: Arc::clone(&this_server.https),
            pool: Arc::clone(&pool),
            pool_lock,
            target: Arc::clone(target),
            service: Arc::clone(&service),
            domains: Arc::clone(domains) as Arc<_>,
            log: this_server.log.clone(),
            timer: timer.clone(),
        };
        let context = Self {
            servers: ActiveServer::new(for_cluster.clone(), start)?,
            pool,
            threads: threads.clone(),
            locks,
            audit: units.audit,
            timer,
            state: state.to_path_buf(),
            target_name: target_name.to_owned(),
            is_named: this_server.args.target_name.is_some(),
            target: units.target,
            serving: units.serving,
            service,
            domains: Arc::clone(&units.domains),
            tenants,
            endings: units.endings,
            opener: Arc::clone(opener),
            links: Arc::clone(links),
            alerts: Arc::clone(&this_server.alerts),
            credentials: Arc::clone(credentials),
            certificates: Arc::new(Certificates::new(
                this_server.log.clone(),
                Arc::clone(&units.domains),
            )),
            history,
        };
        Ok((context, for_cluster))
    }
}
