//! The pool as a whole: show, import, export.

mod backups;
pub(super) mod dirty_limit;
mod set;
mod unreadable_records;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use api::events::{Event, Operator};
use api::failure::{Failure, FailureKind};
use api::model::{Device, Pool, PoolState, Quorum, Volume, VolumeHealth};
use cluster::active::ActiveServer;
use daemon_process::patience;
use daemon_process::timer::Timer;
use disks::device_list::{DeviceList, Entry};
use disks::disk::{Address, Disk, address, kept_form};
use disks::opener::Opener;
use disks::place;
use links::Links;
use portals::Service;
use tenants::Tenants;
use volume_manager::DeviceSource;
use volume_manager::pool::region_logs;

use super::Operations;
use super::checksums::ChecksumOps;
use super::device::DeviceOps;
use super::encryption::EncryptionOps;
use super::space::SpaceOps;
use super::volume::VolumeOps;
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::serving::{Held, Serving};
use crate::threads::Threads;
use crate::{lookup, tiebreaker};

api::handles! { Operations (self, operator, sink):
    PoolShow {} => self.whole_pool.pool_show(),
    PoolImport { paths, direct, page_cache, secret_file } => {
        self.whole_pool.pool_import(paths, (direct, page_cache), secret_file, || self.replicas.ask_before_serving(self.waits_for_sites), operator)
    },
    PoolExport { force } => {
        self.replicas.end_transfers()?;
        let exported = self.whole_pool.pool_export(force, operator);
        self.replicas.follow_pool();
        exported
    },
}

/// The pool as a whole: showing, importing and exporting it, and its automatic repair.
pub(crate) struct PoolOps {
    pool: Arc<volume_manager::Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,
    /// The state directory.
    state: PathBuf,
    target_name: String,
    /// Whether the operator has chosen the target name.
    is_named: bool,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    opener: Arc<Opener>,
    links: Arc<Links>,
    servers: Arc<ActiveServer>,
    checksums: Arc<ChecksumOps>,
    volumes: Arc<VolumeOps>,
    encryption: Arc<EncryptionOps>,
    devices: Arc<DeviceOps>,
    space: Arc<SpaceOps>,
}

