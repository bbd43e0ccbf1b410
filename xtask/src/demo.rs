//! The README's first command: the demo in a release build.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tools::checkout::{CARGO_LIMIT, cargo, target_folder};
use tools::process::{command, finish, run_within};

const LIMIT: Duration = Duration::from_secs(60);

/// `cargo run` in the checkout is ringfence, as the README has it, and the demo of the release build ends well. What the
/// demo tells is a test of the crate `ringfence`.
///
/// # Errors
/// When it does not.
pub fn run() -> Result<String> {
    let version = ["run", "-q", "--release", "--locked", "--", "--version"];
    let version = run_within(&mut cargo(&version), CARGO_LIMIT)?;
    ensure!(
        version.starts_with("ringfence "),
        "cargo run is not ringfence but {version}"
    );
    let binary = target_folder()?.join("release/ringfence");
    let start = Instant::now();
    let finished = finish(&mut command(&binary.to_string_lossy(), ["demo"]), LIMIT)?;
    ensure!(
        finished.code == 0,
        "exit code {}:\n{}",
        finished.code,
        finished.text()
    );
    Ok(format!("{:.1} s", start.elapsed().as_secs_f32()))
}
