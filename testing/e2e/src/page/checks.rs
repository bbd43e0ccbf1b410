//! The checks that come from npm: the linter, the type checker and axe-core.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tools::checkout::root;
use tools::process::{command, run, run_within};

const LIMIT: Duration = Duration::from_secs(600);

/// Installs them in `.cache/web`, and runs the first two on a copy of the web UI. Returns the script of axe-core.
pub(super) fn lint() -> Result<String> {
    let folder: PathBuf = root().join(".cache/web");
    let lock = |folder: PathBuf| std::fs::read(folder.join("package-lock.json")).ok();
    let is_installed = lock(folder.clone()) == lock(root().join("testing/web"))
        && folder.join("node_modules/.package-lock.json").exists();
    let copy = "mkdir -p .cache/web && rm -rf .cache/web/files && \
                cp -r testing/web/* docs/openapi.json crates/management/server/src/web/page/files .cache/web";
    run(command("sh", ["-c", copy]).current_dir(root()))?;
    if !is_installed {
        run_within(
            command("npm", ["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
                .current_dir(&folder),
            LIMIT,
        )
        .context("this step needs Node.js 18 and npm")?;
    }
    run_within(command("npm", ["run", "check"]).current_dir(&folder), LIMIT)?;
    Ok(std::fs::read_to_string(
        folder.join("node_modules/axe-core/axe.min.js"),
    )?)
}
