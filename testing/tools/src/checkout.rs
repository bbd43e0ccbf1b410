//! The checkout, and what cargo builds in it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use crate::architecture::Architecture;
use crate::process::{command, finish, run, run_shown, run_within, succeeds, tail};

/// Ends a command of cargo that hangs. The longest is `cargo xtask package`, which takes almost an hour on two processors.
pub const CARGO_LIMIT: Duration = Duration::from_secs(2 * 3600);

/// The root of the checkout.
pub fn root() -> &'static Path {
    // This crate is in testing/ of it.
    let mut above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    above.nth(2).unwrap_or_else(|| Path::new("."))
}

/// `cargo` in the checkout.
pub fn cargo(args: &[&str]) -> Command {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut cargo = command(&cargo, args);
    cargo.current_dir(root());
    // Of `cargo xtask`; build scripts that look at these would run again after every build by hand.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_MANIFEST_") || text.starts_with("CARGO_PKG_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// What cargo says of the workspace, without other people's packages.
///
/// # Errors
/// When cargo does not say.
pub fn metadata() -> Result<Value> {
    let text = run(&mut cargo(&["metadata", "--format-version=1", "--no-deps"]))?;
    Ok(serde_json::from_str(&text)?)
}

/// Where cargo builds the workspace.
///
/// # Errors
/// When cargo does not say.
pub fn target_folder() -> Result<PathBuf> {
    let metadata = metadata()?;
    let folder = metadata["target_directory"].as_str();
    Ok(folder.context("cargo's target folder")?.into())
}

/// Builds all tests, and the programs that the steps with real clients run. Returns the folder of the programs.
///
/// # Errors
/// When something does not compile.
pub fn build_tested() -> Result<PathBuf> {
    // With `--tests`, the crates have the same features as in `cargo test --workspace`. So none is compiled again.
    let mut build = cargo(&["build", "-q", "--locked", "--workspace", "--tests"]);
    build.args(["--bin=e2e", "--bin=fence_ringfence", "--bin=ringfence-csi"]);
    let finished = finish(&mut build, CARGO_LIMIT)?;
    ensure!(finished.code == 0, "{}", tail(&finished.stderr, 120));
    Ok(target_folder()?.join("debug"))
}

/// The target for an architecture and a C library, `gnu` or `musl`. It is installed if necessary.
///
/// # Errors
/// The toolchain does not have it.
pub fn triple(architecture: Architecture, library: &str) -> Result<String> {
    let triple = format!("{}-unknown-linux-{library}", architecture.gnu);
    let sysroot = run(command("rustc", ["--print=sysroot"]).current_dir(root()))?;
    let library = format!("lib/rustlib/{triple}/lib");
    let is_there = Path::new(sysroot.trim()).join(library).exists();
    if !is_there && !succeeds(command("rustup", ["target", "add", &triple]).current_dir(root())) {
        bail!("the toolchain has no target {triple}, and rustup cannot add it");
    }
    Ok(triple)
}

/// Builds programs of these crates, and shows the progress. Returns their folder.
///
/// # Errors
/// When something does not compile.
pub fn build_programs(
    profile: &str,
    triple: Option<&str>,
    crates: &[&str],
    programs: &[&str],
) -> Result<PathBuf> {
    let mut build = cargo(&["build", "--locked", "--profile", profile]);
    build.args(crates.iter().map(|name| format!("-p={name}")));
    for program in programs {
        build.args(["--bin", program]);
    }
    let mut folder = target_folder()?;
    if let Some(triple) = triple {
        Architecture::prepare(triple, build.args(["--target", triple]));
        folder.push(triple);
    }
    run_shown(&mut build)?;
    Ok(folder.join(if profile == "dev" { "debug" } else { profile }))
}

/// Builds the simulations, optimized and with every assertion; gives the program.
///
/// # Errors
/// When it does not compile.
pub fn build_simulation() -> Result<PathBuf> {
    Ok(build_programs("simulation", None, &["simulation"], &[])?.join("simulation"))
}

/// Builds ringfence as `cargo install` does; gives its path.
///
/// # Errors
/// When it does not compile.
pub fn build_release() -> Result<PathBuf> {
    let build = ["build", "-q", "--locked", "--release", "--bin=ringfence"];
    run_within(&mut cargo(&build), CARGO_LIMIT)?;
    let path = target_folder()?.join("release/ringfence");
    ensure!(path.exists(), "{} was not built", path.display());
    Ok(path)
}

/// Builds ringfence as `cargo install` does, but with nothing counted; gives its path in `folder`.
///
/// # Errors
/// When it does not compile.
pub fn build_uncounted(folder: &Path) -> Result<PathBuf> {
    let mut build = cargo(&["build", "-q", "--locked", "--release", "-p=ringfence"]);
    build.args([
        "-p=figures",
        "--bin=ringfence",
        "--features=figures/uncounted",
    ]);
    run_within(&mut build, CARGO_LIMIT)?;
    let path = folder.join("ringfence-uncounted");
    std::fs::copy(target_folder()?.join("release/ringfence"), &path)?;
    // That build has replaced the usual program.
    build_release()?;
    Ok(path)
}
