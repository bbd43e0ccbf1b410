//! [`tools::daemon`] on a temporary state, for tests: what goes wrong is a panic.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use failing_files::FailingFiles;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::Signal;
use serde_json::Value;
use tools::daemon::TARGET_NAME;
use tools::process::output_within;

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_ringfence");

/// The time limit of a command or a wait. Only a hang reaches it.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A daemon and its files; both go when it is dropped.
pub struct Daemon {
    daemon: tools::daemon::Daemon,
    /// The devices of a test that runs with unreadable sectors.
    failing_files: Mutex<Option<FailingFiles>>,
    _directory: tempfile::TempDir,
    /// Where it listens, by position.
    pub portals: Vec<String>,
    /// Where NVMe hosts connect, with `--nvme`.
    pub nvme: Vec<std::net::SocketAddr>,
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

    /// The same at a portal that stays reserved while the daemon is down.
    pub fn start_at_held_port() -> Self {
        let mut daemon = Self::without_process();
        daemon.restart(&["--portal", &held_address(1)]);
        daemon
    }

    /// Only the files.
    pub fn without_process() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            daemon: tools::daemon::Daemon::new(Path::new(BINARY), directory.path()).among_many(),
            failing_files: Mutex::default(),
            _directory: directory,
            portals: Vec::new(),
            nvme: Vec::new(),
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

    /// Starts with this command, and waits until it is ready.
    pub fn start_with(&mut self, command: Command) {
        let announced = self.daemon.start(&command).unwrap();
        let all = |name| {
            announced
                .iter()
                .filter_map(move |line| line.get::<&str>(name)?.as_str())
        };
        self.portals = all("portal").map(str::to_owned).collect();
        self.nvme = all("nvme")
            .map(|address| address.parse().unwrap())
            .collect();
        self.api = all("api").next_back().unwrap_or_default().to_owned();
        self.http = all("http").next_back().unwrap_or_default().to_owned();
    }

    /// Tries a start that must fail.
    pub fn fails_to_start(&self, options: &[&str]) -> Output {
        let output = output_within(&mut self.serve(options), PATIENCE).unwrap();
        assert!(!output.status.success(), "{options:?}: {output:?}");
        output
    }

    /// `ringfence serve` on this state; the target has a name that tests know, unless the options give another.
    pub fn serve(&self, options: &[&str]) -> Command {
        let mut command = self.command(options);
        if !options.contains(&"--target-name") {
            command.args(["--target-name", TARGET_NAME]);
        }
        command
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = self.daemon.cli(&["serve", "--json", "--exit-with-parent"]);
        command.args(options).env("RUST_LOG", "warn");
        // The health of this computer's disk must not decide a test.
        command.env("RINGFENCE_SMARTCTL", "off");
        command.env("RINGFENCE_SCRATCH", self.path(""));
        // The tests' NVMe host sends no Keep Alive.
        command.env("RINGFENCE_NVME_KEEP_ALIVE_MAX", "3600");
        // A blocking initiator answers no ping while its test does something else, however long that takes.
        // The default portal may belong to another test, or to a real target.
        for (option, value) in [
            ("--reactors", "1"),
            ("--nop-interval", "0"),
            ("--portal", "127.0.0.1:0"),
        ] {
            if !options.iter().any(|given| given.starts_with(option)) {
                command.args([option, value]);
            }
        }
        command
    }

    /// How a host of this name connects to the first NVMe portal.
    pub fn nvme_host(&self, name: &str) -> initiator::nvme_host::Config {
        let subsystem = TARGET_NAME.replace("iqn.", "nqn.");
        initiator::nvme_host::Config::new(self.nvme[0], &subsystem, name, [1; 16])
    }

    /// The state directory.
    pub fn state(&self) -> PathBuf {
        self.daemon.state()
    }

    /// A file beside it.
    pub fn path(&self, name: &str) -> PathBuf {
        self.daemon.path(name)
    }

    /// Runs a command.
    pub fn run(&self, arguments: &[&str]) -> Output {
        output_within(&mut self.cli(arguments), PATIENCE).unwrap()
    }

    /// Runs a command that must succeed with `--json`.
    pub fn json(&self, arguments: &[&str]) -> Value {
        self.daemon.cli_json(arguments).unwrap()
    }

    /// Runs a command that must fail with `code`, and gives the message of its failure.
    pub fn fails(&self, code: i32, arguments: &[&str]) -> String {
        let failure = self.failure(code, arguments);
        failure["message"].as_str().unwrap().to_owned()
    }

