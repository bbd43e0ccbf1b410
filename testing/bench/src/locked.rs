//! Keeps a file of a disk in the page cache. Some kernels evict cached pages although memory is free: DAMON does it on hosts
//! that want the memory back. It cannot evict locked pages.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tools::packages::ensure_installed;
use tools::process::{Background, command, wait_for};

use crate::process_cost::status_kib;

/// Locks all pages of `file` until the result is dropped.
///
/// # Errors
/// When `vmtouch` is missing, or may not lock so much.
pub fn lock(file: &Path) -> Result<Background> {
    ensure_installed("vmtouch")?;
    let size_kib = std::fs::metadata(file)?.len() >> 10;
    let mut vmtouch = command("vmtouch", ["-l", "-m", "1G"]);
    let process = Background::start(vmtouch.arg(file), &file.with_extension("vmtouch"))?;
    wait_for("locked pages", Duration::from_secs(60), || {
        let has_all = |field| status_kib(process.pid(), field).is_ok_and(|kib| kib >= size_kib);
        (has_all("VmLck:") && has_all("VmRSS:")).then_some(())
    })
    .with_context(|| process.log_tail())?;
    Ok(process)
}
