//! A database's load on large default volumes on two servers.
//!
//! It uses 51,200 places, which are spread evenly over the volume. All places were written before, because a file system's holes
//! would slow the floor too.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::targets::Target;
use e2e::targets::ringfence::Ringfence;
use rustix::fs::{FallocateFlags, fallocate};

use super::failover::write_until_served;
use super::floor::Bench;
use super::pool::{Link, Pool};
use super::{SPARE_MIB, WRITES_32, tables};
use crate::fence::lun;
use crate::load::{self, Subject};
use crate::plan::Plan;
use crate::process_cost::written_bytes;
use crate::session::Pattern;
use crate::table::{Bar, DETAIL, Row, milliseconds};
use crate::volumes::create_volume;

const PLACES: u64 = 51_200;
/// See [`Database::fill`].
const FIRST_WRITES: u64 = 1024;
/// The size of the volume that is resynchronized.
const RESYNC_MIB: u64 = 4096;
const MIX: &str = "70% reads of 8 KiB during a resync, depth 32, IOPS";
const FAULTS: [&str; 2] = ["a failover", "a restart of the standby"];
/// How long the load lasts in which a server is killed. It is long enough for the announcements to be complete.
const LOAD: Duration = Duration::from_secs(7);
const AFTER_FAULT: Duration = Duration::from_millis(200);

/// A pool with one volume, in which all places are written.
struct Database {
    pool: Pool,
    volume: Subject,
    places: u64,
    stride_bytes: u64,
}

/// Measures in alternating runs.
///
/// # Errors
/// When a program does not compile or start, or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let (bench, mut rows) = (Bench::build(folder, plan)?, Vec::new());
    for (kind, stride_mib, is_thin) in [
        ("200 GiB", 4, false),
        ("thin, 200 GiB", 4, true),
        ("2,000 GiB", 40, false),
    ] {
        let is_first = kind == "200 GiB";
        let name =
            |limit: &str, depth: u32| format!("{kind}{limit}, 4 KiB writes, depth {depth}, IOPS");
        let mut loads = vec![("", 32)];
        if is_first {
            loads = vec![
                ("", 1),
                ("", 32),
                (", dirty limit 8G", 1),
                (", dirty limit 8G", 32),
            ];
        }
        loads.retain(|(limit, depth)| plan.wants(&name(limit, *depth)));
        let wants_faults = is_first && FAULTS.iter().any(|it| plan.wants(it));
        let wants_mix = is_first && plan.wants(MIX);
        if loads.is_empty() && !wants_faults && !wants_mix {
            continue;
        }
        let folder = tempfile::tempdir_in(folder)?;
        let folder = folder.path();
        let mut database =
            Database::create(folder, binary, plan.scaled(PLACES), stride_mib, is_thin)?;
        let disks = [
            database.written_file(folder.join("a"))?,
            database.written_file(folder.join("b"))?,
        ];
        let (_responders, floors) = bench.start_floors(folder, &disks)?;
        if wants_faults {
            rows.extend(database.faults(plan)?);
        }
        if wants_mix {
            rows.extend(database.mix(plan)?);
        }
        for (limit, depth) in loads {
            if !limit.is_empty() {
                database
                    .pool
                    .active()
                    .cli_ok(&["pool", "set", "--dirty-limit", "8G"])?;
            }
            rows.extend(database.writes(&name(limit, depth), depth, (&bench, &floors), plan)?);
        }
    }
    Ok(rows)
}

impl Database {
    fn create(
        folder: &Path,
        binary: &Path,
        places: u64,
        stride_mib: u64,
        is_thin: bool,
    ) -> Result<Self> {
        let size_mib = places * stride_mib;
        let device_mib = 2 * (size_mib + RESYNC_MIB) + SPARE_MIB;
        let pool = Pool::start(&folder.join("pool"), binary, Link::Encrypted, device_mib)?;
        let options: &[&str] = if is_thin { &["--thin"] } else { &[] };
        let volume = create_volume(pool.active(), "large", size_mib, options)?;
        pool.wait_for_all("volume", "a zeroed volume", |it| it["zeroing"].is_null())?;
        let database = Database {
            pool,
            volume,
            places,
            stride_bytes: stride_mib << 20,
        };
        if is_thin {
            tables::fill(&database.pool, lun(database.volume.lun.into())?, size_mib)?;
        }
        database.fill(device_mib << 20).map(|()| database)
    }

