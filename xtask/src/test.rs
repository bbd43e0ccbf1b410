//! `cargo xtask test`: every check as a named step with its time and a clear result.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use tools::checkout::{CARGO_LIMIT, build_linted, cargo};
use tools::guest_image::Image;
use tools::packages::ensure_installed;
use tools::process::{command, finish, run_within, tail};

use crate::nextest::{self, Set};
use crate::results::Results;
use crate::{demo, fuzz, sim};

/// Steps with real clients that run at the same time: they mostly wait.
const CLIENTS_AT_ONCE: usize = 5;
const CLIENTS_LIMIT: Duration = Duration::from_secs(3900);
/// A long one, of emulated guests.
const LONG_LIMIT: Duration = Duration::from_secs(7200);
/// The steps with real clients, in the order in which they begin: a line each, with its name, a tab, and what it shows; of those
/// that only `--long` runs another tab, and `long`.
const CLIENTS: &str = include_str!("../../testing/e2e/steps.txt");
/// The Debian packages that they need.
const PACKAGES: &str = include_str!("../../testing/e2e/debian-packages.txt");

/// Arguments of `cargo xtask test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run only these steps (repeat the option for several)
    #[arg(long, value_name = "STEP")]
    only: Vec<String>,
    /// Run those that take long, too: the release build, and everything with emulated guests. Two hours and more
    #[arg(long, conflicts_with = "only")]
    long: bool,
    /// Run this long step too, beside the others (repeat the option for several)
    #[arg(long, value_name = "STEP", conflicts_with_all = ["only", "long"])]
    with: Vec<String>,
    /// Show the steps and end
    #[arg(long)]
    list: bool,
    /// Seed for the randomized steps, as an earlier run printed it
    #[arg(long)]
    seed: Option<u64>,
    /// Use this build of ringfence for the steps with real clients
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Another target in the place of ringfence, for the steps that can do with it: libiscsi, qemu, guests
    #[arg(long, value_parser = ["ringfence", "tgt"], default_value = "ringfence")]
    target: String,
}

impl Arguments {
    /// Whether the step is to be run; one that `--with` names counts as short then.
    fn choose(&self, name: &str, is_long: &mut bool) -> bool {
        let is_in = |names: &[String]| names.iter().any(|asked| asked == name);
        *is_long &= !is_in(&self.with);
        match self.only.is_empty() {
            true => !*is_long || self.long,
            false => is_in(&self.only),
        }
    }
}

/// What a step does; the words that it returns are shown beside its result.
type Work<'a> = Box<dyn Fn() -> Result<String> + Send + Sync + 'a>;

struct Step<'a> {
    name: &'a str,
    about: &'a str,
    work: Work<'a>,
    /// Only `--long` runs it, alone.
    is_long: bool,
}

/// What is known of a step with real clients.
#[derive(Clone, Copy)]
struct Client {
    name: &'static str,
    about: &'static str,
    is_long: bool,
}

fn clients() -> Vec<Client> {
    let client = |line: &'static str| {
        let mut parts = line.split('\t');
        Some(Client {
            name: parts.next()?,
            about: parts.next()?,
            is_long: parts.next() == Some("long"),
        })
    };
    CLIENTS.lines().filter_map(client).collect()
}

