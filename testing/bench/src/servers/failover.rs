//! The pause of guests when a server dies in a large pool, compared with a pool of one volume.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use e2e::targets::Target;
use initiator::Session;
use scsi::Lun;
use serde_json::json;

use super::pool::{LIMIT, Link, POOL_MIB, Pool};
use super::{joined, repeat_until};
use crate::control::Control;
use crate::fence::{login, lun};
use crate::plan::Plan;
use crate::table::{Bar, Row, grouped, milliseconds};
use crate::volumes::{GUEST, create_volume};

const VOLUMES: u64 = 1000;
/// So many guests write, to volumes that are evenly spread from the first to the last.
const GUESTS: u8 = 4;
/// Each snapshot saves every chunk of the volume.
const VOLUME_MIB: u64 = 4096;
const SNAPSHOTS: u64 = 25;
const CHUNK_BLOCKS: u64 = 128;
/// The longest WRITE SAME that the target announces.
pub(super) const WRITE_SAME_BLOCKS: u32 = 1 << 16;
const PACE: Duration = Duration::from_millis(10);

/// Measures the death of the standby, and the first write after a failover.
///
/// # Errors
/// When a daemon does not start or refuses a command, or a guest gets an error.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let start = |name: &str| Pool::start(&folder.join(name), binary, Link::Encrypted, POOL_MIB);
    let mut rows = Vec::new();
    if plan.wants("the standby dies") {
        rows.push(standby_dies([start("many")?, start("one")?], plan)?);
    }
    if plan.wants("first write") {
        rows.extend(first_write([start("saved")?, start("none")?], plan)?);
    }
    rows.extend(super::pauses::measure(folder, binary, plan)?);
    Ok(rows)
}

fn standby_dies(mut pools: [Pool; 2], plan: &Plan) -> Result<Row> {
    let count = plan.scaled(VOLUMES);
    let measure = format!(
        "longest write when the standby dies, {} volumes, ms",
        grouped(count)
    );
    eprintln!("{measure}");
    let mut written = Vec::new();
    for (pool, count) in pools.iter().zip([count, 1]) {
        let luns = Control::connect(pool.active())?.create_volumes(0..count.try_into()?)?;
        let numbers = (0..GUESTS)
            .map(|guest| usize::from(guest) * (luns.len() - 1) / usize::from(GUESTS - 1));
        let granted = numbers.map(|number| {
            pool.active()
                .cli_ok(&["grant", &format!("v{number}"), "*", "rw"])?;
            lun(luns[number].into())
        });
        written.push(granted.collect::<Result<Vec<_>>>()?);
    }
    let pauses = plan.in_turn(2, |side| pause_ms(&mut pools[side], &written[side]))?;
    Ok(Row::beside(&measure, &pauses[0], "one volume", &pauses[1]).with_bar(Bar::RatioAtMost(1.2)))
}

/// The standby falls silent, as it does without power. Guests write until all its copies are detached.
fn pause_ms(pool: &mut Pool, luns: &[Lun]) -> Result<f64> {
    pool.wait_until_well()?;
    let sessions = luns
        .iter()
        .zip(1..)
        .map(|(lun, guest)| Ok((connect(pool, *lun, guest)?, *lun)));
    let sessions = sessions.collect::<Result<Vec<_>>>()?;
    let is_over = &AtomicBool::new(false);
    let times = std::thread::scope(|scope| {
        let start = |(mut session, lun): (Session, Lun)| {
            scope.spawn(move || {
                repeat_until(is_over, PACE, || {
                    let begun = Instant::now();
                    write_chunk(&mut session, lun, 0).map(|()| begun.elapsed())
                })
            })
        };
        let guests: Vec<_> = sessions.into_iter().map(start).collect();
        std::thread::sleep(20 * PACE);
        let detached = pool.standby().pause(true).and_then(|()| {
            // Asking earlier would disturb the pool at its busiest moment.
            std::thread::sleep(Duration::from_secs(3));
            pool.wait_until_detached()
        });
        is_over.store(true, Relaxed);
        let times: Result<Vec<_>> = guests.into_iter().map(joined).collect();
        detached.and(times)
    })?;
    pool.restart_standby()?;
    pool.wait_until_well()?;
    Ok(milliseconds(
        times.into_iter().flatten().max().unwrap_or_default(),
    ))
}

