//! Large volumes with little data: a new one on a slow disk, and a clone on sparse files.
//!
//! The slow disk is a FUSE file that cannot deallocate and reports no holes. An operation that takes longer than 10 s is ended.
//! Its time is then estimated from its progress, and the row says so.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};
use failing_files::FailingFiles;
use tools::process::{Late, run_within};

use super::{add_direct_device, create_volume, grant_to_all};
use crate::fence::{login, lun};
use crate::load::Subject;
use crate::plan::Plan;
use crate::table::{Bar, Row, grouped, milliseconds};

const NEW_GIB: u64 = 1024;
const DISK_BYTES_PER_SECOND: u64 = 150_000_000;
const CLONE_GIB: u64 = 4096;
/// The data of the clone: so many pieces of this length, evenly spread.
const PIECES: u8 = 32;
const PIECE_BYTES: u32 = 64 << 10;
/// Room on a device beside its volume.
const SPARE_MIB: u64 = 16 << 10;
/// The time of an operation that takes longer than this is estimated from its progress.
const PATIENCE: Duration = Duration::from_secs(10);

/// The time of one operation.
struct Taken {
    ms: f64,
    is_estimated: bool,
}

/// Each round has a new pool.
///
/// # Errors
/// When the daemon refuses a command, or a volume has wrong data. The slow disk requires root.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let row = |name: String, goal_ms, round: &dyn Fn(&Path) -> Result<Taken>| {
        eprintln!("{name}");
        let rounds = plan.repeat(|_| round(tempfile::tempdir_in(folder)?.path()))?;
        let note = match rounds.iter().any(|it| it.is_estimated) {
            true => ", estimated from its progress",
            false => "",
        };
        let times: Vec<f64> = rounds.iter().map(|it| it.ms).collect();
        anyhow::Ok(Row::alone(&format!("{name}{note}, ms"), &times).with_bar(Bar::AtMost(goal_ms)))
    };
    let [new_gib, clone_gib] = [NEW_GIB, CLONE_GIB].map(|gib| plan.scaled(gib));
    Ok(vec![
        row(
            format!(
                "creating a volume of {} GiB on a disk that zeroes at 150 MB/s",
                grouped(new_gib)
            ),
            1000.0,
            &|folder| create(folder, binary, new_gib << 10),
        )?,
        row(
            format!(
                "filling a clone of {} GiB that has 2 MiB of data",
                grouped(clone_gib)
            ),
            2000.0,
            &|folder| fill_clone(folder, binary, clone_gib << 10),
        )?,
    ])
}

fn create(folder: &Path, binary: &Path, size_mib: u64) -> Result<Taken> {
    let files = FailingFiles::mount(folder)?;
    let disk = files.create_hard_disk("disk", size_mib + SPARE_MIB, DISK_BYTES_PER_SECOND)?;
    let mut daemon = Ringfence::new(binary, &folder.join("daemon"), loopback_portals(1)?)?;
    daemon.start()?;
    daemon.cli_ok(&["device", "add", "disk", &disk.to_string_lossy()])?;
    let (written_bytes, begun) = (files.written_bytes("disk"), Instant::now());
    let size = format!("{size_mib}M");
    let has_ended = ends_in_time(&daemon, &["volume", "create", "new", "--size", &size])?;
    let taken = begun.elapsed();
    if !has_ended {
        return estimate(
            taken,
            files.written_bytes("disk") - written_bytes,
            size_mib << 20,
        );
    }
    // A command that returns before its volume can be used does not count.
    let volume = grant_to_all(&daemon, "new")?;
    write_pieces(&volume, size_mib)?;
    check_pieces(&volume, size_mib)?;
    Ok(measured(taken))
}

fn fill_clone(folder: &Path, binary: &Path, size_mib: u64) -> Result<Taken> {
    let mut daemon = Ringfence::new(binary, folder, loopback_portals(1)?)?;
    daemon.start()?;
    for name in ["a", "b"] {
        add_direct_device(&daemon, name, size_mib + SPARE_MIB)?;
    }
    write_pieces(
        &create_volume(&daemon, "template", size_mib, &["--on", "a"])?,
        size_mib,
    )?;
    daemon.cli_ok(&["snapshot", "create", "template@s"])?;
    let begun = Instant::now();
    daemon.cli_ok(&[
        "volume",
        "create",
        "clone",
        "--from",
        "template@s",
        "--on",
        "b",
        "--no-reserve",
    ])?;
    let has_ended = ends_in_time(&daemon, &["job", "wait", "clone"])?;
    let job = daemon.cli_json(&["volume", "show", "clone"])?["job"].take();
    let taken = begun.elapsed();
    if let Some((done_bytes, total_bytes)) =
        job["done_bytes"].as_u64().zip(job["total_bytes"].as_u64())
    {
        ensure!(!has_ended, "'job wait' has ended before the job: {job}");
        return estimate(taken, done_bytes, total_bytes);
    }
    // This is refused while the clone depends on the snapshot.
    daemon.cli_ok(&["snapshot", "delete", "template@s"])?;
    check_pieces(&grant_to_all(&daemon, "clone")?, size_mib)?;
    Ok(measured(taken))
}

/// Runs a command that must not fail. Returns false if it was ended after [`PATIENCE`].
fn ends_in_time(daemon: &Ringfence, arguments: &[&str]) -> Result<bool> {
    match run_within(&mut daemon.cli(arguments), PATIENCE) {
        Err(error) if error.is::<Late>() => Ok(false),
        other => other.map(|_| true),
    }
}

fn measured(taken: Duration) -> Taken {
    Taken {
        ms: milliseconds(taken),
        is_estimated: false,
    }
}

fn estimate(taken: Duration, done_bytes: u64, total_bytes: u64) -> Result<Taken> {
    ensure!(done_bytes > 0, "no progress in {} s", taken.as_secs());
    Ok(Taken {
        ms: milliseconds(taken) * (total_bytes as f64 / done_bytes as f64).max(1.0),
        is_estimated: true,
    })
}

/// The first block and the content of each piece.
fn pieces(size_mib: u64) -> impl Iterator<Item = (u64, Bytes)> {
    let distance_blocks = (size_mib << 11) / u64::from(PIECES);
    (0..PIECES).map(move |number| {
        (
            u64::from(number) * distance_blocks,
            vec![number + 1; PIECE_BYTES as usize].into(),
        )
    })
}

fn write_pieces(volume: &Subject, size_mib: u64) -> Result<()> {
    let (mut session, lun) = (
        login(volume.portal, &volume.name, super::GUEST, 1)?,
        lun(volume.lun.into())?,
    );
    session.clear_unit_attentions(lun)?;
    pieces(size_mib).try_for_each(|(block, data)| Ok(session.write(lun, block, data, 512, true)?))
}

/// Each piece is there, and is followed by zeroes.
fn check_pieces(volume: &Subject, size_mib: u64) -> Result<()> {
    let (mut session, lun) = (
        login(volume.portal, &volume.name, super::GUEST, 1)?,
        lun(volume.lun.into())?,
    );
    session.clear_unit_attentions(lun)?;
    for (block, data) in pieces(size_mib) {
        let read = session.read(lun, block, 2 * PIECE_BYTES / 512, 512)?;
        let (piece, rest) = read.split_at_checked(data.len()).context("a short read")?;
        ensure!(
            piece == data && block::is_zero(rest),
            "wrong data at block {block}"
        );
    }
    Ok(())
}
