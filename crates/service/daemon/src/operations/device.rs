//! The commands that add, list, rename, evacuate, fail and remove devices, and that bring them back online.

mod chores;
mod list;
mod location;
mod reverted;
pub(super) mod state;
mod target_name;
mod watch;
mod write_back;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::events::device::DeviceEvent;
use api::events::{Event, Operator};
use api::failure::{DeviceLoss, Failure, FailureKind};
use api::model::{Device, Encryption, Job};
use api::names::object_name;
use api::protocol::Sink;
use cluster::active::ActiveServer;
use daemon_process::patience;
use disks::device_list::{DeviceList, Entry, unwritten};
use disks::disk::{Disk, address, kept_form, lent};
use disks::new_file::Space;
use disks::opener::Opener;
use disks::place;
use links::Links;
use tenants::Tenants;
use volume_manager::config::DocumentRecord;
use volume_manager::pool::devices;
use volume_manager::pool::jobs::{self, JobError, Loss};
use volume_manager::{DeviceInfo, DeviceSource, Feature, Pool, PoolError};

use self::chores::forget_gone;
use self::watch::Told;
use super::Operations;
use super::access::AccessOps;
use super::checksums::ChecksumOps;
use super::disk_health::DiskHealthOps;
use super::encryption::EncryptionOps;
use super::volume::VolumeOps;
use crate::audit::Audit;
use crate::domains::Domains;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

const NO_SUCH_FILE: &str = "name an existing file or block device, or give --size to create a file";

/// The options of `device add`.
#[derive(Clone, Debug)]
pub(super) struct Joining {
    /// The operator has asked to bypass the page cache.
    pub(super) direct: bool,
    /// The operator has asked to use the page cache.
    pub(super) page_cache: bool,
    /// The secret for a disk over the network.
    pub(super) secret_file: Option<PathBuf>,
    /// Add the device even if it has other data on it.
    pub(super) force: bool,
}

/// A file that `device add` creates as the new device.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewFile {
    /// The size of the file.
    pub(super) size_bytes: u64,
    /// Whether the file is preallocated or sparse.
    pub(super) space: Space,
}

impl NewFile {
    /// Returns the file that a request asks for, or `None` if it gives no size.
    pub(super) fn of(size_bytes: Option<u64>, preallocate: bool) -> Result<Option<Self>, Failure> {
        let space = if preallocate {
            Space::Taken
        } else {
            Space::Sparse
        };
        match size_bytes {
            Some(size_bytes) => Ok(Some(Self { size_bytes, space })),
            None if preallocate => Err(Failure::usage(
                "--preallocate is for a new file: give its --size",
            )),
            None => Ok(None),
        }
    }
}

api::handles! { Operations (self, operator, sink):
    DeviceAdd { name, path, size_bytes, preallocate, direct, page_cache, force, secret_file, server } => {
        let path = self.devices.place_on(server.as_deref(), kept_form(path)?)?;
        if page_cache && self.servers.is_shared() {
            return Err(Failure::usage("the disks of a pool of several servers have no page cache").advise("omit --page-cache"));
        }
        let how = Joining {
            direct,
            page_cache,
            force,
            secret_file,
        };
        let new = NewFile::of(size_bytes, preallocate)?;
        self.devices.device_add(&name, path, new, how, operator, sink)
    },
    DeviceAvailable { server } => {
        let server = server.filter(|server| self.links.is_in_pool() || server != self.servers.name());
        cluster::local_disks::files::available(&self.links, server.as_deref())
    },
    DeviceList {} => self.devices.device_list(),
    DeviceShow { name } => self.devices.device_show(&name),
    DeviceRemove { name } => {
        self.devices.check_not_witness(&name)?;
        self.devices.device_remove(&name, operator)
    },
    DeviceEvacuate { name, rate_bytes_per_second } => {
        self.devices.device_evacuate(&name, rate_bytes_per_second, operator)
            .inspect(|jobs| self.jobs.note_begun(&name, api::model::JobKind::Evacuate, jobs))
    },
    DeviceReplace { old, new, rate_bytes_per_second } => {
        self.devices.device_replace(&old, &new, rate_bytes_per_second, operator)
            .inspect(|jobs| self.jobs.note_begun(&old, api::model::JobKind::Replace, jobs))
    },
    DeviceRename { name, new_name } => self.devices.device_rename(&name, &new_name, operator),
    DeviceImpact { name } => self.devices.device_impact(&name),
    DeviceFail { name, force } => self.devices.device_fail(&name, force, operator),
    DeviceOnline { name, path, secret_file, force } => self.devices.device_online(&name, path, secret_file, force, operator),
}

