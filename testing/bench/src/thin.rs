//! Thin volumes, compared with thick ones, with SPDK's thin logical volumes and with qcow2.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target as _, loopback_portals};

use crate::load::{self, Subject};
use crate::pinned::{self, Client, Place, SPAN_BYTES, SPAN_MIB};
use crate::plan::Plan;
use crate::qcow2::{self, CHUNK_BYTES};
use crate::servers;
use crate::session::{Pattern, Session};
use crate::spdk::{Disk, Spdk};
use crate::table::{Bar, Row, grouped};
use crate::volumes::{add_direct_device, create_volume, grant_to_all};

const CLONES: u64 = 100;
const TIB_IN_MIB: u64 = 1 << 20;
/// The devices are sparse.
const DEVICE_MIB: u64 = 64 << 10;
/// How many chunks get their first write in one run at depth 32. A run at depth 1 has an eighth of them.
const FIRST_WRITES: u64 = 4096;
/// The time that the daemon gets after a deletion, to free the chunks.
const PAUSE: Duration = Duration::from_secs(2);
const DURABLE: [&str; 2] = ["--writes", "durable"];

/// Measures in alternating runs. `spdk` is the folder of SPDK's programs.
///
/// # Errors
/// When a target does not start, or it or `qemu-img` refuses a command.
pub fn measure(
    memory: &Path,
    disk: &Path,
    binary: &Path,
    spdk: Option<&Path>,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    if plan.wants("owned chunks") {
        rows.extend(owned_chunks(memory, binary, spdk, plan)?);
    }
    let on_disk = |name: &str| OnDisk::start(&disk.join(name), binary, plan);
    if plan.wants("first writes to holes") {
        rows.extend(on_disk("holes")?.holes()?);
    }
    if plan.wants("writes to shared chunks") {
        rows.extend(on_disk("shared")?.shared_chunks()?);
    }
    if plan.wants("clones of 1 TiB") {
        rows.extend(on_disk("clones")?.clones()?);
    }
    if plan.wants("failover") {
        rows.extend(servers::tables::measure(disk, binary, &plan.at_most(3))?);
    }
    Ok(rows)
}

/// Creates a clone that every initiator may write.
fn clone_of(daemon: &Ringfence, snapshot: &str, name: &str, options: &[&str]) -> Result<Subject> {
    daemon.cli_ok(&[&["volume", "create", name, "--from", snapshot], options].concat())?;
    grant_to_all(daemon, name)
}

/// Each target has one processor and a file in memory, so that the cost of the map is not hidden behind a disk.
fn owned_chunks(
    folder: &Path,
    binary: &Path,
    spdk: Option<&Path>,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let home = folder.join("ringfence");
    let (daemon, thick) = pinned::ringfence(&home, binary, Place::Memory, 1, DEVICE_MIB, SPAN_MIB)?;
    let fill = |subject: &Subject| load::fill(subject, 256 << 10, 8, SPAN_BYTES);
    let thin = create_volume(&daemon, "thin", SPAN_MIB, &["--thin", "--writes", "cached"])?;
    fill(&thick).and_then(|()| fill(&thin))?;
    let clones = plan.scaled(CLONES);
    let deep = chain_of_clones(&daemon, clones)?;
    daemon.pause(true)?;

    let mut peers = Vec::new();
    for (name, has_uring) in [("SPDK (lvol, aio)", false), ("SPDK (lvol, uring)", true)] {
        let Some(programs) = spdk else { break };
        let file = folder.join(format!("lvol{}.img", peers.len()));
        std::fs::File::create(&file)?.set_len(2 * SPAN_BYTES)?;
        let disk = if has_uring {
            Disk::Uring(&file)
        } else {
            Disk::Aio(&file)
        };
        let peer = Spdk::thin_volume(&file.with_extension("spdk"), programs, disk, SPAN_MIB)?;
        peer.running(|| fill(&peer.subject(0)))?;
        peers.push((name, peer));
    }

    let _client = Client::pin()?;
    let mut rows = Vec::new();
    for (kind, write) in [("reads", false), ("writes", true)] {
        if write {
            // The clone has read the chunks of its ancestors so far. From here on it owns all.
            daemon.pause(false)?;
            fill(&deep).and_then(|()| daemon.pause(true))?;
        }
        let pattern = Pattern {
            write,
            depth: 32,
            polls: true,
            ..Pattern::reads(SPAN_BYTES)
        };
        let rate = |subject: &Subject| Ok(load::run(subject, pattern, 1, plan.run)?.per_second);
        let ours = [&thick, &thin, &deep];
        eprintln!("4 KiB {kind}");
        let rates = plan.in_turn(ours.len() + peers.len(), |side| match ours.get(side) {
            Some(subject) => {
                daemon.pause(false)?;
                let measured = rate(subject);
                daemon.pause(true).and(measured)
            }
            None => {
                let (_, peer) = &peers[side - ours.len()];
                peer.running(|| rate(&peer.subject(0)))
            }
        })?;
        let own = format!("4 KiB {kind}, owned chunks, depth 32, IOPS");
        let far = format!("4 KiB {kind}, {clones} clones deep, depth 32, IOPS");
        for (measure, values) in [(own, &rates[1]), (far, &rates[2])] {
            let row = Row::beside(&measure, values, "thick volume", &rates[0]);
            rows.push(row.with_bar(Bar::RatioAtLeast(0.95)));
            if !peers.is_empty() {
                let peers = peers
                    .iter()
                    .map(|(name, _)| *name)
                    .zip(&rates[ours.len()..]);
                let row = Row::beside_fastest(&measure, values, peers);
                rows.push(row.with_bar(Bar::RatioAtLeast(1.0)));
            }
        }
    }
    daemon.pause(false).map(|()| rows)
}

