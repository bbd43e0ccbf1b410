//! `cargo xtask sim`: histories that follow from a seed (docs/simulation.md), and the runs of `cargo xtask test --long`.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use tools::checkout::{build_programs, build_simulation, cargo, target_folder};
use tools::process::{finish, tail};

use crate::Passed;
use crate::steps::run_cargo;

const SHORT_LIMIT: Duration = Duration::from_secs(900);
const LONG_LIMIT: Duration = Duration::from_secs(7200);

/// The histories that once broke something, and so many others.
const SHORT: &[&[&str]] = &[
    &["--kept", "--histories=30"],
    &["--thin", "--kept", "--histories=24"],
    &["--checksums", "--histories=8"],
    &["--sites", "--kept", "--histories=12"],
];
const SHORT_RACES: &[&[&str]] = &[
    &["--domains", "--histories=4000"],
    &["--domains", "--nodes", "--histories=1000"],
];

/// The tests of the simulations, with all planted defects. The largest models are only checked by hand.
const OWN_TESTS: &[&str] = &[
    "test",
    "-q",
    "--locked",
    "--profile=simulation",
    "-p=simulation",
    "--lib",
    "--",
    "--include-ignored",
    "--skip=exhaustive::long_run",
];

/// A run with one of these is about something else than everything.
const PARTS: &[&str] = &[
    "--domains",
    "--thin",
    "--checksums",
    "--sites",
    "--histories",
    "--replay",
    "--plant",
    "--help",
    "-h",
];
/// Unit tests that go through few of their seeds in `cargo test`.
const SEEDED: &[&str] = &[
    "test",
    "-q",
    "--locked",
    "--profile=simulation",
    "-p=volume_manager",
    "-p=upkeep",
    "-p=reservation",
];

/// The histories that are unit tests, because they share their simulated pools with others. Each is chosen by its option, which
/// is also the name of its module.
const OF_UNIT_TESTS: [&str; 2] = ["--local-disks", "--snapshots"];
const UNIT_TEST: &[&str] = &[
    "test",
    "-q",
    "--locked",
    "--profile=simulation",
    "-p=upkeep",
    "--lib",
    "--",
    "--ignored",
    "--nocapture",
];

#[derive(Parser)]
#[command(
    about = "Histories of two servers and a witness (--local-disks), or of snapshots (--snapshots), with crashes"
)]
struct CrashPoints {
    /// Go on until so many crashes were made, opened and checked
    #[arg(long, default_value_t = 100_000, conflicts_with = "replay")]
    crash_points: u64,
    /// Seed of the first history; the others follow it. By default another one each time; it is printed
    #[arg(long)]
    seed: Option<u64>,
    /// Run the history of --seed alone, as a failed run printed it
    #[arg(long, requires = "seed")]
    replay: bool,
    /// With --local-disks: only histories with checksums, on disks that damage data
    #[arg(long)]
    checksums: bool,
}

impl CrashPoints {
    fn run(&self, module: &str) -> Result<()> {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let seed = self.seed.unwrap_or(clock.as_micros().try_into()?);
        println!("seed {seed}");
        let crash_points = if self.replay { 0 } else { self.crash_points };
        ensure!(
            !self.checksums || module == "local-disks",
            "--checksums cannot be combined with --{module}"
        );
        let status = cargo(UNIT_TEST)
            .envs(self.checksums.then_some(("RINGFENCE_CHECKSUMS", "1")))
            .arg(format!("{}::histories::long_run", module.replace('-', "_")))
            .env("RINGFENCE_SEED", seed.to_string())
            .env("RINGFENCE_CRASH_POINTS", crash_points.to_string())
            // Otherwise glibc returns each large buffer to the kernel, which takes a third of the time.
            .env("MALLOC_TRIM_THRESHOLD_", "268435456")
            .env("MALLOC_MMAP_THRESHOLD_", "16777216")
            .status();
        let status = status.context("cargo does not start")?;
        ensure!(status.success(), "the simulation failed");
        Ok(())
    }
}

/// Runs histories; the program prints its progress, a summary, and how a failure is replayed.
///
/// # Errors
/// When it does not build. Where a promise was broken it ends the program.
pub fn run(passed: &Passed) -> Result<()> {
    if passed.arguments.iter().any(|it| it == "--cluster") {
        return run_cluster(passed);
    }
    if let Some(option) = passed
        .arguments
        .iter()
        .find(|it| OF_UNIT_TESTS.contains(&it.as_str()))
    {
        let others = passed.arguments.iter().filter(|it| *it != option).cloned();
        let line = [format!("cargo xtask sim {option}")]
            .into_iter()
            .chain(others);
        return CrashPoints::parse_from(line).run(option.trim_start_matches('-'));
    }
    let is_part = |argument: &String| PARTS.iter().any(|part| argument.starts_with(part));
    if !passed.arguments.iter().any(is_part) {
        println!("unit tests with all their seeds:");
        let status = cargo(SEEDED).env("RINGFENCE_LONG", "1").status();
        let status = status.context("cargo does not start")?;
        ensure!(status.success(), "a unit test failed with all its seeds");
    }
    passed.run(&build_simulation()?, &[])
}

