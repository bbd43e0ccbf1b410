//! `cargo xtask bench`: ringfence and Debian's tgt side by side, with the same client, the same kind of file and
//! alternating runs. It prints figures with the project's bars beside them and judges nothing: the machine is shared.
//! With `--write` the results also go into `docs/benchmarks.md` and `README.md`, without the bars.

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
mod nvme;
mod pinned;
mod process_cost;
mod reservations;
mod servers;
mod session;
mod snapshots;
mod spdk;
mod subjects;
mod table;
mod targets;
mod tenants;
mod volumes;
mod web;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use clap::Parser;
use document::{Measured, Setup, topics};
use e2e::packages;
use session::Pattern;
use tools::checkout;

const VOLUME_MIB: u32 = 1024;

#[derive(Parser)]
#[command(
    name = "cargo xtask bench",
    about = "Measure ringfence, and compare it with tgt, SPDK or another build",
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(subcommand)]
    once: Option<Once>,
    /// Use fewer and shorter runs, for a rough check during development
    #[arg(long)]
    quick: bool,
    /// Run only these parts (repeat the option for several)
    #[arg(long, value_enum, value_name = "PART")]
    part: Vec<Part>,
    /// Run only the workloads whose name contains this text. Without --part, this selects the part `targets`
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
    /// Compare with this ringfence program instead of tgt or SPDK, in the parts `targets` and `spdk`
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Also compare with SPDK's program `iscsi_tgt` at this path. Requires two processors
    #[arg(long, value_name = "PATH")]
    spdk: Option<PathBuf>,
    /// Compare NVMe/TCP with SPDK's program `nvmf_tgt` at this path. Requires two processors
    #[arg(long, value_name = "PATH", requires = "nvme_perf")]
    nvmf_tgt: Option<PathBuf>,
    /// The path of SPDK's program `spdk_nvme_perf`, which is the client of both targets
    #[arg(long, value_name = "PATH", requires = "nvmf_tgt")]
    nvme_perf: Option<PathBuf>,
    /// Run ringfence alone, for profiling
    #[arg(long)]
    alone: bool,
    /// Write the results to docs/benchmarks.md and README.md. Parts that do not run keep their tables. Requires an idle machine
    #[arg(long, conflicts_with_all = ["quick", "only", "baseline", "alone"])]
    write: bool,
}

