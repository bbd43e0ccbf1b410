//! ringfence itself as a [`Target`]: a daemon that is started with the same options each time.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, anyhow};

use crate::targets::Target;
use crate::targets::layout::Layout;
use tools::daemon::{Daemon, TARGET_NAME};
use tools::process::through;

/// Sets the host name to `$0`, hides the initiator name that open-iscsi may have on this machine, and runs the arguments.
const OWN_HOST: &str = r#"hostname "$0"
[ ! -e /etc/iscsi/initiatorname.iscsi ] || mount --bind /dev/null /etc/iscsi/initiatorname.iscsi
exec "$@""#;

/// A daemon with its own state folder.
#[derive(Debug)]
pub struct Ringfence {
    daemon: Daemon,
    namespace: Option<String>,
    host_name: Option<String>,
    portals: Vec<SocketAddr>,
    chap_file: Option<PathBuf>,
    sanitize_rate: Option<&'static str>,
    io: Option<&'static str>,
    more: Vec<String>,
    environment: Option<(&'static str, PathBuf)>,
    layout: Layout,
}

impl Ringfence {
    /// A daemon that keeps everything in `folder` and listens at `portals`; not started yet.
    ///
    /// # Errors
    /// When the folder cannot be made.
    pub fn new(binary: &Path, folder: &Path, portals: Vec<SocketAddr>) -> Result<Self> {
        std::fs::create_dir_all(folder.join("state"))?;
        Ok(Self {
            daemon: Daemon::new(binary, folder),
            namespace: None,
            host_name: None,
            portals,
            chap_file: None,
            sanitize_rate: None,
            io: None,
            more: Vec::new(),
            environment: None,
            layout: Layout::Linear,
        })
    }

    /// See [`Daemon::among_many`].
    #[must_use]
    pub fn among_many(mut self) -> Self {
        self.daemon = self.daemon.among_many();
        self
    }

    /// Runs the daemon in a network namespace.
    #[must_use]
    pub fn in_namespace(mut self, namespace: &str) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// Runs the daemon as if on a machine with this host name, which also decides its name as an initiator.
    #[must_use]
    pub fn on_host(mut self, name: &str) -> Self {
        self.host_name = Some(name.into());
        self
    }

    /// Asks initiators for CHAP, with the secrets of this file.
    #[must_use]
    pub fn with_chap_file(mut self, file: &Path) -> Self {
        self.chap_file = Some(file.into());
        self
    }

    /// Paces SANITIZE: so many bytes a second, with a unit.
    #[must_use]
    pub fn with_sanitize_rate(mut self, rate: &'static str) -> Self {
        self.sanitize_rate = Some(rate);
        self
    }

    /// Chooses the I/O engine of the reactors (`io_uring` or `epoll`).
    #[must_use]
    pub fn with_io(mut self, io: Option<&'static str>) -> Self {
        self.io = io;
        self
    }

    /// Lays out the volumes of [`Target::create_volume`] in this way.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.layout = layout;
        self
    }

    /// Gives `serve` these arguments too.
    #[must_use]
    pub fn with_arguments(mut self, more: &[&str]) -> Self {
        self.more
            .extend(more.iter().map(|argument| (*argument).to_owned()));
        self
    }

    /// Sets a variable of the daemon's environment.
    #[must_use]
    pub fn with_environment(mut self, variable: Option<(&'static str, PathBuf)>) -> Self {
        self.environment = variable;
        self
    }

    fn serve(&self) -> Command {
        let mut serve = self.cli(&["serve", "--json", "--target-name", TARGET_NAME]);
        serve.envs(self.environment.clone());
        for portal in &self.portals {
            serve.arg("--portal").arg(portal.to_string());
        }
        if let Some(file) = &self.chap_file {
            serve.arg("--chap-file").arg(file);
        }
        if let Some(io) = self.io {
            serve.args(["--io", io]);
        }
        serve.args(&self.more);
        if let Some(rate) = self.sanitize_rate {
            // libiscsi's test of it sleeps for a minute and answers no ping meanwhile.
            serve.args(["--sanitize-rate", rate, "--nop-interval", "0"]);
        }
        if let Some(name) = &self.host_name {
            serve = through(
                "unshare",
                &["--uts", "--mount", "sh", "-ec", OWN_HOST, name],
                &serve,
            );
        }
        match &self.namespace {
            Some(namespace) => through("ip", &["netns", "exec", namespace], &serve),
            None => serve,
        }
    }
}

impl Deref for Ringfence {
    type Target = Daemon;

    fn deref(&self) -> &Daemon {
        &self.daemon
    }
}

impl DerefMut for Ringfence {
    fn deref_mut(&mut self) -> &mut Daemon {
        &mut self.daemon
    }
}

impl Target for Ringfence {
    fn start(&mut self) -> Result<()> {
        self.daemon.start(&self.serve()).map(drop)
    }

    fn kill(&mut self) -> Result<()> {
        self.daemon.kill()
    }

    fn check_running(&mut self) -> Result<()> {
        self.daemon.check_running()
    }

    fn log_tail(&self) -> String {
        self.daemon.log_tail()
    }

    fn pid(&self) -> Option<u32> {
        self.daemon.pid()
    }

    fn name(&self) -> &str {
        TARGET_NAME
    }

    fn portals(&self) -> &[SocketAddr] {
        &self.portals
    }

    fn make_read_only(&mut self, name: &str) -> Result<()> {
        self.cli_ok(&["grant", name, "*", "ro"]).map(drop)
    }

    fn create_volume(&mut self, name: &str, size_mib: u32, block_size_bytes: u32) -> Result<u16> {
        let devices: Vec<String> = (0..self.layout.devices())
            .map(|index| format!("dev-{name}-{index}"))
            .collect();
        for device in &devices {
            // Room for label, configuration, logs and private region beside the volume.
            self.add_device(device, &format!("{}M", size_mib + 64))?;
        }
        let size = format!("{size_mib}M");
        let block_size = block_size_bytes.to_string();
        let on = devices.join(",");
        let create = [
            "volume",
            "create",
            name,
            "--size",
            &size,
            "--on",
            &on,
            "--block-size",
            &block_size,
        ];
        let created = self.cli_json(&[&create, self.layout.options()].concat())?;
        self.cli_ok(&["grant", name, "*", "rw"])?;
        created["lun"]
            .as_u64()
            .and_then(|lun| u16::try_from(lun).ok())
            .ok_or_else(|| anyhow!("volume create --json gives no LUN: {created}"))
    }
}
