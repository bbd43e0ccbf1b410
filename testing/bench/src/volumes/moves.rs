//! Migration and resynchronization beside a plain copy, and what a client feels of them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use super::super::control::Control;
use super::super::load::{self, Subject};
use super::super::plan::Plan;
use super::super::session::Pattern;
use super::super::table::{Bar, Row};
use super::{add_direct_device, create_volume};
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};
use tools::process::{command, run_within, wait_for};

const SIZE_MIB: u64 = 512;
/// The size of each device.
pub const DEVICE_MIB: u64 = SIZE_MIB + 256;
const LIMIT: Duration = Duration::from_secs(600);
const BESIDE_DD: Bar = Bar::RatioAtLeast(0.9);
/// Half as many commands a second of one command outstanding: twice the latency.
const LATENCY: Bar = Bar::RatioAtLeast(0.5);

/// The daemon with two devices, used with direct I/O, and a volume on the first.
struct World<'a> {
    daemon: &'a Ringfence,
    subject: Subject,
    plain: [PathBuf; 2],
    on: usize,
}

const DEVICES: [&str; 2] = ["a", "b"];

/// The rows: MiB a second of migration, of a new copy and of a resynchronization beside `dd`, and the rate of one
/// command at a time while a migration runs beside the rate without.
///
/// # Errors
/// When the daemon or `dd` fails.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut daemon = Ringfence::new(binary, folder, loopback_portals(1)?)?;
    daemon.start()?;
    for name in DEVICES {
        add_direct_device(&daemon, name, DEVICE_MIB)?;
    }
    let mut world = World::create(&daemon, folder)?;
    let mut rows = world.copies(plan)?;
    for (name, write) in [("reads", false), ("writes", true)] {
        eprintln!("moves: {name} during a migration");
        let rates = plan.repeat(|_| world.load_during_migration(write, plan.run))?;
        let (during, without): (Vec<_>, Vec<_>) = rates.into_iter().unzip();
        let measure = format!("random 4 KiB {name}, depth 1, during a migration, IOPS");
        rows.push(Row::beside(&measure, &during, "no migration", &without).with_bar(LATENCY));
    }
    daemon.terminate()?;
    Ok(rows)
}

