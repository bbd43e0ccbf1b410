//! What snapshots cost. All volumes have durable writes, and lie in one file with direct I/O.

use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};
use tools::process::{command, run_within};

use super::load::{self, Subject};
use super::plan::Plan;
use super::qcow2;
use super::session::{Pattern, Session};
use super::table::{Bar, Row};
use super::volumes::{add_direct_device, create_volume};

const VOLUME_MIB: u64 = 512;
/// The device is sparse. It has room for the volume whose size must not matter.
const DEVICE_MIB: u64 = 11 << 20;
const LIMIT: Duration = Duration::from_secs(600);
/// The goal for sending and receiving, beside `dd`.
const TRANSFER: Bar = Bar::RatioAtLeast(0.85);
const READS: Pattern = Pattern {
    depth: 32,
    ..Pattern::reads(VOLUME_MIB << 20)
};
const WRITES: Pattern = Pattern {
    write: true,
    ..READS
};

struct World<'a> {
    daemon: Ringfence,
    folder: &'a Path,
    plan: &'a Plan,
    /// How many snapshots were taken.
    taken: Cell<u32>,
}

/// Measures in alternating runs.
///
/// # Errors
/// When the daemon does not start, or it or QEMU refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut daemon = Ringfence::new(binary, &folder.join("ringfence"), loopback_portals(1)?)?;
    daemon.start()?;
    add_direct_device(&daemon, "disk", DEVICE_MIB)?;
    let world = World {
        daemon,
        folder,
        plan,
        taken: Cell::new(0),
    };
    let (plain, one) = (world.filled("plain")?, world.filled("one")?);
    let mut rows = vec![
        world.send("one")?,
        world.receive()?,
        world.clone_fill("one")?,
    ];
    rows.extend(world.first_writes(&plain, &one)?);
    rows.extend(world.saved_chunks(&plain, &one)?);
    rows.push(world.creation()?);
    rows.extend(world.hold()?);
    Ok(rows)
}

fn seconds(work: impl FnOnce() -> Result<String>) -> Result<f64> {
    let begun = Instant::now();
    work().map(|_| begun.elapsed().as_secs_f64())
}

