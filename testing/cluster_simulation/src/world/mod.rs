//! What all parts of a history share: the sites, the random choices, the faults that last, and the verdict.

mod command;
mod coverage;
mod plan;
mod server;
mod setup;
mod site;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
pub use command::{CommandError, Reply, items};
use coverage::{Coverage, Subject};
pub use coverage::{Fault, Feature, Images, Ongoing, Pairs};
pub use plan::{Plan, SitePlan, Topology};
use random::Random;
pub use server::{Product, Server};
use simulated_kernel::{Host, Notify, note, now, sleep};
pub use site::{Disk, ISCSI_PORT, NVME_PORT, Site};

/// Without faults, whatever the product does by itself must be done in this time.
pub const RECOVERY_TIME: Duration = Duration::from_secs(180);

/// The first promise that a history has broken.
#[derive(Default)]
pub struct HistoryVerdict {
    violation: RefCell<Option<String>>,
    changed: Notify,
}

impl HistoryVerdict {
    pub fn violation(&self, what: impl Display) {
        note(format_args!("VIOLATION: {what:#}"));
        self.violation
            .borrow_mut()
            .get_or_insert_with(|| format!("{what:#}"));
        self.changed.notify();
    }

    pub fn first(&self) -> Option<String> {
        self.violation.borrow().clone()
    }

    pub async fn violated(&self) {
        self.changed.until(|| self.first()).await;
    }
}

/// Whether operators and faults may begin something.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// They wait, so that a promise can be checked that holds only without further faults.
    Held,
    Ended,
}

pub struct World {
    pub sites: Vec<Rc<Site>>,
    /// Whether working guests also send UNMAP.
    pub guests_unmap: Cell<bool>,
    /// The state of the module `guests`, which alone knows its type.
    pub guests: OnceCell<Rc<dyn Any>>,
    /// See [`Product::image_every`].
    pub image_every: u64,
    pub images: RefCell<Images>,
    /// The commits during the commands of a cell of the table.
    pub commits: Cell<u32>,
    verdict: Rc<HistoryVerdict>,
    random: RefCell<Random>,
    coverage: Rc<Coverage>,
    lasting: RefCell<Vec<Ongoing>>,
    guest_hosts: RefCell<Vec<Host>>,
    expected_problems: RefCell<Vec<String>>,
    phase: Cell<Phase>,
    phase_changed: Notify,
    faults_begun: Cell<u64>,
}

impl World {
    /// Sets up the sites of a plan. Their pools have devices and no volumes.
    pub async fn new(
        seed: u64,
        plan: &Plan,
        product: &Product,
        verdict: &Rc<HistoryVerdict>,
    ) -> Result<Rc<Self>> {
        note(format_args!("{plan:?}"));
        let mut sites = Vec::new();
        for (number, plan) in plan.sites.iter().enumerate() {
            let site = setup::site(number, plan, product, verdict).await;
            sites.push(Rc::new(site.context("the setup failed")?));
        }
        let world = Self {
            sites,
            guests_unmap: Cell::new(false),
            guests: OnceCell::new(),
            image_every: product.image_every,
            images: RefCell::default(),
            commits: Cell::default(),
            verdict: Rc::clone(verdict),
            random: RefCell::new(Random::new(seed).fork()),
            coverage: Rc::default(),
            lasting: RefCell::default(),
            guest_hosts: RefCell::default(),
            expected_problems: RefCell::default(),
            phase: Cell::new(Phase::Running),
            phase_changed: Notify::default(),
            faults_begun: Cell::new(0),
        };
        for site in &plan.sites {
            world.uses(match site.topology {
                Topology::Single => Feature::Single,
                Topology::LocalDisks => Feature::LocalDisks,
                Topology::SharedDisks => Feature::SharedDisks,
            });
            if site.networks > 1 {
                world.uses(Feature::TwoNetworks);
            }
            if site.pool_address {
                world.uses(Feature::PoolAddress);
            }
        }
        Ok(Rc::new(world))
    }

