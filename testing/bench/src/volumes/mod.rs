//! Volumes: what the layer costs beside plain files, moves beside plain copies, and very many of them.

pub mod large;
pub mod layer;
pub mod many;
pub mod moves;

use anyhow::{Context as _, Result};
use e2e::targets::ringfence::Ringfence;

use super::load::Subject;

/// The initiator that reads and writes where its name does not matter.
pub const GUEST: &str = "iqn.2026-11.dev.ringfence:guest";

/// Adds a new file that is used with direct I/O.
pub fn add_direct_device(daemon: &Ringfence, name: &str, size_mib: u64) -> Result<()> {
    let path = daemon.path(&format!("{name}.img"));
    let path = path.to_str().context("a path in UTF-8")?;
    daemon
        .cli_ok(&[
            "device",
            "add",
            name,
            path,
            "--size",
            &format!("{size_mib}M"),
            "--direct",
        ])
        .map(drop)
}

/// Creates a volume that every initiator may write.
pub fn create_volume(
    daemon: &Ringfence,
    name: &str,
    size_mib: u64,
    options: &[&str],
) -> Result<Subject> {
    let create = ["volume", "create", name, "--size", &format!("{size_mib}M")];
    daemon.cli_ok(&[&create, options].concat())?;
    grant_to_all(daemon, name)
}

/// Lets every initiator write a volume.
pub fn grant_to_all(daemon: &Ringfence, name: &str) -> Result<Subject> {
    daemon.cli_ok(&["grant", name, "*", "rw"])?;
    let lun = daemon.cli_json(&["volume", "show", name])?["lun"].as_u64();
    Subject::of(daemon, lun.context("a LUN")?.try_into()?)
}