/// Adds, watches and removes devices, and keeps the list of those that are opened at startup.
pub(crate) struct DeviceOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    /// The state directory.
    state: PathBuf,
    target_name: String,
    /// Whether the operator has chosen the target name.
    is_named: bool,
    serving: Arc<Serving>,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    opener: Arc<Opener>,
    links: Arc<Links>,
    servers: Arc<ActiveServer>,
    checksums: Arc<ChecksumOps>,
    access: Arc<AccessOps>,
    volumes: Arc<VolumeOps>,
    disk_health: Arc<DiskHealthOps>,
    encryption: Arc<EncryptionOps>,

    /// Which devices to open at startup.
    list: Mutex<DeviceList>,
    /// A copy of `list` that can be read without its lock. The holder of that lock may be waiting for a device.
    listed: disks::device_list::Published,
    /// The target name stored in an imported pool, if it differs from the name being served. It is set when the event
    /// `TargetRenamed` is logged, so that this event is logged only once.
    renamed_from: Mutex<Option<String>>,
    /// Which conditions of each device have already been logged.
    told: Mutex<Told>,
    reverted: Mutex<reverted::RevertedDisks>,
}

impl DeviceOps {
    pub(super) fn new(
        context: &Context,
        checksums: &Arc<ChecksumOps>,
        access: &Arc<AccessOps>,
        volumes: &Arc<VolumeOps>,
        disk_health: &Arc<DiskHealthOps>,
        encryption: &Arc<EncryptionOps>,
        list: Mutex<DeviceList>,
    ) -> Arc<Self> {
        let listed = super::lock(&list).published();
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            state: context.state.clone(),
            target_name: context.target_name.clone(),
            is_named: context.is_named,
            serving: Arc::clone(&context.serving),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            opener: Arc::clone(&context.opener),
            links: Arc::clone(&context.links),
            servers: Arc::clone(&context.servers),
            checksums: Arc::clone(checksums),
            access: Arc::clone(access),
            volumes: Arc::clone(volumes),
            disk_health: Arc::clone(disk_health),
            encryption: Arc::clone(encryption),
            list,
            listed,
            renamed_from: Default::default(),
            told: Default::default(),
            reverted: Default::default(),
        })
    }

    pub(super) fn device_add(
        &self,
        name: &str,
        path: PathBuf,
        new: Option<NewFile>,
        how: Joining,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Device, Failure> {
        object_name(name).map_err(Failure::usage)?;
        if new.is_some() && address(&path)?.is_some() && lent(&path).is_none() {
            return Err(Failure::usage(
                "--size creates a file; the size of a network disk is set by its target",
            ));
        }
        let _shared = self.locks.shared()?;
        let mut list = self.lock_list();
        let devices = lookup::device_infos(&self.pool, &self.threads)?;
        // First drop the paths of devices that have left the pool, so that a disk that was just replaced can be added again.
        forget_gone(&mut list, &devices)?;
        if let Some(info) = devices.iter().find(|info| info.name == name) {
            return Err(
                Failure::exists(format!("device {name} already exists, at {}", info.path))
                    .advise("choose another name; 'ringfence device list' shows them"),
            );
        }
        refuse_twice(&list, &devices, &path)?;
        drop(list);
        self.release_dead_at(&devices, &path)?;
        place::check(&path)?;
        self.servers.check_shared_device(&path, how.force)?;
        if let Some(new) = new {
            cluster::local_disks::files::create(&self.links, &path, new.size_bytes, new.space)?;
        } else if cluster::local_disks::files::is_missing_here(&self.links, &path)? {
            // Check here that the file exists. Opening it would not tell, because the lender reuses a handle that it still has to
            // a deleted file.
            return Err(Failure::not_found(format!(
                "the device cannot be opened: {} does not exist",
                path.display()
            ))
            .advise(NO_SUCH_FILE));
        }
        let added = self.join(name, &path, how, sink);
        match added {
            Ok(()) => {
                self.audit.log().record(Event::DeviceAdded {
                    device: name.to_owned(),
                    path: path.display().to_string(),
                    by: operator.clone(),
                });
                self.tidy_up();
                let device = lookup::device_info(&self.pool, &self.threads, name)?.uuid;
                if let Err(failure) = self.servers.wait_until_standbys_use(device) {
                    tracing::warn!(%failure, "the standbys learn of the new device later");
                }
                self.device_show(name)
            }
            Err(failure) => {
                if new.is_some()
                    && let Err(error) = cluster::local_disks::files::delete(&self.links, &path)
                {
                    tracing::warn!(path = %path.display(), %error, "the new file was left behind");
                }
                Err(failure)
            }
        }
    }

    /// Closes the failed devices that were at `path`. Their open handles would prevent opening a new disk at that path.
    fn release_dead_at(&self, devices: &[DeviceInfo], path: &Path) -> Result<(), Failure> {
        for dead in devices
            .iter()
            .filter(|it| !it.online && is_same(it.path.as_ref(), path))
        {
            let (pool, name) = (Arc::clone(&self.pool), dead.name.clone());
            self.threads
                .run(move || async move { devices::release(&pool, &name).await })?
                .map_err(|error| explain(&error))?;
        }
        Ok(())
    }

    /// Opens the device and adds it to the pool. After an error the device is not in the pool, so the caller may delete its file.
    fn join(
        &self,
        name: &str,
        path: &Path,
        how: Joining,
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        // Check for a LUKS container before opening the device. If the container is unlocked, the open would fail with "in use",
        // and the operator would not learn the real reason.
        let encryption = self.encryption.examine_new(path, how.force)?;
        // Retry for a while, because a device that has just left the pool may not be closed yet.
        let deadline = Instant::now() + patience::PATIENCE;
        let entry = Entry {
            path: path.to_owned(),
            direct: disks::opener::is_direct(path, how.direct, how.page_cache)?,
            secret_file: how.secret_file,
            unsettled: true,
        };
        let opened = patience::until(deadline, || self.opener.open(&entry));
        let opened = opened.map_err(|failure| match failure.kind {
            FailureKind::NotFound if failure.advice.is_none() => failure.advise(NO_SUCH_FILE),
            _ => failure,
        });
        let device = Arc::new(opened?);
        // Write the kernel's cached data of the device to disk before locking the device list. The cache may hold gigabytes, and
        // other commands must not wait for the lock that long.
        self.write_back(name, &device, sink)?;
        let mut list = self.lock_list();
        let others = lookup::device_infos(&self.pool, &self.threads)?;
        refuse_twice(&list, &others, path)?;
        self.encryption
            .admit(&path.display().to_string(), encryption)?;
        // The device list may already have an entry at this path, for a failed device. Keep a copy of that entry, to put it back
        // if the new device cannot be added.
        let before = list.get(path).cloned();
        let source = DeviceSource {
            path: path.display().to_string(),
            device,
        };
        list.put(entry).map_err(|error| unwritten(&error))?;
        let pool = Arc::clone(&self.pool);
        let owned = name.to_owned();
        let added = self.threads.run(move || async move {
            devices::add_with(&pool, &owned, source, how.force).await
        })?;
        match added {
            Ok(_) => {
                if others.is_empty()
                    && let Err(failure) = self.checksums.set_up_new_pool()
                {
                    tracing::warn!(%failure, "the new pool has no default for checksums and no schedule of verifications");
                }
                if let Err(error) = list.settle(path) {
                    // This is no failure of the command. The device is in the pool, and the next start corrects the device list
                    // from the pool's configuration.
                    tracing::warn!(device = name, failure = %unwritten(&error), "the device list was not updated; the next start updates it");
                }
                Ok(())
            }
            Err(error) => {
                let undone = match before {
                    Some(entry) => list.put(entry),
                    None => list.remove(path),
                };
                undone.map_err(|error| unwritten(&error))?;
                let failure = explain(&error);
                Err(match &error {
                    PoolError::AlreadyMember { name, .. } => failure.advise(format!(
                        "to use that device again, run '{}'",
                        advice::command!("device online {}", name)
                    )),
                    PoolError::Foreign { .. } if encryption == Encryption::Encrypted => {
                        failure.advise("a new dm-crypt mapping reads as random data, so it needs --force too")
                    }
                    // Even a file that was just created with `--size` can be too small. That happens if another server still has
                    // an older, deleted file open at the same path.
                    PoolError::DeviceTooSmall { .. } => failure.advise(
                        "name a larger disk; for a file, delete it if it still exists, and give --size to create a larger one",
                    ),
                    _ => failure,
                })
            }
        }
    }

    pub(super) fn device_list(&self) -> Result<Vec<Device>, Failure> {
        let entries = self.device_entries();
        let pool = Arc::clone(&self.pool);
        let (infos, conditions) = self.threads.run(move || async move {
            (devices::list(&pool).await, devices::conditions(&pool).await)
        })?;
        self.disk_health.refresh(&infos)?;
        let devices = infos.into_iter().map(|info| {
            let condition = conditions.get(&info.uuid);
            self.describe(&entries, info, condition)
        });
        Ok(devices.collect())
    }

    pub(super) fn device_show(&self, name: &str) -> Result<Device, Failure> {
        let info = lookup::device_info(&self.pool, &self.threads, name)?;
        let pool = Arc::clone(&self.pool);
        let conditions = self
            .threads
            .run(move || async move { devices::conditions(&pool).await })?;
        self.disk_health.refresh(std::slice::from_ref(&info))?;
        let condition = conditions.get(&info.uuid);
        Ok(self.describe(&self.device_entries(), info, condition))
    }

    /// Returns the last stored version of the device list, without waiting for its lock.
    pub(super) fn device_entries(&self) -> Vec<Entry> {
        self.listed.entries()
    }

    /// Updates the tiebreaker and the device list after the devices have changed. The chores would do so too, but calling this
    /// completes the work before the command returns.
    pub(super) fn tidy_up(&self) {
        if let Err(failure) = self.keep_tiebreaker_and_list() {
            tracing::warn!(%failure, "the tiebreaker could not be updated");
        }
    }

    fn device_rename(
        &self,
        name: &str,
        new_name: &str,
        operator: &Operator,
    ) -> Result<Device, Failure> {
        object_name(new_name).map_err(Failure::usage)?;
        let _shared = self.locks.shared()?;
        // Lock the device list. Commands that add or remove a device, or bring it online, rely on its name while they hold this
        // lock.
        let list = self.lock_list();
        let (pool, old, new) = (Arc::clone(&self.pool), name.to_owned(), new_name.to_owned());
        self.threads
            .run(move || async move { devices::rename(&pool, &old, &new).await })?
            .map_err(|error| explain(&error))?;
        let renamed = DeviceEvent::DeviceRenamed {
            device: name.to_owned(),
            new_name: new_name.to_owned(),
            by: operator.clone(),
        };
        self.audit.log().record(Event::Device(renamed));
        drop(list);
        self.tenants.follow()?;
        self.device_show(new_name)
    }

    pub(super) fn device_remove(&self, name: &str, operator: &Operator) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let mut list = self.lock_list();
        let info = lookup::device_info(&self.pool, &self.threads, name)?;
        let path = PathBuf::from(&info.path);
        let has_successor = in_use_at(&lookup::device_infos(&self.pool, &self.threads)?, &path)
            .is_some_and(|it| it.name != name);
        let entry = list.get(&path).filter(|_| !has_successor).cloned();
        if let Some(entry) = &entry {
            list.put(Entry {
                unsettled: true,
                ..entry.clone()
            })
            .map_err(|error| unwritten(&error))?;
        }
        let pool = Arc::clone(&self.pool);
        let owned = name.to_owned();
        let removed = self.threads.run(move || async move {
            devices::remove_despite(&pool, &owned, ends_with_pool).await
        })?;
        if let Err(error) = removed {
            list.settle(&path).map_err(|error| unwritten(&error))?;
            return Err(explain(&error));
        }
        if !has_successor {
            list.remove(&path).map_err(|error| unwritten(&error))?;
        }
        self.audit.log().record(Event::DeviceRemoved {
            device: name.to_owned(),
            by: operator.clone(),
        });
        drop(list);
        self.tidy_up();
        Ok(())
    }

    pub(super) fn device_evacuate(
        &self,
        name: &str,
        rate: Option<u64>,
        operator: &Operator,
    ) -> Result<Vec<Job>, Failure> {
        let _shared = self.locks.shared()?;
        self.check_not_witness(name)?;
        let _acting = self.audit.acting(&Audit::device(name), operator);
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let begun = self
            .threads
            .run(move || async move { jobs::evacuate(&pool, &owned, rate).await })?;
        self.volumes.begun(begun)
    }

    pub(super) fn device_replace(
        &self,
        old: &str,
        new: &str,
        rate: Option<u64>,
        operator: &Operator,
    ) -> Result<Vec<Job>, Failure> {
        let _shared = self.locks.shared()?;
        self.check_not_witness(old)?;
        let heir = lookup::device_info(&self.pool, &self.threads, new)?;
        if heir.present {
            self.encryption.admit_path(Path::new(&heir.path))?;
        }
        let _acting = self.audit.acting(&Audit::device(old), operator);
        let pool = Arc::clone(&self.pool);
        let (owned, with) = (old.to_owned(), new.to_owned());
        let begun = self
            .threads
            .run(move || async move { jobs::replace(&pool, &owned, &with, rate).await })?;
        // Reload the tenants, so that a tenant's next volume can use the new device. If this fails, the chores try again.
        if let Err(failure) = self.tenants.follow() {
            tracing::warn!(%failure, "the tenants cannot be read");
        }
        self.volumes.begun(begun)
    }

    fn device_impact(&self, name: &str) -> Result<api::model::Impact, Failure> {
        let (pool, device, mut impact) = (
            Arc::clone(&self.pool),
            lookup::device_info(&self.pool, &self.threads, name)?.uuid,
            api::model::Impact::default(),
        );
        for loss in self
            .threads
            .run(move || async move { devices::losses_without(&pool, device).await })?
        {
            match loss {
                Loss::Data { volume, .. } => impact.data.push(volume),
                Loss::Keys { volume, .. } => impact.keys.push(volume),
                Loss::Configuration { .. } => impact.configuration = true,
                Loss::QuorumDevice { of } => impact.quorum_devices.push(of),
            }
        }
        Ok(impact)
    }

    pub(super) fn device_fail(
        &self,
        name: &str,
        force: bool,
        operator: &Operator,
    ) -> Result<Device, Failure> {
        let _shared = self.locks.shared()?;
        self.servers.check_may_fail(name, force)?;
        let _acting = self.audit.acting(&Audit::device(name), operator);
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let failed = self.threads.run(move || async move {
            match force {
                true => devices::fail_forced(&pool, &owned).await.map(drop),
                false => devices::fail(&pool, &owned).await,
            }
        })?;
        failed.map_err(|error| match &error {
            PoolError::Job(JobError::WouldLose { losses, .. }) => explain(&error)
                .would_lose(losses.iter().map(describe_loss).collect())
                .advise(format!(
                    "bring other devices online, or move its data away first ('{}'); --force does it anyway",
                    advice::command!("device evacuate {}", name)
                )),
            _ => explain(&error),
        })?;
        self.device_show(name)
    }

    /// Opens a device again and returns it to the pool. The old handle is closed first, because it holds the lock on the device.
    pub(super) fn device_online(
        &self,
        name: &str,
        path: Option<PathBuf>,
        secret_file: Option<PathBuf>,
        force: bool,
        operator: &Operator,
    ) -> Result<Device, Failure> {
        let path = path.map(kept_form).transpose()?;
        self.check_overwrite(name, force)?;
        // Wait for the device's outstanding I/O before taking any lock, so that a disk that hangs delays no other command.
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move {
                volume_manager::pool::keeper::try_again(&pool, &owned).await?;
                devices::wait_until_idle(&pool, &owned).await
            })?
            .map_err(|error| explain(&error))?;
        let _acting = self.audit.acting(&Audit::device(name), operator);
        self.bring_online(name, path, secret_file)
    }

    /// Reopens a device, updates the tiebreaker, and returns the device's description. The daemon calls this when it brings a
    /// device back automatically. [`DeviceOps::device_online`] calls it after its own checks.
    pub(super) fn bring_online(
        &self,
        name: &str,
        path: Option<PathBuf>,
        secret_file: Option<PathBuf>,
    ) -> Result<Device, Failure> {
        self.take_back(name, path, secret_file)?;
        let _shared = self.locks.shared()?;
        self.tidy_up();
        self.device_show(name)
    }

    /// Reopens a device and serves its volumes again. Unlike [`DeviceOps::bring_online`], it does not update the tiebreaker, so
    /// that a caller can first bring back all disks of a server.
    pub(super) fn take_back(
        &self,
        name: &str,
        path: Option<PathBuf>,
        secret_file: Option<PathBuf>,
    ) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let mut list = self.lock_list();
        let info = lookup::device_info(&self.pool, &self.threads, name)?;
        let before = PathBuf::from(&info.path);
        // If the device is the local disk of a server, a new path is taken to be on that same server.
        let path = match (path, lent(&before)) {
            (Some(path), Some(old)) => Some(self.place_on(Some(&old.computer), path)?),
            (path, _) => path,
        };
        let is_moved_by_operator = path.as_ref().is_some_and(|path| *path != before);
        let path = self.place_of(&mut list, &info, path)?;
        place::check(&path)?;
        let devices = lookup::device_infos(&self.pool, &self.threads)?;
        if info.online && path != before {
            return self.store_new_path(&mut list, &info, path);
        }
        if !info.online {
            refuse_twice(&list, &devices, &path)?;
        } else {
            drop(list);
            if info.closed.is_some() {
                let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
                self.threads
                    .run(move || async move { devices::reopen(&pool, &owned).await })?
                    .map_err(|error| explain(&error))?;
            }
            // The device is already online. That is no error, because the daemon may just have brought it back automatically.
            return Ok(());
        }
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { devices::release(&pool, &owned).await })?
            .map_err(|error| explain(&error))?;
        let as_before = list.get(&before).cloned().unwrap_or_default();
        // Look up the setting `direct` (bypass the page cache) by the device's UUID. The list entry at the device's old path may
        // belong to another disk that has this path now.
        let known_direct = list
            .known()
            .and_then(|known| Some(known.get(info.uuid)?.direct));
        let entry = Entry {
            path: path.clone(),
            // `direct` applies only to a local device, so it is dropped if the new path is a network address.
            direct: known_direct.unwrap_or(as_before.direct) && address(&path)?.is_none(),
            secret_file: secret_file.or(as_before.secret_file),
            unsettled: true,
        };
        let deadline = Instant::now() + patience::PATIENCE;
        let opened = patience::until(deadline, || self.opener.open(&entry));
        let device = opened.map_err(|failure| match failure.kind {
            FailureKind::NotFound if failure.advice.is_none() => failure.advise(format!(
                "attach it; or, if its path has changed, give the new one: {}",
                advice::command!("device online {} --path PATH", name)
            )),
            _ => failure,
        })?;
        if is_moved_by_operator {
            self.encryption.admit_path(&path)?;
        }
        let known = list.get(&path).cloned();
        // Write the device list only if the device's entry has changed. A disk can then come back online at its old path even if
        // the state directory, which has the list, cannot be written.
        let settled = Entry {
            unsettled: false,
            ..entry.clone()
        };
        let is_listed = path == before && known.as_ref() == Some(&settled);
        if !is_listed {
            list.put(entry).map_err(|error| unwritten(&error))?;
        }
        let source = DeviceSource {
            path: path.display().to_string(),
            device: Arc::new(device),
        };
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let taken = self
            .threads
            .run(move || async move { devices::online(&pool, &owned, source).await })?;
        match taken {
            Ok(_) if is_listed => {}
            Ok(_) => {
                list.settle(&path).map_err(|error| unwritten(&error))?;
                // Keep the entry of the old path if another device uses that path now. Two disks may have swapped their paths.
                if path != before && in_use_at(&devices, &before).is_none_or(|it| it.name == name) {
                    list.remove(&before).map_err(|error| unwritten(&error))?;
                }
            }
            Err(error) => {
                let undone = match known {
                    _ if is_listed => Ok(()),
                    Some(entry) => list.put(entry),
                    None => list.remove(&path),
                };
                undone.map_err(|error| unwritten(&error))?;
                drop(list);
                // The pool may have reopened some volumes before the error occurred.
                if let Err(failure) = self.volumes.serve_what_can_be() {
                    tracing::warn!(device = name, %failure, "not all volumes are served");
                }
                return Err(explain(&error));
            }
        }
        drop(list);
        self.volumes.serve_what_can_be()?;
        Ok(())
    }
}

