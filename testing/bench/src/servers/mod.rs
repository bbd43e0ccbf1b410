//! Two servers and a witness, beside a single server with the same files. All daemons share this computer's processors and disk.

pub mod busy;
pub mod database;
mod delay;
pub mod failover;
pub mod floor;
pub mod in_memory;
mod lease;
mod pauses;
mod pool;
pub mod recovery;
pub mod scattered;
pub mod tables;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use e2e::targets::Target;
use e2e::targets::loopback_portals;
use e2e::targets::ringfence::Ringfence;

use super::load::{self, Subject};
use super::plan::Plan;
use super::session::Pattern;
use super::table::{Bar, Row};
use super::volumes::{add_direct_device, create_volume, moves};
use pool::{Link, Pool};

const VOLUME_MIB: u64 = 256;
const LARGE_MIB: u64 = 100 << 10;
/// Room for the configuration, logs and keys beside the volumes.
const SPARE_MIB: u64 = 1024;
/// What the relay adds to a round trip.
const ROUND_TRIP: Duration = Duration::from_millis(5);

const READS: Pattern = Pattern::reads(VOLUME_MIB << 20);
const WRITES: Pattern = Pattern {
    write: true,
    ..READS
};
const WRITES_32: Pattern = Pattern {
    depth: 32,
    ..WRITES
};
const LONG_WRITES: Pattern = Pattern {
    length_bytes: 256 << 10,
    random: false,
    depth: 8,
    ..WRITES
};

/// Measures in alternating runs.
///
/// # Errors
/// When a daemon does not start or refuses a command. The relay requires root.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut rows = rates(&folder.join("rates"), binary, plan)?;
    if plan.wants("round trips") {
        rows.push(round_trips(&folder.join("delayed"), binary, plan)?);
    }
    if plan.wants("copies") {
        let folder = folder.join("copies");
        let pool = Pool::start(&folder, binary, Link::Encrypted, moves::DEVICE_MIB)?;
        rows.extend(moves::copies(pool.active(), &folder, &plan.at_most(3))?);
    }
    Ok(rows)
}