    /// Writes each place for the first time. For a write to a hole, ext4 sets several MiB aside, and would run out of space.
    /// Punching a hole ends that. The second half of each device is unused.
    fn fill(&self, device_bytes: u64) -> Result<()> {
        for first in (0..self.places).step_by(FIRST_WRITES as usize) {
            let pattern = Pattern {
                start_bytes: first * self.stride_bytes,
                span_bytes: FIRST_WRITES.min(self.places - first) * 8192,
                ..self.scattered(8192)
            };
            load::fill_as(&self.volume, pattern)?;
            for path in &self.pool.voters()[..2] {
                let (file, flags) = (
                    File::options().write(true).open(path)?,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                );
                fallocate(&file, flags, device_bytes / 8 * 7, 4096)?;
            }
        }
        Ok(())
    }

    /// Fills the log, as a database does that has run for a while. A pass over all places is needed only if they stay there.
    fn warm_up(&self) -> Result<()> {
        let mut pattern = self.scattered(4096);
        if !self.is_unlimited()? {
            pattern.span_bytes /= 16;
        }
        load::fill_as(&self.volume, pattern)
    }

    fn is_unlimited(&self) -> Result<bool> {
        Ok(self.pool.active().cli_json(&["pool", "show"])?["dirty_unlimited"] == true)
    }

    /// Waits until storing checksums disturbs no other run. Wide regions stay, and cause little work. Fails if a copy was lost.
    fn wait_for_sweeps(&self) -> Result<()> {
        let volume = self.pool.active().cli_json(&["volume", "show", "large"])?;
        ensure!(
            volume["health"] == "good",
            "the volume is degraded: {}",
            volume["plexes"]
        );
        let is_unlimited = self.is_unlimited()?;
        self.pool.wait_for_all("volume", "empty logs", |it| {
            is_unlimited || it["log_wait_percent"].is_null()
        })
    }

    /// The rate beside the floor. At depth 32, also what the standby writes for each write.
    fn writes(
        &self,
        name: &str,
        depth: u32,
        (bench, floors): (&Bench<'_>, &[Subject]),
        plan: &Plan,
    ) -> Result<Vec<Row>> {
        eprintln!("{name}");
        let pattern = Pattern {
            depth,
            ..self.scattered(4096)
        };
        let rates = plan.in_turn(1 + floors.len(), |side| {
            if side > 0 {
                return bench.rate(&floors[side - 1], pattern);
            }
            self.warm_up()?;
            let rate = bench.rate(&self.volume, pattern)?;
            self.wait_for_sweeps().map(|()| rate)
        })?;
        let rate = Row::beside_fastest(
            name,
            &rates[0],
            rates[1..].iter().map(|it| ("the floor", it)),
        );
        let mut rows = vec![rate.with_bar(if self.is_unlimited()? {
            Bar::RatioAtLeast(0.75)
        } else {
            Bar::None
        })];
        if depth > 1 {
            let blocks = plan.repeat(|_| {
                self.warm_up()?;
                let before = written_by(self.pool.standby())?;
                load::write_as(&self.volume, pattern)?;
                Ok((written_by(self.pool.standby())? - before) / pattern.span_bytes as f64)
            })?;
            let measure = name.replace(
                "4 KiB writes, depth 32, IOPS",
                "blocks that the standby writes for each write",
            );
            rows.push(Row::alone(&measure, &blocks));
        }
        Ok(rows)
    }

    /// Kills each server under the load, which ends then. The rows have what its copy lacks, and what it writes when it returns.
    fn faults(&mut self, plan: &Plan) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (fault, kill) in FAULTS
            .into_iter()
            .zip([Pool::kill_active, Pool::kill_standby])
        {
            eprintln!("{fault}");
            let rounds = plan.repeat(|_| {
                self.warm_up()?;
                let (volume, pattern) = (self.volume.clone(), self.scattered(4096));
                let guest = std::thread::spawn(move || load::run(&volume, pattern, 1, LOAD));
                std::thread::sleep(LOAD - AFTER_FAULT);
                kill(&mut self.pool)?;
                // Its connection ends with the active server.
                drop(guest.join());
                write_until_served(&self.pool, lun(self.volume.lun.into())?, 0)?;
                self.volume = Subject::of(self.pool.active(), self.volume.lun)?;
                self.pool.wait_until_detached()?;
                let resyncs = |pool: &Pool| {
                    pool.active()
                        .cli_lines(&["events", "--kind", "resync-started"])
                };
                let earlier = resyncs(&self.pool)?.len();
                self.pool.start_standby()?;
                self.pool.wait_until_well()?;
                let sizes = resyncs(&self.pool)?.split_off(earlier);
                let bytes = sizes
                    .iter()
                    .filter_map(|it| it["size_bytes"].as_f64())
                    .sum();
                Ok([bytes, written_by(self.pool.standby())?])
            })?;
            for (figure, what) in ["of data to copy", "that the returning server writes"]
                .into_iter()
                .enumerate()
            {
                let mib = Vec::from_iter(rounds.iter().map(|it| it[figure] / f64::from(1 << 20)));
                rows.push(Row::alone(&format!("MiB {what} after {fault}"), &mib));
            }
        }
        Ok(rows)
    }