/// A part of the bench with a table of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Reads, writes, memory and reservations, compared with tgt
    Targets,
    /// Reads and writes on one processor, compared with SPDK (--spdk) or another build (--baseline)
    Spdk,
    /// NVMe/TCP on one processor, compared with SPDK (--nvmf-tgt, --nvme-perf) and with iSCSI
    Nvme,
    /// The cost of digests, many sessions, many volumes and a large volume. Requires two processors
    Conditions,
    /// The effect of earlier writes on a cached file on a disk
    Cache,
    /// Two processors, compared with one
    Cores,
    /// Writes that are on the disk when they are acknowledged, compared with tgt and fio
    Durable,
    /// The cost of collecting metrics. This part runs only when it is named
    Figures,
    /// A volume on a disk over the network, compared with that disk
    Network,
    /// Volumes compared with plain files, in one process
    Layer,
    /// Migration, new mirrors and resynchronization compared with dd, and the effect of a migration on a client
    Moves,
    /// Two servers and a witness, compared with a single server. Requires root
    Servers,
    /// Volumes with snapshots, compared with volumes without, with qcow2 and with dd
    Snapshots,
    /// Rate limits under overload, and pools with many tenants
    Tenants,
    /// The web UI in Chromium, with 10,000 volumes
    Web,
    /// Pools with thousands of volumes
    Many,
    /// Fencing a machine on many volumes, compared with loops of PREEMPT on tgt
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
    ensure!(
        !arguments.part.contains(&Part::Spdk)
            || arguments.spdk.is_some()
            || arguments.baseline.is_some(),
        "--part spdk requires --spdk or --baseline"
    );
    ensure!(
        !arguments.part.contains(&Part::Nvme) || arguments.nvmf_tgt.is_some(),
        "--part nvme requires --nvmf-tgt and --nvme-perf"
    );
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
    let evicted_pages = pages_taken_back()?.saturating_sub(before);
    println!("{}", machine()?);
    if evicted_pages > 0 {
        println!(
            "The measurement was disturbed: the kernel evicted {} pages from the page cache. Some cached reads may have come from the disk.",
            table::grouped(evicted_pages)
        );
    }
    if arguments.write {
        let Length { rounds, run } = lengths(arguments)?;
        let setup = Setup {
            machine: document::machine(place.path())?,
            options: format!("`--rounds {rounds} --seconds {}`", run.as_secs_f64()),
            evicted_pages,
        };
        document::write(checkout::root(), &setup, &measured)?;
        println!("Updated {} and {}.", document::PAGE, document::README);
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
                // They take minutes, and two processors or root.
                Part::Conditions
                | Part::Cache
                | Part::Cores
                | Part::Servers
                | Part::Tenants
                | Part::Web
                | Part::Snapshots => arguments.write,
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
    let mut done = |topic: topics::Topic, rows: Vec<table::Row>| {
        let against_baseline = arguments.baseline.is_some()
            && match topic {
                topics::ISCSI | topics::MEMORY | topics::RESERVATIONS => true,
                topics::SPDK_MEMORY | topics::SPDK_DISK => arguments.spdk.is_none(),
                _ => false,
            };
        let other = if against_baseline {
            "baseline"
        } else {
            topic.other
        };
        println!("{}:\n{}", topic.key, table::render(&rows, other));
        measured.push(Measured { topic, rows });
    };
    if wanted(Part::Targets) {
        let length = Length { rounds, run };
        let tables = targets::measure(
            arguments,
            place,
            &memory.path().join("load"),
            binary,
            length,
        )?;
        for Measured { topic, rows } in tables {
            done(topic, rows);
        }
    }
    let spdk = arguments.spdk.as_deref().map(spdk::Other::Spdk);
    let baseline = arguments.baseline.as_deref().map(spdk::Other::Baseline);
    if let Some(other) = spdk.or(baseline)
        && wanted(Part::Spdk)
    {
        for (topic, folder, place) in [
            (
                topics::SPDK_MEMORY,
                &*memory.path().join("spdk"),
                pinned::Place::Memory,
            ),
            (topics::SPDK_DISK, &*place.join("spdk"), pinned::Place::Disk),
        ] {
            let rows = spdk::measure(folder, place, binary, other, only, rounds, run)?;
            done(topic, rows);
        }
    }
    if let Some((target, client)) = arguments
        .nvmf_tgt
        .as_deref()
        .zip(arguments.nvme_perf.as_deref())
        && wanted(Part::Nvme)
    {
        let programs = nvme::Programs { target, client };
        done(
            topics::NVME,
            nvme::measure(
                &memory.path().join("nvme"),
                binary,
                programs,
                only,
                rounds,
                run,
            )?,
        );
    }
    if wanted(Part::Conditions) {
        let volumes = if arguments.quick { 1000 } else { 10_000 };
        let folder = memory.path().join("conditions");
        let rows = conditions::measure(&folder, binary, volumes, only, rounds, run)?;
        done(topics::CONDITIONS, rows);
    }
    if wanted(Part::Cache) {
        let rows = cache::measure(&place.join("cache"), binary, only, rounds, run)?;
        done(topics::CACHE, rows);
    }
    if wanted(Part::Cores) {
        let rows = cores::measure(&memory.path().join("cores"), binary, only, rounds, run)?;
        done(topics::CORES, rows);
    }
    if wanted(Part::Durable) {
        let rows = durable::measure(&place.join("durable"), binary, only, rounds, run)?;
        done(topics::DURABLE, rows);
    }
    if wanted(Part::Figures) {
        let rows = figures::measure(&place.join("figures"), binary, only, rounds, run)?;
        done(topics::METRICS, rows);
    }
    if wanted(Part::Network) {
        let rows = network::measure(&place.join("network"), binary, only, rounds, run)?;
        done(topics::NETWORK, rows);
    }
    if wanted(Part::Layer) {
        let rows = volumes::layer::measure(&place.join("layer"), only, rounds, run)?;
        done(topics::LAYER, rows);
    }
    if wanted(Part::Moves) {
        let rows = volumes::moves::measure(&place.join("moves"), binary, rounds_of_moves, run)?;
        done(topics::MOVES, rows);
    }
    if wanted(Part::Servers) {
        let rows = servers::measure(&place.join("servers"), binary, only, rounds, run)?;
        done(topics::SERVERS, rows);
    }
    if wanted(Part::Snapshots) {
        done(
            topics::SNAPSHOTS,
            snapshots::measure(&place.join("snapshots"), binary, rounds, run)?,
        );
    }
    if wanted(Part::Web) {
        done(
            topics::WEB,
            web::measure(&place.join("web"), binary, rounds)?,
        );
    }
    if wanted(Part::Tenants) {
        done(
            topics::TENANTS,
            tenants::measure(&place.join("tenants"), binary, rounds, run)?,
        );
    }
    if wanted(Part::Many) {
        let (few, many) = if arguments.quick {
            (100, 1000)
        } else {
            (1000, 10_000)
        };
        let folder = place.join("many");
        let rows = volumes::many::measure(&folder, binary, few, many, rounds_of_moves)?;
        done(topics::MANY, rows);
    }
    if wanted(Part::Fence) {
        let numbers: &[u16] = if arguments.quick {
            &[1, 100]
        } else {
            &[1, 100, 1000]
        };
        let rounds = arguments.rounds.unwrap_or(3).min(5);
        let rows = fence::measure(&place.join("fence"), binary, numbers, rounds)?;
        done(topics::FENCE, rows);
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

/// Pages that were taken out of the page cache since the machine started though nobody needed them, as some hosts of virtual
/// machines have it done all the time. Older kernels do not say.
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
