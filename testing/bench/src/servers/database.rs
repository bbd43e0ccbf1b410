//! A database's load on a default volume of 200 GiB on two servers.
//!
//! It uses one place in each extent of the region log. All places were written before, because a file system's holes would slow
//! the floor too.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};

use super::floor::Bench;
use super::pool::{Link, Pool};
use super::{SPARE_MIB, WRITES_32};
use crate::load::{self, Subject};
use crate::plan::Plan;
use crate::session::{Pattern, Session};
use crate::table::{Bar, DETAIL, Row, milliseconds};
use crate::volumes::create_volume;

const VOLUME_MIB: u64 = 200 << 10;
const STRIDE_BYTES: u64 = 4 << 20;
/// The size of the volume that is resynchronized.
const RESYNC_MIB: u64 = 2048;
const MIX: &str = "70% reads of 8 KiB during a resync, depth 32, IOPS";

/// Measures in alternating runs.
///
/// # Errors
/// When a program does not compile or start, or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let size_mib = plan.scaled(VOLUME_MIB);
    let places = (size_mib << 20) / STRIDE_BYTES;
    let mut pool = Pool::start(
        &folder.join("pool"),
        binary,
        Link::Encrypted,
        2 * (size_mib + RESYNC_MIB) + SPARE_MIB,
    )?;
    let volume = create_volume(pool.head(), "bench", size_mib, &[])?;
    pool.wait_for_all("volume", "a zeroed volume", |it| it["zeroing"].is_null())?;
    allocate_copies(&pool, &volume, places)?;
    load::fill_as(&volume, scattered(places, 8192))?;
    wait_for_sweeps(&pool)?;

    let bench = Bench::build(folder, plan)?;
    let disks = [
        written_file(folder.join("a"), places)?,
        written_file(folder.join("b"), places)?,
    ];
    let (_responders, floors) = bench.start_floors(folder, &disks)?;
    let mut rows = Vec::new();
    for (limit, depth, bar) in [
        ("216G", 1, 0.8),
        ("216G", 32, 0.8),
        ("8G", 1, 0.5),
        ("8G", 32, 0.7),
    ] {
        pool.head()
            .cli_ok(&["pool", "set", "--dirty-limit", limit])?;
        let name = format!("4 KiB writes, dirty limit {limit}, depth {depth}, IOPS");
        if !plan.wants(&name) {
            continue;
        }
        eprintln!("{name}");
        let pattern = Pattern {
            depth,
            ..scattered(places, 4096)
        };
        let rates = plan.in_turn(1 + floors.len(), |side| {
            if side > 0 {
                return bench.rate(&floors[side - 1], pattern);
            }
            // The log of a running database is full. A pass over all places is needed only if they stay there.
            load::fill_as(
                &volume,
                scattered(if limit == "8G" { places / 16 } else { places }, 4096),
            )?;
            let rate = bench.rate(&volume, pattern)?;
            wait_for_sweeps(&pool).map(|()| rate)
        })?;
        let row = Row::beside_fastest(
            &name,
            &rates[0],
            rates[1..].iter().map(|it| ("the floor", it)),
        );
        rows.push(row.with_bar(Bar::RatioAtLeast(bar)));
    }
    if plan.wants(MIX) {
        rows.extend(mix(&mut pool, &volume, places, plan)?);
    }
    Ok(rows)
}

fn scattered(places: u64, length_bytes: u32) -> Pattern {
    let run_bytes = u64::from(length_bytes);
    Pattern {
        length_bytes,
        span_bytes: places * run_bytes,
        run_bytes,
        spread: STRIDE_BYTES / run_bytes,
        ..WRITES_32
    }
}

/// Waits until the logs are empty, so that storing their checksums disturbs no other run. Fails if a copy was lost.
fn wait_for_sweeps(pool: &Pool) -> Result<()> {
    let volume = pool.head().cli_json(&["volume", "show", "bench"])?;
    ensure!(
        volume["health"] == "good",
        "the volume is degraded: {}",
        volume["plexes"]
    );
    pool.wait_for_all("volume", "empty logs", |it| {
        it["log_wait_percent"].is_null()
    })
}

/// The mix alone, and while another volume is copied to the standby.
fn mix(pool: &mut Pool, volume: &Subject, places: u64, plan: &Plan) -> Result<[Row; 2]> {
    let other_mib = plan.scaled(RESYNC_MIB);
    let other = create_volume(pool.head(), "other", other_mib, &[])?;
    let run = || -> Result<[f64; 2]> {
        let sample = load::run(
            volume,
            Pattern {
                read_percent: 70,
                ..scattered(places, 8192)
            },
            1,
            plan.run,
        )?;
        Ok([
            sample.per_second,
            milliseconds(sample.tail.context("no command has ended")?),
        ])
    };
    let rounds = plan.repeat(|_| {
        pool.wait_until_well()?;
        let alone = run()?;
        wait_for_sweeps(pool)?;
        pool.kill_standby()?;
        load::fill(&other, 256 << 10, 8, other_mib << 20)?;
        pool.start_standby()?;
        pool.wait_for_all("volume", "the resync", |it| {
            let mut copies = it["plexes"].as_array().into_iter().flatten();
            copies.all(|it| it["state"] != "detached")
                && (it["name"] == "other" || it["health"] == "good")
        })?;
        let beside = run()?;
        let has_ended = pool.head().cli_json(&["volume", "show", "other"])?["health"] == "good";
        ensure!(
            !has_ended || plan.shrink > 1,
            "the resync has ended before the run: use fewer --seconds"
        );
        Ok([beside, alone])
    })?;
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

/// Allocates the places from `start` on. For a write to a hole, ext4 sets several MiB aside, and can then run out of space.
fn allocate(file: &File, start: u64, places: u64) -> Result<()> {
    Ok((0..places).try_for_each(|it| {
        fallocate(
            file,
            FallocateFlags::empty(),
            start + it * STRIDE_BYTES,
            8192,
        )
    })?)
}

/// The same in the files of both servers. A marked first block shows where each has the volume.
fn allocate_copies(pool: &Pool, volume: &Subject, places: u64) -> Result<()> {
    const MARK: [u8; 4096] = [0xd6; 4096];
    const WRITE_10: [u8; 10] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 8, 0];
    let mut session = Session::login(volume.portal, &volume.name, volume.lun, 1, WRITES_32)?;
    session.take_attentions()?;
    ensure!(
        session.command(&WRITE_10, &MARK)? == 0,
        "the first write has failed"
    );
    for path in &pool.voters()[..2] {
        let file = File::options().read(true).write(true).open(path)?;
        let (mut at, mut block) = (0, [0; 4096]);
        while block != MARK {
            at =
                seek(&file, SeekFrom::Data(at + 4096)).context("finding the volume in its file")?;
            file.read_exact_at(&mut block, at)?;
        }
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        allocate(&file, at, places)?;
    }
    Ok(())
}

/// A sparse file in which all places are written.
fn written_file(path: PathBuf, places: u64) -> Result<PathBuf> {
    let file = File::create_new(&path)?;
    allocate(&file, 0, places)?;
    (0..places).try_for_each(|place| file.write_all_at(&[1; 8192], place * STRIDE_BYTES))?;
    file.sync_all()?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(path)
}