impl World<'_> {
    fn filled(&self, name: &str) -> Result<Subject> {
        let subject = create_volume(&self.daemon, name, VOLUME_MIB, &["--writes", "durable"])?;
        load::fill(&subject, 256 << 10, 8, VOLUME_MIB << 20)?;
        Ok(subject)
    }

    /// Takes a snapshot, and returns its full name.
    fn take(&self, volume: &str) -> Result<String> {
        self.taken.update(|count| count + 1);
        let snapshot = format!("{volume}@s{}", self.taken.get());
        self.daemon
            .cli_ok(&["snapshot", "create", &snapshot])
            .map(|_| snapshot)
    }

    fn rate(&self, subject: &Subject, pattern: Pattern) -> Result<f64> {
        Ok(load::run(subject, pattern, 1, self.plan.run)?.per_second)
    }

    fn tool(&self, program: &str, arguments: &str) -> Result<String> {
        run_within(
            command(program, arguments.split(' ')).current_dir(self.folder),
            LIMIT,
        )
    }

    /// It leaves the image as `sent.qcow2`.
    fn send(&self, volume: &str) -> Result<Row> {
        let (snapshot, image) = (self.take(volume)?, self.folder.join("sent.qcow2"));
        let ours = || {
            // The first round finds none.
            let _ = std::fs::remove_file(&image);
            let mut send = self.daemon.cli(&[
                "snapshot",
                "send",
                &snapshot,
                image.to_str().context("a path in UTF-8")?,
            ]);
            Ok(VOLUME_MIB as f64 / seconds(|| run_within(&mut send, LIMIT))?)
        };
        self.plan
            .at_most(3)
            .compare("send to a file, MiB/s", "dd", TRANSFER, ours, || self.dd())
    }

    /// MiB/s of a copy of `sent.qcow2`.
    fn dd(&self) -> Result<f64> {
        let time = seconds(|| {
            self.tool(
                "dd",
                "if=sent.qcow2 of=copy bs=1M iflag=direct oflag=direct conv=fsync status=none",
            )
        })?;
        std::fs::remove_file(self.folder.join("copy"))?;
        Ok(VOLUME_MIB as f64 / time)
    }

    fn receive(&self) -> Result<Row> {
        let image = self.folder.join("sent.qcow2");
        let ours = || {
            // The image comes from the disk, as it does for dd.
            let file = std::fs::File::open(&image)?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            let time = seconds(|| {
                run_within(
                    &mut self.daemon.cli(&[
                        "snapshot",
                        "receive",
                        "copy",
                        &image.to_string_lossy(),
                    ]),
                    LIMIT,
                )
            })?;
            self.daemon
                .cli_ok(&["snapshot", "delete", &format!("copy@s{}", self.taken.get())])?;
            self.daemon.cli_ok(&["volume", "delete", "copy"])?;
            Ok(VOLUME_MIB as f64 / time)
        };
        self.plan
            .at_most(3)
            .compare("receive from a file, MiB/s", "dd", TRANSFER, ours, || {
                self.dd()
            })
    }

    fn clone_fill(&self, volume: &str) -> Result<Row> {
        let snapshot = format!("{volume}@s{}", self.taken.get());
        let ours = || {
            let time = seconds(|| {
                self.daemon
                    .cli_ok(&["volume", "create", "copy", "--from", &snapshot])?;
                run_within(&mut self.daemon.cli(&["job", "wait", "copy"]), LIMIT)
            })?;
            self.daemon.cli_ok(&["volume", "delete", "copy"])?;
            Ok(VOLUME_MIB as f64 / time)
        };
        self.plan.at_most(3).compare(
            "filling a clone, MiB/s",
            "dd",
            Bar::RatioAtLeast(0.6),
            ours,
            || self.dd(),
        )
    }

    /// The longest write of a guest, while a snapshot of its volume and 99 others is taken. The write that was held then saves
    /// its chunk, which counts too.
    fn hold(&self) -> Result<[Row; 2]> {
        let names: Vec<String> = (0..100).map(|number| format!("held{number}")).collect();
        let subjects = names
            .iter()
            .map(|name| create_volume(&self.daemon, name, 4, &[]))
            .collect::<Result<Vec<_>>>()?;
        self.take(&names.join(","))?;
        let longest_ms = |volumes: &[String]| {
            let pattern = Pattern {
                write: true,
                ..Pattern::reads(4096)
            };
            let mut session = Session::login(
                subjects[0].portal,
                &subjects[0].name,
                subjects[0].lun,
                1,
                pattern,
            )?;
            let is_done = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let writing = scope.spawn(|| {
                    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
                    session.start()?;
                    while !is_done.load(Relaxed) {
                        session.turn()?;
                        (longest, last) = (longest.max(last.elapsed()), Instant::now());
                    }
                    Ok(longest.as_secs_f64() * 1000.0)
                });
                let taken = self.take(&volumes.join(","));
                is_done.store(true, Relaxed);
                taken.and(
                    writing
                        .join()
                        .map_err(|_| anyhow::anyhow!("the writer has panicked"))?,
                )
            })
        };
        let times = self
            .plan
            .in_turn(2, |side| longest_ms(&names[..[1, 100][side]]))?;
        Ok([
            Row::alone("longest write during a snapshot of 1 volume, ms", &times[0]),
            Row::alone(
                "longest write during a snapshot of 100 volumes, ms",
                &times[1],
            )
            .with_bar(Bar::AtMost(50.0)),
        ])
    }

    /// Our writes go to random places. QEMU writes to the start of one chunk after the
    /// other, and directly to its file.
    fn first_writes(&self, plain: &Subject, one: &Subject) -> Result<Vec<Row>> {
        let first_writes = |subject: &Subject, volume: &str, depth| {
            let snapshot = self.take(volume)?;
            let rate = self.rate(subject, Pattern { depth, ..WRITES })?;
            let saved_bytes = self.daemon.cli_json(&["snapshot", "show", &snapshot])?["own_bytes"]
                .as_u64()
                .context("a size")?;
            self.daemon.cli_ok(&["snapshot", "delete", &snapshot])?;
            // The space of the snapshot is given back first.
            std::thread::sleep(self.plan.run);
            // Only first writes count. They are taken to be as rare as at the end of the run.
            Ok(rate * (1.0 - saved_bytes as f64 / (VOLUME_MIB << 20) as f64))
        };
        let mut rows = Vec::new();
        for (depth, bar) in [(1, 1.5), (32, 3.0)] {
            let qcow2 = || {
                qcow2::qemu_img(self.folder, "snapshot -c s sent.qcow2")?;
                qcow2::first_writes(self.folder, "sent.qcow2", 500, depth)
            };
            let measure = format!("first 4 KiB writes after a snapshot, depth {depth}, IOPS");
            rows.push(self.plan.compare(
                &measure,
                "qcow2",
                Bar::RatioAtLeast(bar),
                || first_writes(one, "one", depth),
                qcow2,
            )?);
        }
        let hundred = (0..99)
            .map(|_| self.take("plain"))
            .collect::<Result<Vec<_>>>()?;
        rows.push(self.plan.compare(
            "first writes with 100 snapshots, depth 32, IOPS",
            "2 snapshots",
            Bar::RatioAtLeast(0.95),
            || first_writes(plain, "plain", 32),
            || first_writes(one, "one", 32),
        )?);
        for snapshot in hundred {
            self.daemon.cli_ok(&["snapshot", "delete", &snapshot])?;
        }
        Ok(rows)
    }

    fn saved_chunks(&self, plain: &Subject, one: &Subject) -> Result<Vec<Row>> {
        load::fill(one, 256 << 10, 8, VOLUME_MIB << 20)?;
        let measure = |name| format!("{name}, depth 32, IOPS");
        // The same volume on both sides, because the place of a volume on the disk decides how fast it is read.
        let reads_with_snapshot = || {
            let snapshot = self.take("plain")?;
            let rate = self.rate(plain, READS)?;
            self.daemon
                .cli_ok(&["snapshot", "delete", &snapshot])
                .map(|_| rate)
        };
        Ok(vec![
            self.plan.compare(
                &measure("4 KiB writes to saved chunks"),
                "no snapshot",
                Bar::RatioAtLeast(0.95),
                || self.rate(one, WRITES),
                || self.rate(plain, WRITES),
            )?,
            self.plan.compare(
                &measure("4 KiB reads"),
                "no snapshot",
                Bar::RatioAtLeast(0.95),
                reads_with_snapshot,
                || self.rate(plain, READS),
            )?,
        ])
    }

    fn creation(&self) -> Result<Row> {
        create_volume(&self.daemon, "large", 10 << 20, &[])?;
        create_volume(&self.daemon, "small", 10 << 10, &[])?;
        let rate = |volume| Ok(1.0 / seconds(|| self.take(volume))?);
        self.plan.compare(
            "snapshots of 10 TiB, per second",
            "10 GiB",
            Bar::RatioAtLeast(0.9),
            || rate("large"),
            || rate("small"),
        )
    }
}