fn run_cluster(passed: &Passed) -> Result<()> {
    let mut arguments = passed.arguments.clone();
    arguments.retain(|it| it != "--cluster");
    let needs_no_build = |it: &String| it.starts_with("--binary") || it == "--help" || it == "-h";
    if !arguments.iter().any(needs_no_build) {
        arguments.push(format!("--binary={}", build_asserting()?.display()));
    }
    Passed { arguments }.run(&build_cluster_simulation()?, &[])
}

fn build_cluster_simulation() -> Result<PathBuf> {
    Ok(
        build_programs("simulation", None, &["cluster_simulation"], &[])?
            .join("cluster-simulation"),
    )
}

/// Builds ringfence optimized, with all assertions, and with the bugs that can be planted.
fn build_asserting() -> Result<PathBuf> {
    run_cargo(&[
        "build",
        "-q",
        "--locked",
        "--profile=simulation",
        "-p=ringfence",
        "-p=planted",
        "--features=simulation",
    ])?;
    Ok(target_folder()?.join("simulation/ringfence"))
}

/// 1,000 crash points of the whole cluster.
///
/// # Errors
/// As for [`short_run`].
pub fn long_cluster_run(seed: u64) -> Result<String> {
    cluster_run(seed, &["--crash-points=1000"])
}

/// The table of commands and faults. The seed chooses its cells.
///
/// # Errors
/// As for [`short_run`].
pub fn table(seed: u64) -> Result<String> {
    cluster_run(seed, &["--table"])
}

/// Each planted bug that has a case in the simulation of the cluster.
///
/// # Errors
/// One is not found, or its case fails without it.
pub fn find_planted_bugs(seed: u64) -> Result<String> {
    cluster_run(seed, &["--find", "--seeds=100"])
}

fn cluster_run(seed: u64, arguments: &[&str]) -> Result<String> {
    let mut simulation = Command::new(build_cluster_simulation()?);
    simulation.arg("--binary").arg(build_asserting()?);
    simulation.args(arguments).arg(format!("--seed={seed}"));
    let finished = finish(&mut simulation, LONG_LIMIT)?;
    ensure!(finished.code == 0, "{}", tail(&finished.text(), 60));
    Ok(finished
        .stdout
        .lines()
        .last()
        .unwrap_or_default()
        .to_owned())
}

/// The volume manager for less than a minute, always the same histories unless `--seed` chooses others.
///
/// # Errors
/// When a promise was broken; the message says how to replay it.
pub fn short_run(seed: u64) -> Result<String> {
    each_short(seed, SHORT)
}

/// 100,000 crash points of the simulation that `option` selects.
///
/// # Errors
/// As for [`short_run`].
pub fn long_run(seed: u64, option: &str) -> Result<String> {
    run_for(seed, &[option], LONG_LIMIT)
}

/// Races of fence domains for less than half a minute.
///
/// # Errors
/// As for [`short_run`].
pub fn short_races(seed: u64) -> Result<String> {
    each_short(seed, SHORT_RACES)
}

fn each_short(seed: u64, runs: &[&[&str]]) -> Result<String> {
    let words: Result<Vec<String>> = runs
        .iter()
        .map(|run| run_for(seed, run, SHORT_LIMIT))
        .collect();
    Ok(words?.join("; "))
}

/// The program, after its own tests have shown that it finds what is planted.
fn tested() -> Result<&'static PathBuf> {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    if let Some(program) = PROGRAM.get() {
        return Ok(program);
    }
    let tests = finish(cargo(OWN_TESTS).env("RINGFENCE_LONG", "1"), LONG_LIMIT)?;
    ensure!(tests.code == 0, "{}", tail(&tests.text(), 60));
    build_simulation().map(|program| PROGRAM.get_or_init(|| program))
}

fn run_for(seed: u64, arguments: &[&str], limit: Duration) -> Result<String> {
    let mut simulation = Command::new(tested()?);
    simulation.env("RINGFENCE_LONG", "1");
    simulation.args(arguments).arg(format!("--seed={seed}"));
    let finished = finish(&mut simulation, limit)?;
    let text = finished.text();
    ensure!(finished.code == 0, "{}", tail(&text, 60));
    let mut lines = text.lines().filter(|line| !line.starts_with("......"));
    let words = lines.find(|line| line.contains(" histories"));
    Ok(words.unwrap_or_default().to_owned())
}
