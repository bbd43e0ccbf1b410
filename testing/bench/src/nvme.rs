//! NVMe/TCP beside SPDK's `nvmf_tgt`, with `spdk_nvme_perf` as the client of both. The target has one processor and the client
//! another. Each target serves a file of the same size and content in memory.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tools::process::{command, run_within};

use super::KIB_4;
use super::pinned::{self, DEVICE_FILE, Place, SPAN_BYTES, TARGETS};
use super::plan::Plan;
use super::session::Pattern;
use super::spdk::{Disk, NQN, Spdk};
use super::table::{Bar, Row};

const LIMIT: Duration = Duration::from_secs(30);
/// Length in KiB and depth.
const LOADS: [(u32, u32); 3] = [(4, 1), (4, 32), (128, 8)];

/// Measures in alternating runs. `programs` is the folder of SPDK's programs.
///
/// # Errors
/// When a target does not start, or the client fails.
pub fn measure(folder: &Path, binary: &Path, programs: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let (daemon, _) = pinned::filled(folder, binary, Place::Memory, 1, 256 << 10)?;
    let status = daemon.cli_json(&["status"])?;
    let ours: SocketAddr = status["nvme"]["portals"][0]
        .as_str()
        .context("an NVMe portal")?
        .parse()?;
    let our_nqn = status["nvme"]["nqn"].as_str().context("an NQN")?;

    // SPDK writes all over its file, and would destroy the pool's label. So it gets a copy of the volume.
    let map = daemon.cli_json(&["volume", "map", "bench", "0"])?;
    let start_bytes = map["extents"][0]["device_offset_bytes"]
        .as_u64()
        .context("an offset")?;
    let (mut device, copy) = (
        File::open(folder.join(DEVICE_FILE))?,
        folder.join("spdk.img"),
    );
    device.seek(SeekFrom::Start(start_bytes))?;
    std::io::copy(&mut device.take(SPAN_BYTES), &mut File::create(&copy)?)?;
    let spdk = Spdk::nvme(folder, programs, Disk::Aio(&copy))?;

    let client = programs.join("spdk_nvme_perf");
    let mut rows = Vec::new();
    for ((kib, depth), write) in LOADS
        .into_iter()
        .flat_map(|load| [(load, false), (load, true)])
    {
        let kind = if write { "writes" } else { "reads" };
        let name = format!("random {kib} KiB {kind}, depth {depth}, IOPS");
        let pattern = Pattern {
            write,
            depth,
            length_bytes: kib << 10,
            ..KIB_4
        };
        if plan.wants(&name) {
            rows.push(plan.at_most(3).compare(
                &name,
                "SPDK (aio)",
                Bar::RatioAtLeast(1.0),
                || perf(&client, ours, our_nqn, pattern, plan.run),
                || spdk.running(|| perf(&client, spdk.portal, NQN, pattern, plan.run)),
            )?);
        }
    }
    Ok(rows)
}

/// Commands per second.
fn perf(
    program: &Path,
    portal: SocketAddr,
    nqn: &str,
    pattern: Pattern,
    run: Duration,
) -> Result<f64> {
    let (processor, seconds) = (1 << (TARGETS + 1), run.as_secs().max(1));
    let (depth, length, kind) = (
        pattern.depth,
        pattern.length_bytes,
        if pattern.write {
            "randwrite"
        } else {
            "randread"
        },
    );
    let options = format!(
        "-c {processor:#x} --no-huge -s 512 -q {depth} -o {length} -w {kind} -t {seconds} -r"
    );
    let mut perf = command(&program.to_string_lossy(), options.split(' '));
    perf.arg(format!(
        "trtype:TCP adrfam:IPv4 traddr:{} trsvcid:{} subnqn:{nqn} hostnqn:nqn.2026-11.dev.ringfence:bench",
        portal.ip(),
        portal.port()
    ));
    let printed = run_within(&mut perf, LIMIT + run)?;
    let total = printed.lines().find_map(|line| {
        line.strip_prefix("Total")?
            .split_whitespace()
            .nth(1)?
            .parse()
            .ok()
    });
    total.with_context(|| format!("no total in:\n{printed}"))
}