    /// The site at which the guests begin.
    pub fn site(&self) -> &Rc<Site> {
        &self.sites[0]
    }

    /// All computers that run the daemon.
    pub fn computers(&self) -> impl Iterator<Item = &Rc<Server>> {
        self.sites.iter().flat_map(|it| it.computers())
    }

    /// The number of power cuts and kills so far.
    pub fn crashes(&self) -> u64 {
        self.computers()
            .map(|it| it.power_cuts() + it.kills.get())
            .sum()
    }

    /// A generator for one task.
    pub fn random(&self) -> Random {
        self.random.borrow_mut().fork()
    }

    /// A computer for a guest, in both networks. Its links get faults too.
    pub fn guest_host(&self, name: &str) -> Host {
        let mut hosts = self.guest_hosts.borrow_mut();
        let host = Host::new(name, &addresses(101 + hosts.len() as u8));
        hosts.push(host.clone());
        host
    }

    pub fn guest_hosts(&self) -> Vec<Host> {
        self.guest_hosts.borrow().clone()
    }

    /// Reports a broken promise, which ends the history.
    pub fn violation(&self, what: impl Display) {
        self.verdict.violation(what);
    }

    /// The feature is in use until the result is dropped.
    pub fn using(&self, feature: Feature) -> Ongoing {
        self.coverage.begin(Subject::Feature(feature))
    }

    /// The feature is in use for the rest of the history.
    pub fn uses(&self, feature: Feature) {
        self.lasting.borrow_mut().push(self.using(feature));
    }

    /// The fault lasts until the result is dropped.
    pub fn fault(&self, fault: Fault) -> Ongoing {
        self.faults_begun.set(self.faults_begun.get() + 1);
        self.coverage.begin(Subject::Fault(fault))
    }

    /// Whether such a fault has begun at any time.
    pub fn has_had(&self, fault: Fault) -> bool {
        self.coverage.has_had(fault)
    }

    /// `None` while a fault lasts. If two calls return the same number, there was no fault between them.
    pub fn calm(&self) -> Option<u64> {
        (!self.coverage.has_fault()).then(|| self.faults_begun.get())
    }

    pub fn pairs(&self) -> Pairs {
        self.coverage.pairs.borrow().clone()
    }

    /// Ask this right before each fault and each operation. It waits while they are held, and is false after their end.
    pub async fn continues(&self) -> bool {
        let decided = || Some(self.phase.get()).filter(|it| *it != Phase::Held);
        self.phase_changed.until(decided).await == Phase::Running
    }

    /// As [`Self::continues`], for a fault that cannot wait.
    pub fn is_running(&self) -> bool {
        self.phase.get() == Phase::Running
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
        self.phase_changed.notify();
    }

    /// At the end, `health` may still report problems of this kind, or the one with this ID.
    pub fn expect_problem(&self, kind: &str) {
        self.expected_problems.borrow_mut().push(kind.to_owned());
    }

    pub fn is_expected(&self, id: &str) -> bool {
        self.expected_problems
            .borrow()
            .iter()
            .any(|it| id == it || id.split(':').next() == Some(it.as_str()))
    }

    /// A daemon that has ended was checked then. This checks the others.
    pub fn check_for_panics(&self) {
        for computer in self.computers() {
            if let Some(daemon) = computer.daemon() {
                computer.check_for_panic(&daemon);
            }
        }
    }
}

/// The addresses of a computer in the two networks.
fn addresses(number: u8) -> [Ipv4Addr; 2] {
    [[192, 0, 2, number].into(), [198, 51, 100, number].into()]
}

/// Repeats a check, less and less often, until it succeeds. After [`RECOVERY_TIME`] its error is returned.
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let start = now();
    loop {
        match check().await {
            Err(_) if now() - start < RECOVERY_TIME => {
                sleep(Duration::from_millis(100) + (now() - start) / 4).await
            }
            result => return result.with_context(|| format!("waited in vain until {what}")),
        }
    }
}
