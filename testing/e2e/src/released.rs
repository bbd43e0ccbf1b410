//! The programs of released versions, for the tests that run them beside the present one.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use tools::checkout;
use tools::process::{command, run, run_within};

/// The commit of the last release.
pub const LAST: &str = "9d59cc4c";

/// The program of a commit. It is built from the repository's history once, and kept in cargo's target folder.
///
/// # Errors
/// The checkout lacks the commit, or it does not compile.
pub fn binary(commit: &str) -> Result<PathBuf> {
    build(commit, "dev", "ringfence")
}

/// As [`binary`], optimized as in the packages of that commit.
///
/// # Errors
/// As for [`binary`].
pub fn optimized_binary(commit: &str) -> Result<PathBuf> {
    build(commit, "dist", "ringfence-optimized")
}

fn build(commit: &str, profile: &str, name: &str) -> Result<PathBuf> {
    let cache = checkout::target_folder()?.join("released").join(commit);
    let binary = cache.join(name);
    if binary.exists() {
        return Ok(binary);
    }
    let (source, archive) = (cache.join("source"), cache.join("source.tar"));
    std::fs::create_dir_all(&source)?;
    let mut git = command("git", ["archive", commit, "--output"]);
    run(git.arg(&archive).current_dir(checkout::root())).with_context(|| {
        format!("this checkout lacks commit {commit}: fetch the whole history, or copy a build of it to {}", binary.display())
    })?;
    run(command("tar", ["-xf"]).arg(&archive).current_dir(&source))?;
    let mut build =
        checkout::cargo(&["build", "--locked", "-p", "ringfence", "--bin", "ringfence"]);
    build.args(["--profile", profile]);
    build.arg("--target-dir").arg(source.join("target"));
    build.env("CARGO_PROFILE_DEV_DEBUG", "none");
    run_within(build.current_dir(&source), checkout::CARGO_LIMIT)?;
    let built = source
        .join("target")
        .join(if profile == "dev" { "debug" } else { profile });
    std::fs::rename(built.join("ringfence"), &binary)?;
    std::fs::remove_dir_all(&source)?;
    std::fs::remove_file(&archive)?;
    Ok(binary)
}
