//! Random writes over a default volume of 1 TiB on two servers. Nearly each of them enters an extent that is not logged.

use std::path::Path;

use anyhow::Result;

use super::pool::{Link, Pool};
use super::{SPARE_MIB, WRITES_32};
use crate::load;
use crate::plan::Plan;
use crate::session::Pattern;
use crate::table::{Bar, Row};
use crate::volumes::create_volume;

const MEASURE: &str = "two servers on a disk, 4 KiB writes over 1 TiB, depth 32, IOPS";
/// A run is so many times longer than usual, so that it fills the log.
const LONGER: u32 = 10;

/// Compares with the release `commit`. Each run has a new pool, so that no sweep of one side disturbs the other.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn beside_release(
    disk: &Path,
    [ours, released]: [&Path; 2],
    commit: &str,
    plan: &Plan,
) -> Result<Option<Row>> {
    let size_mib = plan.scaled(1 << 20);
    let pattern = Pattern {
        span_bytes: size_mib << 20,
        ..WRITES_32
    };
    let rate = |binary| {
        let folder = disk.join("scattered");
        let pool = Pool::start(&folder, binary, Link::Encrypted, 2 * size_mib + SPARE_MIB)?;
        let volume = create_volume(pool.active(), "bench", size_mib, &[])?;
        let sample = load::run(&volume, pattern, 1, plan.run * LONGER)?;
        drop(pool);
        std::fs::remove_dir_all(folder)?;
        Ok(sample.per_second)
    };
    let compare = || {
        plan.compare(
            MEASURE,
            commit,
            Bar::NotClearlyWorse,
            || rate(ours),
            || rate(released),
        )
    };
    plan.wants(MEASURE).then(compare).transpose()
}
