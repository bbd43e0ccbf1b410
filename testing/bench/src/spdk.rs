//! ringfence beside SPDK's iSCSI target, which polls and goes past the kernel's caches: each has one processor, and the client
//! another. On files in memory, and with direct I/O on a disk. Two builds of ringfence are compared in the same way.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use serde_json::json;

use super::load::{self, Sample, Subject};
use super::pinned::{
    Client, DEVICE_FILE, OVERHEAD_MIB, Place, SPAN_BYTES, SPAN_MIB, TARGETS, ringfence,
};
use super::process_cost::Source;
use super::session::{Pattern, Session};
use super::table::{self, Bar, Row};
use super::{KIB_4, KIB_256};
use super::{canned, fio};
use e2e::targets::{Target, loopback_portals};
use tools::packages::ensure_installed;
use tools::process::{Background, command, signal, wait_for};

/// SPDK and fio use the file of ringfence's device, since two files of one disk can differ by a third. All leave out so much at
/// the start: what follows is data of the volume, wherever in the file that begins.
const START_MIB: u64 = OVERHEAD_MIB;
const NAME: &str = "iqn.2016-06.io.spdk:disk1";
const START_LIMIT: Duration = Duration::from_secs(60);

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
    /// SPDK's `iscsi_tgt`.
    Spdk(&'a Path),
    /// Another build of ringfence.
    Baseline(&'a Path),
}

/// A target that runs until this is dropped.
struct Running {
    subject: Subject,
    pid: u32,
    _process: Box<dyn Any>,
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
    only: &str,
    rounds: u32,
    run: Duration,
) -> Result<Vec<Row>> {
    let ours = folder.join("ringfence");
    let file = ours.join(DEVICE_FILE);
    let placed = |pattern| Pattern {
        start_bytes: START_MIB << 20,
        span_bytes: SPAN_BYTES,
        ..pattern
    };
    let targets = [
        start_ringfence(&ours, binary, place)?,
        match other {
            Other::Spdk(program) => start_spdk(folder, program, &file)?,
            Other::Baseline(binary) => start_ringfence(&folder.join("baseline"), binary, place)?,
        },
    ];
    let _client = Client::pin()?;
    // In large pieces, as a copy does; at the same time, so that neither has the better places.
    std::thread::scope(|scope| {
        let fills = targets.each_ref().map(|target| {
            let subject = &target.subject;
            scope.spawn(move || load::fill_as(subject, placed(KIB_256)))
        });
        fills.into_iter().try_for_each(|fill| match fill.join() {
            Ok(filled) => filled,
            Err(_) => bail!("a thread that fills a volume has ended early"),
        })
    })?;
    for target in &targets {
        signal(target.pid, Signal::STOP)?;
    }
    let limit = Limit::new(file, place)?;
    let mut rows = Vec::new();
    for (name, pattern, sessions, bar) in WORKLOADS {
        if !name.contains(only) {
            continue;
        }
        eprintln!("{name}");
        let pattern = Pattern {
            polls: true,
            ..placed(pattern)
        };
        let mut samples: [Vec<Sample>; 2] = Default::default();
        let mut limits = Vec::new();
        for round in 0..rounds {
            in_turn(&targets, round, &mut samples, |subject| {
                load::run(subject, pattern, sessions, run)
            })?;
            limits.push(limit.run(pattern, sessions, run)?);
        }
        let row = |measure, bar, limit, value: fn(&Sample) -> f64| {
            let [ours, theirs] = [0, 1].map(|i: usize| samples[i].iter().map(value).collect());
            Row {
                measure,
                ours,
                theirs,
                limit,
                bar,
            }
        };
        rows.push(row(
            format!("{name}, IOPS"),
            Bar::RatioOrLimit(bar),
            limits,
            |sample| sample.per_second,
        ));
        rows.push(row(
            "… target CPU per command, µs".to_owned(),
            if pattern.depth == 32 && !pattern.write {
                Bar::RatioAtMost(0.7)
            } else {
                Bar::None
            },
            Vec::new(),
            |sample| sample.cpu_us,
        ));
        if pattern.depth == 32 {
            let rates = samples.each_ref().map(|samples| {
                let rates: Vec<f64> = samples.iter().map(|sample| sample.per_second).collect();
                table::median(&rates).unwrap_or_default()
            });
            let rate = rates[0].min(rates[1]) / 4.0;
            let mut latencies: [Vec<f64>; 2] = Default::default();
            for round in 0..rounds {
                in_turn(&targets, round, &mut latencies, |subject| {
                    load::late_us(subject, pattern, rate, run)
                })?;
            }
            let [ours, theirs] = latencies;
            rows.push(Row {
                measure: "… 99.9th percentile latency at a quarter of the rate, µs".to_owned(),
                ours,
                theirs,
                limit: Vec::new(),
                bar: Bar::RatioAtMost(1.0),
            });
        }
    }
    Ok(rows)
}

/// Adds what `measure` tells of each target; the other one stands still meanwhile.
fn in_turn<T>(
    targets: &[Running; 2],
    round: u32,
    told: &mut [Vec<T>; 2],
    measure: impl Fn(&Subject) -> Result<T>,
) -> Result<()> {
    // Who comes first has another neighbour: they take turns.
    let first = (round % 2) as usize;
    for which in [first, 1 - first] {
        let target = &targets[which];
        // SPDK polls for as long as it is let.
        signal(target.pid, Signal::CONT)?;
        told[which].push(measure(&target.subject)?);
        signal(target.pid, Signal::STOP)?;
    }
    Ok(())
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

fn start_ringfence(folder: &Path, binary: &Path, place: Place) -> Result<Running> {
    let volume_mib = START_MIB + SPAN_MIB;
    let device_mib = volume_mib + OVERHEAD_MIB;
    let (target, subject) = ringfence(folder, binary, place, 1, device_mib, volume_mib)?;
    Ok(Running {
        pid: target.pid().context("the target runs")?,
        subject,
        _process: Box::new(target),
    })
}

/// SPDK's target with one disk, on `file`.
/// Starts one of SPDK's targets on the targets' processor.
///
/// # Errors
/// When it cannot be run.
pub fn launch(folder: &Path, program: &Path, config: &serde_json::Value) -> Result<Background> {
    let path = folder.join("spdk.json");
    std::fs::write(&path, config.to_string())?;
    let processors = format!("{:#x}", 1 << TARGETS);
    let mut serve = command(&program.to_string_lossy(), ["-m", &processors]);
    serve.args(["--no-huge", "-s", "1024", "--no-pci", "-r"]);
    serve.arg(folder.join("spdk.rpc")).arg("-c").arg(&path);
    Background::start(&serve, &folder.join("spdk.log"))
}

fn start_spdk(folder: &Path, program: &Path, file: &Path) -> Result<Running> {
    let portal = loopback_portals(1)?[0];
    let call = |method: &str, params| json!({"method": method, "params": params});
    let config = json!({"subsystems": [
        {"subsystem": "sock", "config": [
            call("sock_impl_set_options", json!({"impl_name": "posix", "enable_zerocopy_send_server": false})),
        ]},
        {"subsystem": "bdev", "config": [
            call("bdev_aio_create", json!({"name": "Disk0", "filename": file, "block_size": 512})),
            json!({"method": "bdev_wait_for_examine"}),
        ]},
        {"subsystem": "iscsi", "config": [
            call("iscsi_set_options", json!({
                "max_sessions": 16, "pdu_pool_size": 5376, "immediate_data_pool_size": 2048, "data_out_pool_size": 256,
            })),
            call("iscsi_create_portal_group", json!({
                "tag": 1, "portals": [{"host": portal.ip().to_string(), "port": portal.port().to_string()}],
            })),
            call("iscsi_create_initiator_group", json!({
                "tag": 1, "initiators": ["ANY"], "netmasks": ["127.0.0.0/8"],
            })),
            call("iscsi_create_target_node", json!({
                "name": "disk1", "alias_name": "disk1", "luns": [{"bdev_name": "Disk0", "lun_id": 0}],
                "pg_ig_maps": [{"pg_tag": 1, "ig_tag": 1}], "queue_depth": 64, "disable_chap": true,
            })),
        ]},
    ]});
    let mut process = launch(folder, program, &config)?;
    wait_for("SPDK", START_LIMIT, || {
        if let Err(error) = process.check_running() {
            return Some(Err(error));
        }
        // It listens before it has its disk.
        Session::login(portal, NAME, 0, 1, KIB_4)
            .ok()
            .map(|_| Ok(()))
    })??;
    let pid = process.pid();
    let subject = Subject {
        portal,
        name: NAME.to_owned(),
        lun: 0,
        cost: Source::Process(pid),
    };
    Ok(Running {
        subject,
        pid,
        _process: Box::new(process),
    })
}
