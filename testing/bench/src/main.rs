//! `cargo xtask bench`: ringfence beside SPDK, tgt and itself, with the same client, the same kind of file and alternating runs.
//! It prints figures with the project's goals beside them and judges nothing. With `--write` the results also go into
//! `docs/benchmarks.md` and `README.md`, without the goals.

mod canned;
mod checksums;
mod conditions;
mod control;
mod cores;
mod data_path;
mod disturbance;
mod document;
mod durable;
mod fence;
mod figures;
mod fio;
mod history;
mod load;
mod locked;
mod memory;
mod network;
mod nvme;
mod parts;
mod pinned;
mod plan;
mod process_cost;
mod qcow2;
mod release;
mod replication;
mod reservations;
mod servers;
mod session;
mod slow_link;
mod snapshots;
mod spdk;
mod subjects;
mod table;
mod targets;
mod tenants;
mod thin;
mod volumes;
mod web;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use e2e::packages;
use tools::checkout;
use tools::process::{self, command};

use data_path::Other;
use document::Measured;
use parts::Part;
use pinned::Place;
use plan::Plan;
use session::Pattern;
use table::Row;

const VOLUME_MIB: u32 = 1024;
/// The kernel has nowhere to evict the files of a tmpfs to, except swap.
const MEMORY: &str = "/dev/shm";

#[derive(Parser)]
#[command(
    name = "cargo xtask bench",
    about = "Measure ringfence, and compare it with SPDK, tgt or another build",
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(subcommand)]
    once: Option<Once>,
    /// A rough check during development: fewer and shorter runs, which are not repeated if they are disturbed
    #[arg(long)]
    quick: bool,
    /// Run only these parts (repeat the option for several) [default: those of docs/benchmarks.md, which end with `many`]
    #[arg(long, value_enum, value_name = "PART")]
    part: Vec<Part>,
    /// Run only the workloads whose name contains this text. Without --part, this selects the part `tgt`
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Length of a run in seconds [default: 2 in `database`, 0.5 in the other parts that the README shows, otherwise 0.3]
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<f64>,
    /// Rounds of each workload [default: 3 in `database`, 7 in the other parts that the README shows, otherwise 5]
    #[arg(long, value_name = "COUNT")]
    rounds: Option<u32>,
    /// Repeat a round if other programs and the hypervisor take more than this share of the processors' time
    /// [default: 5, or 30 in the parts that load the disk and both processors]
    #[arg(long, value_name = "PERCENT", conflicts_with = "quick")]
    tolerance: Option<u32>,
    /// Measure this build of ringfence instead of building one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Compare with this ringfence program instead of SPDK or tgt, in the parts `cached`, `direct`, `tgt`, `memory` and `floor`
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// An optimized build of the last release for the part `release`, which otherwise builds it from the repository's history
    #[arg(long, value_name = "PATH")]
    released: Option<PathBuf>,
    /// Divide sizes and numbers of volumes by this, to try the parts `thin`, `busy`, `failover`, `large` and `release`
    #[arg(long, value_name = "FACTOR", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    shrink: u64,
    /// The folder with SPDK's programs `iscsi_tgt`, `nvmf_tgt`, `spdk_tgt` and `spdk_nvme_perf`
    #[arg(long, value_name = "FOLDER", conflicts_with = "baseline")]
    spdk: Option<PathBuf>,
    /// Also measure what no target can beat, in the parts `cached`, `direct` and `tgt`: a responder without a file, or fio
    #[arg(long)]
    limits: bool,
    /// Run ringfence alone in the part `tgt`, for profiling
    #[arg(long)]
    alone: bool,
    /// Write each part to docs/benchmarks.md and README.md when it is measured. Tables from another version or
    /// computer are deleted
    #[arg(long, conflicts_with_all = ["quick", "only", "baseline", "alone", "shrink"])]
    write: bool,
}

const KIB_4: Pattern = Pattern::reads((VOLUME_MIB as u64) << 20);
const KIB_256: Pattern = Pattern {
    length_bytes: 256 * 1024,
    random: false,
    depth: 8,
    ..KIB_4
};

