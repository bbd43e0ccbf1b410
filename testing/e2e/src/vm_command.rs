//! `cargo xtask vm`: the guest image, and a guest to try something in.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::context::Context;
use crate::packages;
use crate::steps::Step;
use crate::targets::TargetKind;
use crate::vm::accelerator;
use crate::vm::guest::Guest;
use crate::vm::network::Network;
use crate::{cluster, guests, installed, shared_disks};
use tools::guest_image::Image;

/// Scenarios with computers of their own, which go alone.
const ALONE: [(&str, Step); 3] = [
    (installed::NAME, |context| {
        installed::run(context).map(|()| "the packages are sound".to_owned())
    }),
    (shared_disks::NAME, shared_disks::run_computers),
    (shared_disks::LINUX, shared_disks::run_linux),
];

/// Arguments of `cargo xtask vm`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Only build the image
    #[arg(long)]
    build_only: bool,
    /// Run scenarios: those of the `guests` step of `cargo xtask test`, of clusters of three guests, `packages`, `shared` or
    /// `takeover`; without a name, all of the first
    #[arg(long, value_name = "NAME", num_args = 0.., conflicts_with = "script")]
    scenario: Option<Vec<String>>,
    /// The target that the scenarios use
    #[arg(long, value_enum, default_value = "ringfence")]
    target: TargetKind,
    /// Use this build of ringfence instead of building one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Shell scripts to run in the guest, one after the other; without any, the guest shows its kernel and disks
    script: Vec<String>,
}

/// Builds the image when it is not cached, boots a guest and runs the scripts in it.
///
/// # Errors
/// When packages are missing, the build fails, or the guest does not boot.
pub fn run(arguments: &Arguments) -> Result<()> {
    packages::ensure_installed()?;
    let context = Context::new(None, arguments.target)?;
    if let Some(binary) = &arguments.binary {
        context.use_binary(binary)?;
    }
    let start = Instant::now();
    let image = Image::obtain()?;
    println!(
        "image: {} ({:.1} s)",
        image.root.display(),
        start.elapsed().as_secs_f32()
    );
    if arguments.build_only {
        return Ok(());
    }
    if let Some(names) = &arguments.scenario {
        if let Some((name, scenario)) = ALONE
            .iter()
            .find(|(name, _)| names.contains(&(*name).into()))
        {
            ensure!(names.len() == 1, "{name} goes alone");
            return run_alone(context, *scenario);
        }
        return run_scenarios(context, names);
    }
    let folder = context.folder("vm")?;
    let accelerator = accelerator::choose(&image, &folder);
    let network = Network::create()?;
    let start = Instant::now();
    let mut guest = Guest::start(
        &image,
        accelerator,
        &network,
        &network.seat(1)?,
        1,
        &folder,
        &[],
    )?;
    guest.wait_ready()?;
    println!(
        "{} is up with {accelerator:?} ({:.1} s)",
        guest.name,
        start.elapsed().as_secs_f32()
    );
    let default = vec!["uname -a; lsblk; ip -brief address".to_owned()];
    let scripts = if arguments.script.is_empty() {
        &default
    } else {
        &arguments.script
    };
    for script in scripts {
        let answer = guest.run_within(script, Duration::from_secs(600))?;
        print!("{}", answer.text);
        println!("exit code {}", answer.code);
    }
    Ok(())
}

fn run_alone(context: Context, scenario: Step) -> Result<()> {
    let result = scenario(&context).map(|words| println!("{words}"));
    if result.is_err() {
        println!("files kept in {}", context.keep_files().display());
    }
    result
}

fn run_scenarios(context: Context, names: &[String]) -> Result<()> {
    let clusters: Vec<&str> = cluster::names().collect();
    let pairs: Vec<&str> = guests::names().collect();
    for name in names {
        ensure!(
            clusters.contains(&name.as_str()) || pairs.contains(&name.as_str()),
            "no scenario is called {name}; there are {}, {} and {}",
            pairs.join(", "),
            clusters.join(", "),
            ALONE.map(|(name, _)| name).join(", ")
        );
    }
    let (clusters, pairs): (Vec<String>, Vec<String>) = names
        .iter()
        .cloned()
        .partition(|name| clusters.contains(&name.as_str()));
    let result = if clusters.is_empty() || !pairs.is_empty() {
        guests::run(&context, &pairs).map(|words| println!("{words}"))
    } else {
        Ok(())
    };
    let result = result.and_then(|()| cluster::run(&context, &clusters));
    if result.is_err() {
        println!("files kept in {}", context.keep_files().display());
    }
    result
}
