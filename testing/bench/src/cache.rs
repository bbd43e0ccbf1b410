//! Whether the history of a cached file on a disk shows in its rates. The target has one processor and the client another.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::load;
use super::session::Pattern;
use super::spdk::{CLIENT, Place, SPAN_BYTES, VOLUME_MIB, ringfence, stay_on};
use super::table::{Bar, Row};

/// Measures in alternating runs.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, rounds: u32, run: Duration) -> Result<Vec<Row>> {
    let filled = |piece_bytes: u32| {
        let folder = folder.join(piece_bytes.to_string());
        let (daemon, subject) = ringfence(
            &folder,
            binary,
            Place::CachedDisk,
            1,
            VOLUME_MIB + 64,
            VOLUME_MIB,
        )?;
        load::fill(&subject, piece_bytes, 8, SPAN_BYTES)?;
        anyhow::Ok((daemon, subject))
    };
    let ((_large, large), (_paged, paged)) = (filled(256 << 10)?, filled(4096)?);
    rustix::fs::sync();
    let all = sched_getaffinity(None)?;
    stay_on(CLIENT)?;
    let rate = |subject, write| {
        let pattern = Pattern {
            write,
            depth: 32,
            polls: true,
            ..Pattern::reads(SPAN_BYTES)
        };
        Ok(load::run(subject, pattern, 1, run)?.per_second)
    };
    let writes = Row::in_turn(
        "random 4 KiB writes, depth 32, filled by 256 KiB: per second (beside by 4 KiB)".into(),
        Bar::None,
        rounds,
        || rate(&large, true),
        || rate(&paged, true),
    )?;
    let reads = Row::in_turn(
        "random 4 KiB reads, depth 32, right after writes: per second (beside a clean file)".into(),
        Bar::None,
        rounds,
        || rate(&large, true).and_then(|_| rate(&large, false)),
        || {
            rustix::fs::sync();
            rate(&large, false)
        },
    )?;
    sched_setaffinity(None, &all)?;
    Ok(vec![writes, reads])
}