/// Fails a device while `write` runs. Returns the time from its return until its copy of `volume` is current.
///
/// # Errors
/// When the daemon refuses a command, or the resync does not end.
pub fn time_resync(
    daemon: &Ringfence,
    volume: &str,
    device: &str,
    write: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    daemon.cli_ok(&["device", "fail", device])?;
    write()?;
    let begun = Instant::now();
    daemon.cli_ok(&["device", "online", device])?;
    // `wait_for` asks ever more rarely, which would add up to a tenth to the time.
    let mut control = Control::connect(daemon)?;
    while control.ask(&json!({"op": "volume-show", "name": volume}))?["volume"]["health"] != "good"
    {
        ensure!(
            begun.elapsed() < LIMIT,
            "the resynchronization does not end"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(begun.elapsed())
}

/// The first three rows of [`measure`], for a daemon that has the devices `a` and `b`.
///
/// # Errors
/// When the daemon or `dd` fails.
pub fn copies(daemon: &Ringfence, folder: &Path, plan: &Plan) -> Result<Vec<Row>> {
    World::create(daemon, folder)?.copies(plan)
}

/// MiB a second for the whole volume in this time.
fn rate(time: Duration) -> f64 {
    SIZE_MIB as f64 / time.as_secs_f64()
}

impl<'a> World<'a> {
    fn create(daemon: &'a Ringfence, folder: &Path) -> Result<Self> {
        let subject = create_volume(
            daemon,
            "moves",
            SIZE_MIB,
            &["--mirrors", "1", "--on", DEVICES[0]],
        )?;
        let plain = ["plain-a", "plain-b"].map(|name| folder.join(name));
        let world = Self {
            daemon,
            subject,
            plain,
            on: 0,
        };
        world.fill()?;
        for path in &world.plain {
            // Both exist and have no holes, as the devices after the first migration.
            let mut dd = command(
                "dd",
                ["if=/dev/urandom", "bs=1M", "conv=fsync", "status=none"],
            );
            dd.arg(format!("of={}", path.display()));
            dd.arg(format!("count={SIZE_MIB}"));
            run_within(&mut dd, LIMIT)?;
        }
        Ok(world)
    }

    fn copies(&mut self, plan: &Plan) -> Result<Vec<Row>> {
        let rounds = plan.repeat(|round| {
            eprintln!("moves: round {}", round + 1);
            let (migrated, copied) = (self.migrate()?, self.copy()?);
            let (added, resynchronized) = self.mirror()?;
            Ok([migrated, added, resynchronized, copied].map(rate))
        })?;
        let of = |index: usize| -> Vec<f64> { rounds.iter().map(|rates| rates[index]).collect() };
        let names = [
            "migration, MiB/s",
            "adding a copy, MiB/s",
            "resynchronizing a whole copy, MiB/s",
        ];
        let row = |(index, name)| Row::beside(name, &of(index), "dd", &of(3)).with_bar(BESIDE_DD);
        Ok(names.into_iter().enumerate().map(row).collect())
    }

    /// Writes the whole volume.
    fn fill(&self) -> Result<()> {
        load::fill(&self.subject, 256 << 10, 8, SIZE_MIB << 20)
    }

    /// The time of a plain copy of the same size between two files beside the devices.
    fn copy(&mut self) -> Result<Duration> {
        self.plain.swap(0, 1);
        let mut dd = command(
            "dd",
            [
                "bs=1M",
                "iflag=direct",
                "oflag=direct",
                "conv=notrunc,fsync",
                "status=none",
            ],
        );
        dd.arg(format!("if={}", self.plain[0].display()));
        dd.arg(format!("of={}", self.plain[1].display()));
        let begun = Instant::now();
        run_within(&mut dd, LIMIT)?;
        Ok(begun.elapsed())
    }

    /// The time of a migration to the other device.
    fn migrate(&mut self) -> Result<Duration> {
        let to = DEVICES[1 - self.on];
        let migrate = ["volume", "migrate", "moves", "--to", to];
        let begun = Instant::now();
        run_within(&mut self.daemon.cli(&migrate), LIMIT)?;
        let taken = begun.elapsed();
        self.on = 1 - self.on;
        self.wait_for_room()?;
        Ok(taken)
    }

    /// The times of a new copy, and of its resynchronization after everything was written without it.
    fn mirror(&self) -> Result<(Duration, Duration)> {
        let on = DEVICES[1 - self.on];
        let begun = Instant::now();
        let add = ["volume", "add-mirror", "moves", "--on", on];
        run_within(&mut self.daemon.cli(&add), LIMIT)?;
        let added = begun.elapsed();
        let resynchronized = time_resync(self.daemon, "moves", on, || self.fill())?;
        let remove = ["volume", "remove-mirror", "moves", "--on", on];
        self.daemon.cli_ok(&remove)?;
        self.wait_for_room()?;
        Ok((added, resynchronized))
    }

    /// Commands a second of one command at a time during a migration, which lasts longer than that, and without.
    fn load_during_migration(&mut self, write: bool, length: Duration) -> Result<(f64, f64)> {
        let pattern = Pattern {
            write,
            ..Pattern::reads(SIZE_MIB << 20)
        };
        let without = load::run(&self.subject, pattern, 1, length)?.per_second;
        let to = DEVICES[1 - self.on];
        self.daemon
            .cli_ok(&["volume", "migrate", "moves", "--to", to, "--detach"])?;
        let during = load::run(&self.subject, pattern, 1, length)?.per_second;
        let show = self.daemon.cli_json(&["volume", "show", "moves"])?;
        ensure!(
            !show["job"].is_null(),
            "the migration ended before the run: use fewer --seconds"
        );
        self.on = 1 - self.on;
        self.wait_for_room()?;
        Ok((during, without))
    }

    /// Until the volume has left the other device, and its space is given back: the disk is busy with that.
    fn wait_for_room(&self) -> Result<()> {
        let left = ["device", "show", DEVICES[1 - self.on]];
        wait_for("the room that the volume leaves", LIMIT, || {
            let free_bytes = self.daemon.cli_json(&left).ok()?["free_bytes"].as_u64()?;
            (free_bytes > SIZE_MIB << 20).then_some(())
        })
    }
}
