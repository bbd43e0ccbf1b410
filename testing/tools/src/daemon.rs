//! A real daemon with a folder of its own, and the command line that steers it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::process::{Background, Finished, finish, run_within, tail, wait_for};

/// The name that tests give the target.
pub const TARGET_NAME: &str = "iqn.2026-11.dev.ringfence:test";
/// Of a start, a command and a stop: only a hang reaches it.
const LIMIT: Duration = Duration::from_secs(120);

/// A daemon that may run; it is killed when this is dropped.
#[derive(Debug)]
pub struct Daemon {
    binary: PathBuf,
    folder: PathBuf,
    process: Option<Background>,
}

impl Daemon {
    /// One that keeps everything in `folder`; not started yet.
    pub fn new(binary: &Path, folder: &Path) -> Self {
        Self {
            binary: binary.into(),
            folder: folder.into(),
            process: None,
        }
    }

    /// Where it keeps socket, event log and configuration.
    pub fn state(&self) -> PathBuf {
        self.path("state")
    }

    /// A file beside that.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// A command of the CLI on its state.
    pub fn cli(&self, args: &[&str]) -> Command {
        let mut cli = Command::new(&self.binary);
        cli.args(args).env("RINGFENCE_STATE", self.state());
        cli.env_remove("NOTIFY_SOCKET");
        cli
    }

    /// Runs a command of the CLI, whatever its exit code.
    ///
    /// # Errors
    /// When it hangs.
    pub fn cli_finish(&self, args: &[&str]) -> Result<Finished> {
        finish(&mut self.cli(args), LIMIT)
    }

    /// Runs a command of the CLI that must succeed; returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn cli_ok(&self, args: &[&str]) -> Result<String> {
        run_within(&mut self.cli(args), LIMIT)
    }

    /// Runs a command of the CLI with `--json`; returns what it printed.
    ///
    /// # Errors
    /// When it fails or prints something else than one JSON value.
    pub fn cli_json(&self, args: &[&str]) -> Result<Value> {
        let text = self.cli_ok(&[args, &["--json"]].concat())?;
        serde_json::from_str(&text)
            .with_context(|| format!("ringfence {} --json printed\n{text}", args.join(" ")))
    }

    /// Adds a device that is a new sparse file.
    ///
    /// # Errors
    /// When the daemon refuses.
    pub fn add_device(&self, name: &str, size: &str) -> Result<Value> {
        let path = self.path(&format!("{name}.img"));
        let path = path.to_str().context("a path in UTF-8")?;
        self.cli_json(&["device", "add", name, path, "--size", size])
    }

    /// Starts `serve`, a [`cli`](Self::cli) of `serve --json`, and waits until it is ready; gives what it has announced.
    ///
    /// # Errors
    /// When it runs already, or does not get ready; the message has the end of its log.
    pub fn start(&mut self, serve: &Command) -> Result<Vec<Value>> {
        ensure!(self.process.is_none(), "the daemon runs already");
        let before = self.said().len();
        let mut process = Background::start(serve, &self.log())?;
        let ready = wait_for("the daemon", LIMIT, || {
            if let Err(error) = process.check_running() {
                return Some(Err(error));
            }
            let said = self.said();
            let lines = said.get(before..)?.split(|byte| *byte == b'\n');
            let announced: Vec<Value> = lines.flat_map(serde_json::from_slice).collect();
            (announced.last()?["ready"] == true).then_some(Ok(announced))
        });
        let announced = ready.with_context(|| self.log_tail())??;
        self.process = Some(process);
        Ok(announced)
    }

    /// The id of its process, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Background::pid)
    }

    /// Whether it still runs.
    ///
    /// # Errors
    /// When it does not, with the end of its log.
    pub fn check_running(&mut self) -> Result<()> {
        let process = self.process.as_mut();
        process
            .context("the daemon was not started")?
            .check_running()
    }

    /// Ends it with SIGKILL.
    ///
    /// # Errors
    /// When it is not running.
    pub fn kill(&mut self) -> Result<()> {
        self.take()?.kill()
    }

    /// Ends it with SIGTERM; returns its exit code.
    ///
    /// # Errors
    /// When it is not running or does not end.
    pub fn terminate(&mut self) -> Result<i32> {
        self.take()?.terminate(LIMIT)
    }

    /// The last lines of its output, also of earlier starts.
    pub fn log_tail(&self) -> String {
        tail(&String::from_utf8_lossy(&self.said()), 40)
    }

    fn take(&mut self) -> Result<Background> {
        self.process.take().context("the daemon is not running")
    }

    fn log(&self) -> PathBuf {
        self.path("daemon.log")
    }

    fn said(&self) -> Vec<u8> {
        std::fs::read(self.log()).unwrap_or_default()
    }
}
