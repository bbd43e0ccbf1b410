//! ringfence beside SPDK's iSCSI target: each has one processor, and the client another. On files in memory, and with direct
//! I/O on a disk. Two builds of ringfence are compared in the same way.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use e2e::targets::Target as _;
use e2e::targets::ringfence::Ringfence;
use tools::packages::ensure_installed;

use crate::load::{self, Sample, Subject};
use crate::pinned::{
    Client, DEVICE_FILE, OVERHEAD_MIB, Place, SPAN_BYTES, SPAN_MIB, TARGETS, ringfence,
};
use crate::plan::Plan;
use crate::session::Pattern;
use crate::spdk::{Disk, Spdk};
use crate::table::{Bar, Row};
use crate::{KIB_4, KIB_256, canned, fio};

/// SPDK and fio use the file of ringfence's device, since two files of one disk can differ by a third. All leave out so much at
/// the start: what follows is data of the volume, wherever in the file that begins.
const START_MIB: u64 = OVERHEAD_MIB;

/// Name, pattern, sessions, and the bar for the rate.
pub const WORKLOADS: [(&str, Pattern, u32, f64); 7] = [
    ("random 4 KiB reads, depth 1", KIB_4, 1, 1.1),
    ("random 4 KiB writes, depth 1", writes(KIB_4, 1), 1, 1.1),
    (
        "random 4 KiB reads, depth 32",
        Pattern { depth: 32, ..KIB_4 },
        1,
        1.3,
    ),
    ("random 4 KiB writes, depth 32", writes(KIB_4, 32), 1, 1.3),
    (
        "random 4 KiB reads, 8 sessions of depth 4",
        Pattern { depth: 4, ..KIB_4 },
        8,
        1.3,
    ),
    ("sequential 256 KiB reads, depth 8", KIB_256, 1, 1.2),
    (
        "sequential 256 KiB writes, depth 8",
        writes(KIB_256, 8),
        1,
        1.2,
    ),
];

const fn writes(pattern: Pattern, depth: u32) -> Pattern {
    Pattern {
        write: true,
        depth,
        ..pattern
    }
}