/// Those that need nothing but cargo; they run one after the other, since each has work for all processors.
fn cargo_steps<'a>(simulation_seed: Option<u64>, seed: u64) -> Vec<Step<'a>> {
    let step = |name, about, work: Work<'a>| Step {
        name,
        about,
        work,
        is_long: matches!(
            name,
            "sim-checksums" | "sim-sites" | "fuzz" | "demo" | "deny"
        ),
    };
    vec![
        step("fmt", "the code is formatted", Box::new(formatted)),
        step(
            "sim",
            "the volume manager on simulated disks: histories that once broke something, and some more",
            Box::new(move || sim::short_run(simulation_seed)),
        ),
        step(
            "sim-checksums",
            "100,000 crash points of volumes with checksums, on disks that damage data",
            Box::new(move || sim::long_run(simulation_seed, "--checksums")),
        ),
        step(
            "sim-sites",
            "100,000 crash points of two sites that replicate, switch and are promoted",
            Box::new(move || sim::long_run(simulation_seed, "--sites")),
        ),
        step(
            "races",
            "simulated races between the members of fence domains",
            Box::new(move || sim::short_races(simulation_seed)),
        ),
        step(
            "fuzz",
            "new bytes for everything that comes from outside; the kept ones are a unit test",
            Box::new(fuzz::run_step),
        ),
        step(
            "unit",
            "the tests of every crate, with nextest",
            Box::new(move || unit(seed)),
        ),
        step(
            "doc",
            "the links in the code's documentation resolve",
            Box::new(documented),
        ),
        step(
            "deny",
            "licenses and sources of the dependencies; needs cargo-deny",
            Box::new(|| run_cargo(&["deny", "--locked", "check", "bans", "licenses", "sources"])),
        ),
        step(
            "demo",
            "cargo demo, and the demo of the release build",
            Box::new(demo::run),
        ),
    ]
}

fn unit(seed: u64) -> Result<String> {
    packages()?;
    nextest::ensure_every_crate_is_covered()?;
    Ok(nextest::run(Set::All, seed)?.summary())
}

/// Installs the programs that the tests need, or waits until another step has.
///
/// # Errors
/// When one is missing and cannot be installed.
pub fn packages() -> Result<String> {
    static APT: Mutex<()> = Mutex::new(());
    let _alone = APT.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(ensure_installed(PACKAGES)? + &nextest::ensure_installed()?)
}

/// Whether all code is formatted.
///
/// # Errors
/// When it is not; the message has the differences.
pub fn formatted() -> Result<String> {
    run_cargo(&["fmt", "--all", "--check"])
}

/// Whether rustdoc has no warning.
fn documented() -> Result<String> {
    let mut doc = cargo(&[
        "doc",
        "-q",
        "--locked",
        "--no-deps",
        "--document-private-items",
        "--workspace",
    ]);
    run_within(doc.env("RUSTDOCFLAGS", "-Dwarnings"), CARGO_LIMIT).map(|_| String::new())
}

/// Runs a command of cargo that must succeed.
///
/// # Errors
/// When it does not; the message has what it said.
pub fn run_cargo(args: &[&str]) -> Result<String> {
    run_within(&mut cargo(args), CARGO_LIMIT).map(|_| String::new())
}

/// Runs the steps and prints `N passed, N failed` as the last line.
///
/// # Errors
/// When there is no such step, or when a step fails.
pub fn run(arguments: &Arguments) -> Result<()> {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let seed = arguments
        .seed
        .unwrap_or_else(|| clock.as_secs() ^ u64::from(clock.subsec_nanos()));
    let cargo_steps = cargo_steps(arguments.seed, seed);
    let clients = clients();
    let own = cargo_steps
        .iter()
        .map(|step| (step.name, step.about, step.is_long));
    let others = clients
        .iter()
        .map(|client| (client.name, client.about, client.is_long));
    let known: Vec<_> = own.chain(others).collect();
    if arguments.list {
        for (name, about, is_long) in known {
            let when = if is_long { " (--long)" } else { "" };
            println!("{name:<14} {about}{when}");
        }
        return Ok(());
    }
    if let Some(unknown) = arguments
        .only
        .iter()
        .chain(&arguments.with)
        .find(|asked| known.iter().all(|(name, ..)| name != asked))
    {
        bail!("no step is called {unknown}; see --list");
    }
    let mut cargo_steps = cargo_steps;
    cargo_steps.retain_mut(|step| arguments.choose(step.name, &mut step.is_long));
    let mut clients = clients;
    clients.retain_mut(|client| arguments.choose(client.name, &mut client.is_long));

    println!("seed {seed}");
    let start = Instant::now();
    let results = Results::default();
    let (long_steps, cargo_steps) = cargo_steps.into_iter().partition(|step| step.is_long);
    let (cargo_steps, long_steps) = (queue(cargo_steps), queue(long_steps));
    let work = |queue: &Mutex<VecDeque<Step>>| {
        loop {
            let step = queue
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .pop_front();
            let Some(step) = step else { break };
            println!("...... {:<14} {}", step.name, step.about);
            results.run(step.name, &step.work);
        }
    };
    // The programs for the steps with real clients are built beside the others: much of that is one compiler at work. What both
    // need is made once.
    std::thread::scope(|scope| {
        scope.spawn(|| work(&cargo_steps));
        if clients.is_empty() {
            return;
        }
        let steps = client_steps(&results, clients, seed, arguments);
        let (long, steps) = steps.into_iter().partition(|step| step.is_long);
        let steps = queue(steps);
        long_steps
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend::<Vec<_>>(long);
        std::thread::scope(|scope| {
            for _ in 0..CLIENTS_AT_ONCE {
                scope.spawn(|| work(&steps));
            }
        });
    });
    // Emulated guests need all processors.
    work(&long_steps);
    results.conclude(start, seed)
}

