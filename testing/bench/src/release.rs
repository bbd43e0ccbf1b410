//! Volumes without snapshots, compared with the last release. Both programs serve the same files in turn, because two files of
//! one disk can differ by a third.

use std::path::Path;

use anyhow::Result;
use e2e::released::LAST;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};

use crate::data_path::WORKLOADS;
use crate::fence;
use crate::load::{self, Subject};
use crate::pinned::{self, Client, OVERHEAD_MIB, SPAN_MIB};
use crate::plan::Plan;
use crate::servers::{in_memory, recovery, scattered};
use crate::session::Pattern;
use crate::table::{Bar, Row};
use crate::volumes::{add_direct_device, create_volume};

/// Measures in alternating runs: a cached volume in memory, and a durable one with two copies on the disk.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(
    memory: &Path,
    disk: &Path,
    binary: &Path,
    released: &Path,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let size_mib = plan.scaled(SPAN_MIB);
    let mut rows = Vec::new();
    for (folder, kind) in [(memory, "cached"), (disk, "two durable copies")] {
        let daemon = Ringfence::new(released, folder, loopback_portals(1)?)?;
        let mut daemon = daemon.with_arguments(&["--reactors", "1"]);
        daemon.start()?;
        let options = if folder == memory {
            daemon.add_device("a", &format!("{}M", size_mib + OVERHEAD_MIB))?;
            ["--writes", "cached"]
        } else {
            for name in ["a", "b"] {
                add_direct_device(&daemon, name, size_mib + OVERHEAD_MIB)?;
            }
            ["--mirrors", "2"]
        };
        let volume = create_volume(&daemon, "bench", size_mib, &options)?;
        load::fill(&volume, 256 << 10, 8, size_mib << 20)?;
        daemon.terminate()?;
        for (name, pattern, sessions, _) in WORKLOADS {
            let measure = format!("{kind}, {name}, IOPS");
            if !plan.wants(&measure) {
                continue;
            }
            eprintln!("{measure}");
            let pattern = Pattern {
                span_bytes: size_mib << 20,
                polls: true,
                ..pattern
            };
            let rates = plan.in_turn(2, |side| {
                daemon.use_binary([binary, released][side]);
                daemon.start()?;
                pinned::bind(&daemon, 1)?;
                let client = Client::pin()?;
                let sample = load::run(
                    &Subject::of(&daemon, volume.lun)?,
                    pattern,
                    sessions,
                    plan.run,
                )?;
                drop(client);
                daemon.terminate()?;
                Ok(sample.per_second)
            })?;
            rows.push(
                Row::beside(&measure, &rates[0], LAST, &rates[1]).with_bar(Bar::NotClearlyWorse),
            );
        }
    }
    rows.extend(in_memory::beside_release(
        memory,
        [binary, released],
        LAST,
        plan,
    )?);
    rows.extend(scattered::beside_release(
        disk,
        [binary, released],
        LAST,
        plan,
    )?);
    rows.extend(fence::beside_release(disk, [binary, released], LAST, plan)?);
    rows.extend(recovery::beside_release(
        disk,
        [binary, released],
        LAST,
        plan,
    )?);
    Ok(rows)
}