impl PoolOps {
    pub(super) fn new(
        context: &Context,
        checksums: &Arc<ChecksumOps>,
        volumes: &Arc<VolumeOps>,
        encryption: &Arc<EncryptionOps>,
        devices: &Arc<DeviceOps>,
        space: &Arc<SpaceOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            state: context.state.clone(),
            target_name: context.target_name.clone(),
            is_named: context.is_named,
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            opener: Arc::clone(&context.opener),
            links: Arc::clone(&context.links),
            servers: Arc::clone(&context.servers),
            checksums: Arc::clone(checksums),
            volumes: Arc::clone(volumes),
            encryption: Arc::clone(encryption),
            devices: Arc::clone(devices),
            space: Arc::clone(space),
        })
    }

    pub(super) fn pool_show(&self) -> Result<Pool, Failure> {
        self.describe_pool(&self.devices.device_list()?, &self.volumes.volume_list()?)
    }

    /// Describes the pool. `devices` must be all its devices. `volumes` must include at least all volumes that have a problem.
    pub(super) fn describe_pool(
        &self,
        devices: &[Device],
        volumes: &[Volume],
    ) -> Result<Pool, Failure> {
        let pool = Arc::clone(&self.pool);
        let Some(info) = self.threads.run(move || async move { pool.info().await })? else {
            return Ok(Pool {
                uuid: None,
                state: PoolState::Empty,
                devices: Vec::new(),
                devices_missing: Vec::new(),
                volumes: 0,
                volumes_not_served: Vec::new(),
                volumes_degraded: Vec::new(),
                volumes_failed: Vec::new(),
                volumes_resync: Vec::new(),
                size_bytes: 0,
                used_bytes: 0,
                free_bytes: 0,
                config: Quorum::default(),
                config_space: None,
                dirty_limit_bytes: None,
                dirty_unlimited: false,
                repair: None,
                require_encryption: false,
                checksums: None,
                space: None,
                backups: Vec::new(),
            });
        };
        let bad: Vec<String> = devices
            .iter()
            .filter(|device| !device.is_well())
            .map(|device| device.name.clone())
            .collect();
        let with = |health: VolumeHealth| -> Vec<String> {
            volumes
                .iter()
                .filter(|volume| volume.health == health)
                .map(|volume| volume.name.clone())
                .collect()
        };
        let (not_served, failed) = (with(VolumeHealth::NotServed), with(VolumeHealth::Failed));
        let (degraded, resync) = (with(VolumeHealth::Degraded), with(VolumeHealth::Resync));
        let all_well = [&bad, &not_served, &failed, &degraded]
            .iter()
            .all(|names| names.is_empty());
        let state = if !all_well {
            PoolState::Degraded
        } else if resync.is_empty() {
            PoolState::Online
        } else {
            PoolState::Resync
        };
        Ok(Pool {
            uuid: Some(info.uuid.to_string()),
            state,
            devices: devices.iter().map(|device| device.name.clone()).collect(),
            devices_missing: bad,
            volumes: info.volumes,
            volumes_not_served: not_served,
            volumes_failed: failed,
            volumes_degraded: degraded,
            volumes_resync: resync,
            size_bytes: info.capacity_bytes,
            used_bytes: info.capacity_bytes.saturating_sub(info.free_bytes),
            free_bytes: info.free_bytes,
            config: Quorum::new(info.config_current, info.config_members),
            config_space: Some(info.config_space),
            repair: self.repair()?,
            require_encryption: self.encryption.is_required()?,
            checksums: Some(self.checksums.describe()?),
            dirty_limit_bytes: Some(region_logs::limit_bytes(&self.pool)),
            dirty_unlimited: region_logs::is_unlimited(&self.pool),
            space: self.space.look()?,
            // If the pool's record of backups cannot be read, show no backups. The health check reports that problem.
            backups: self.backups().unwrap_or_default(),
        })
    }

    /// Turns `--require-encryption` on or off.
    pub(super) fn require_encryption(
        &self,
        required: bool,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let list = self.devices.lock_list();
        self.encryption.set_required(&list, required, operator)
    }

    /// Imports the pool on the devices at `paths`, and serves its volumes.
    pub(super) fn pool_import(
        &self,
        paths: Vec<PathBuf>,
        (direct, page_cache): (bool, bool),
        secret_file: Option<PathBuf>,
        before_serving: impl FnOnce(),
        operator: &Operator,
    ) -> Result<Pool, Failure> {
        let paths: Result<Vec<PathBuf>, Failure> = paths.into_iter().map(kept_form).collect();
        let paths = paths?;
        let _alone = self.locks.alone()?;
        let pool = Arc::clone(&self.pool);
        if self
            .threads
            .run(move || async move { pool.info().await })?
            .is_some()
        {
            return Err(Failure::exists("the daemon already has a pool").advise(
                "export it first ('ringfence pool export'), or start a second daemon with another --state",
            ));
        }
        let mut list = self.devices.lock_list();
        let mut opened = Vec::new();
        let deadline = Instant::now() + patience::PATIENCE;
        for path in &paths {
            place::check(path)?;
            let entry = Entry {
                path: path.clone(),
                direct: address(path)?.is_none()
                    && disks::opener::is_direct(path, direct, page_cache)?,
                secret_file: address(path)?
                    .filter(Address::needs_secret)
                    .and(secret_file.clone()),
                unsettled: true,
            };
            let device = patience::until(deadline, || self.opener.open(&entry))?;
            opened.push((entry, Arc::new(device)));
        }
        // If the pool was exported from this server, its tiebreaker is still in the state directory.
        let tiebreakers = tiebreaker::files(&self.state)
            .into_iter()
            .filter(|path| !paths.contains(path))
            .filter_map(|path| {
                let entry = Entry {
                    path,
                    unsettled: true,
                    ..Entry::default()
                };
                let device = self.opener.open(&entry).ok()?;
                Some((entry, Arc::new(device)))
            })
            .collect::<Vec<_>>();
        // No volume may be served until the fence domains are loaded, because they say which guests are fenced.
        self.domains.forget();
        let taken = self.take_up(&mut list, &opened, &tiebreakers);
        drop((opened, tiebreakers));
        drop(list);
        let domains = Arc::clone(&self.domains);
        let loaded = self
            .threads
            .on_control(move || async move { domains.load().await })?;
        taken.and(loaded)?;
        self.servers
            .renumber_portals()
            .map_err(|failure| failure.advise("the pool is imported; restart the daemon"))?;
        self.servers.import_credentials()?;
        self.tenants.follow()?;
        self.devices.begin_counters(self.servers.is_shared());
        before_serving();
        let served = self.serving.serve_all();
        served.map_err(|failure| failure.advise("the pool is imported; restart the daemon"))?;
        self.start_domains()?;
        let pool = self.pool_show()?;
        self.audit.log().record(Event::PoolImported {
            pool: pool.uuid.clone().unwrap_or_default(),
            devices: paths.iter().map(|p| p.display().to_string()).collect(),
            by: operator.clone(),
        });
        self.take_name_and_addresses()?;
        self.timer.wake(daemon_process::timer::Task::Chores);
        self.timer.wake(daemon_process::timer::Task::Schedules);
        self.timer.wake(daemon_process::timer::Task::Replicas);
        Ok(pool)
    }

    /// Activates the pool addresses of an imported pool. If the pool has a different target name than the daemon serves, the
    /// daemon restarts instead, and then activates that name and the addresses together. An initiator would stop reconnecting if
    /// it reached the address and did not find its target there.
    fn take_name_and_addresses(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        let name = self
            .threads
            .run(move || async move { crate::target_name::remembered(&pool).await })?;
        if !self.is_named && name.is_some_and(|name| name != self.target_name) {
            daemon_process::restart::note_import();
            self.servers
                .start_again("it takes the target name of the imported pool");
            return Ok(());
        }
        self.servers.take_addresses()
    }

    /// Opens the pool on `opened`, and on those `tiebreakers` that belong to it. Records its devices for the next start.
    fn take_up(
        &self,
        list: &mut DeviceList,
        opened: &[OpenDevice],
        tiebreakers: &[OpenDevice],
    ) -> Result<(), Failure> {
        for (entry, _) in opened.iter().chain(tiebreakers) {
            list.put(entry.clone())
                .map_err(|error| disks::device_list::unwritten(&error))?;
        }
        let mut result = self.open_pool(opened.iter().chain(tiebreakers));
        if result.is_err() && !tiebreakers.is_empty() {
            // Try again without the tiebreakers, because they may belong to another pool.
            result = self.open_pool(opened.iter());
        }
        let known: Vec<PathBuf> = match &result {
            Ok(()) => lookup::device_infos(&self.pool, &self.threads)?,
            Err(_) => Vec::new(),
        }
        .into_iter()
        .filter(|info| info.present)
        .map(|info| PathBuf::from(info.path))
        .collect();
        for (Entry { path, .. }, _) in opened.iter().chain(tiebreakers) {
            let noted = if known.contains(path) {
                list.settle(path)
            } else {
                list.remove(path)
            };
            noted.map_err(|error| disks::device_list::unwritten(&error))?;
        }
        result
    }

    fn open_pool<'a>(&self, opened: impl Iterator<Item = &'a OpenDevice>) -> Result<(), Failure> {
        let sources: Vec<_> = opened
            .map(|(entry, device)| DeviceSource {
                path: entry.path.display().to_string(),
                device: Arc::clone(device),
            })
            .collect();
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.import(sources).await })?
            .map_err(|error| explain(&error))
    }

    /// Stops serving all volumes, and closes the pool and its devices.
    pub(super) fn pool_export(&self, force: bool, operator: &Operator) -> Result<Pool, Failure> {
        if self.links.is_in_pool() {
            return Err(Failure::refused("the pool is made of the disks of several servers")
                .advise("remove the other servers and the witness ('ringfence server remove NAME'), and run 'ringfence server leave' first"));
        }
        if self.servers.is_shared() {
            return Err(Failure::refused("the pool is shared with other servers").advise(
                "switch to another server ('ringfence server switch NAME'), or stop sharing the pool ('ringfence server leave')",
            ));
        }
        // Store pending changes of the credentials first. Otherwise a removed token or account could stay in the exported pool.
        if let Err(failure) = self.servers.share_credentials() {
            tracing::warn!(%failure, "the pool may be missing changes to tokens, webhooks or CHAP accounts");
        }
        if let Err(failure) = self.servers.remember_target_ports() {
            tracing::warn!(%failure, "the pool may be missing the target ports of this server's portals");
        }
        let _alone = self.locks.alone()?;
        let before = self.pool_show()?;
        let Some(uuid) = before.uuid.clone() else {
            return Err(Failure::refused("the daemon has no pool"));
        };
        let check_sessions = || {
            match lookup::logged_in(&self.service) {
            users if users.is_empty() || force => Ok(users),
            users => Err(
                Failure::refused(format!("initiators are logged in: {}", users.join(", "))).advise(
                    "log the initiators out, or export it anyway with --force: their I/O is drained, and then fails",
                ),
            ),
        }
        };
        let mut users = check_sessions()?;
        let mut list = self.devices.lock_list();
        self.stop_domains(force)?;
        let mut held = Vec::new();
        for volume in self.pool.volumes() {
            let one = self.serving.hold(volume);
            let withdrawn = one.withdraw();
            held.push(one);
            if let Err(failure) = withdrawn {
                return Err(self.not_exported(&held, failure));
            }
        }
        // Check again, because a guest may have logged in and used a volume before the volumes were withdrawn.
        users.extend(check_sessions().map_err(|failure| self.not_exported(&held, failure))?);
        let pool = Arc::clone(&self.pool);
        let exported = self.threads.run(move || async move {
            let exported = match pool.close().await {
                Ok(()) => pool.export().await,
                Err(error) => Err(error),
            };
            // `close` has stopped the keeper, so restart it in any case. If the export failed, this pool needs the keeper.
            // Otherwise the next pool that is created or imported needs it.
            pool.resume();
            exported
        })?;
        if let Err(error) = exported {
            return Err(self.not_exported(&held, explain(&error)));
        }
        self.servers.let_addresses_go();
        for volume in held {
            // The volume has left the pool, so this drops what the target remembers about its logical unit. That state must not
            // be reused, because different guests may be fenced by the time the pool is imported again.
            volume.bring_in_line()?;
        }
        self.tenants.follow()?;
        let entries = list.entries().to_vec();
        list.clear()
            .map_err(|error| disks::device_list::unwritten(&error))?;
        self.audit.log().record(Event::PoolExported {
            pool: uuid,
            forced: !users.is_empty(),
            by: operator.clone(),
        });
        let deadline = Instant::now() + patience::PATIENCE;
        for entry in &entries {
            let free = patience::until(deadline, || self.opener.open(entry));
            if free.is_err_and(|failure| failure.kind == FailureKind::Busy) {
                let path = entry.path.display();
                return Err(Failure::failed(format!(
                    "the pool is exported, but I/O on {path} has not completed and keeps the device open"
                ))
                .advise("stop the daemon before another server imports the pool"));
            }
        }
        Ok(before)
    }
}

