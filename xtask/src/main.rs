//! The developers' tasks: `cargo xtask check`, `test`, `generate`, `sim`, `vm`, `fuzz`, `bench`, `package` and `release`.

mod budget;
mod cargo_test;
mod demo;
mod features;
mod fuzz;
mod package;
mod release;
mod results;
mod sim;
mod steps;
mod test;
#[cfg(test)]
mod tidy;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand};
use tools::checkout::{build_tested, target_folder};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Developer tasks of ringfence")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check formatting and lints, and run `cargo test --workspace`. It needs no root and installs nothing
    Check,
    /// Run the checks of `check`, the ignored tests, and the steps with real clients. It needs Debian 12 and root
    Test(test::Arguments),
    /// Rewrite the generated pages, the OpenAPI document and the snapshot of the help
    Generate,
    /// Build the guest image and boot a guest, or run a command in one
    #[command(disable_help_flag = true)]
    Vm(Passed),
    /// Make packages for Debian and for Red Hat's relatives
    Package(package::Arguments),
    /// Run a step of the workflow that publishes a tag
    #[command(subcommand)]
    Release(release::Step),
    /// Fuzz the parsers of everything that comes from outside
    Fuzz(fuzz::Arguments),
    /// Run histories that follow from a seed: the whole cluster (--cluster), the volume manager, or races of fence domains
    #[command(disable_help_flag = true)]
    Sim(Passed),
    /// Measure ringfence beside its peers
    #[command(disable_help_flag = true)]
    Bench(Passed),
}

/// What a program of its own is given as it stands; `--help` too.
#[derive(clap::Args)]
struct Passed {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Passed {
    /// Runs this program with `before` and these arguments, and ends as it does.
    fn run(&self, program: &Path, before: &[&str]) -> Result<()> {
        let status = Command::new(program)
            .args(before)
            .args(&self.arguments)
            .status();
        let status = status.with_context(|| format!("cannot run {}", program.display()))?;
        match status.code() {
            Some(0) => Ok(()),
            Some(code) => std::process::exit(code),
            None => bail!("it ended with {status}"),
        }
    }
}

fn run(task: &Task) -> Result<()> {
    match task {
        Task::Check => test::check(),
        Task::Test(arguments) => test::run(arguments),
        Task::Generate => steps::generate(),
        Task::Vm(passed) => passed.run(&build_tested()?.join("e2e"), &["vm"]),
        Task::Package(arguments) => package::run_task(arguments),
        Task::Release(step) => release::run_step(step),
        Task::Fuzz(arguments) => fuzz::run_task(arguments),
        Task::Sim(passed) => sim::run(passed),
        Task::Bench(passed) => {
            steps::run_cargo(&["build", "-q", "--release", "--locked", "-p=bench"])?;
            passed.run(&target_folder()?.join("release/bench"), &[])
        }
    }
}

fn main() -> ExitCode {
    match run(&Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
