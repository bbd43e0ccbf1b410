//! Whether the rate grows with a second processor. The client shares that one, so that it sleeps when it has nothing to do.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::load;
use super::session::Pattern;
use super::spdk::{CLIENT, Place, SPAN_BYTES, VOLUME_MIB, WORKLOADS, ringfence, stay_on};
use super::table::{Bar, Row};

/// Measures in alternating runs, on files in memory.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, rounds: u32, run: Duration) -> Result<Vec<Row>> {
    let start = |processors: usize| {
        let folder = folder.join(processors.to_string());
        let (daemon, subject) = ringfence(
            &folder,
            binary,
            Place::Memory,
            processors,
            VOLUME_MIB + 64,
            VOLUME_MIB,
        )?;
        load::fill(&subject, 256 << 10, 8, SPAN_BYTES)?;
        anyhow::Ok((daemon, subject))
    };
    let ((_one, one), (_two, two)) = (start(1)?, start(2)?);
    let all = sched_getaffinity(None)?;
    stay_on(CLIENT)?;
    let mut rows = Vec::new();
    // A session stays with one reactor: each workload is that of several.
    for (name, pattern, ..) in WORKLOADS
        .into_iter()
        .filter(|(_, pattern, ..)| pattern.depth >= 8)
    {
        let pattern = Pattern {
            span_bytes: SPAN_BYTES,
            ..pattern
        };
        let rate = |subject| Ok(load::run(subject, pattern, 4, run)?.per_second);
        let measure = format!("{name}, in each of 4 sessions: per second");
        rows.push(Row::in_turn(
            measure,
            Bar::None,
            rounds,
            || rate(&two),
            || rate(&one),
        )?);
    }
    sched_setaffinity(None, &all)?;
    Ok(rows)
}
