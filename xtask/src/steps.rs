//! The steps of `cargo xtask test`: what each one does, and when it may run.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tools::checkout::{CARGO_LIMIT, cargo, root, target_folder};
use tools::packages::{conda, ensure_installed};
use tools::process::{command, finish, run, run_within, tail};

use crate::budget::Load;
use crate::{cargo_test, demo, features, fuzz, sim};

/// Ends a step of the gate that hangs.
const LIMIT: Duration = Duration::from_secs(1800);
/// The same for a long step, and for a step with all its rounds.
const LONG_LIMIT: Duration = Duration::from_secs(3 * 3600);
/// The steps with real clients. A line has a name, a [`Load`] or the word `long`, and a description, with tabs between them.
const CLIENTS: &str = include_str!("../../testing/e2e/steps.txt");

/// When a step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// At the start and alone, because it compiles.
    First,
    /// Beside other steps, with this load. It must not compile.
    Shared(Load),
    /// At the end and alone. It is not a part of the gate.
    Long,
}

/// What is the same for all steps of a run.
pub struct Settings {
    pub seed: u64,
    /// Whether the steps with real clients run all their rounds.
    pub all_rounds: bool,
    /// Another build of ringfence for the real clients.
    pub binary: Option<PathBuf>,
    /// The iSCSI target that the real clients use.
    pub target: String,
}

/// A named check.
pub struct Step {
    pub name: &'static str,
    pub about: &'static str,
    pub phase: Phase,
    /// Whether the programs of the workspace and the Debian packages must be there.
    pub needs_programs: bool,
    /// The words that it returns are shown beside the result.
    pub work: fn(&Step, &Settings) -> Result<String>,
}

/// All steps, in the order in which those of one phase begin.
///
/// # Errors
/// When a line of `steps.txt` is malformed.
pub fn all() -> Result<Vec<Step>> {
    let step = |name, phase, about, work| Step {
        name,
        about,
        phase,
        needs_programs: false,
        work,
    };
    let mut steps = vec![
        step("fmt", Phase::First, "the code is formatted", |_, _| {
            run_cargo(&["fmt", "--all", "--check"])
        }),
        step(
            "clippy",
            Phase::First,
            "no lint warns, also in the tests",
            clippy,
        ),
        step(
            "features",
            Phase::First,
            "the tests of one crate and the demo share the build of the workspace",
            |_, _| features::check(),
        ),
        step(
            "scripts",
            Phase::First,
            "shellcheck on the scripts that build and install the packages",
            scripts,
        ),
        step("unit", Phase::First, "cargo test --workspace", unit),
        Step {
            needs_programs: true,
            ..step(
                "ignored",
                // These tests fill file systems, which delays the heartbeats of other steps. With this load, only the step
                // `guests` runs beside them on two processors.
                Phase::Shared(10),
                "the tests that need root, io_uring or an outside program, and further simulated histories",
                ignored,
            )
        },
        step(
            "unit-long",
            Phase::Long,
            "the tests of every crate, optimized, with all their rounds and seeds",
            unit_long,
        ),
        step(
            "cycles",
            Phase::Long,
            "memory and work stay level over 20,000 snapshots, clones, logins and recovery points",
            cycles,
        ),
        step(
            "sim",
            Phase::Long,
            "the optimized simulations: planted defects, histories that once failed, and new ones",
            |_, settings| sim::short_run(settings.seed),
        ),
        step(
            "races",
            Phase::Long,
            "simulated races between the members of fence domains",
            |_, settings| sim::short_races(settings.seed),
        ),
        step(
            "sim-checksums",
            Phase::Long,
            "100,000 crash points of volumes with checksums, on disks that damage data",
            |_, settings| sim::long_run(settings.seed, "--checksums"),
        ),
        step(
            "sim-sites",
            Phase::Long,
            "100,000 crash points of two sites that replicate, switch and are promoted",
            |_, settings| sim::long_run(settings.seed, "--sites"),
        ),
        step(
            "sim-thin",
            Phase::Long,
            "100,000 crash points of thin volumes",
            |_, settings| sim::long_run(settings.seed, "--thin"),
        ),
        step(
            "sim-cluster",
            Phase::Long,
            "1,000 crash points of the whole cluster on a simulated kernel",
            |_, settings| sim::long_cluster_run(settings.seed),
        ),
        step(
            "sim-table",
            Phase::Long,
            "the table of commands and faults, with strict guests",
            |_, settings| sim::table(settings.seed),
        ),
        step(
            "sim-planted",
            Phase::Long,
            "the simulation of the cluster finds the bugs that are planted in the daemon",
            |_, settings| sim::find_planted_bugs(settings.seed),
        ),
        step(
            "fuzz",
            Phase::Long,
            "new input for every parser; a unit test replays the kept input",
            |_, _| fuzz::run_step(),
        ),
        step(
            "doc",
            Phase::Long,
            "the links in the code's documentation resolve",
            doc,
        ),
        step(
            "deny",
            Phase::Long,
            "licenses and sources of the dependencies; needs cargo-deny",
            |_, _| run_cargo(&["deny", "--locked", "check", "bans", "licenses", "sources"]),
        ),
        step(
            "workflows",
            Phase::Long,
            "actionlint on the workflows for GitHub; needs micromamba",
            workflows,
        ),
        step(
            "demo",
            Phase::Long,
            "cargo demo, and the demo of the release build",
            |_, _| demo::run(),
        ),
    ];
    for line in CLIENTS.lines() {
        steps.push(client_step(line).with_context(|| format!("steps.txt has the line {line:?}"))?);
    }
    Ok(steps)
}