    /// Runs a command that must fail with `code`, and gives its whole failure.
    pub fn failure(&self, code: i32, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["--json"]].concat());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
        let failure: Value = serde_json::from_slice(&output.stderr).unwrap();
        assert!(
            output.stdout.is_empty(),
            "{arguments:?} fails and prints a result"
        );
        failure["error"].clone()
    }

    /// Fails a device as soon as the others can do without it.
    pub fn fail_device(&self, name: &str) -> Value {
        self.daemon.fail_device(name).unwrap()
    }

    /// Adds a device that is a new sparse file.
    pub fn add_device(&self, name: &str, size: &str) -> Value {
        if damage::is_rot() {
            return self.daemon.add_device(name, size).unwrap();
        }
        let size_mib = match size.split_at(size.len() - 1) {
            (number, "M") => number.parse().unwrap(),
            (number, "G") => number.parse::<u64>().unwrap() << 10,
            _ => panic!("{size} is neither in MiB nor in GiB"),
        };
        let path = (self.failing_files.lock())
            .get_or_insert_with(|| FailingFiles::mount(&self.path("")).unwrap())
            .create(name, size_mib)
            .unwrap();
        std::os::unix::fs::symlink(&path, self.path(&format!("{name}.img"))).unwrap();
        self.json(&["device", "add", name, text(&path), "--direct"])
    }

    /// Makes a sector of a device unreadable. The test must run with such damage.
    pub fn make_unreadable(&self, device: &str, offset_bytes: u64, delay: Duration) {
        let files = self.failing_files.lock();
        files
            .as_ref()
            .unwrap()
            .make_unreadable(device, offset_bytes, delay);
    }

    /// The same, and the device uses the page cache on any file system.
    pub fn add_cached_device(&self, name: &str, size: &str) -> Value {
        let path = self.path(&format!("{name}.img"));
        self.json(&[
            "device",
            "add",
            name,
            text(&path),
            "--size",
            size,
            "--page-cache",
        ])
    }

    /// The file of a new CA that has signed nothing. In `SSL_CERT_FILE`, it stands for the CAs that a computer trusts.
    pub fn unrelated_ca(&self) -> PathBuf {
        let folder = self.path("unrelated");
        self.json(&["certificate", "init", text(&folder)]);
        folder.join("ca.pem")
    }

    /// The last lines of its log.
    pub fn log_tail(&self) -> String {
        self.daemon.log_tail()
    }

    /// A command that is to run beside the test.
    pub fn cli(&self, arguments: &[&str]) -> Command {
        self.daemon.cli(arguments)
    }

    /// Its process.
    pub fn pid(&self) -> u32 {
        self.daemon.pid().unwrap()
    }

    /// Sends it a signal. After SIGSTOP it waits for all threads to stop, because they run on until one has taken the signal.
    pub fn signal(&self, signal: Signal) {
        tools::process::signal(self.pid(), signal).unwrap();
        let is_stopped = |task: std::fs::DirEntry| {
            std::fs::read_to_string(task.path().join("stat")).is_ok_and(|it| it.contains(") T "))
        };
        if signal == Signal::STOP {
            wait_until("the stop", || {
                let tasks = std::fs::read_dir(format!("/proc/{}/task", self.pid()));
                tasks.unwrap().flatten().all(is_stopped)
            });
        }
    }

    /// Ends it with a signal, and returns the exit code.
    pub fn stop(&mut self, signal: Signal) -> i32 {
        self.daemon.stop(signal).unwrap()
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.daemon.kill().unwrap();
    }

    /// SIGTERM; gives the exit code.
    pub fn terminate(&mut self) -> i32 {
        self.daemon.terminate().unwrap()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the daemon said:\n{}", self.daemon.log_tail());
        }
    }
}

/// An address 127.0.0.`host` with a port that no other test gets, for a daemon that restarts there.
pub fn held_address(host: u8) -> String {
    let address = tools::ports::hold_port([127, 0, 0, host]);
    address.unwrap().to_string()
}

/// A test holds this while it has hundreds of connections. All tests together may have only 1,024 open files.
pub fn many_connections() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock()
}

/// Sets its flag when it is dropped, so that a test's other threads end also when it fails.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// A path as text.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Waits until `is` gives something.
pub fn wait_for<T>(what: &str, is: impl FnMut() -> Option<T>) -> T {
    tools::process::wait_for(what, PATIENCE, is).unwrap()
}

/// Waits until it is so.
pub fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    wait_for(what, || done().then_some(()));
}

/// Waits until a counter has reached `goal`. Each step has its own time limit, so a slow computer passes and a stall does not.
pub fn wait_for_count(what: &str, counter: &AtomicUsize, goal: usize) {
    for count in 1..=goal {
        wait_until(what, || counter.load(SeqCst) >= count);
    }
}

/// A volume with its allocated space. A reply waits only a moment for that measurement.
pub fn measured_volume(daemon: &Daemon, name: &str) -> Value {
    wait_for("the allocated space", || {
        Some(daemon.json(&["volume", "show", name])).filter(|it| it["allocated_bytes"].is_u64())
    })
}

/// The events of a kind that this daemon has recorded, oldest first.
pub fn events(daemon: &Daemon, kind: &str) -> Vec<Value> {
    let mut all = events_of_all_servers(daemon, kind);
    all.retain(|event| event["copied_from"].is_null());
    all
}

/// The same, with those that it has copied from other servers.
pub fn events_of_all_servers(daemon: &Daemon, kind: &str) -> Vec<Value> {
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
