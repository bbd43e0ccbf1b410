//! Two servers with local disks and a witness, each in a network namespace of its own, set up as the guide says. They are killed,
//! stopped, frozen and cut off while a guest writes at the pool's address. After each round, everything that was acknowledged is
//! there, keys and reservations are unchanged, fenced initiators are still fenced, and health has returned to OK automatically.

mod backups;
mod cuts;
mod disks;
mod faults;
mod first_page;
mod hard_disks;
mod idle;
mod installed;
pub mod lab;
mod ledger;
mod linux;
mod operations;
mod outages;
mod paths;
pub mod platforms;
mod restores;
mod round;
pub mod setup;
pub mod software;
mod thin;
mod upgrade;
mod way_back;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use random::Random;

pub use self::backups::run as run_backups;
pub(crate) use self::disks::Disks;
use self::faults::{Fault, How, Swap};
pub use self::first_page::run as run_first_page;
pub use self::hard_disks::run as run_on_hard_disks;
pub use self::installed::{
    compare as compare_with_drbd, hypervisors::run as run_hypervisors, run as run_installed,
};
use self::lab::LabRole;
pub use self::lab::{Lab, NAMES};
pub use self::linux::run as run_linux;
pub(crate) use self::paths::Client;
pub use self::paths::{run as run_paths, run_linux as run_multipath};
use self::round::{Measured, Trial};
pub use self::upgrade::{round_trip::run as run_downgrade, run as run_upgrade};
pub use self::way_back::run as run_ways_back;
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;
use crate::side_by_side::side_by_side;

/// Limits a run to the faults whose names contain one of these texts, which are separated by commas.
const ONLY: &str = "RINGFENCE_FAULTS";

/// The rounds of the short step.
fn common() -> Vec<Fault> {
    let mut faults = vec![Fault::CommandsOnStandby, Fault::Switch];
    for how in [How::Kill, How::Shutdown, How::Freeze] {
        faults.extend(LabRole::ALL.map(|role| Fault::Down(role, how)));
    }
    faults.extend([
        Fault::Cut(LabRole::Active, LabRole::Standby),
        Fault::ServerCutOff,
        Fault::Snapshot,
        Fault::Conversion,
        Fault::OneWay(LabRole::Standby, LabRole::Active),
        Fault::Stale,
        Fault::AllDown([LabRole::Standby, LabRole::Witness, LabRole::Active]),
    ]);
    faults
}

/// The rounds that only the long step has.
fn rare() -> Vec<Fault> {
    let mut faults = vec![
        Fault::Stall,
        Fault::SecondLink,
        Fault::Rollback,
        Fault::RollbackWhileAllDown,
        Fault::Swap(LabRole::Active, Swap::Blank),
        Fault::Swap(LabRole::Standby, Swap::Foreign),
        Fault::ShutdownDuringResync,
        Fault::Handover,
        Fault::SwitchWithoutWitness,
        Fault::Replace(LabRole::Witness),
        Fault::Replace(LabRole::Standby),
    ];
    for [first, second, third] in LabRole::ORDERS {
        let order = [first, second, third];
        faults.extend([
            Fault::AllDown(order),
            Fault::AllDownStale(order),
            Fault::OneWay(first, second),
        ]);
        if first < second {
            faults.extend([Fault::Two(first, second), Fault::Cut(first, second)]);
        }
    }
    faults.extend(LabRole::ALL.map(|role| Fault::Down(role, How::PowerLoss)));
    let common = common();
    faults.retain(|fault| !common.contains(fault));
    faults
}

fn is_wanted(name: &str) -> bool {
    std::env::var(ONLY).map_or(true, |only| only.split(',').any(|part| name.contains(part)))
}

/// Each common fault once, and the case of the thin volumes.
///
/// # Errors
/// A promise of the guide is broken.
pub fn run(context: &Context) -> Result<String> {
    let mut faults = common();
    faults.retain(|fault| is_wanted(&fault.to_string()));
    // The rounds mostly wait, so three pools share them. The longest round has a pool of its own.
    let (longest, others): (Vec<Fault>, Vec<Fault>) =
        faults.into_iter().partition(|it| *it == Fault::Snapshot);
    let half =
        |first: usize| -> Vec<Fault> { others.iter().skip(first).step_by(2).copied().collect() };
    // The seed decides which rounds run on block devices.
    let (even, odd) = match context.seed % 2 {
        0 => (Step::ShortOnLoops, Step::Short),
        _ => (Step::Short, Step::ShortOnLoops),
    };
    let pools = [
        ("one", half(0), even),
        ("two", half(1), odd),
        ("three", longest, odd),
    ];
    let measured = side_by_side(&pools, pools.len(), |(name, faults, step)| {
        if *name == "three" && is_wanted(thin::NAME) {
            thin::run(context)?;
            println!("{}: all data is there", thin::NAME);
        }
        match faults.is_empty() {
            true => Ok(Vec::new()),
            false => rounds(context, name, faults, *step),
        }
    })?;
    Ok(report(&Vec::from_iter(measured.into_iter().flatten())))
}

