//! NVMe/TCP beside SPDK's `nvmf_tgt`, with `spdk_nvme_perf` as the client of both, and beside our own iSCSI. The target has one
//! processor and the client another. Each target serves a file of the same size and content in memory.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use e2e::targets::{Target, loopback_portals};
use rustix::process::Signal;
use serde_json::json;
use tools::process::{Background, command, run_within, signal, wait_for};

use super::KIB_4;
use super::load;
use super::pinned::{
    self, Client, DEVICE_FILE, OVERHEAD_MIB, Place, SPAN_BYTES, SPAN_MIB, TARGETS,
};
use super::session::Pattern;
use super::table::{Bar, Row};

const SPDK_NQN: &str = "nqn.2016-06.io.spdk:disk1";
const LIMIT: Duration = Duration::from_secs(30);
/// Length in KiB and depth.
const LOADS: [(u32, u32); 3] = [(4, 1), (4, 32), (128, 8)];

/// SPDK's programs.
#[derive(Clone, Copy, Debug)]
pub struct Programs<'a> {
    /// `nvmf_tgt`.
    pub target: &'a Path,
    /// `spdk_nvme_perf`.
    pub client: &'a Path,
}

/// Measures in alternating runs.
///
/// # Errors
/// When a target does not start, or the client fails.
pub fn measure(
    folder: &Path,
    binary: &Path,
    programs: Programs,
    only: &str,
    rounds: u32,
    run: Duration,
) -> Result<Vec<Row>> {
    let (daemon, subject) = pinned::ringfence(
        folder,
        binary,
        Place::Memory,
        1,
        SPAN_MIB + OVERHEAD_MIB,
        SPAN_MIB,
    )?;
    load::fill(&subject, 256 << 10, 8, SPAN_BYTES)?;
    let status = daemon.cli_json(&["status"])?;
    let ours: SocketAddr = status["nvme"]["portals"][0]
        .as_str()
        .context("an NVMe portal")?
        .parse()?;
    let our_nqn = status["nvme"]["nqn"].as_str().context("an NQN")?;
    let map = daemon.cli_json(&["volume", "map", "bench", "0"])?;
    let start_bytes = map["extents"][0]["device_offset_bytes"]
        .as_u64()
        .context("an offset")?;
    let (spdk, theirs) = start_spdk(folder, programs.target, start_bytes)?;
    // It polls for as long as it runs.
    signal(spdk.pid(), Signal::STOP)?;
    let mut rows = Vec::new();
    for ((kib, depth), write) in LOADS
        .into_iter()
        .flat_map(|load| [(load, false), (load, true)])
    {
        let name = format!(
            "random {kib} KiB {}, depth {depth}, IOPS",
            if write { "writes" } else { "reads" }
        );
        if !name.contains(only) {
            continue;
        }
        let pattern = Pattern {
            write,
            depth,
            length_bytes: kib << 10,
            span_bytes: SPAN_BYTES,
            polls: true,
            ..KIB_4
        };
        let nvme = || perf(programs.client, ours, our_nqn, pattern, run);
        let of_spdk = || {
            signal(spdk.pid(), Signal::CONT)?;
            let rate = perf(programs.client, theirs, SPDK_NQN, pattern, run);
            signal(spdk.pid(), Signal::STOP).and(rate)
        };
        let iscsi = || {
            let _client = Client::pin()?;
            Ok(load::run(&subject, pattern, 1, run)?.per_second)
        };
        let bar = Bar::RatioAtLeast(1.0);
        rows.push(Row::in_turn(
            format!("{name} (compared with SPDK)"),
            bar,
            rounds,
            nvme,
            of_spdk,
        )?);
        rows.push(Row::in_turn(
            format!("{name} (compared with iSCSI)"),
            bar,
            rounds,
            nvme,
            iscsi,
        )?);
    }
    daemon.pid().context("the daemon has ended")?;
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

/// SPDK writes all over its file, and would destroy the pool's label. So it gets a copy of the volume, which is at `start_bytes`.
fn start_spdk(folder: &Path, program: &Path, start_bytes: u64) -> Result<(Background, SocketAddr)> {
    let portal = loopback_portals(1)?[0];
    let call = |method: &str, params| json!({"method": method, "params": params});
    let address = json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": portal.ip().to_string(), "trsvcid": portal.port().to_string()});
    let file = folder.join("spdk.img");
    let mut device = std::fs::File::open(folder.join(DEVICE_FILE))?;
    std::io::Seek::seek(&mut device, std::io::SeekFrom::Start(start_bytes))?;
    std::io::copy(
        &mut std::io::Read::take(device, SPAN_BYTES),
        &mut std::fs::File::create(&file)?,
    )?;
    let config = json!({"subsystems": [
        {"subsystem": "sock", "config": [
            call("sock_impl_set_options", json!({"impl_name": "posix", "enable_zerocopy_send_server": false})),
        ]},
        {"subsystem": "bdev", "config": [
            call("bdev_aio_create", json!({"name": "Disk0", "filename": file, "block_size": 512})),
            json!({"method": "bdev_wait_for_examine"}),
        ]},
        {"subsystem": "nvmf", "config": [
            call("nvmf_create_transport", json!({"trtype": "TCP"})),
            call("nvmf_create_subsystem", json!({"nqn": SPDK_NQN, "allow_any_host": true})),
            call("nvmf_subsystem_add_ns", json!({"nqn": SPDK_NQN, "namespace": {"bdev_name": "Disk0", "nsid": 1}})),
            call("nvmf_subsystem_add_listener", json!({"nqn": SPDK_NQN, "listen_address": address})),
        ]},
    ]});
    let process = super::spdk::launch(folder, program, &config)?;
    wait_for("SPDK", LIMIT, || std::net::TcpStream::connect(portal).ok())
        .with_context(|| process.log_tail())?;
    Ok((process, portal))
}