impl PoolOps {
    /// Stops the tasks of all fence domains. Fenced members stay fenced.
    fn stop_domains(&self, force: bool) -> Result<(), Failure> {
        for running in self.domains.all() {
            if self.domains.stop(&running, force) {
                continue;
            }
            let name = running.domain().name.clone();
            // Restart the domains that this loop has already stopped.
            let domains = Arc::clone(&self.domains);
            self.threads
                .on_control(move || async move { domains.load().await })??;
            self.start_domains()?;
            return Err(Failure::refused(format!("an operation is in progress in fence domain {name}"))
                .advise("wait until it finishes, or export the pool anyway with --force: fencing continues when the pool is imported"));
        }
        Ok(())
    }

    fn start_domains(&self) -> Result<(), Failure> {
        let (domains, service) = (Arc::clone(&self.domains), Arc::clone(&self.service));
        self.threads
            .on_control(move || async move { domains.start(&service).await })
    }

    /// Serves the pool again after a failed export, and returns `failure`. If serving fails too, that is added as advice.
    fn not_exported(&self, held: &[Held], failure: Failure) -> Failure {
        match self.serve_again(held) {
            Ok(()) => failure,
            Err(again) => failure.advise(format!(
                "the pool is still here but not all of it is served ({again}): restart the daemon"
            )),
        }
    }

    /// Reloads and restarts the fence domains, and serves the `held` volumes again.
    fn serve_again(&self, held: &[Held]) -> Result<(), Failure> {
        let domains = Arc::clone(&self.domains);
        self.threads
            .on_control(move || async move { domains.load().await })??;
        for held in held {
            held.bring_in_line()?;
        }
        self.start_domains()
    }
}

/// A device, and how it was opened.
type OpenDevice = (Entry, Arc<Disk>);

/// Whether `path` is one of the daemon's own tiebreakers.
pub(super) fn is_tiebreaker(state: &Path, path: &Path) -> bool {
    tiebreaker::files(state).iter().any(|file| file == path)
}
