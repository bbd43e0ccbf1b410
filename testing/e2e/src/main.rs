//! What `cargo xtask test` and `cargo xtask vm` run.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use e2e::context::Context;
use e2e::targets::TargetKind;
use e2e::{IN_MEMORY, STEPS, devices, vm_command};

#[derive(Parser)]
#[command(name = "e2e", about = "End-to-end tests of ringfence")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a step
    Run {
        name: String,
        /// Seed of everything random [default: 1]
        #[arg(long)]
        seed: Option<u64>,
        /// Use this build of ringfence
        #[arg(long, value_name = "PATH")]
        binary: Option<PathBuf>,
        /// How many rounds, for the steps `shared`, `shared-many` and `servers-many`
        #[arg(long)]
        rounds: Option<u32>,
        /// Another target in the place of ringfence, for the steps that can do with it: libiscsi, qemu, guests
        #[arg(long, value_enum, default_value = "ringfence")]
        target: TargetKind,
    },
    /// Build the guest image and boot a guest, or run a command in one
    #[command(bin_name = "cargo xtask vm")]
    Vm(vm_command::Arguments),
    /// The part of the suite for devices that opens a device itself
    #[command(hide = true, subcommand)]
    Device(devices::direct::Check),
}

fn run(command: &Command) -> Result<()> {
    match command {
        Command::Run {
            name,
            seed,
            binary,
            rounds,
            target,
        } => {
            let step = STEPS.iter().find(|(known, _)| known == name);
            let (_, step) = step.with_context(|| format!("no step is called {name}"))?;
            let mut context = Context::new(*seed, *target)?;
            context.rounds = *rounds;
            if IN_MEMORY.contains(&name.as_str()) {
                context.prefer_memory()?;
            }
            if let Some(binary) = binary {
                context.use_binary(binary)?;
            }
            match step(&context) {
                Ok(words) => println!("{words}"),
                Err(error) => {
                    let files = context.keep_files();
                    return Err(error.context(format!("files kept in {}", files.display())));
                }
            }
        }
        Command::Vm(arguments) => vm_command::run(arguments)?,
        Command::Device(check) => devices::direct::run(check)?,
    }
    Ok(())
}

fn main() -> ExitCode {
    match run(&Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // First what went wrong: what is said around it has whole logs.
            eprintln!("{}", error.root_cause());
            for context in error.chain().rev().skip(1) {
                eprintln!("in: {context}");
            }
            ExitCode::FAILURE
        }
    }
}
