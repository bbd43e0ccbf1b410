//! Whether the history of a cached file on a disk shows in its rates. The target has one processor and the client another.

use std::path::Path;

use anyhow::Result;

use super::pinned::{self, Client, DEVICE_FILE, Place, SPAN_BYTES};
use super::plan::Plan;
use super::session::Pattern;
use super::table::{Bar, Row};
use super::{load, locked};

/// Measures in alternating runs.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let filled = |piece_bytes: u32| {
        let folder = folder.join(piece_bytes.to_string());
        let (daemon, subject) = pinned::filled(&folder, binary, Place::CachedDisk, 1, piece_bytes)?;
        anyhow::Ok(((daemon, locked::lock(&folder.join(DEVICE_FILE))?), subject))
    };
    let ((_large, large), (_paged, paged)) = (filled(256 << 10)?, filled(4096)?);
    rustix::fs::sync();
    let _client = Client::pin()?;
    let rate = |subject, write| {
        let pattern = Pattern {
            write,
            depth: 32,
            polls: true,
            ..Pattern::reads(SPAN_BYTES)
        };
        Ok(load::run(subject, pattern, 1, plan.run)?.per_second)
    };
    let mut rows = Vec::new();
    let writes = "random 4 KiB writes, depth 32, file filled in 256 KiB pieces, IOPS";
    if plan.wants(writes) {
        rows.push(plan.compare(
            writes,
            "filled in 4 KiB pieces",
            Bar::None,
            || rate(&large, true),
            || rate(&paged, true),
        )?);
    }
    let reads = "random 4 KiB reads, depth 32, right after writes, IOPS";
    if plan.wants(reads) {
        rows.push(plan.compare(
            reads,
            "a clean file",
            Bar::None,
            || rate(&large, true).and_then(|_| rate(&large, false)),
            || {
                rustix::fs::sync();
                rate(&large, false)
            },
        )?);
    }
    Ok(rows)
}
