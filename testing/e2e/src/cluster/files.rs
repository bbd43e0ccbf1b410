//! Files that each node creates in a cluster file system at `/mnt`. Each is named by its number and its checksum.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::vm::guest::Guest;

/// The script that creates them.
pub const PROGRAM: &str = include_str!("../../vm/cluster/rf-files");

/// The number of the last file that a node knows to be durable.
pub fn durable(guest: &mut Guest) -> Result<u64> {
    let text = guest.ok("cat /run/rf-files")?;
    // The file is emptied and then written: it may be caught in between.
    Ok(text.trim().parse().unwrap_or(0))
}

/// Reads all files of a node on another one and compares content and name; returns the highest number.
pub fn verify(reader: &mut Guest, owner: usize) -> Result<u64> {
    let folder = format!("/mnt/node{}", owner + 1);
    let script = format!(
        "set -e; cd {folder}; ls | sed 's/^[0-9]*-\\(.*\\)$/\\1  &/' | sha256sum -c --quiet >&2; ls | sed 's/-.*//' | sort -n | tail -n 1"
    );
    let answer = reader.run_within(&script, Duration::from_secs(60))?;
    ensure!(
        answer.code == 0,
        "files of node {}: {}",
        owner + 1,
        answer.text
    );
    Ok(answer.text.trim().parse()?)
}
