//! The default volume on two servers, beside the *floor*: a small C program that does only what such a write cannot do without.
//! `floor/responder.c` describes it. Both are measured with `floor/client.c`, and all programs share all processors.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use tools::loops::LoopDevice;
use tools::process::{Background, command, run, wait_for};

use super::in_memory::WORKLOADS;
use super::pool::{LIMIT, Link, Pool};
use crate::load::{self, Subject};
use crate::plan::Plan;
use crate::process_cost::Source;
use crate::reservations;
use crate::session::Pattern;
use crate::table::{Bar, Row};
use crate::volumes::create_volume;

const VOLUME_MIB: u64 = 128;
const DEVICE_MIB: u64 = 2 * VOLUME_MIB;
const MODES: [&str; 3] = ["sleep", "poll", "thread"];
/// Long enough for the session's reactor to get its own connection to the other server.
const WARM_UP_SECONDS: f64 = 0.3;

/// Measures `binary`, and `baseline` in the same rounds.
///
/// # Errors
/// When a program does not compile or start. Loop devices require root.
pub fn measure(
    memory: &Path,
    disk: &Path,
    binary: &Path,
    baseline: Option<&Path>,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let bench = Bench::build(disk, plan)?;
    let binaries = Vec::from_iter([binary].into_iter().chain(baseline));
    let mut rows = Vec::new();
    for (place, folder, has_loops) in [
        ("memory", memory, false),
        ("files", disk, false),
        ("loop devices", disk, true),
    ] {
        rows.extend(bench.rows(
            &binaries,
            place,
            tempfile::tempdir_in(folder)?.path(),
            has_loops,
        )?);
    }
    if plan.wants("PREEMPT") {
        let pool = Pool::start(&disk.join("keys"), binary, Link::Encrypted, DEVICE_MIB)?;
        let volume = create_volume(pool.active(), "bench", VOLUME_MIB, &[])?;
        pool.wait_until_well()?;
        rows.extend(reservations::preempt_beside_disk(
            disk, binary, &volume, plan,
        )?);
    }
    Ok(rows)
}

fn compiler(name: &str, output: &Path) -> Command {
    let source = tools::checkout::root().join(format!("testing/bench/floor/{name}.c"));
    let mut cc = command("cc", ["-Wall", "-Wextra", "-Werror", "-pthread", "-o"]);
    cc.arg(output).arg(source);
    cc
}

/// The floor and its client.
pub(super) struct Bench<'a> {
    client: PathBuf,
    responder: PathBuf,
    plan: &'a Plan,
}

impl<'a> Bench<'a> {
    /// Compiles both programs into `disk`.
    pub(super) fn build(disk: &Path, plan: &'a Plan) -> Result<Self> {
        let build = |name: &str| -> Result<PathBuf> {
            let program = disk.join(name);
            run(compiler(name, &program).args(["-O3", "-march=native", "-l:libcrypto.so.3"]))?;
            Ok(program)
        };
        Ok(Self {
            client: build("client")?,
            responder: build("responder")?,
            plan,
        })
    }

    /// Starts the floor in each of its modes, on the same two disks.
    pub(super) fn start_floors(
        &self,
        folder: &Path,
        disks: &[PathBuf; 2],
    ) -> Result<(Vec<Background>, Vec<Subject>)> {
        let (mut responders, mut sides) = (Vec::new(), Vec::new());
        for mode in MODES {
            let log = |end: &str| folder.join(format!("{mode}-{end}.log"));
            let (second, link) = self.start_responder(&disks[1], &[mode], &log("second"))?;
            let (first, port) =
                self.start_responder(&disks[0], &[mode, &link.to_string()], &log("first"))?;
            sides.push(Subject {
                portal: SocketAddr::from(([127, 0, 0, 1], port)),
                name: "floor".to_owned(),
                lun: 0,
                cost: Source::Process(first.pid()),
            });
            responders.extend([first, second]);
        }
        Ok((responders, sides))
    }