/// Makes a clone of a clone, `clones` times, and returns the last. Each volume writes its own share of the chunks.
fn chain_of_clones(daemon: &Ringfence, clones: u64) -> Result<Subject> {
    let cached = ["--writes", "cached"];
    let mut last = create_volume(daemon, "c0", SPAN_MIB, &["--thin", "--writes", "cached"])?;
    let border = |number: u64| SPAN_BYTES / CHUNK_BYTES * number / clones * CHUNK_BYTES;
    for number in 0..clones {
        let share = Pattern {
            length_bytes: CHUNK_BYTES.try_into()?,
            start_bytes: border(number),
            ..Pattern::reads(border(number + 1) - border(number))
        };
        load::fill_as(&last, share)?;
        let snapshot = format!("c{number}@s");
        daemon.cli_ok(&["snapshot", "create", &snapshot])?;
        last = clone_of(daemon, &snapshot, &format!("c{}", number + 1), &cached)?;
    }
    Ok(last)
}

/// A daemon whose one device is a file with direct I/O.
struct OnDisk<'a> {
    daemon: Ringfence,
    plan: &'a Plan,
}

impl<'a> OnDisk<'a> {
    fn start(folder: &Path, binary: &Path, plan: &'a Plan) -> Result<Self> {
        let mut daemon = Ringfence::new(binary, folder, loopback_portals(1)?)?;
        daemon.start()?;
        add_direct_device(&daemon, "disk", DEVICE_MIB)?;
        daemon.cli_ok(&["pool", "set", "--overcommit", "unlimited"])?;
        Ok(Self { daemon, plan })
    }

    fn count(&self, depth: u32) -> u64 {
        self.plan.scaled(if depth == 1 {
            FIRST_WRITES / 8
        } else {
            FIRST_WRITES
        })
    }

    /// The size of the volumes and images. It has a chunk for each write, including the last ones in flight.
    fn size_mib(&self) -> u64 {
        ((self.count(32) + 64) * CHUNK_BYTES).div_ceil(1 << 20)
    }

    fn thin_volume(&self, name: &str, size_mib: u64) -> Result<Subject> {
        create_volume(
            &self.daemon,
            name,
            size_mib,
            &[&["--thin"][..], &DURABLE].concat(),
        )
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.daemon.cli_ok(&["volume", "delete", name])?;
        std::thread::sleep(PAUSE);
        Ok(())
    }

    /// Writes 4 KiB to the start of one chunk after the other, as `qemu-img` does. Returns the writes per second.
    fn write_each_chunk(&self, subject: &Subject, depth: u32) -> Result<f64> {
        let pattern = Pattern {
            write: true,
            random: false,
            depth,
            spread: CHUNK_BYTES / 4096,
            ..Pattern::reads((self.size_mib() << 20) / CHUNK_BYTES * 4096)
        };
        let mut session = Session::login(subject.portal, &subject.name, subject.lun, 1, pattern)?;
        let begun = Instant::now();
        session.start()?;
        while session.completed() < self.count(depth) {
            session.turn()?;
        }
        session.finish()?;
        Ok(session.completed() as f64 / begun.elapsed().as_secs_f64())
    }

