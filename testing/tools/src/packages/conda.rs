//! Programs that Debian 12 does not have. They come from conda-forge.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::checkout::root;
use crate::process::{command, run_within};

/// Installs `packages` into the folder `name` of `.cache`, unless that has `program` already. Returns the folder of the programs.
///
/// # Errors
/// When micromamba is missing or fails.
pub fn install(name: &str, packages: &[&str], program: &str) -> Result<PathBuf> {
    let prefix = root().join(".cache").join(name);
    if !prefix.join("bin").join(program).exists() {
        let mut create = command(
            "micromamba",
            ["create", "-q", "-y", "-c", "conda-forge", "-p"],
        );
        run_within(
            create.arg(&prefix).args(packages),
            Duration::from_secs(1800),
        )
        .context("this step needs micromamba")?;
    }
    Ok(prefix.join("bin"))
}