fn first_write(mut pools: [Pool; 2], plan: &Plan) -> Result<[Row; 2]> {
    let size_mib = plan.scaled(VOLUME_MIB);
    let saved = format!(
        "{} GiB saved in snapshots",
        grouped((size_mib * SNAPSHOTS) >> 10)
    );
    eprintln!("{saved}");
    let mut luns = Vec::new();
    for pool in &pools {
        luns.push(lun(create_volume(pool.active(), "data", size_mib, &[])?
            .lun
            .into())?);
    }
    fill_table(&pools[0], luns[0], size_mib)?;
    let mut chunks = 0..;
    let times = plan.in_turn(2, |side| {
        // No guest has written this chunk since the last snapshot, so its old data must be saved.
        failover_ms(
            &mut pools[side],
            luns[side],
            chunks.next().unwrap_or_default(),
        )
    })?;
    // A pool that gives its snapshots up has nothing to wait for.
    let snapshots = pools[0].active().cli_json(&["snapshot", "list"])?;
    let good = snapshots
        .as_array()
        .into_iter()
        .flatten()
        .filter(|it| it["state"] == "good");
    ensure!(
        good.count() as u64 == SNAPSHOTS + 1,
        "snapshots were lost: {snapshots}"
    );
    let added: Vec<f64> = times[0]
        .iter()
        .zip(&times[1])
        .map(|(with, without)| with - without)
        .collect();
    Ok([
        Row::beside(
            &format!("first write after a failover, {saved}, ms"),
            &times[0],
            "no snapshot",
            &times[1],
        ),
        Row::alone(&format!("time that {saved} add to it, ms"), &added)
            .with_bar(Bar::AtMost(1000.0)),
    ])
}

/// Kills the active server. Returns the time until the other one has acknowledged a write to this chunk.
pub(super) fn failover_ms(pool: &mut Pool, lun: Lun, chunk: u64) -> Result<f64> {
    pool.wait_until_well()?;
    let begun = Instant::now();
    pool.kill_active()?;
    write_until_served(pool, lun, chunk)?;
    let taken = begun.elapsed();
    pool.start_standby()?;
    pool.wait_until_well()?;
    Ok(milliseconds(taken))
}

/// Overwrites the whole volume with zeroes after each snapshot. A saved chunk of zeroes has an entry in the table like any
/// other, but takes no room in the snapshot store.
fn fill_table(pool: &Pool, lun: Lun, size_mib: u64) -> Result<()> {
    let (active, size_blocks) = (pool.active(), size_mib << 11);
    active.cli_ok(&["snapshot", "create", "data@s0"])?;
    for number in 1..=SNAPSHOTS {
        let mut session = connect(pool, lun, 1)?;
        for block in (0..size_blocks).step_by(WRITE_SAME_BLOCKS as usize) {
            write_zeroes(&mut session, lun, block..size_blocks)?;
        }
        let (snapshot, earlier) = (format!("data@s{number}"), format!("s{}", number - 1));
        active.cli_ok(&["snapshot", "create", &snapshot])?;
        // The changes are read from the table.
        let changes = active.cli_json(&["snapshot", "changes", &snapshot, "--since", &earlier])?;
        ensure!(
            changes["ranges"] == json!([{"offset_bytes": 0, "length_bytes": size_mib << 20}]),
            "not every chunk has an entry in the table: {changes}"
        );
    }
    Ok(())
}

/// Writes zeroes to the first [`WRITE_SAME_BLOCKS`] of `blocks`. It does not unmap them, because a hole has no entry in a table.
pub(super) fn write_zeroes(session: &mut Session, lun: Lun, blocks: Range<u64>) -> Result<()> {
    // WRITE SAME(16).
    let mut cdb = [0; 16];
    cdb[0] = 0x93;
    cdb[2..10].copy_from_slice(&blocks.start.to_be_bytes());
    let length_blocks = (blocks.end - blocks.start).min(WRITE_SAME_BLOCKS.into());
    cdb[10..14].copy_from_slice(&u32::try_from(length_blocks)?.to_be_bytes());
    session.command(lun, &cdb, Bytes::from_static(&[0; 512]), 0)?;
    Ok(())
}

/// Repeats a write until it succeeds. A new server refuses logins, and then commands, until it is ready.
pub(super) fn write_until_served(pool: &Pool, lun: Lun, chunk: u64) -> Result<()> {
    let begun = Instant::now();
    while let Err(error) =
        connect(pool, lun, 1).and_then(|mut session| write_chunk(&mut session, lun, chunk))
    {
        ensure!(
            begun.elapsed() < LIMIT,
            "no write succeeds after the failover: {error:#}"
        );
        std::thread::sleep(PACE);
    }
    Ok(())
}

pub(super) fn connect(pool: &Pool, lun: Lun, guest: u8) -> Result<Session> {
    let mut session = login(
        pool.active().portals()[0],
        pool.active().name(),
        GUEST,
        guest,
    )?;
    session.set_timeout(LIMIT);
    session.clear_unit_attentions(lun)?;
    Ok(session)
}

/// Writes 4 KiB at the start of a chunk.
pub(super) fn write_chunk(session: &mut Session, lun: Lun, chunk: u64) -> Result<()> {
    Ok(session.write(
        lun,
        chunk * CHUNK_BLOCKS,
        Bytes::from_static(&[1; 4096]),
        512,
        false,
    )?)
}