    /// The mix alone, and while another volume is copied to the standby.
    fn mix(&mut self, plan: &Plan) -> Result<[Row; 2]> {
        let other_mib = plan.scaled(RESYNC_MIB);
        let other = create_volume(self.pool.active(), "other", other_mib, &[])?;
        let (volume, pattern) = (
            self.volume.clone(),
            Pattern {
                read_percent: 70,
                ..self.scattered(8192)
            },
        );
        let run = || -> Result<[f64; 2]> {
            let sample = load::run(&volume, pattern, 1, plan.run)?;
            Ok([
                sample.per_second,
                milliseconds(sample.tail.context("no command has ended")?),
            ])
        };
        let rounds = plan.repeat(|_| {
            self.pool.wait_until_well()?;
            self.warm_up()?;
            let alone = run()?;
            self.wait_for_sweeps()?;
            self.pool.kill_standby()?;
            load::fill(&other, 256 << 10, 8, other_mib << 20)?;
            self.pool.start_standby()?;
            self.pool.wait_for_all("volume", "the resync", |it| {
                let mut copies = it["plexes"].as_array().into_iter().flatten();
                copies.all(|it| it["state"] != "detached")
                    && (it["name"] == "other" || it["health"] == "good")
            })?;
            let beside = run()?;
            let has_ended =
                self.pool.active().cli_json(&["volume", "show", "other"])?["health"] == "good";
            ensure!(
                !has_ended || plan.shrink > 1,
                "the resync has ended before the run: use fewer --seconds"
            );
            Ok([beside, alone])
        })?;
        self.pool.wait_until_well()?;
        let row = |name: &str, figure: usize| {
            let [beside, alone] =
                [0, 1].map(|side| Vec::from_iter(rounds.iter().map(|it| it[side][figure])));
            Row::beside(name, &beside, "no resync", &alone)
        };
        Ok([
            row(MIX, 0),
            row(&format!("{DETAIL} 99.9th percentile, ms"), 1),
        ])
    }

    fn scattered(&self, length_bytes: u32) -> Pattern {
        let run_bytes = u64::from(length_bytes);
        Pattern {
            length_bytes,
            span_bytes: self.places * run_bytes,
            run_bytes,
            spread: self.stride_bytes / run_bytes,
            ..WRITES_32
        }
    }

    /// A sparse file for the floor, in which all places are written.
    fn written_file(&self, path: PathBuf) -> Result<PathBuf> {
        let file = File::create_new(&path)?;
        for at in (0..self.places).map(|it| it * self.stride_bytes) {
            fallocate(&file, FallocateFlags::empty(), at, 8192)?;
            file.write_all_at(&[1; 8192], at)?;
        }
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(path)
    }
}

fn written_by(server: &Ringfence) -> Result<f64> {
    Ok(written_bytes(server.pid().context("the server does not run")?)? as f64)
}
