//! `cargo xtask bench`: ringfence and Debian's tgt side by side, with the same client, the same kind of file and
//! alternating runs. It prints figures with the project's bars beside them and judges nothing: the machine is shared.
//! With `--write` the figures go into `docs/benchmarks.md` as well, without the bars.

mod cache;
mod canned;
mod conditions;
mod cores;
mod document;
mod durable;
mod fence;
mod figures;
mod fio;
mod load;
mod memory;
mod network;
mod pinned;
mod process_cost;
mod reservations;
mod session;
mod spdk;
mod subjects;
mod table;
mod targets;
mod volumes;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use clap::Parser;
use document::Measured;
use e2e::packages;
use session::Pattern;
use table::Row;
use tools::checkout;

const VOLUME_MIB: u32 = 1024;

#[derive(Parser)]
#[command(
    name = "cargo xtask bench",
    about = "Measure ringfence beside tgt and beside a responder that touches no disk",
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(subcommand)]
    once: Option<Once>,
    /// Fewer and shorter runs: for a look while developing, not for figures to keep
    #[arg(long)]
    quick: bool,
    /// Only these parts (repeat the option for several)
    #[arg(long, value_enum, value_name = "PART")]
    part: Vec<Part>,
    /// Only the workloads whose name contains this; without --part, those beside tgt
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Length of a run in seconds
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<f64>,
    /// Runs of each workload
    #[arg(long, value_name = "COUNT")]
    rounds: Option<u32>,
    /// Measure this build of ringfence instead of building one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Compare with this build of ringfence instead of tgt
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Measure beside SPDK, too: its program `iscsi_tgt`. Takes two processors
    #[arg(long, value_name = "PATH")]
    spdk: Option<PathBuf>,
    /// Run ringfence alone, for profiling
    #[arg(long)]
    alone: bool,
    /// Put the figures into the table of docs/benchmarks.md: only of everything, and on an idle machine
    #[arg(long, conflicts_with_all = ["quick", "part", "only", "baseline", "alone"])]
    write: bool,
}

/// A part of the bench with a table of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The target beside tgt
    Targets,
    /// The target on one processor beside SPDK, with --spdk, or beside another build, with --baseline
    Spdk,
    /// The target with digests, many sessions, many volumes and a long volume, beside itself without. Takes two processors
    Conditions,
    /// Cached files on a disk: filled in large pieces beside page by page, and reads after writes beside before
    Cache,
    /// The target on two processors beside itself on one
    Cores,
    /// Writes that are on the disk when they are answered, beside tgt with the same promise, and fio
    Durable,
    /// The daemon beside one that counts nothing for figures; only when it is asked for
    Figures,
    /// A volume on a disk over the network, beside that disk
    Network,
    /// Volumes beside plain files, in one process
    Layer,
    /// Migration, new mirrors and resynchronization beside dd, and what a client feels of them
    Moves,
    /// Pools of very many volumes
    Many,
    /// Fencing a machine on many volumes beside loops of PREEMPT on tgt
    Fence,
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

/// Measures and prints.
///
/// # Errors
/// When a target does not start or does not do what it is asked.
fn run(arguments: &Arguments) -> Result<()> {
    packages::ensure_installed()?;
    if arguments.write {
        document::check(checkout::root())?;
    }
    let binary = match &arguments.binary {
        Some(binary) => binary.clone(),
        None => checkout::build_shipped()?,
    };
    println!("{}", machine()?);

    // Not in the temporary folder, which may be memory: the files belong on a disk.
    let place = checkout::target_folder()?;
    std::fs::create_dir_all(&place)?;
    let place = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(place)?;
    let before = pages_taken_back()?;
    let measured = measure(arguments, place.path(), &binary)?;
    let taken = pages_taken_back()?.saturating_sub(before);
    let remark = match taken {
        0 => String::new(),
        _ => format!(
            " {taken} pages were taken out of the page cache meanwhile: some of what is cached was read from the disk."
        ),
    };
    println!("{}.{remark}", machine()?);
    if arguments.write {
        let machine = document::machine(place.path())? + &remark;
        let figures = document::figures(&machine, &measured);
        document::write(checkout::root(), &figures)?;
        println!("{} has the figures", document::PAGE);
    }
    Ok(())
}

