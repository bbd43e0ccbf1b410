//! What a disk does without a target and a network: `fio` with io_uring and direct I/O.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::session::Pattern;
use tools::process::{command, run};

/// Commands a second, with as many outstanding as all `sessions` have, and one more `option` of fio's.
///
/// # Errors
/// When fio is not installed, or fails.
pub fn rate(
    file: &Path,
    pattern: Pattern,
    sessions: u32,
    duration: Duration,
    option: &str,
) -> Result<f64> {
    let kind = if pattern.write { "write" } else { "read" };
    let order = if pattern.random { "rand" } else { "" };
    let mut fio = command("fio", ["--name=limit", "--direct=1", "--ioengine=io_uring"]);
    fio.args(["--time_based", "--output-format=json", option])
        .arg(format!("--filename={}", file.display()))
        .arg(format!("--offset={}", pattern.start_bytes))
        .arg(format!("--size={}", pattern.span_bytes))
        .arg(format!("--rw={order}{kind}"))
        .arg(format!("--bs={}", pattern.length_bytes))
        .arg(format!("--iodepth={}", pattern.depth * sessions))
        .arg(format!("--runtime={}ms", duration.as_millis()));
    let told: serde_json::Value = serde_json::from_str(&run(&mut fio)?)?;
    let rate = told["jobs"][0][kind]["iops"].as_f64();
    rate.context("fio tells no rate")
}