    /// The rate of `qemu-img` on a new image, which `options` may give a backing file.
    fn qcow2(&self, options: &str, depth: u32) -> Result<f64> {
        let folder = self.daemon.path("");
        let create = format!("create -f qcow2 {options}new.qcow2 {}M", self.size_mib());
        qcow2::qemu_img(&folder, &create)?;
        let rate = qcow2::first_writes(&folder, "new.qcow2", self.count(depth), depth)?;
        std::fs::remove_file(folder.join("new.qcow2"))?;
        std::thread::sleep(PAUSE);
        Ok(rate)
    }

    fn holes(&self) -> Result<[Row; 2]> {
        let measure = "durable first 4 KiB writes to holes, depth 32, IOPS";
        eprintln!("{measure}");
        let written = self.thin_volume("written", self.size_mib())?;
        load::fill(&written, 256 << 10, 8, self.size_mib() << 20)?;
        let rates = self.plan.in_turn(3, |side| match side {
            0 => {
                let empty = self.thin_volume("empty", self.size_mib())?;
                let rate = self.write_each_chunk(&empty, 32)?;
                self.delete("empty").map(|()| rate)
            }
            1 => self.write_each_chunk(&written, 32),
            _ => self.qcow2("", 32),
        })?;
        Ok([
            Row::beside(measure, &rates[0], "overwrites", &rates[1])
                .with_bar(Bar::RatioAtLeast(0.7)),
            Row::beside(measure, &rates[0], "qcow2", &rates[2]).with_bar(Bar::RatioAtLeast(4.0)),
        ])
    }

    /// The volume `template` with data in its first chunks, and its snapshot `gold`.
    fn template(&self, size_mib: u64) -> Result<()> {
        let template = self.thin_volume("template", size_mib)?;
        load::fill(&template, 256 << 10, 8, self.size_mib() << 20)?;
        self.daemon
            .cli_ok(&["snapshot", "create", "template@gold"])
            .map(drop)
    }

    fn shared_chunks(&self) -> Result<Vec<Row>> {
        let (folder, size_mib) = (self.daemon.path(""), self.size_mib());
        self.template(size_mib)?;
        qcow2::qemu_img(&folder, &format!("create -f qcow2 base.qcow2 {size_mib}M"))?;
        let fill =
            format!("bench -w -t none -f qcow2 --pattern 90 -s 1M -c {size_mib} -d 1 base.qcow2");
        qcow2::qemu_img(&folder, &fill)?;
        let row = |(depth, bar)| {
            let ours = || {
                let clone = clone_of(&self.daemon, "template@gold", "clone", &DURABLE)?;
                let rate = self.write_each_chunk(&clone, depth)?;
                self.delete("clone").map(|()| rate)
            };
            self.plan.compare(
                &format!("durable 4 KiB writes to shared chunks, depth {depth}, IOPS"),
                "qcow2 with a backing file",
                Bar::RatioAtLeast(bar),
                ours,
                || self.qcow2("-b base.qcow2 -F qcow2 ", depth),
            )
        };
        [(1, 1.2), (32, 3.0)].into_iter().map(row).collect()
    }

    fn clones(&self) -> Result<[Row; 2]> {
        self.template(TIB_IN_MIB)?;
        let names: Vec<String> = (0..self.plan.scaled(CLONES))
            .map(|number| format!("c{number}"))
            .collect();
        let measure = format!(
            "creating {} clones of 1 TiB, ms",
            grouped(names.len() as u64)
        );
        eprintln!("{measure}");
        let free_mib = || {
            let bytes = self.daemon.cli_json(&["pool", "show"])?["free_bytes"].as_f64();
            anyhow::Ok(bytes.context("the free space")? / f64::from(1 << 20))
        };
        let rounds = self.plan.at_most(3).repeat(|_| {
            std::thread::sleep(PAUSE);
            let (before_mib, begun) = (free_mib()?, Instant::now());
            for name in &names {
                self.daemon
                    .cli_ok(&["volume", "create", name, "--from", "template@gold"])?;
            }
            let taken_ms = crate::table::milliseconds(begun.elapsed());
            let each_mib = (before_mib - free_mib()?) / names.len() as f64;
            for name in &names {
                self.daemon.cli_ok(&["volume", "delete", name])?;
            }
            Ok((taken_ms, each_mib))
        })?;
        let (times, sizes): (Vec<f64>, Vec<f64>) = rounds.into_iter().unzip();
        Ok([
            Row::alone(&measure, &times).with_bar(Bar::AtMost(5000.0)),
            Row::alone("space of a clone with one copy, MiB", &sizes).with_bar(Bar::AtMost(5.0)),
        ])
    }
}