#[derive(clap::Subcommand)]
enum Once {
    /// One PREEMPT, for the loop that `--part fence` measures
    #[command(hide = true)]
    FenceOnce(fence::Once),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.once {
        Some(Once::FenceOnce(once)) => fence::once(once),
        None => run(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Measures the parts one after the other, and prints and writes each when it is done. A part that fails does not stop the
/// others.
fn run(arguments: &Arguments) -> Result<()> {
    let parts = arguments.parts()?;
    packages::ensure_installed()?;
    let binary = match &arguments.binary {
        Some(binary) => std::path::absolute(binary)?,
        None => checkout::build_release()?,
    };
    // Not the temporary folder, which may be in memory.
    let disk = checkout::target_folder()?;
    std::fs::create_dir_all(&disk)?;
    ensure!(
        document::file_system(&disk)? != "tmpfs",
        "{} must be on a disk",
        disk.display()
    );
    ensure!(
        document::file_system(Path::new(MEMORY))? == "tmpfs",
        "{MEMORY} must be a tmpfs"
    );
    let program = process::run(&mut command(&binary.to_string_lossy(), ["--version"]))?;
    let origin = document::origin(program.trim(), &disk)?;
    println!("{origin}\n");
    let mut versions = Vec::new();
    if let Some(programs) = &arguments.spdk {
        versions.push(("SPDK", spdk::version(programs)?));
    }
    versions.push((
        "tgt",
        process::run(&mut command("tgtadm", ["--version"]))?
            .trim()
            .to_owned(),
    ));
    if arguments.write {
        check_publishing(&program)?;
    }

    let mut failed = Vec::new();
    for part in parts {
        let begun = Instant::now();
        let rows = match measure(arguments, part, &disk, &binary) {
            Ok(rows) => rows,
            Err(error) => {
                eprintln!("The part {} failed: {error:#}\n", part.name());
                failed.push(part.name());
                continue;
            }
        };
        println!(
            "{} ({} s):\n{}",
            part.name(),
            begun.elapsed().as_secs(),
            table::render(&rows)
        );
        if arguments.write {
            let measured = Measured {
                part,
                rows: &rows,
                options: &arguments.options(part),
                versions: &versions,
            };
            document::write(checkout::root(), &origin, &measured)?;
        }
    }
    ensure!(
        failed.is_empty(),
        "These parts failed: {}",
        failed.join(", ")
    );
    Ok(())
}

fn check_publishing(version: &str) -> Result<()> {
    ensure!(
        !version.contains("unoptimized") && !cfg!(debug_assertions),
        "--write requires optimized builds of ringfence and of the benchmark"
    );
    document::check(checkout::root())
}

impl Arguments {
    /// The parts that run.
    fn parts(&self) -> Result<Vec<Part>> {
        let can_run = |part: &Part| match part {
            _ if self.spdk.is_some() => true,
            Part::Cached | Part::Direct => self.baseline.is_some(),
            Part::Nvme | Part::Raid => false,
            // Without SPDK they compare with tgt, but the page shows the fastest peer.
            _ => !(part.uses_spdk() && self.write),
        };
        let wanted: Vec<Part> = if !self.part.is_empty() {
            self.part.clone()
        } else if self.only.is_some() || self.alone {
            vec![Part::Tgt]
        } else if self.baseline.is_some() {
            vec![Part::Cached, Part::Direct, Part::Tgt, Part::Memory]
        } else if self.quick {
            use Part::{Cached, Direct, Durable, Fence, Floor, Raid, Tgt};
            vec![Raid, Floor, Cached, Direct, Durable, Fence, Tgt]
        } else {
            Part::published().collect()
        };
        if let Some(part) = wanted.iter().find(|it| self.write && !it.is_published()) {
            bail!(
                "the part {} has no table in docs/benchmarks.md; run it without --write",
                part.name()
            );
        }
        let (possible, impossible): (Vec<_>, Vec<_>) = wanted.into_iter().partition(can_run);
        for part in impossible {
            ensure!(
                self.part.is_empty() && !self.write,
                "the part {} requires --spdk",
                part.name()
            );
            eprintln!("The part {} is left out: it requires --spdk.", part.name());
        }
        Ok(possible)
    }

    fn plan(&self, part: Part) -> Result<Plan> {
        let (rounds, seconds) = match self.quick {
            true => (3, 0.2),
            false => part.rounds_and_seconds(),
        };
        let (rounds, seconds) = (
            self.rounds.unwrap_or(rounds),
            self.seconds.unwrap_or(seconds),
        );
        ensure!(rounds > 0 && seconds > 0.0, "nothing to measure");
        Ok(Plan {
            rounds,
            run: Duration::try_from_secs_f64(seconds)?,
            only: self.only.clone().unwrap_or_default(),
            // A profiler is another program that uses the processors.
            tolerance_percent: (!self.quick && !self.alone)
                .then(|| self.tolerance.unwrap_or(part.tolerance_percent())),
            limits: self.limits,
            shrink: self.shrink,
        })
    }

    /// The options that a reader needs to repeat the measurement.
    fn options(&self, part: Part) -> String {
        let options = [
            part.uses_spdk().then(|| " --spdk FOLDER".to_owned()),
            self.rounds.map(|rounds| format!(" --rounds {rounds}")),
            self.seconds.map(|seconds| format!(" --seconds {seconds}")),
            self.tolerance
                .map(|percent| format!(" --tolerance {percent}")),
        ];
        options.into_iter().flatten().collect()
    }
}

/// Cached files are in memory. Files on the disk are used with direct I/O, or are locked in the page cache.
fn measure(arguments: &Arguments, part: Part, disk: &Path, binary: &Path) -> Result<Vec<Row>> {
    // The files of the part before this one are deleted. The disk must not be busy with that.
    rustix::fs::sync();
    let folder = |place: &Path| tempfile::Builder::new().prefix("bench-").tempdir_in(place);
    let (disk, memory) = (folder(disk)?, folder(Path::new(MEMORY))?);
    let (disk, memory, plan) = (disk.path(), memory.path(), &arguments.plan(part)?);
    let (spdk, baseline) = (arguments.spdk.as_deref(), arguments.baseline.as_deref());
    let other = spdk
        .map(Other::Spdk)
        .or(baseline.map(Other::Baseline))
        .context("no peer");
    let (few, many) = if arguments.quick {
        (100, 1000)
    } else {
        (1000, 10_000)
    };
    match part {
        Part::Cached => data_path::measure(memory, Place::Memory, binary, other?, plan),
        Part::Direct => data_path::measure(disk, Place::Disk, binary, other?, plan),
        Part::Durable => durable::measure(disk, binary, plan),
        Part::Reservations => reservations::measure(disk, binary, spdk, plan),
        Part::Fence => fence::measure(disk, binary, spdk, &[1, few], &plan.at_most(5)),
        Part::Nvme => nvme::measure(memory, binary, spdk.context("no peer")?, plan),
        Part::Tgt => targets::measure(memory, binary, baseline, arguments.alone, plan),
        Part::Memory => memory::measure(memory, binary, baseline),
        Part::Servers => servers::measure(disk, binary, plan),
        Part::Floor => servers::floor::measure(memory, disk, binary, baseline, plan),
        Part::Database => servers::database::measure(disk, binary, plan),
        Part::Raid => {
            servers::in_memory::beside_spdk(memory, binary, spdk.context("no peer")?, plan)
        }
        Part::Snapshots => snapshots::measure(disk, binary, plan),
        Part::Thin => thin::measure(memory, disk, binary, spdk, plan),
        Part::Checksums => checksums::measure(disk, binary, plan),
        Part::Replication => replication::measure(disk, binary, &plan.at_most(3)),
        Part::Moves => volumes::moves::measure(disk, binary, &plan.at_most(3)),
        Part::Conditions => conditions::measure(memory, binary, many, plan),
        Part::Cores => cores::measure(memory, binary, plan),
        Part::Network => network::measure(disk, binary, plan),
        Part::Layer => volumes::layer::measure(memory, disk, plan),
        Part::History => history::measure(disk, binary, plan),
        Part::Tenants => tenants::measure(memory, disk, binary, plan),
        Part::Many => volumes::many::measure(disk, binary, few.into(), many, &plan.at_most(3)),
        Part::Busy => servers::busy::measure(disk, binary, &plan.at_most(3)),
        Part::Failover => servers::failover::measure(disk, binary, &plan.at_most(3)),
        Part::Large => volumes::large::measure(disk, binary, &plan.at_most(3)),
        Part::Release => {
            let released = match &arguments.released {
                Some(program) => std::path::absolute(program)?,
                None => e2e::released::optimized_binary(e2e::released::LAST)?,
            };
            release::measure(memory, disk, binary, &released, plan)
        }
        Part::Web => web::measure(memory, binary, plan),
        Part::Metrics => figures::measure(memory, disk, binary, plan),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(options: &str) -> Result<Vec<Part>> {
        Arguments::try_parse_from(format!("bench {options}").split_whitespace())?.parts()
    }

    #[test]
    fn nothing_is_published_without_the_fastest_peer() {
        for options in [
            "--write",
            "--write --part fence",
            "--write --part thin",
            "--part cached",
        ] {
            let error = parts(options).unwrap_err().to_string();
            assert!(error.ends_with("requires --spdk"), "{options}: {error}");
        }
        assert_eq!(parts("--part fence").unwrap(), [Part::Fence]);
        assert_eq!(parts("--write --part many").unwrap(), [Part::Many]);
    }

    #[test]
    fn the_parts_of_the_readme_run_first() {
        let all = parts("--write --spdk folder").unwrap();
        assert!(all.is_sorted_by_key(|part| !part.is_in_readme()));
    }

    #[test]
    fn a_part_for_developers_runs_only_when_it_is_named_and_is_never_written() {
        assert!(!parts("--spdk folder").unwrap().contains(&Part::Layer));
        assert_eq!(parts("--part layer").unwrap(), [Part::Layer]);
        let error = parts("--write --part layer").unwrap_err().to_string();
        assert!(error.ends_with("run it without --write"), "{error}");
    }
}
