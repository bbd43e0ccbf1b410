//! `cargo xtask fuzz`: libFuzzer with the targets of `testing/fuzz`, built on the stable toolchain.
//!
//! `cargo fuzz` wants a nightly for its sanitizers; coverage alone needs only LLVM's pass, which stable rustc can be
//! told to run. The parsers under test have no unsafe blocks, so what is looked for are panics (overflows included), hangs
//! and unbounded memory, all of which libFuzzer sees without a sanitizer.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use tools::checkout::{CARGO_LIMIT, cargo, root, target_folder};
use tools::process::{command, finish, run, run_within, tail};

const COVERAGE: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares --cfg fuzzing";
/// One input may take this long before it counts as a hang.
const HANG_SECONDS: u32 = 10;
const MEMORY_LIMIT_MIB: u32 = 1024;
const INPUT_LIMIT_BYTES: u32 = 8192;

/// Arguments of `cargo xtask fuzz`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The target; all of them without it
    target: Option<String>,
    /// How long each target runs
    #[arg(long, default_value_t = 60)]
    seconds: u32,
    /// Show the targets and end
    #[arg(long)]
    list: bool,
    /// Put what was found worth keeping into the corpus, reduced to what adds coverage
    #[arg(long)]
    keep: bool,
    /// Run this one input, as a failed run saved it, instead of fuzzing
    #[arg(long, value_name = "FILE", requires = "target")]
    replay: Option<PathBuf>,
}

/// Fuzzes one or all targets, starting from the kept corpus.
///
/// # Errors
/// When a target does not build, or finds something; the message says where the input was saved.
pub fn run_task(arguments: &Arguments) -> Result<()> {
    let mut targets = targets()?;
    if arguments.list {
        println!("{}", targets.join("\n"));
        return Ok(());
    }
    if let Some(name) = &arguments.target {
        targets.retain(|known| known == name);
        ensure!(!targets.is_empty(), "no target is called {name}");
    }
    let fuzz = Fuzz::build()?;
    if let (Some(input), Some(target)) = (&arguments.replay, &arguments.target) {
        let finished = finish(fuzz.program(target).arg(input), Duration::from_secs(60))?;
        println!("{}", finished.text());
        ensure!(finished.code == 0, "{target} fails on {}", input.display());
        return Ok(());
    }
    let mut failed = Vec::new();
    for target in &targets {
        match fuzz.run(target, arguments.seconds, arguments.keep) {
            Ok(words) => println!("ok     {target:<12} {words}"),
            Err(error) => {
                println!("FAILED {target:<12} {error:#}");
                failed.push(target.as_str());
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// The step of `cargo xtask test --long`: new inputs for each target.
///
/// # Errors
/// As for [`run_task`].
pub fn run_step() -> Result<String> {
    const SECONDS: u32 = 60;
    let fuzz = Fuzz::build()?;
    for target in &targets()? {
        let words = fuzz
            .run(target, SECONDS, false)
            .with_context(|| format!("target {target}"))?;
        println!("       ok     {target:<12} {words}");
    }
    Ok(format!("{} targets, {SECONDS} s each", targets()?.len()))
}

/// A target has its corpus in a folder of its name.
fn targets() -> Result<Vec<String>> {
    let corpus = std::fs::read_dir(folder().join("corpus"))?;
    let names = corpus.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = names.collect::<Result<_>>()?;
    names.sort();
    Ok(names)
}

fn folder() -> PathBuf {
    root().join("testing/fuzz")
}

struct Fuzz {
    folder: PathBuf,
    program: PathBuf,
}

impl Fuzz {
    /// Builds the fuzzer.
    fn build() -> Result<Self> {
        let version = run(&mut command("rustc", ["-vV"]))?;
        let mut lines = version.lines();
        let host = lines.find_map(|line| line.strip_prefix("host: "));
        let host = host.context("rustc has no host")?;
        let build_folder = target_folder()?.join("fuzz");
        // With a target of its own, build scripts and macros are built without the instrumentation.
        let build = ["build", "-q", "--locked", "--profile=fuzz", "-p=fuzz"];
        let mut build = cargo(&build);
        build
            .args(["--features=libfuzzer-sys", "--target", host, "--target-dir"])
            .arg(&build_folder)
            .env("RUSTFLAGS", COVERAGE);
        run_within(&mut build, CARGO_LIMIT)?;
        Ok(Self {
            program: build_folder.join(host).join("fuzz/fuzz"),
            folder: folder(),
        })
    }

    fn program(&self, target: &str) -> Command {
        let mut program = Command::new(&self.program);
        program.current_dir(&self.folder).env("FUZZ_TARGET", target);
        program
    }

    /// Runs a target for some seconds; new inputs go to a folder of this run.
    fn run(&self, target: &str, seconds: u32, keep: bool) -> Result<String> {
        let corpus = self.folder.join("corpus").join(target);
        let artifacts = self.folder.join("artifacts").join(target);
        for folder in [&corpus, &artifacts] {
            std::fs::create_dir_all(folder)?;
        }
        let found = tempfile::tempdir()?;
        let mut fuzzer = self.program(target);
        fuzzer.args([
            format!("-max_total_time={seconds}"),
            format!("-timeout={HANG_SECONDS}"),
            format!("-rss_limit_mb={MEMORY_LIMIT_MIB}"),
            format!("-max_len={INPUT_LIMIT_BYTES}"),
            format!("-artifact_prefix={}/", artifacts.display()),
            "-print_final_stats=1".into(),
        ]);
        let finished = finish(
            fuzzer.arg(found.path()).arg(&corpus),
            Duration::from_secs(u64::from(seconds) * 2 + 120),
        )?;
        let text = finished.text();
        if finished.code != 0 {
            bail!(
                "exit code {}; the input is in {}; replay it with cargo xtask fuzz {target} --replay FILE\n{}",
                finished.code,
                artifacts.display(),
                tail(&text, 30)
            );
        }
        ensure!(
            text.contains("INITED"),
            "the target has no coverage instrumentation:\n{}",
            tail(&text, 20)
        );
        if keep {
            let mut merge = self.program(target);
            run_within(
                merge
                    .args(["-merge=1", &format!("-max_len={INPUT_LIMIT_BYTES}")])
                    .arg(&corpus)
                    .arg(found.path()),
                Duration::from_secs(600),
            )?;
        }
        let number = |name: &str| -> u64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|rest| rest.trim().parse().ok()).unwrap_or(0)
        };
        let runs = number("stat::number_of_executed_units:");
        ensure!(runs > 0, "nothing was run:\n{}", tail(&text, 20));
        Ok(format!(
            "{runs} inputs, {} a second",
            number("stat::average_exec_per_sec:")
        ))
    }
}
