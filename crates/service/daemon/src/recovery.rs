//! Recovers a pool without a daemon, because no daemon runs while the pool cannot be opened.

pub mod check;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use api::failure::Failure;
use api::model::{MissingDevice, PoolRecovery};
use daemon_process::patience;
use disks::device_list::Entry;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use reactor::{Handle, Runtime};
use uuid::Uuid;
use volume_manager::{DeviceSource, Recovery, Server};

use super::open_pool::boot_id;
use crate::explain::explain;

/// A recovery that is planned, but not yet carried out. It keeps the devices open, so that no other process changes them.
pub struct Offline {
    runtime: Runtime,
    recovery: Recovery<Disk>,
}

impl Offline {
    /// Opens the devices at `paths`, and examines what is left of their pool. `from` chooses the device whose copy of the
    /// configuration is used; it must be one of `paths`.
    ///
    /// # Errors
    /// [`api::failure::FailureKind::Busy`] if another process has a device open, and the errors of [`Recovery::survey`].
    pub fn look(
        paths: &[PathBuf],
        from: Option<&Path>,
        direct: bool,
        secret_file: Option<&Path>,
    ) -> Result<Self, Failure> {
        let (runtime, sources) = open_devices(paths, direct, secret_file, Opener::open)?;
        let from = from.map(|path| path.display().to_string());
        let recovery = on_reactor(handle(&runtime), move || async move {
            Recovery::survey(sources, from.as_deref(), reactor::clock()).await
        })?
        .map_err(|error| explain(&error))?;
        Ok(Self { runtime, recovery })
    }

    /// Describes the planned recovery: the chosen copy of the configuration, and the missing devices.
    pub fn info(&self) -> PoolRecovery {
        let info = self.recovery.info().clone();
        let missing = info.missing.into_iter().map(|device| MissingDevice {
            device: device.name,
            exists: Opener::is_there(Path::new(&device.path)),
            path: device.path,
        });
        PoolRecovery {
            pool: info.pool.to_string(),
            recovered: false,
            chosen: info.chosen,
            others: info.others,
            unusable: info.unusable,
            missing: missing.collect(),
            volumes: info.volumes,
        }
    }

    /// Carries out the recovery, and closes the devices.
    ///
    /// # Errors
    /// Those of [`Recovery::go_on`].
    pub fn go_on(self) -> Result<(), Failure> {
        let Self { runtime, recovery } = self;
        let done = on_reactor(
            handle(&runtime),
            move || async move { recovery.go_on().await },
        )?
        .map_err(|error| explain(&error));
        runtime.shutdown();
        done
    }
}

/// Starts a reactor, and opens devices for a command that works without a daemon.
fn open_devices(
    paths: &[PathBuf],
    direct: bool,
    secret_file: Option<&Path>,
    open: fn(&Opener, &Entry) -> Result<Disk, Failure>,
) -> Result<(Runtime, Vec<DeviceSource<Disk>>), Failure> {
    let config = reactor::Config {
        reactors: 1,
        ..reactor::Config::default()
    };
    let runtime = Runtime::start(&config)
        .map_err(|error| Failure::failed(format!("no reactor can be started: {error}")))?;
    // Use a new identity as an iSCSI initiator. A login with a daemon's identity would end that daemon's session to the same
    // disk.
    let server = Server {
        computer: rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        boot: boot_id()?,
        daemon: Uuid::new_v4(),
    };
    let opener = Opener::new(runtime.reactors(), &server);
    let deadline = Instant::now() + patience::PATIENCE;
    let mut sources = Vec::new();
    for path in paths {
        let entry = Entry {
            path: path.clone(),
            direct,
            secret_file: secret_file.map(Path::to_owned),
            unsettled: true,
        };
        let device = patience::until(deadline, || open(&opener, &entry))?;
        sources.push(DeviceSource {
            path: path.display().to_string(),
            device: Arc::new(device),
        });
    }
    Ok((runtime, sources))
}

fn handle(runtime: &Runtime) -> &Handle {
    // `open_devices` starts the runtime with exactly one reactor.
    &runtime.handles()[0]
}