fn rates(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    #[derive(Clone, Copy)]
    enum Other {
        Volume,
        Mirror,
        Unencrypted,
        DirectPath,
    }
    let workloads = [
        ("random 4 KiB reads, depth 1", READS, Other::Volume, 0.9),
        (
            "random 4 KiB reads, depth 32",
            Pattern { depth: 32, ..READS },
            Other::Volume,
            0.9,
        ),
        ("durable 4 KiB writes, depth 1", WRITES, Other::Mirror, 0.8),
        (
            "durable 4 KiB writes, depth 32",
            WRITES_32,
            Other::Mirror,
            0.9,
        ),
        (
            "durable 256 KiB writes, depth 8",
            LONG_WRITES,
            Other::Mirror,
            0.8,
        ),
        (
            "encrypted 4 KiB writes, depth 1",
            WRITES,
            Other::Unencrypted,
            0.8,
        ),
        (
            "encrypted 4 KiB writes, depth 32",
            WRITES_32,
            Other::Unencrypted,
            0.8,
        ),
        (
            "encrypted 256 KiB writes, depth 8",
            LONG_WRITES,
            Other::Unencrypted,
            0.8,
        ),
        (
            "4 KiB reads through the standby, depth 1",
            READS,
            Other::DirectPath,
            0.6,
        ),
        (
            "4 KiB reads through the standby, depth 32",
            Pattern { depth: 32, ..READS },
            Other::DirectPath,
            0.6,
        ),
        (
            "256 KiB reads through the standby, depth 8",
            Pattern {
                write: false,
                ..LONG_WRITES
            },
            Other::DirectPath,
            0.6,
        ),
    ];
    let workloads: Vec<_> = workloads
        .into_iter()
        .filter(|it| plan.wants(it.0))
        .collect();
    if workloads.is_empty() {
        return Ok(Vec::new());
    }
    let filled = |daemon: &Ringfence, name: &str, options: &[&str]| -> Result<Subject> {
        let subject = create_volume(daemon, name, VOLUME_MIB, options)?;
        load::fill(&subject, 256 << 10, 8, VOLUME_MIB << 20)?;
        Ok(subject)
    };
    let pool =
        |name: &str, link| Pool::start(&folder.join(name), binary, link, VOLUME_MIB + SPARE_MIB);
    let pools = [
        pool("encrypted", Link::Encrypted)?,
        pool("unencrypted", Link::Unencrypted)?,
    ];
    let mut single = Ringfence::new(binary, &folder.join("single"), loopback_portals(1)?)?;
    single.start()?;
    for name in ["a", "b"] {
        add_direct_device(&single, name, 2 * VOLUME_MIB + SPARE_MIB)?;
    }
    let ours = filled(pools[0].active(), "bench", &[])?;
    let others = [
        (
            filled(&single, "volume", &["--on", "a", "--writes", "durable"])?,
            "a local volume",
        ),
        (
            filled(
                &single,
                "mirror",
                &["--mirrors", "2", "--writes", "durable"],
            )?,
            "two local copies",
        ),
        (filled(pools[1].active(), "bench", &[])?, "no encryption"),
        (ours.clone(), "the direct path"),
    ];
    let forwarded = Subject {
        portal: pools[0].standby().portals()[0],
        ..ours.clone()
    };
    let row = |(name, pattern, other, bar): (&str, Pattern, Other, f64)| {
        let (theirs, called) = &others[other as usize];
        let ours = if matches!(other, Other::DirectPath) {
            &forwarded
        } else {
            &ours
        };
        let rate = |subject| Ok(load::run(subject, pattern, 1, plan.run)?.per_second);
        plan.compare(
            &format!("{name}, IOPS"),
            called,
            Bar::RatioAtLeast(bar),
            || rate(ours),
            || rate(theirs),
        )
    };
    workloads.into_iter().map(row).collect()
}

/// The writes are scattered, and the guest has written all over the volume before.
fn round_trips(folder: &Path, binary: &Path, plan: &Plan) -> Result<Row> {
    let delay = delay::Delay::default();
    let pool = Pool::start(folder, binary, Link::Delayed(&delay), LARGE_MIB + SPARE_MIB)?;
    let subject = create_volume(pool.active(), "large", LARGE_MIB, &[])?;
    let pattern = Pattern {
        span_bytes: LARGE_MIB << 20,
        ..WRITES
    };
    load::run(
        &subject,
        Pattern {
            depth: 32,
            ..pattern
        },
        1,
        Duration::from_secs(5),
    )?;
    let write_us = |round_trip| -> Result<f64> {
        delay.set(round_trip);
        Ok(1e6 / load::run(&subject, pattern, 1, plan.run)?.per_second)
    };
    let echo = delay.echo()?;
    let echo_us = |round_trip| {
        delay.set(round_trip);
        echo.round_trip_us()
    };
    let counts = plan.repeat(|_| {
        let added_us = write_us(2 * ROUND_TRIP)? - write_us(ROUND_TRIP)?;
        Ok(added_us / (echo_us(2 * ROUND_TRIP)? - echo_us(ROUND_TRIP)?))
    })?;
    Ok(Row::alone(
        "round trips that a random write on 100 GiB waits for",
        &counts,
    )
    .with_bar(Bar::AtMost(1.15)))
}

/// Calls `step` with a pause in between until `is_over` is set, and at least once. Returns its results.
fn repeat_until<T>(
    is_over: &AtomicBool,
    pause: Duration,
    mut step: impl FnMut() -> Result<T>,
) -> Result<Vec<T>> {
    let mut results = Vec::new();
    loop {
        std::thread::sleep(pause);
        results.push(step()?);
        if is_over.load(Relaxed) {
            return Ok(results);
        }
    }
}

fn joined<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread
        .join()
        .map_err(|_| anyhow!("a thread has panicked"))?
}