    fn rows(
        &self,
        binaries: &[&Path],
        place: &str,
        folder: &Path,
        has_loops: bool,
    ) -> Result<Vec<Row>> {
        let named = WORKLOADS.map(|(name, pattern)| (format!("{place}, {name}, IOPS"), pattern));
        let wanted = Vec::from_iter(named.into_iter().filter(|it| self.plan.wants(&it.0)));
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let mut loops = Vec::new();
        let mut disk = |name: &str| -> Result<PathBuf> {
            let mut path = written_file(folder.join(name))?;
            if has_loops {
                let device = LoopDevice::over(&path)?;
                path = device.path().to_owned();
                loops.push(device);
            }
            Ok(path)
        };
        let (mut pools, mut sides) = (Vec::new(), Vec::new());
        for (number, binary) in binaries.iter().enumerate() {
            let disks = [disk(&format!("{number}a"))?, disk(&format!("{number}b"))?];
            let pool = Pool::start_on(&folder.join(number.to_string()), binary, disks)?;
            let volume = create_volume(pool.active(), "bench", VOLUME_MIB, &[])?;
            load::fill(&volume, 256 << 10, 8, VOLUME_MIB << 20)?;
            pool.wait_until_well()?;
            sides.push(volume);
            pools.push(pool);
        }
        let disks = [disk("a")?, disk("b")?];
        let (_responders, floors) = self.start_floors(folder, &disks)?;
        sides.extend(floors);
        let mut rows = Vec::new();
        for (name, pattern) in wanted {
            eprintln!("{name}");
            let rates = self.plan.in_turn(sides.len(), |side| {
                self.rate(
                    &sides[side],
                    Pattern {
                        span_bytes: VOLUME_MIB << 20,
                        ..pattern
                    },
                )
            })?;
            let (builds, modes) = rates.split_at(pools.len());
            let floor =
                Row::beside_fastest(&name, &builds[0], modes.iter().map(|it| ("the floor", it)));
            rows.push(floor.with_bar(Bar::RatioAtLeast(0.85)));
            rows.extend(
                builds
                    .get(1)
                    .map(|it| Row::beside(&name, &builds[0], "the baseline", it)),
            );
        }
        Ok(rows)
    }

    /// Also returns its port.
    fn start_responder(
        &self,
        disk: &Path,
        arguments: &[&str],
        log: &Path,
    ) -> Result<(Background, u16)> {
        let process =
            Background::start(Command::new(&self.responder).arg(disk).args(arguments), log)?;
        let line = wait_for("the floor's port", LIMIT, || {
            std::fs::read_to_string(log)
                .ok()
                .filter(|it| it.ends_with('\n'))
        })?;
        let port = line
            .trim()
            .parse()
            .map_err(|_| anyhow::anyhow!("the floor: {line}"))?;
        Ok((process, port))
    }

    /// The writes a second. Each of them is a run of the pattern.
    pub(super) fn rate(&self, subject: &Subject, pattern: Pattern) -> Result<f64> {
        let arguments: [&dyn ToString; 10] = [
            &subject.portal.ip(),
            &subject.portal.port(),
            &subject.name,
            &subject.lun,
            &pattern.depth,
            &pattern.length_bytes,
            &(pattern.span_bytes * pattern.spread),
            &WARM_UP_SECONDS,
            &self.plan.run.as_secs_f64(),
            &(u64::from(pattern.length_bytes) * pattern.spread),
        ];
        let printed = run(&mut command(
            &self.client.to_string_lossy(),
            arguments.map(ToString::to_string),
        ))?;
        Ok(printed.trim().parse()?)
    }
}

/// A file of zeroes without holes, so that no run pays for the allocation of blocks.
fn written_file(path: PathBuf) -> Result<PathBuf> {
    let (mut file, zeroes) = (std::fs::File::create_new(&path)?, vec![0; 1 << 20]);
    (0..DEVICE_MIB).try_for_each(|_| file.write_all(&zeroes))?;
    file.sync_all()?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_and_its_client_compile_without_warnings() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["client", "responder"] {
            run(compiler(name, &folder.path().join(name)).args(["-O1", "-c"])).unwrap();
        }
    }
}
