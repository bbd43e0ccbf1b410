//! Commands while the pool has much background work, compared with the same pool when it is idle.
//!
//! Four clients repeat a PREEMPT, `fence`, a `grant` with a `revoke`, and `volume list`. A row shows the slowest command of a
//! round, with the start of its process. The work is the filling of 500 clones, or the detaching of 2,000 copies from the
//! standby's failed disk.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::targets::Target;
use failing_files::{FailingFiles, Fault};

use super::lease::{self, LEASE, Seen};
use super::pool::{Link, POOL_MIB, Pool};
use super::{joined, repeat_until};
use crate::control::Control;
use crate::fence::{self, Pair};
use crate::load;
use crate::plan::Plan;
use crate::table::{Bar, DETAIL, Row, grouped, median, milliseconds};
use crate::volumes::create_volume;

const CLONES: u64 = 500;
/// All clones together, with two copies each, take at most 32 GiB of the disk.
const TEMPLATE_MIB: u64 = 32;
const VOLUMES: u64 = 2000;
/// The least time for which commands are sent. It is longer than a lease.
const WINDOW: Duration = Duration::from_secs(3);
/// The pause between two commands of one kind.
const PAUSE: Duration = Duration::from_millis(250);
const COMMANDS: [&str; 4] = ["PREEMPT", "fence", "grant and revoke", "volume list"];
const GUEST: &str = "iqn.2026-11.dev.ringfence:granted";

/// What was seen while commands were sent.
struct Window {
    /// The times of each of the [`COMMANDS`].
    times_ms: [Vec<f64>; 4],
    lease: Seen,
}

/// Measures while clones fill, and while a disk fails.
///
/// # Errors
/// When a daemon does not start, or a command fails. The failing disk requires root.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    if plan.wants("clones fill") {
        rows.extend(clones_fill(
            tempfile::tempdir_in(folder)?.path(),
            binary,
            plan,
        )?);
        // The disk must not be busy with the deleted files.
        rustix::fs::sync();
    }
    if plan.wants("a disk fails") {
        rows.extend(disk_fails(folder, binary, plan)?);
    }
    Ok(rows)
}

/// The idle pool has the same clones, with their jobs paused.
fn clones_fill(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let count = plan.scaled(CLONES);
    let situation = format!("{} clones fill", grouped(count));
    eprintln!("{situation}");
    let pool = Pool::start(folder, binary, Link::Encrypted, POOL_MIB)?;
    let (commands, active) = (Commands::prepare(&pool)?, pool.active());
    load::fill(
        &create_volume(active, "template", TEMPLATE_MIB, &[])?,
        256 << 10,
        8,
        TEMPLATE_MIB << 20,
    )?;
    active.cli_ok(&["snapshot", "create", "template@s"])?;
    let mut paused = Vec::new();
    for number in 0..2 * count {
        let name = format!("clone{number}");
        active.cli_ok(&["volume", "create", &name, "--from", "template@s"])?;
        // A clone can be filled before the second command arrives.
        match active.cli_finish(&["job", "pause", &name])?.code {
            0 => paused.push(name),
            _ => drop(active.cli_ok(&["volume", "delete", &name])?),
        }
        if paused.len() as u64 == count {
            break;
        }
    }
    ensure!(
        paused.len() as u64 == count,
        "only {} jobs could be paused",
        paused.len()
    );
    let idle = plan.repeat(|_| commands.during(|| Ok(())))?;
    for name in &paused {
        active.cli_ok(&["job", "resume", name])?;
    }
    let mut left = Vec::new();
    let busy = plan.repeat(|_| {
        let window = commands.during(|| Ok(()))?;
        let jobs = active
            .cli_json(&["job", "list"])?
            .as_array()
            .map_or(0, Vec::len);
        ensure!(
            jobs > 0 || plan.shrink > 1,
            "all clones were filled before the end of a round: use fewer --rounds"
        );
        left.push(jobs as f64);
        Ok(window)
    })?;
    let mut rows = rows(&situation, &busy, &idle);
    rows.push(Row::alone(
        &format!("{situation}: jobs left after the last round"),
        &left[left.len() - 1..],
    ));
    Ok(rows)
}

/// The standby's only disk fails. It has a copy of the data and of the keys of every volume.
fn disk_fails(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let count = plan.scaled(VOLUMES);
    let situation = format!("a disk fails under {} volumes", grouped(count));
    eprintln!("{situation}");
    let files = FailingFiles::mount(folder)?;
    let pool = Pool::start_on_failing_disk(folder, binary, &files)?;
    let commands = Commands::prepare(&pool)?;
    Control::connect(pool.active())?.create_volumes(0..count.try_into()?)?;
    let rounds = plan.repeat(|_| {
        if pool.active().cli_json(&["device", "show", "b"])?["state"] == "failed" {
            pool.active().cli_ok(&["device", "online", "b"])?;
        }
        pool.wait_until_well()?;
        let idle = commands.during(|| Ok(()))?;
        let busy = commands.during(|| {
            files.set("b", Fault::Gone);
            std::thread::sleep(WINDOW);
            pool.wait_until_detached()
        })?;
        files.set("b", Fault::None);
        Ok((busy, idle))
    })?;
    let (busy, idle): (Vec<_>, Vec<_>) = rounds.into_iter().unzip();
    Ok(rows(&situation, &busy, &idle))
}