fn describe_loss(loss: &Loss) -> DeviceLoss {
    let of = |what: &str| DeviceLoss {
        what: what.to_owned(),
        volume: None,
        ranges: Vec::new(),
        have: None,
        need: None,
        of: None,
    };
    match loss {
        Loss::Data { volume, ranges } => DeviceLoss {
            volume: Some(volume.clone()),
            ranges: ranges.clone(),
            ..of("data")
        },
        Loss::Keys { volume, have, need } => DeviceLoss {
            volume: Some(volume.clone()),
            have: Some(*have),
            need: Some(*need),
            ..of("keys")
        },
        Loss::Configuration { have, need } => DeviceLoss {
            have: Some(*have),
            need: Some(*need),
            ..of("configuration")
        },
        Loss::QuorumDevice { of: whose } => DeviceLoss {
            of: Some(whose.clone()),
            ..of("quorum-device")
        },
    }
}

/// Whether two paths lead to one file or block device.
fn is_same(one: &Path, other: &Path) -> bool {
    one == other || identity_at(one).is_some_and(|one| Some(one) == identity_at(other))
}

fn identity_at(path: &Path) -> Option<[u64; 3]> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(identity([metadata.dev(), metadata.ino(), metadata.rdev()]))
}

/// Reduces the result of `stat` to an identity that does not depend on the path. For a block device that is its device number,
/// whichever node in `/dev` leads to it. For a file it is the file system and the inode.
fn identity([file_system, inode, block_device]: [u64; 3]) -> [u64; 3] {
    match block_device {
        0 => [file_system, inode, 0],
        _ => [0, 0, block_device],
    }
}

