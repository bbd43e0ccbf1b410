//! The two ways to build the program that the README names: `cargo demo` and the release build.

use anyhow::{Result, ensure};
use tools::checkout::{CARGO_LIMIT, cargo};
use tools::process::run_within;

/// Runs the demo with both builds. Only the quick build may say that it is unoptimized. What the demo prints is tested in the
/// crate `ringfence`.
///
/// # Errors
/// When a demo fails, or a build describes itself wrongly.
pub fn run() -> Result<String> {
    run_within(&mut cargo(&["demo"]), CARGO_LIMIT)?;
    let run = |profile: &str, argument: &str| {
        let arguments = [
            "run",
            "-q",
            "--locked",
            "--profile",
            profile,
            "--",
            argument,
        ];
        run_within(&mut cargo(&arguments), CARGO_LIMIT)
    };
    let number = env!("CARGO_PKG_VERSION");
    for (profile, remark) in [("demo", " (unoptimized build)"), ("release", "")] {
        let version = run(profile, "--version")?;
        ensure!(
            version == format!("ringfence {number}{remark}\n"),
            "the profile {profile} prints the version {version}"
        );
    }
    run("release", "demo")?;
    Ok(String::new())
}