fn client_step(line: &'static str) -> Result<Step> {
    let [name, load, about] = Vec::from_iter(line.split('\t'))[..] else {
        bail!("a line needs a name, a load and a description, with tabs between them");
    };
    let phase = match load {
        "long" => Phase::Long,
        tenths => Phase::Shared(tenths.parse()?),
    };
    Ok(Step {
        name,
        about,
        phase,
        needs_programs: true,
        work: client,
    })
}

/// Runs a command of cargo that must succeed.
///
/// # Errors
/// When it fails. The message has what it printed.
pub fn run_cargo(args: &[&str]) -> Result<String> {
    run_within(&mut cargo(args), CARGO_LIMIT).map(|_| String::new())
}

/// Has the tests of the generated files rewrite them. The name of each such test ends with `is_current`.
pub fn generate() -> Result<()> {
    // Other crates include the OpenAPI document, so it comes first.
    for tests in [
        &["document_is_current"][..],
        &["is_current", "help_teaches"],
    ] {
        let mut command = cargo(&["test", "-q", "--workspace", "--lib", "--"]);
        command
            .args(tests)
            .envs([("UPDATE_DOCS", "1"), ("INSTA_UPDATE", "always")]);
        run_within(&mut command, CARGO_LIMIT)?;
    }
    Ok(())
}

fn clippy(_: &Step, _: &Settings) -> Result<String> {
    run_cargo(&[
        "clippy",
        "-q",
        "--locked",
        "--workspace",
        "--all-targets",
        "--",
        "-Dwarnings",
    ])
}

fn scripts(_: &Step, _: &Settings) -> Result<String> {
    ensure_installed("shellcheck\n")?;
    // Debconf's library is not a part of the checkout.
    let check = "grep -rl '^#!/.*sh$' .ci packaging | xargs shellcheck --exclude=SC1091";
    run(command("sh", ["-c", check]).current_dir(root()))
}

fn workflows(_: &Step, _: &Settings) -> Result<String> {
    let programs = conda::install("actionlint", &["actionlint"], "actionlint")?;
    run(Command::new(programs.join("actionlint")).current_dir(root()))
}

fn doc(_: &Step, _: &Settings) -> Result<String> {
    let mut doc = cargo(&["doc", "-q", "--locked", "--workspace"]);
    doc.args(["--no-deps", "--document-private-items"]);
    run_within(doc.env("RUSTDOCFLAGS", "-Dwarnings"), CARGO_LIMIT).map(|_| String::new())
}

/// The environment of a test program.
fn variables(seed: u64, all_rounds: bool) -> Vec<(&'static str, String)> {
    let mut variables = vec![("PROPTEST_RNG_SEED", seed.to_string())];
    if all_rounds {
        variables.push(("RINGFENCE_LONG", "1".into()));
        variables.push(("RINGFENCE_SEED", seed.to_string()));
    }
    variables
}

fn unit(_: &Step, settings: &Settings) -> Result<String> {
    cargo_test::run(&[], variables(settings.seed, false), CARGO_LIMIT)
}

fn unit_long(_: &Step, settings: &Settings) -> Result<String> {
    // The step `sim` runs the tests of the simulations.
    let options = ["--profile=simulation", "--exclude=simulation"];
    cargo_test::run(&options, variables(settings.seed, true), LONG_LIMIT)
}

fn cycles(_: &Step, settings: &Settings) -> Result<String> {
    let options = [
        "--profile=simulation",
        "--exclude=simulation",
        "--tests",
        "--",
        "--ignored",
        "replicas::long_run",
    ];
    cargo_test::run(&options, variables(settings.seed, true), LONG_LIMIT)
}

fn ignored(_: &Step, settings: &Settings) -> Result<String> {
    let options = [
        "--tests",
        "--",
        "--ignored",
        "--skip=long_run",
        "--test-threads=2",
    ];
    let limit = if settings.all_rounds {
        LONG_LIMIT
    } else {
        LIMIT
    };
    cargo_test::run(
        &options,
        variables(settings.seed, settings.all_rounds),
        limit,
    )
}

/// Runs a step with real clients in a process of its own, so that what it leaves running ends with it.
fn client(step: &Step, settings: &Settings) -> Result<String> {
    let programs = target_folder()?.join("debug");
    let mut e2e = command(&programs.join("e2e").to_string_lossy(), ["run", step.name]);
    e2e.arg(format!("--seed={}", settings.seed));
    e2e.arg(format!("--target={}", settings.target));
    let own = programs.join("ringfence");
    e2e.arg("--binary")
        .arg(settings.binary.as_ref().unwrap_or(&own));
    let is_long = settings.all_rounds || step.phase == Phase::Long;
    e2e.envs(variables(settings.seed, is_long));
    let limit = if is_long { LONG_LIMIT } else { LIMIT };
    let finished = finish(&mut e2e, limit).context("the step hangs")?;
    ensure!(
        finished.code == 0,
        "{}{}",
        finished.stderr,
        tail(&finished.stdout, 200)
    );
    let words = finished.stdout.lines().next_back();
    Ok(words.unwrap_or_default().to_owned())
}
