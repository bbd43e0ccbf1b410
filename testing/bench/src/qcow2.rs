//! qcow2 images as a peer, through `qemu-img`. It writes directly to the image's file, without a network.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tools::process::{command, run_within};

/// The size of a qcow2 cluster, and of a chunk of ringfence.
pub const CHUNK_BYTES: u64 = 64 << 10;
const LIMIT: Duration = Duration::from_secs(600);

/// Runs `qemu-img` in `folder`. Spaces separate the arguments.
///
/// # Errors
/// When it fails.
pub fn qemu_img(folder: &Path, arguments: &str) -> Result<String> {
    let mut tool = command("qemu-img", arguments.split(' '));
    run_within(tool.current_dir(folder), LIMIT)
}

/// Writes 4 KiB durably to the start of each of the first `count` clusters of an image. Returns the writes per second.
///
/// # Errors
/// When `qemu-img` fails, or prints no time.
pub fn first_writes(folder: &Path, image: &str, count: u64, depth: u32) -> Result<f64> {
    let bench = format!(
        "bench -w -t directsync -f qcow2 -s 4096 -S {CHUNK_BYTES} -c {count} -d {depth} {image}"
    );
    let printed = qemu_img(folder, &bench)?;
    let rest = printed.split("completed in ").nth(1);
    let seconds = rest.and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok());
    Ok(count as f64 / seconds.with_context(|| printed.clone())?)
}