fn rows(situation: &str, busy: &[Window], idle: &[Window]) -> Vec<Row> {
    let mut rows = Vec::new();
    for (index, command) in COMMANDS.into_iter().enumerate() {
        let row = |measure: String, value: fn(&[f64]) -> f64| {
            let values = |windows: &[Window]| -> Vec<f64> {
                windows
                    .iter()
                    .map(|it| value(&it.times_ms[index]))
                    .collect()
            };
            Row::beside(&measure, &values(busy), "an idle pool", &values(idle))
        };
        let slowest = row(format!("{situation}: slowest {command}, ms"), |times| {
            times.iter().copied().fold(0.0, f64::max)
        });
        rows.push(slowest.with_bar(Bar::RatioAtMost(3.0)));
        rows.push(row(format!("{DETAIL} median, ms"), |times| {
            median(times).unwrap_or_default()
        }));
    }
    // The worst round counts here, and not the median.
    let worst = |what: &str, time: fn(&Seen) -> Duration| {
        let longest = busy
            .iter()
            .map(|it| time(&it.lease))
            .max()
            .unwrap_or_default();
        Row::alone(
            &format!("{situation}: {what}, ms"),
            &[milliseconds(longest)],
        )
    };
    let lapses = busy.iter().filter(|it| it.lease.has_lapsed()).count();
    rows.extend([
        worst("longest time without a heartbeat", |it| {
            it.without_heartbeat
        })
        .with_bar(Bar::AtMost(milliseconds(LEASE))),
        worst("longest wait for an iSCSI ping", |it| it.ping),
        Row::alone(
            &format!("{situation}: rounds in which the lease lapsed"),
            &[lapses as f64],
        )
        .with_bar(Bar::AtMost(0.0)),
    ]);
    rows
}

/// The volumes and the fence domain that the commands work on.
struct Commands<'a> {
    pool: &'a Pool,
    preempted: u16,
    fenced: u16,
}

impl<'a> Commands<'a> {
    fn prepare(pool: &'a Pool) -> Result<Self> {
        let active = pool.active();
        let commands = Self {
            pool,
            preempted: create_volume(active, "preempted", 1, &[])?.lun,
            fenced: create_volume(active, "fenced", 1, &[])?.lun,
        };
        active.cli_ok(&["volume", "create", "granted", "--size", "1M"])?;
        fence::create_domain(&mut Control::connect(active)?, &["fenced".to_owned()], "a")?;
        Ok(commands)
    }

    /// Sends the commands while `work` runs, and for at least a [`WINDOW`]. Each kind has its own thread. Otherwise one would
    /// wait out a stall for all the others.
    fn during(&self, work: impl FnOnce() -> Result<()>) -> Result<Window> {
        let active = self.pool.active();
        let pair = |lun: u16, qualifier| -> Result<Pair> {
            let mut pair = Pair::new(
                active.portals()[0],
                active.name(),
                vec![fence::lun(lun.into())?],
                qualifier,
            )?;
            pair.register_victim().map(|()| pair)
        };
        let (mut preempted, mut fenced) = (pair(self.preempted, 1)?, pair(self.fenced, 2)?);
        let is_over = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let lease = scope.spawn(|| lease::watch(self.pool, is_over));
            // What prepares the next command comes before the pause, so that a stall meets the command that is timed.
            let preempt = move || {
                let time = time_ms(|| preempted.preempt())?;
                preempted.check_gone()?;
                preempted.register_victim().map(|()| time)
            };
            let fence = move || {
                let time = time_ms(|| fence::fence_victim(active))?;
                fenced.check_gone()?;
                active.cli_ok(&["unfence", "d", "victim"])?;
                fenced.register_victim().map(|()| time)
            };
            let grant = || {
                time_ms(|| {
                    active.cli_ok(&["grant", "granted", GUEST, "rw"])?;
                    active.cli_ok(&["revoke", GUEST])
                })
            };
            let list = || time_ms(|| active.cli_ok(&["volume", "list"]));
            let senders = [
                scope.spawn(move || repeat_until(is_over, PAUSE, preempt)),
                scope.spawn(move || repeat_until(is_over, PAUSE, fence)),
                scope.spawn(move || repeat_until(is_over, PAUSE, grant)),
                scope.spawn(move || repeat_until(is_over, PAUSE, list)),
            ];
            let begun = Instant::now();
            let worked = work();
            std::thread::sleep(WINDOW.saturating_sub(begun.elapsed()));
            is_over.store(true, Relaxed);
            let [preempt, fence, grant, list] = senders.map(joined);
            worked?;
            Ok(Window {
                times_ms: [preempt?, fence?, grant?, list?],
                lease: joined(lease)?,
            })
        })
    }
}

fn time_ms<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let begun = Instant::now();
    work().map(|_| milliseconds(begun.elapsed()))
}
