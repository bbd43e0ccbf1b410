//! UNMAP gives space back to the pool, and to the file below it.

use std::os::unix::fs::MetadataExt;

use anyhow::{Result, ensure};
use serde_json::Value;
use tools::process::{command, wait_for};

use super::{thin_bytes, with_pool};
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::storage::lab::{LIMIT, Lab};
use crate::targets::Target;

const MIB: u64 = 1 << 20;

pub(super) fn run(context: &Context) -> Result<String> {
    with_pool(context, "thin-trim", (&["d1"], 256), &[], |lab| {
        let url = lab.daemon.url(0, lab.create("disk", 1024, &["--thin"])?);
        let io = |commands: &[&str]| qemu_io(&url, "raw", commands);
        let empty_bytes = file_bytes(lab)?;
        io(&["write -P 1 0 32M", "write -P 2 1000M 16M"])?;
        ensure!(thin_bytes(lab)? == 48 * MIB && file_bytes(lab)? >= empty_bytes + 48 * MIB);

        // Both ends of the UNMAP lie within a chunk. The second command is a WRITE SAME.
        io(&["discard 1056k 30M", "write -z -u 1000M 16M"])?;
        let chunk = 64 << 10;
        let left = [(0, MIB + chunk), (31 * MIB, MIB)];
        ensure!(
            mapped(&url)? == left,
            "GET LBA STATUS shows {:?}",
            mapped(&url)?
        );
        io(&[
            "read -P 1 0 1056k",
            "read -P 0 1088k 29M",
            "read -P 1 31776k 992k",
            "read -P 0 1000M 16M",
        ])?;
        gets_back(lab, 2 * MIB + chunk, empty_bytes)?;

        // A snapshot keeps what the volume unmaps.
        io(&["write -P 3 0 32M"])?;
        lab.cli(&["snapshot", "create", "disk@kept"])?;
        io(&["discard 0 32M", "read -P 0 0 32M"])?;
        ensure!(mapped(&url)?.is_empty() && thin_bytes(lab)? == 32 * MIB);
        lab.cli(&["snapshot", "delete", "disk@kept"])?;
        gets_back(lab, 0, empty_bytes)?;
        Ok("the pool and its file have their space back".to_owned())
    })
}

/// Waits until the chunks take `left_bytes`, and the file takes little more than that and `empty_bytes`.
fn gets_back(lab: &Lab, left_bytes: u64, empty_bytes: u64) -> Result<()> {
    wait_for("the pool to get the space back", LIMIT, || {
        (thin_bytes(lab).ok()? == left_bytes).then_some(())
    })?;
    wait_for("the file to get the space back", LIMIT, || {
        (file_bytes(lab).ok()? < empty_bytes + left_bytes + 8 * MIB).then_some(())
    })
}

fn file_bytes(lab: &Lab) -> Result<u64> {
    Ok(std::fs::metadata(lab.file("d1"))?.blocks() * 512)
}

/// The start and the length of each range that has space, as QEMU learns them.
fn mapped(url: &str) -> Result<Vec<(u64, u64)>> {
    let map = tools::process::run(&mut command(
        "qemu-img",
        ["map", "-f", "raw", "--output=json", url],
    ))?;
    let ranges: Vec<Value> = serde_json::from_str(&map)?;
    let with_data = ranges.iter().filter(|range| range["data"] == true);
    Ok(with_data
        .filter_map(|range| range["start"].as_u64().zip(range["length"].as_u64()))
        .collect())
}