/// Builds what the steps with real clients need, with all tests and lints, and gives these.
fn client_steps<'a>(
    results: &Results,
    clients: Vec<Client>,
    seed: u64,
    arguments: &'a Arguments,
) -> Vec<Step<'a>> {
    let mut programs = PathBuf::new();
    let able = std::thread::scope(|scope| {
        let has_guests = clients.iter().any(|client| client.name == "guests");
        let packages = scope.spawn(move || {
            let installed = results.run("packages", packages);
            if installed && has_guests {
                // Now, or the longest step would begin with it.
                results.run("image", || Image::obtain().map(|_| String::new()));
            }
            installed
        });
        let built = results.run("build", || {
            programs = build_linted()?;
            Ok(String::new())
        });
        matches!(packages.join(), Ok(true)) && built
    });
    let step = |known: Client| {
        let programs = programs.clone();
        let work: Work = Box::new(move || {
            ensure!(able, "cannot run: see above");
            client(&programs, known, seed, arguments)
        });
        Step {
            name: known.name,
            about: known.about,
            work,
            is_long: known.is_long,
        }
    };
    clients.into_iter().map(step).collect()
}

fn queue(steps: Vec<Step>) -> Mutex<VecDeque<Step>> {
    Mutex::new(steps.into())
}

/// Runs a step with real clients, in a process of its own: what it leaves running ends with it.
fn client(programs: &Path, known: Client, seed: u64, arguments: &Arguments) -> Result<String> {
    let mut e2e = command(&programs.join("e2e").to_string_lossy(), ["run", known.name]);
    e2e.arg(format!("--seed={seed}"));
    e2e.arg(format!("--target={}", arguments.target));
    let own = programs.join("ringfence");
    e2e.arg("--binary")
        .arg(arguments.binary.as_ref().unwrap_or(&own));
    let limit = match known.is_long {
        true => LONG_LIMIT,
        false => CLIENTS_LIMIT,
    };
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: Arguments,
    }

    /// Of the long step `guests`: whether it is run, and whether alone.
    fn guests(options: &[&str]) -> (bool, bool) {
        let line = Line::parse_from(["test"].iter().chain(options));
        let mut is_long = true;
        (line.arguments.choose("guests", &mut is_long), is_long)
    }

    #[test]
    fn a_long_step_is_run_when_it_is_asked_for() {
        assert_eq!(guests(&[]), (false, true));
        assert_eq!(guests(&["--with", "fuzz"]), (false, true));
        assert_eq!(guests(&["--with", "guests"]), (true, false));
        assert_eq!(guests(&["--only", "guests"]), (true, true));
        assert_eq!(guests(&["--long"]), (true, true));
    }
}
