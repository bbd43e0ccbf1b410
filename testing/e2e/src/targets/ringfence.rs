//! The rig with which all steps and benchmarks start, control and ask a daemon on this computer.
//!
//! [`Daemon`] has the process and the command line. This adds the options of `serve`, and the identity of a separate server.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::targets::Target;
use crate::targets::layout::Layout;
use crate::wait::{QUICKLY, poll};
use tools::daemon::{Daemon, TARGET_NAME};
use tools::process::through;

/// Sets the host name to `$0` and the boot ID to the file `$1`, hides open-iscsi's initiator name, and runs the other arguments.
const OWN_HOST: &str = r#"echo "$0" > /proc/sys/kernel/hostname
mount --bind "$1" /proc/sys/kernel/random/boot_id
[ ! -d /etc/iscsi ] || mount -t tmpfs none /etc/iscsi
shift
exec "$@""#;
/// The file with the boot ID of a daemon that has its own host name.
const BOOT_ID: &str = "boot_id";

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

    /// Runs the daemon as if on a server with its own boot ID and this host name, which also decides its name as an initiator.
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

    /// Starts the daemon once with only these options of `serve` and these variables. It keeps its network, its host name
    /// and its rate of SANITIZE.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn start_with(&mut self, options: &[&str], variables: &[(&str, &str)]) -> Result<()> {
        let mut serve = self.cli(&["serve", "--json"]);
        serve.args(options).envs(variables.iter().copied());
        self.launch(serve)
    }

    /// Gives the next start [on its host](Self::on_host) a new boot ID.
    ///
    /// # Errors
    /// When the ID cannot be stored.
    pub fn reboot(&self) -> Result<()> {
        let boot = std::fs::read("/proc/sys/kernel/random/uuid")?;
        Ok(std::fs::write(self.path(BOOT_ID), boot)?)
    }

    /// Sends a signal, and does not wait for its effect.
    ///
    /// # Errors
    /// When the daemon is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        tools::process::signal(self.daemon.pid().context("a running daemon")?, signal)
    }

    /// What `health` reports, at any level.
    ///
    /// # Errors
    /// When it prints no report.
    pub fn health(&self) -> Result<Value> {
        let health = self.cli_finish(&["health", "--json"])?;
        serde_json::from_str(&health.stdout).with_context(|| health.text())
    }

    /// Runs a command with `--json` that must succeed and prints one value a line, such as `events`.
    ///
    /// # Errors
    /// When it fails, or a line is not JSON.
    pub fn cli_lines(&self, args: &[&str]) -> Result<Vec<Value>> {
        let text = self.cli_ok(&[args, &["--json"]].concat())?;
        let parse = |line: &str| serde_json::from_str(line).with_context(|| line.to_owned());
        text.lines().map(parse).collect()
    }

    /// Whether this daemon reports that the server `name` is active.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn sees_active(&self, name: &str) -> Result<bool> {
        let listed = self.cli_json(&["head", "list"])?;
        let mut servers = listed.as_array().into_iter().flatten();
        Ok(servers.any(|it| it["head"] == name && it["serving"] == true))
    }

    /// Waits until what a command prints with `--json` is as wanted, and returns it.
    ///
    /// # Errors
    /// When `limit` has passed. The message has the last answer and the end of the log.
    pub fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        args: &[&str],
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let found = poll(what, limit, QUICKLY, || {
            let shown = self.cli_json(args)?;
            ensure!(is_wanted(&shown), "{} prints {shown}", args.join(" "));
            Ok(shown)
        });
        found.with_context(|| format!("the daemon's log:\n{}", self.daemon.log_tail()))
    }

    fn launch(&mut self, mut serve: Command) -> Result<()> {
        if let Some(rate) = self.sanitize_rate {
            // libiscsi's test of it sleeps for a minute and answers no ping meanwhile.
            serve.args(["--sanitize-rate", rate, "--nop-interval", "0"]);
        }
        if let Some(name) = self.host_name.as_deref() {
            let boot = self.path(BOOT_ID);
            if !boot.exists() {
                self.reboot()?;
            }
            let boot = boot.to_str().context("a path in UTF-8")?;
            serve = through("sh", &["-ec", OWN_HOST, name, boot], &serve);
            serve = through(
                "unshare",
                &["--uts", "--mount", "--propagation=slave"],
                &serve,
            );
        }
        if let Some(namespace) = self.namespace.as_deref() {
            serve = through("ip", &["netns", "exec", namespace], &serve);
        }
        self.daemon.start(&serve).map(drop)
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
        serve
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
        self.launch(self.serve())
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
