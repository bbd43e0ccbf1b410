//! How long two servers take for a resync and for a failover, compared with the last release.

use std::path::Path;

use anyhow::Result;

use super::failover::failover_ms;
use super::pool::{Link, POOL_MIB, Pool};
use crate::control::Control;
use crate::fence::lun;
use crate::load;
use crate::plan::Plan;
use crate::table::{Bar, Row, grouped, milliseconds};
use crate::volumes::{create_volume, moves};

/// Compares with the release `commit`. Each program has a pool of its own.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn beside_release(
    disk: &Path,
    [ours, released]: [&Path; 2],
    commit: &str,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let (size_mib, count) = (plan.scaled(512), plan.scaled(1000));
    let resync = format!("two servers, a resync of {size_mib} MiB, ms");
    let failover = format!(
        "two servers, a failover with {} volumes, ms",
        grouped(count)
    );
    // The measured volume is the last one.
    let start = |name: &str, binary: &Path, volumes: u64| -> Result<_> {
        let pool = Pool::start(&disk.join(name), binary, Link::Encrypted, POOL_MIB)?;
        Control::connect(pool.active())?.create_volumes(1..volumes.try_into()?)?;
        Ok((create_volume(pool.active(), "data", size_mib, &[])?, pool))
    };
    let row = |measure: &str, times: Vec<Vec<f64>>| {
        Row::beside(measure, &times[0], commit, &times[1]).with_bar(Bar::RatioAtMost(1.2))
    };
    let mut rows = Vec::new();
    if plan.wants(&resync) {
        eprintln!("{resync}");
        let sides = [
            start("resync", ours, 1)?,
            start("released-resync", released, 1)?,
        ];
        let times = plan.in_turn(2, |side| {
            let (volume, pool) = &sides[side];
            pool.wait_until_well()?;
            let fill = || load::fill(volume, 256 << 10, 8, size_mib << 20);
            moves::time_resync(pool.active(), "data", "b", fill).map(milliseconds)
        })?;
        rows.push(row(&resync, times));
    }
    if plan.wants(&failover) {
        eprintln!("{failover}");
        let mut sides = [
            start("failover", ours, count)?,
            start("released-failover", released, count)?,
        ];
        let times = plan.at_most(3).in_turn(2, |side| {
            let (volume, pool) = &mut sides[side];
            failover_ms(pool, lun(volume.lun.into())?, 0)
        })?;
        rows.push(row(&failover, times));
    }
    Ok(rows)
}
