//! A real daemon on a temporary state, for tests.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_ringfence");

/// A daemon and its files; both go when it is dropped.
pub struct Daemon {
    directory: tempfile::TempDir,
    child: Option<Child>,
    /// Where it listens, by position.
    pub portals: Vec<String>,
    /// Where its API listens, with `--api`.
    pub api: String,
    /// Where it answers HTTP, with `--http`.
    pub http: String,
}

impl Daemon {
    /// Starts a daemon on an empty state with one portal.
    pub fn start() -> Self {
        let mut daemon = Self::without_process();
        daemon.restart(&["--portal", "127.0.0.1:0"]);
        daemon
    }

    /// Only the files.
    pub fn without_process() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            child: None,
            portals: Vec::new(),
            api: String::new(),
            http: String::new(),
        }
    }

    /// Starts (again) with `options` of `serve`, and waits until it is ready.
    pub fn restart(&mut self, options: &[&str]) {
        let command = self.serve(options);
        self.start_with(command);
    }

    /// Starts again at any portal, without a name for the target.
    pub fn restart_unnamed(&mut self) {
        let command = self.command(&["--portal", "127.0.0.1:0"]);
        self.start_with(command);
    }

    fn start_with(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "it runs");
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        let stdout = child.stdout.take().unwrap();
        self.child = Some(child);
        self.portals.clear();
        for line in BufReader::new(stdout).lines() {
            let line: Value = serde_json::from_str(&line.unwrap()).unwrap();
            if line["ready"] == true {
                return;
            }
            if line["standby"].is_string() {
                continue;
            }
            let text = |name: &str| line[name].as_str().map(str::to_owned);
            match (text("api"), text("http")) {
                (Some(api), _) => self.api = api,
                (_, Some(http)) => self.http = http,
                _ => self.portals.push(text("portal").unwrap()),
            }
        }
        panic!("the daemon ended before it was ready");
    }

    /// `ringfence serve` on this state; the target has a name that tests know, unless the options give another.
    pub fn serve(&self, options: &[&str]) -> Command {
        let mut command = self.command(options);
        if !options.contains(&"--target-name") {
            command.args(["--target-name", "iqn.2026-11.dev.ringfence:test"]);
        }
        command
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command
            .args(["serve", "--json", "--exit-with-parent"])
            .args(options)
            .env("RINGFENCE_STATE", self.state())
            .env("RUST_LOG", "warn")
            .env_remove("NOTIFY_SOCKET");
        if !options.contains(&"--reactors") {
            command.args(["--reactors", "1"]);
        }
        command
    }

    /// The state directory.
    pub fn state(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    /// A file beside it.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs a command.
    pub fn run(&self, arguments: &[&str]) -> Output {
        Command::new(BINARY)
            .args(arguments)
            .env("RINGFENCE_STATE", self.state())
            .output()
            .unwrap()
    }

    /// Runs a command that must succeed with `--json`.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["--json"]].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {stderr}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that must fail with `code`, and gives the message of its failure.
    pub fn fails(&self, code: i32, arguments: &[&str]) -> String {
        let output = self.run(&[arguments, &["--json"]].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
        let failure: Value = serde_json::from_slice(&output.stderr).unwrap();
        assert!(
            output.stdout.is_empty(),
            "{arguments:?} fails and prints a result"
        );
        failure["error"]["message"].as_str().unwrap().to_owned()
    }

    /// Fails a device that the others can do without. A copy of keys or configuration whose disk took more than a second is
    /// behind until it is repaired, and so long they cannot.
    pub fn fail_device(&self, name: &str) -> Value {
        wait_for("device that can be failed", || {
            let output = self.run(&["device", "fail", name, "--json"]);
            match output.status.code() {
                Some(0) => Some(serde_json::from_slice(&output.stdout).unwrap()),
                Some(6) => None,
                _ => panic!("{}", String::from_utf8_lossy(&output.stderr)),
            }
        })
    }

    /// Adds a device that is a new sparse file.
    pub fn add_device(&self, name: &str, size: &str) -> Value {
        let path = self.path(&format!("{name}.img"));
        self.json(&["device", "add", name, text(&path), "--size", size])
    }

    /// Its process.
    pub fn pid(&self) -> rustix::process::Pid {
        rustix::process::Pid::from_child(self.child.as_ref().unwrap())
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM; gives the exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        let mut child = self.child.take().unwrap();
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        child.wait().unwrap().code()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A path as text.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Waits until `is` gives something.
pub fn wait_for<T>(what: &str, is: impl FnMut() -> Option<T>) -> T {
    tools::process::wait_for(what, Duration::from_secs(120), is).unwrap()
}

/// Waits until it is so.
pub fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    wait_for(what, || done().then_some(()));
}

/// The events of a kind, oldest first.
pub fn events(daemon: &Daemon, kind: &str) -> Vec<Value> {
    let output = daemon.run(&["events", "--json"]);
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|event| event["event"] == kind)
        .collect()
}

/// Waits until there are so many events of a kind. What the daemon does by itself is told a moment after it is so.
pub fn await_events(daemon: &Daemon, kind: &str, count: usize) -> Vec<Value> {
    wait_for(kind, || {
        let found = events(daemon, kind);
        (found.len() >= count).then_some(found)
    })
}