/// The device that is in use at `path`.
fn in_use_at<'a>(devices: &'a [DeviceInfo], path: &Path) -> Option<&'a DeviceInfo> {
    let mut in_use = devices.iter().filter(|it| it.online);
    in_use.find(|it| Path::new(&it.path) == path)
}

/// Refuses to add the device at `path` if it is already in the pool, perhaps under another path. The path of a missing or failed
/// device is allowed, because another disk may be there now. The pool later reads the disk's label to find out which disk it is.
/// The path of an interrupted `device add` is allowed too.
fn refuse_twice(list: &DeviceList, devices: &[DeviceInfo], path: &Path) -> Result<(), Failure> {
    let is_vacant = |entry: &Entry| {
        let is_known = devices.iter().any(|it| Path::new(&it.path) == entry.path);
        in_use_at(devices, &entry.path).is_none() && (is_known || entry.unsettled)
    };
    let mut entries = list.entries().iter();
    match entries.find(|entry| is_same(&entry.path, path) && !is_vacant(entry)) {
        None => Ok(()),
        Some(entry) => Err(Failure::exists(format!(
            "{} is already in the pool (as {})",
            path.display(),
            entry.path.display()
        ))
        .advise("'ringfence device list' shows the devices of the pool")),
    }
}

/// Whether `document` may be discarded when the pool's last device is removed, which ends the pool. No command deletes a document
/// of these kinds, so it must not prevent that removal.
fn ends_with_pool(document: &DocumentRecord) -> bool {
    let kinds = [
        cluster::target_ports::KIND.kind,
        cluster::active::credentials::KIND.kind,
        monitoring::disk_health::DOCUMENT.kind,
        receipts::KIND,
    ];
    let features = [
        Feature::PoolCredentials,
        Feature::CredentialGenerations,
        Feature::FenceOnPreempt,
        Feature::PoolHttps,
        Feature::RequiredEncryption,
    ];
    kinds.contains(&document.kind.as_str()) || features.iter().any(|it| it.is_needed_by(document))
}
