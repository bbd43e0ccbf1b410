//! The whole cluster on a simulated kernel: servers, sites, guests and operators, with faults that follow from a seed.
//!
//! The program `ringfence` runs unchanged. Apart from its crash images, this crate sees it only as its users do.
//! Another build has another history for the same seed, so each oracle must hold for any order of events.
#![cfg(target_arch = "x86_64")]

mod aimed;
mod bad_sectors;
mod cases;
mod crash_images;
mod failover;
mod faults;
mod forecast;
mod guests;
mod history;
mod planted_bugs;
mod replica;
mod sick;
mod storage;
pub mod table;
mod world;

use std::rc::Rc;
use std::time::Duration;

pub use bad_sectors::BAD_SECTOR_CASES;
pub use cases::{CASES, Case};
use futures_lite::future::or;
pub use guests::pauses::CASES as PAUSES;
pub use planted_bugs::{all_cases, case_that_finds};
pub use sick::cases::CASES as SICK_PARTS;
pub use simulated_kernel::Outcome;
use simulated_kernel::timeout;
use world::{HistoryVerdict, Plan, RECOVERY_TIME, World};
pub use world::{Images, Pairs, Product};

/// What happens after the sites are set up.
#[derive(Clone, Copy)]
pub enum Script {
    /// The seed chooses everything, for so many rounds of faults.
    Rounds(u32),
    /// The seed chooses only the order of events.
    Case(&'static Case),
    /// Some commands meet one fault.
    Cell(table::Cell),
}

impl Script {
    /// Only a hang takes this long.
    fn time_limit(self) -> Duration {
        match self {
            Self::Rounds(rounds) => RECOVERY_TIME * (10 + rounds),
            Self::Case(_) | Self::Cell(_) => RECOVERY_TIME * 5,
        }
    }
}

/// The option that selects it.
impl std::fmt::Display for Script {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Rounds(rounds) => write!(f, "--rounds {rounds}"),
            Self::Case(case) => write!(f, "--case {}", case.name),
            Self::Cell(cell) => write!(f, "--cell {cell}"),
        }
    }
}

/// What a history has shown.
#[derive(Default)]
pub struct Report {
    /// The first promise that was broken.
    pub violation: Option<String>,
    /// The number of power cuts and kills.
    pub crashes: u64,
    /// The commits during the commands of a cell.
    pub commits: u32,
    /// The crash images.
    pub images: Images,
    /// The features and faults that have met.
    pub pairs: Pairs,
}

/// Runs one history, up to its end or its first violation.
pub fn run(product: &Product, seed: u64, script: Script) -> Outcome<Report> {
    simulated_kernel::run(seed, report(product.clone(), seed, script))
}

async fn report(product: Product, seed: u64, script: Script) -> Report {
    let plan = match script {
        Script::Rounds(_) => Plan::of_seed(seed),
        Script::Case(case) => (case.plan)(),
        Script::Cell(cell) => cell.plan(),
    };
    let verdict = Rc::new(HistoryVerdict::default());
    let mut world = None;
    let history = async {
        let world = Rc::clone(world.insert(World::new(seed, &plan, &product, &verdict).await?));
        match script {
            Script::Rounds(rounds) => history::run(world, rounds).await,
            Script::Case(case) => (case.script)(world).await,
            Script::Cell(cell) => cell.run(world).await,
        }
    };
    let violated = async {
        verdict.violated().await;
        Ok(())
    };
    let result = timeout(script.time_limit(), or(violated, history)).await;
    let mut report = Report::default();
    if let Some(world) = world {
        // A panic comes first, because it explains a timeout.
        world.check_for_panics();
        (report.crashes, report.pairs) = (world.crashes(), world.pairs());
        report.commits = world.commits.get();
        report.images = world.images.take();
    }
    match result {
        Some(Ok(())) => {}
        Some(Err(error)) => verdict.violation(error),
        None => verdict.violation("the history does not end"),
    }
    report.violation = verdict.first();
    report
}