/// What ringfence is measured beside.
#[derive(Clone, Copy, Debug)]
pub enum Other<'a> {
    /// The folder of SPDK's programs.
    Spdk(&'a Path),
    /// Another build of ringfence.
    Baseline(&'a Path),
}

/// A target that is stopped except while it is measured.
enum Side {
    Ringfence(Box<Ringfence>, Subject),
    Spdk(Spdk),
}

impl Side {
    fn ringfence(folder: &Path, binary: &Path, place: Place) -> Result<Self> {
        let volume_mib = START_MIB + SPAN_MIB;
        let (daemon, subject) = ringfence(
            folder,
            binary,
            place,
            1,
            volume_mib + OVERHEAD_MIB,
            volume_mib,
        )?;
        // In large pieces, as a copy does.
        load::fill_as(&subject, placed(KIB_256))?;
        daemon.pause(true)?;
        Ok(Self::Ringfence(Box::new(daemon), subject))
    }

    fn run(&self, pattern: Pattern, sessions: u32, run: Duration) -> Result<Sample> {
        match self {
            Self::Ringfence(daemon, subject) => {
                daemon.pause(false)?;
                let sample = load::run(subject, pattern, sessions, run);
                daemon.pause(true).and(sample)
            }
            Self::Spdk(spdk) => {
                spdk.running(|| load::run(&spdk.subject(0), pattern, sessions, run))
            }
        }
    }
}

fn placed(pattern: Pattern) -> Pattern {
    Pattern {
        start_bytes: START_MIB << 20,
        span_bytes: SPAN_BYTES,
        ..pattern
    }
}

/// ringfence first, then its peers, each with its name.
fn start(
    folder: &Path,
    place: Place,
    binary: &Path,
    other: Other,
) -> Result<Vec<(&'static str, Side)>> {
    let ours = folder.join("ringfence");
    let file = ours.join(DEVICE_FILE);
    let mut sides = vec![("ringfence", Side::ringfence(&ours, binary, place)?)];
    match other {
        Other::Spdk(programs) => {
            for (name, own_folder, disk) in [
                ("SPDK (aio)", "aio", Disk::Aio(&file)),
                ("SPDK (uring)", "uring", Disk::Uring(&file)),
            ] {
                let spdk = Spdk::iscsi(&folder.join(own_folder), programs, &[disk])?;
                sides.push((name, Side::Spdk(spdk)));
            }
        }
        Other::Baseline(binary) => {
            sides.push((
                "baseline",
                Side::ringfence(&folder.join("baseline"), binary, place)?,
            ));
        }
    }
    Ok(sides)
}

/// Measures in alternating runs.
///
/// # Errors
/// When a target does not start or refuses a command.
pub fn measure(
    folder: &Path,
    place: Place,
    binary: &Path,
    other: Other,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let sides = start(folder, place, binary, other)?;
    let _client = Client::pin()?;
    let file = folder.join("ringfence").join(DEVICE_FILE);
    let limit = plan.limits.then(|| Limit::new(file, place)).transpose()?;
    let mut rows = Vec::new();
    for (name, pattern, sessions, bar) in WORKLOADS {
        // Without reserved huge pages, SPDK gives the disk a long transfer in pieces of 4 KiB. That would flatter ringfence.
        let is_unfair =
            place == Place::Disk && matches!(other, Other::Spdk(_)) && pattern.length_bytes > 4096;
        if is_unfair || !plan.wants(name) {
            continue;
        }
        eprintln!("{name}");
        let pattern = Pattern {
            polls: true,
            ..placed(pattern)
        };
        let samples = plan.in_turn(sides.len(), |side| {
            sides[side].1.run(pattern, sessions, plan.run)
        })?;
        let limits = match &limit {
            Some(limit) => plan.repeat(|_| limit.run(pattern, sessions, plan.run))?,
            None => Vec::new(),
        };
        let row = |measure: &str, value: fn(&Sample) -> f64| {
            let values: Vec<Vec<f64>> = samples
                .iter()
                .map(|side| side.iter().map(value).collect())
                .collect();
            let names = sides.iter().map(|(name, _)| *name);
            Row::beside_fastest(measure, &values[0], names.zip(&values).skip(1))
        };
        let rate = row(&format!("{name}, IOPS"), |sample| sample.per_second);
        rows.push(rate.with_bar(Bar::RatioOrLimit(bar)).with_limit(limits));
        let bar = match pattern.depth == 32 && !pattern.write {
            true => Bar::RatioAtLeast(1.43),
            false => Bar::None,
        };
        rows.push(row(load::PER_CPU_SECOND, |sample| sample.per_cpu_second).with_bar(bar));
    }
    Ok(rows)
}

/// What no target could beat on this processor.
enum Limit {
    /// A responder that polls and touches no file.
    Canned(Subject),
    /// `fio` with io_uring on this file, without sockets.
    Fio(PathBuf),
}

impl Limit {
    fn new(file: PathBuf, place: Place) -> Result<Self> {
        Ok(match place {
            Place::Memory | Place::CachedDisk => Self::Canned(canned::start(Some(TARGETS))?),
            Place::Disk => {
                ensure_installed("fio")?;
                Self::Fio(file)
            }
        })
    }

    /// Commands a second.
    fn run(&self, pattern: Pattern, sessions: u32, run: Duration) -> Result<f64> {
        match self {
            Self::Canned(subject) => Ok(load::run(subject, pattern, sessions, run)?.per_second),
            Self::Fio(file) => {
                let processor = format!("--cpus_allowed={TARGETS}");
                fio::rate(file, pattern, sessions, run, &processor)
            }
        }
    }
}
