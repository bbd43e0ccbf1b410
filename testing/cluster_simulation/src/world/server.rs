//! A computer that runs the daemon, and the part of systemd that keeps it running.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use simulated_kernel::{Exit, Host, Process, note, sleep, spawn, timeout};

use super::HistoryVerdict;

/// `RestartSec` and `TimeoutStopSec` of the package's unit.
const RESTART_DELAY: Duration = Duration::from_secs(3);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// The build that is tested.
#[derive(Clone, Debug)]
pub struct Product {
    /// The program `ringfence`.
    pub program: PathBuf,
    /// The environment of its daemons.
    pub environment: Vec<(String, String)>,
    /// One of so many changes of its disks gets a crash image. With 0, none does.
    pub image_every: u64,
}

/// A server, a witness or an array.
pub struct Server {
    pub name: String,
    pub host: Host,
    pub(super) product: Product,
    pub(super) verdict: Rc<HistoryVerdict>,
    arguments: String,
    daemon: RefCell<Option<Process>>,
    starts: Cell<u64>,
    power_cuts: Cell<u64>,
    pub(super) kills: Cell<u64>,
}

impl Server {
    pub(super) fn new(
        name: &str,
        addresses: &[Ipv4Addr],
        arguments: String,
        product: &Product,
        verdict: &Rc<HistoryVerdict>,
    ) -> Rc<Self> {
        let host = Host::new(name, addresses);
        host.create_directory("/var/lib");
        Rc::new(Self {
            name: name.to_owned(),
            host,
            product: product.clone(),
            verdict: Rc::clone(verdict),
            arguments,
            daemon: RefCell::default(),
            starts: Cell::default(),
            power_cuts: Cell::default(),
            kills: Cell::default(),
        })
    }

    /// The daemon, while it runs.
    pub fn daemon(&self) -> Option<Process> {
        self.daemon
            .borrow()
            .clone()
            .filter(|it| it.exit().is_none())
    }

    /// How often it has lost power.
    pub fn power_cuts(&self) -> u64 {
        self.power_cuts.get()
    }

    /// Turns the power on and starts the daemon, as far as that is needed.
    pub fn start(self: &Rc<Self>) {
        if self.daemon().is_some() {
            return;
        }
        note(format_args!("{} starts", self.name));
        if !self.host.has_power() {
            self.host.power_on();
        }
        let arguments = Vec::from_iter(self.arguments.split_whitespace());
        let environment = self.product.environment.iter();
        let environment = Vec::from_iter(environment.map(|(name, value)| (&**name, &**value)));
        let daemon = self
            .host
            .start(&self.product.program, &arguments, &environment);
        self.daemon.replace(Some(daemon.clone()));
        self.starts.set(self.starts.get() + 1);
        spawn(Rc::clone(self).supervise(daemon, self.starts.get())).detach();
    }

    async fn supervise(self: Rc<Self>, daemon: Process, start: u64) {
        let exit = daemon.wait().await;
        self.check_for_panic(&daemon);
        let is_wanted = || {
            self.starts.get() == start && self.daemon.borrow().is_some() && self.host.has_power()
        };
        match exit {
            Exit::Killed | Exit::Code(0) => {}
            Exit::Code(code @ (1 | 3..=7)) => {
                note(format_args!(
                    "the daemon of {} has exited with {code}",
                    self.name
                ));
                sleep(RESTART_DELAY).await;
                if is_wanted() {
                    self.start();
                }
            }
            _ => self.verdict.violation(format_args!(
                "the daemon of {} ended with {exit:?}",
                self.name
            )),
        }
    }

    pub(super) fn check_for_panic(&self, daemon: &Process) {
        if let Some((_, rest)) = daemon.stderr().split_once("panicked at") {
            let message = Vec::from_iter(rest.lines().take(4)).join("\n");
            self.verdict.violation(format_args!(
                "the daemon of {} panicked at{message}",
                self.name
            ));
        }
    }

    /// Stops the daemon as systemd does.
    pub async fn stop(&self) {
        let Some(daemon) = self.daemon.take() else {
            return;
        };
        note(format_args!("{} shuts down", self.name));
        daemon.terminate();
        if timeout(STOP_TIMEOUT, daemon.wait()).await.is_none() {
            self.kills.set(self.kills.get() + 1);
            daemon.kill();
        }
    }

    /// Kills the daemon. It stays down until the next start.
    pub fn kill(&self) {
        note(format_args!("the daemon of {} is killed", self.name));
        if let Some(daemon) = self.daemon.take() {
            self.kills.set(self.kills.get() + 1);
            daemon.kill();
        }
    }

    pub fn cut_power(&self) {
        note(format_args!("{} loses power", self.name));
        self.power_cuts.set(self.power_cuts.get() + 1);
        self.daemon.take();
        self.host.cut_power();
    }
}
