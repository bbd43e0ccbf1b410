//! The two ways to build the program that the README names: `cargo demo` and the release build.

use anyhow::{Result, ensure};
use tools::checkout::{CARGO_LIMIT, cargo, target_folder};
use tools::process::{command, run_within};

/// Runs the demo with both builds. Only the quick build may say that it is unoptimized. What the demo prints is tested in the
/// crate `ringfence`.
///
/// # Errors
/// When a demo fails, or a build describes itself wrongly.
pub fn run() -> Result<String> {
    let number = env!("CARGO_PKG_VERSION");
    for (demo, folder, remark) in [
        (&["demo"][..], "debug", " (unoptimized build)"),
        (
            &["run", "--locked", "--release", "--", "demo"],
            "release",
            "",
        ),
    ] {
        run_within(&mut cargo(demo), CARGO_LIMIT)?;
        let program = target_folder()?.join(folder).join("ringfence");
        let version = tools::process::run(&mut command(&program.to_string_lossy(), ["--version"]))?;
        ensure!(
            version == format!("ringfence {number}{remark}\n"),
            "the {folder} build prints the version {version}"
        );
    }
    Ok(String::new())
}
