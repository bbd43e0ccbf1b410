//! What `cargo xtask sim` runs.

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, ValueEnum};
use simulation::domains::Races;
use simulation::sites::{self, Sites};
use simulation::thin::checksums::Checksums;
use simulation::thin::{self, Thin};
use simulation::volumes::kept::{KEPT, Kept};
use simulation::volumes::{TRACE, Volumes};
use simulation::{Length, Search, Simulation};

/// Without another wish.
const CRASH_POINTS: u64 = 100_000;
const RACES: u64 = 100_000;

#[derive(Parser)]
#[command(
    name = "cargo xtask sim",
    about = "Histories that follow from a seed: the volume manager on simulated disks, or races of fence domains",
    after_help = "Without --domains, --thin, --checksums, --sites, --histories, --replay and --plant, the unit tests of the volume manager and of reservations run first, \
        with all their seeds.\n\n--local-disks simulates two servers and a witness instead; see --local-disks --help."
)]
struct Arguments {
    /// Races between the members of fence domains, instead of the volume manager
    #[arg(long)]
    domains: bool,
    /// Members with the real node, which take more time, with --domains
    #[arg(long, requires = "domains")]
    nodes: bool,
    /// Thin volumes with their snapshots and clones, instead of thick ones
    #[arg(long, conflicts_with = "domains")]
    thin: bool,
    /// Volumes with checksums, on disks that flip bits, and lose and misdirect writes
    #[arg(long, conflicts_with_all = ["domains", "thin", "kept"])]
    checksums: bool,
    /// Two pools that replicate a group, and change their roles
    #[arg(long, conflicts_with_all = ["domains", "thin", "checksums"])]
    sites: bool,
    /// Go on until so many crashes were made, opened and checked; by default 100,000, or all of --histories
    #[arg(long, conflicts_with = "domains")]
    crash_points: Option<u64>,
    /// End after so many histories; by default 100,000 with --domains
    #[arg(long, conflicts_with = "replay")]
    histories: Option<u64>,
    /// Run the histories that once broke something first
    #[arg(long, conflicts_with_all = ["replay", "domains"])]
    kept: bool,
    /// Seed of the first history; the others follow it. By default another one each time; it is printed
    #[arg(long)]
    seed: Option<u64>,
    /// End after so many minutes at the latest
    #[arg(long)]
    minutes: Option<f64>,
    /// Threads; by default one a processor
    #[arg(long)]
    threads: Option<usize>,
    /// Run the history of --seed alone, as a failed run printed it
    #[arg(long, requires = "seed")]
    replay: bool,
    /// Tell everything that is done, with --replay
    #[arg(long, requires = "replay")]
    trace: bool,
    /// Short histories, as `cargo test` runs them
    #[arg(long, conflicts_with_all = ["domains", "kept"])]
    short: bool,
    /// Go on after a failure
    #[arg(long)]
    keep_going: bool,
    /// Build a defect into the test: it must be found
    #[arg(long, value_name = "DEFECT")]
    plant: Option<String>,
}

impl Arguments {
    fn run(&self, simulation: &impl Simulation, kept: Vec<u64>, histories: Option<u64>) -> bool {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let clock = clock.map_or(0, |clock| clock.as_secs() ^ u64::from(clock.subsec_nanos()));
        let seed = self.seed.unwrap_or(clock);
        println!("seed {seed}");
        // Failures are told by seed; the place of a panic helps with a replay only.
        if !self.replay {
            std::panic::set_hook(Box::new(|_| {}));
        }
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let search = Search {
            kept,
            seed,
            histories: if self.replay { Some(1) } else { histories },
            limit: self
                .minutes
                .map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
            threads: if self.replay {
                1
            } else {
                self.threads.unwrap_or(processors)
            },
            keep_going: self.keep_going,
        };
        search.run(simulation)
    }

    /// The seeds of `all`, with `--kept`.
    fn kept(&self, all: &[Kept]) -> Vec<u64> {
        let wanted = all.iter().filter(|_| self.kept);
        wanted.map(|kept| kept.seed).collect()
    }

    /// The defect of `--plant`, of those that this kind of history has.
    fn plant<P: ValueEnum>(&self) -> Option<P> {
        let name = self.plant.as_ref()?;
        let plant = P::from_str(name, false);
        Some(plant.unwrap_or_else(|_| {
            let known = P::value_variants().iter().filter_map(P::to_possible_value);
            let known: Vec<String> = known.map(|value| value.get_name().to_owned()).collect();
            let message = format!("no defect is called {name}; there are {}", known.join(", "));
            Self::command()
                .error(ErrorKind::InvalidValue, message)
                .exit()
        }))
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    TRACE.store(arguments.trace, std::sync::atomic::Ordering::SeqCst);
    let all = arguments.histories.map_or(CRASH_POINTS, |_| u64::MAX);
    let crash_points = arguments.crash_points.unwrap_or(all);
    let length = if arguments.short {
        Length::Short
    } else {
        Length::Full
    };
    let right = if arguments.domains {
        let races = Races {
            nodes: arguments.nodes,
            plant: arguments.plant(),
            trace: arguments.trace,
        };
        arguments.run(&races, Vec::new(), arguments.histories.or(Some(RACES)))
    } else if arguments.sites {
        arguments.run(
            &Sites {
                plant: arguments.plant(),
                crash_points,
                length,
            },
            arguments.kept(sites::KEPT),
            arguments.histories,
        )
    } else if arguments.checksums {
        let checksums = Checksums {
            plant: arguments.plant(),
            crash_points,
            length,
        };
        arguments.run(&checksums, Vec::new(), arguments.histories)
    } else if arguments.thin {
        let plant = arguments.plant();
        arguments.run(
            &Thin {
                plant,
                crash_points,
                length,
            },
            arguments.kept(thin::KEPT),
            arguments.histories,
        )
    } else {
        let volumes = Volumes {
            plant: arguments.plant(),
            crash_points,
            length,
        };
        arguments.run(&volumes, arguments.kept(KEPT), arguments.histories)
    };
    if right {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