/// A single server becomes one of two. Then each fault once in random order, and again in further rounds.
///
/// # Errors
/// As of [`run`].
pub fn run_many(context: &Context) -> Result<String> {
    let mut random = Random::new(context.seed);
    let mut deck = [rare(), common()].concat();
    random.shuffle(&mut deck);
    deck.retain(|fault| is_wanted(&fault.to_string()));
    let count = context.rounds.map_or(deck.len(), |rounds| rounds as usize);
    let mut faults = Vec::new();
    while faults.len() < count && !deck.is_empty() {
        faults.extend(&deck);
        random.shuffle(&mut deck);
    }
    faults.truncate(count);
    let mut words = Vec::new();
    if is_wanted("single server") {
        let mut lab = Lab::start(context, "single")?;
        words.push(lab.grow_from_single_server().with_context(|| lab.logs())?);
    }
    words.push(report(&rounds(context, "servers", &faults, Step::Long)?));
    Ok(words.join("; "))
}

/// QEMU's own initiator writes a pattern, or expects it. The members of a fence use only the first block of that volume.
fn with_qemu(lab: &Lab, verb: &str, portal: std::net::Ipv4Addr) -> Result<()> {
    let url = format!("iscsi://{portal}/{TARGET}/1");
    let command = format!("{verb} -P 0x5a 1M 2M");
    lab.network
        .as_guest(|| qemu_io(&url, "raw", &[&command]).map(drop))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The disks are plain files. The copies are compared at the end.
    Short,
    /// The same on loop devices.
    ShortOnLoops,
    /// The disks lose unflushed writes with their power. The copies are compared after each round.
    Long,
}

/// Sets a pool up in a lab of this name, and runs a round for each fault.
fn rounds(
    context: &Context,
    name: &str,
    faults: &[Fault],
    step: Step,
) -> Result<Vec<(Fault, Measured)>> {
    let disks = match step {
        Step::Short | Step::ShortOnLoops => None,
        Step::Long => Some(Arc::new(Disks::mount(&context.folder("disks")?)?)),
    };
    let mut lab = Lab::start(context, name)?;
    lab.disks = disks;
    lab.loops = (step == Step::ShortOnLoops).then(Default::default);
    lab.set_up().with_context(|| lab.logs())?;
    with_qemu(&lab, "write", POOL_ADDRESS)?;
    let mut trial = Trial::begin(lab, context.seed)?;
    let mut all = Vec::new();
    for (round, fault) in faults.iter().enumerate() {
        let (begun, now) = (Instant::now(), jiff::Timestamp::now());
        let done = trial.round(*fault).and_then(|measured| {
            with_qemu(&trial.lab, "read", POOL_ADDRESS)?;
            if step == Step::Long || round + 1 == faults.len() {
                trial.lab.verify(trial.lab.wait_until_well()?.active)?;
            }
            Ok(measured)
        });
        let measured = done.with_context(|| {
            let (seed, logs) = (context.seed, trial.lab.logs());
            format!("round {round} in {name} with seed {seed}, since {now}: {fault}\n{logs}")
        })?;
        println!(
            "round {round} in {name} ({}): {fault}: {measured}",
            seconds(begun.elapsed())
        );
        all.push((*fault, measured));
    }
    trial.guest.end()?;
    match step {
        Step::Long => println!("power losses took {} unflushed writes", trial.lost_writes),
        Step::Short | Step::ShortOnLoops => trial
            .lab
            .reset_idle_connection()
            .with_context(|| trial.lab.logs())?,
    }
    Ok(all)
}

fn report(rounds: &[(Fault, Measured)]) -> String {
    let mut worst: BTreeMap<String, Measured> = BTreeMap::new();
    for (fault, measured) in rounds {
        worst.entry(fault.kind()).or_default().keep_worst(measured);
    }
    let worst: Vec<String> = worst
        .iter()
        .map(|(kind, measured)| format!("{kind}: {measured}"))
        .collect();
    format!(
        "{} rounds; the worst of each kind: {}",
        rounds.len(),
        worst.join("; ")
    )
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f32())
}