/// Measures the parts that are wanted, one after the other, and prints each when it is done.
fn measure(arguments: &Arguments, place: &Path, binary: &Path) -> Result<Vec<Measured>> {
    let Length { rounds, run } = lengths(arguments)?;
    // A choice of workloads, a baseline or profiling is about the target alone.
    let whole = arguments.only.is_none() && !arguments.alone && arguments.baseline.is_none();
    let wanted = |part| {
        if arguments.part.is_empty() {
            match part {
                Part::Targets => true,
                // It takes a second build.
                Part::Figures => false,
                // They take two processors, and minutes.
                Part::Conditions | Part::Cache | Part::Cores => arguments.write,
                _ => whole,
            }
        } else {
            arguments.part.contains(&part)
        }
    };
    let only = arguments.only.as_deref().unwrap_or_default();
    let rounds_of_moves = rounds.min(3);
    let memory = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in("/dev/shm")?;
    let mut measured = Vec::new();
    let mut done = |title, other: &str, rows: Vec<Row>| {
        println!("{}", table::render(&rows, other));
        measured.push(Measured { title, rows });
    };
    if wanted(Part::Targets) {
        let other = match arguments.baseline {
            Some(_) => "baseline",
            None => "tgt",
        };
        let length = Length { rounds, run };
        let rows = targets::measure(
            arguments,
            place,
            &memory.path().join("load"),
            binary,
            length,
        )?;
        done("volumes over iSCSI, beside tgt", other, rows);
    }
    let spdk = arguments.spdk.as_deref().map(spdk::Other::Spdk);
    let baseline = arguments.baseline.as_deref().map(spdk::Other::Baseline);
    if let Some(other) = spdk.or(baseline)
        && wanted(Part::Spdk)
    {
        for (title, folder, place) in [
            (
                "in memory, beside SPDK",
                &*memory.path().join("spdk"),
                pinned::Place::Memory,
            ),
            (
                "direct I/O on a disk, beside SPDK",
                &*place.join("spdk"),
                pinned::Place::Disk,
            ),
        ] {
            let rows = spdk::measure(folder, place, binary, other, only, rounds, run)?;
            let name = match other {
                spdk::Other::Spdk(_) => "SPDK",
                spdk::Other::Baseline(_) => "baseline",
            };
            done(title, name, rows);
        }
    }
    if wanted(Part::Conditions) {
        let volumes = if arguments.quick { 1000 } else { 10_000 };
        let folder = memory.path().join("conditions");
        let rows = conditions::measure(&folder, binary, volumes, only, rounds, run)?;
        done(
            "under other conditions, beside the same without",
            "without",
            rows,
        );
    }
    if wanted(Part::Cache) {
        let rows = cache::measure(&place.join("cache"), binary, only, rounds, run)?;
        done("cached files on a disk", "beside", rows);
    }
    if wanted(Part::Cores) {
        let rows = cores::measure(&memory.path().join("cores"), binary, only, rounds, run)?;
        done("on two processors, beside one", "on one", rows);
    }
    if wanted(Part::Durable) {
        let rows = durable::measure(&place.join("durable"), binary, only, rounds, run)?;
        done("durable writes over iSCSI, beside tgt", "tgt, or fio", rows);
    }
    if wanted(Part::Figures) {
        let rows = figures::measure(&place.join("figures"), binary, only, rounds, run)?;
        done("figures, beside a daemon without", "without", rows);
    }
    if wanted(Part::Network) {
        let rows = network::measure(&place.join("network"), binary, only, rounds, run)?;
        done(
            "a disk over the network, beside that disk",
            "the disk",
            rows,
        );
    }
    if wanted(Part::Layer) {
        let rows = volumes::layer::measure(&place.join("layer"), only, rounds, run)?;
        done(
            "the volume manager alone, beside plain files",
            "plain files",
            rows,
        );
    }
    if wanted(Part::Moves) {
        let rows = volumes::moves::measure(&place.join("moves"), binary, rounds_of_moves, run)?;
        done("moving a volume", "beside", rows);
    }
    if wanted(Part::Many) {
        let (few, many) = if arguments.quick {
            (100, 1000)
        } else {
            (1000, 10_000)
        };
        let folder = place.join("many");
        let rows = volumes::many::measure(&folder, binary, few, many, rounds_of_moves)?;
        done("very many volumes", "-", rows);
    }
    if wanted(Part::Fence) {
        let numbers: &[u16] = if arguments.quick {
            &[1, 100]
        } else {
            &[1, 100, 1000]
        };
        let rounds = arguments.rounds.unwrap_or(3).min(5);
        let rows = fence::measure(&place.join("fence"), binary, numbers, rounds)?;
        done(
            "a machine fenced on all volumes, beside loops of PREEMPT on tgt",
            "tgt, loop",
            rows,
        );
    }
    Ok(measured)
}

/// How much is measured.
#[derive(Debug, Clone, Copy)]
struct Length {
    rounds: u32,
    run: Duration,
}

fn lengths(arguments: &Arguments) -> Result<Length> {
    let rounds = arguments
        .rounds
        .unwrap_or(if arguments.quick { 3 } else { 9 });
    let seconds = arguments
        .seconds
        .unwrap_or(if arguments.quick { 0.5 } else { 1.0 });
    ensure!(rounds > 0 && seconds > 0.0, "nothing to measure");
    Ok(Length {
        rounds,
        run: Duration::from_secs_f64(seconds),
    })
}

/// Pages that were taken out of the page cache since the machine started though nobody needed them, as some hosts of virtual machines
/// have it done all the time. Older kernels do not say.
fn pages_taken_back() -> Result<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat").context("cannot read /proc/vmstat")?;
    let of = |line: &str| line.strip_prefix("pgsteal_proactive ")?.parse::<u64>().ok();
    Ok(counters.lines().find_map(of).unwrap_or(0))
}

fn machine() -> Result<String> {
    let read = |path| std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
    let load = read("/proc/loadavg")?;
    let load = load.split(' ').take(3).collect::<Vec<_>>().join(" ");
    Ok(format!(
        "{} processors, Linux {}, load {load}",
        std::thread::available_parallelism()?,
        read("/proc/sys/kernel/osrelease")?.trim(),
    ))
}
