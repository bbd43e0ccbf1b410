//! What the tables of thin volumes cost: memory, and time after a failover. The other pool has the same volumes without data.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use e2e::targets::Target as _;
use scsi::Lun;

use super::failover::{WRITE_SAME_BLOCKS, connect, write_until_served, write_zeroes};
use super::pool::{Link, Pool};
use crate::fence::lun;
use crate::plan::Plan;
use crate::process_cost::resident_kib;
use crate::table::{Bar, Row, grouped, milliseconds};
use crate::volumes::create_volume;

const STORED_MIB: u64 = 256 << 10;
const TIB_IN_MIB: f64 = (1 << 20) as f64;
/// The guest takes no more than this each second, so that the daemon has always deallocated the next slots.
const FILL_MIB_PER_SECOND: f64 = 2048.0;
/// The part fails before a device's file takes more of the disk than this.
const MOST_FILE_BYTES: u64 = 4 << 30;

/// What one failover has shown.
struct Failover {
    small_ms: f64,
    large_ms: f64,
    resident_mib: f64,
}

/// Measures failovers of both pools in turn.
///
/// # Errors
/// When a daemon does not start or refuses a command, or a guest gets an error.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let stored_mib = plan.scaled(STORED_MIB);
    let stored = format!("{} GiB stored", grouped(stored_mib >> 10));
    eprintln!("{stored}");
    let mut sides = Vec::new();
    for name in ["stored", "empty"] {
        let pool = Pool::start(&folder.join(name), binary, Link::Encrypted, 2 * STORED_MIB)?;
        let create = |name, size_mib| {
            lun(create_volume(pool.active(), name, size_mib, &["--thin"])?
                .lun
                .into())
        };
        let luns = [create("small", 64)?, create("large", stored_mib)?];
        // So the small volume's one chunk lies in the first slab.
        luns.iter()
            .try_for_each(|lun| write_until_served(&pool, *lun, 0))?;
        sides.push((pool, luns));
    }
    fill(&sides[0].0, sides[0].1[1], stored_mib)?;
    let rounds = plan.in_turn(2, |side| {
        let (pool, luns) = &mut sides[side];
        fail_over(pool, *luns)
    })?;
    let of =
        |side: usize, value: fn(&Failover) -> f64| Vec::from_iter(rounds[side].iter().map(value));
    let added = |value| {
        let pairs = of(0, value).into_iter().zip(of(1, value));
        Vec::from_iter(pairs.map(|(with, without)| with - without))
    };
    let stored_tib = stored_mib as f64 / TIB_IN_MIB;
    let times =
        |measure: String, value| Row::beside(&measure, &of(0, value), "no data", &of(1, value));
    Ok(vec![
        times(
            format!("first write after a failover, {stored}, ms"),
            |it| it.large_ms,
        ),
        times(
            format!("first write of a small volume beside {stored}, ms"),
            |it| it.small_ms,
        )
        .with_bar(Bar::RatioAtMost(1.1)),
        Row::alone(
            &format!("time that {stored} add to a failover, ms"),
            &added(|it| it.large_ms),
        )
        .with_bar(Bar::AtMost(1000.0 * stored_tib)),
        Row::alone(
            &format!("memory that {stored} add, MiB"),
            &added(|it| it.resident_mib),
        )
        .with_bar(Bar::AtMost(320.0 * stored_tib)),
    ])
}

/// Gives every chunk a slot and an entry. Zeroes that are written to a deallocated slot take no room on the disk.
pub(super) fn fill(pool: &Pool, lun: Lun, size_mib: u64) -> Result<()> {
    let (mut session, begun, size_blocks) =
        (connect(pool, lun, 1)?, Instant::now(), size_mib << 11);
    for block in (0..size_blocks).step_by(WRITE_SAME_BLOCKS as usize) {
        write_zeroes(&mut session, lun, block..size_blocks)?;
        let file_bytes = pool.voters()[0].metadata()?.blocks() * 512;
        ensure!(
            file_bytes < MOST_FILE_BYTES,
            "the zeroes take room on the disk"
        );
        let due = Duration::from_secs_f64((block >> 11) as f64 / FILL_MIB_PER_SECOND);
        std::thread::sleep(due.saturating_sub(begun.elapsed()));
    }
    let used_bytes = pool.active().cli_json(&["volume", "show", "large"])?["used_bytes"].as_u64();
    ensure!(
        used_bytes == Some(size_mib << 20),
        "not every chunk has an entry: {used_bytes:?} bytes are used"
    );
    Ok(())
}

fn fail_over(pool: &mut Pool, [small, large]: [Lun; 2]) -> Result<Failover> {
    pool.wait_until_well()?;
    let begun = Instant::now();
    pool.kill_active()?;
    let served_ms = |lun| write_until_served(pool, lun, 0).map(|()| milliseconds(begun.elapsed()));
    let (small_ms, large_ms) = (served_ms(small)?, served_ms(large)?);
    // A volume's map is built as guests use it. One read in each 64 MiB builds all of it.
    let mut session = connect(pool, large, 1)?;
    let size_bytes = pool.active().cli_json(&["volume", "show", "large"])?["size_bytes"].as_u64();
    for block in (0..size_bytes.context("a size")? / 512).step_by(64 << 11) {
        session.read(large, block, 8, 512)?;
    }
    let resident_mib =
        resident_kib(pool.active().pid().context("the server runs")?)? as f64 / 1024.0;
    // With a guest at its own address, the pool would not survive the loss of this server.
    drop(session);
    pool.start_standby()?;
    pool.wait_until_well()?;
    Ok(Failover {
        small_ms,
        large_ms,
        resident_mib,
    })
}
