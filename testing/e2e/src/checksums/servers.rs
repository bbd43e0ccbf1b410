//! Damage on each of two servers, through a switch and a failover. The step `servers` has the failovers under load.

use anyhow::{Context as _, Result, ensure};

use super::blocks::StoredBlock;
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::servers::lab::{Lab, NAMES, eventually, items};
use crate::servers::setup::{A, B};
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;

/// Runs the case in a lab of its own.
pub fn run(context: &Context) -> Result<()> {
    let mut lab = Lab::start(context, "sums")?;
    damage_both_servers(&mut lab).with_context(|| format!("two servers\n{}", lab.logs()))
}

/// Reads or writes block `number`, which is filled with that byte. Each block lies in a region of its own.
fn qemu(lab: &Lab, verb: &str, number: u8) -> Result<()> {
    let url = format!("iscsi://{POOL_ADDRESS}/{TARGET}/0");
    let command = format!("{verb} -P {number} {}M 4k", 2 * number);
    lab.network
        .as_guest(|| qemu_io(&url, "raw", &[&command]).map(drop))
}

/// Damages block `number` on `server`. `active` is asked for its place.
fn damage(lab: &Lab, active: usize, server: usize, number: u8) -> Result<StoredBlock> {
    let map = lab.computers[active].cli_json(&["volume", "map", "db"])?;
    let is_there = |it: &&serde_json::Value| {
        it["device"]
            .as_str()
            .is_some_and(|name| name.starts_with(NAMES[server]))
    };
    let extent = items(&map["extents"]).find(is_there);
    let copy = extent
        .and_then(|it| it["copy"].as_u64())
        .context("a copy on that server")?;
    let block = StoredBlock::find(&map, copy, number, |device| {
        lab.computers[server].path(&format!("{device}.img"))
    })?;
    block.damage()?;
    Ok(block)
}

fn expect_repair(lab: &Lab, active: usize, number: u8, block: &StoredBlock) -> Result<()> {
    qemu(lab, "read", number)?;
    let device = lab.computers[active].cli_json(&["device", "show", &block.device])?;
    ensure!(
        block.is_intact()? && device["checksum_errors"] == 1,
        "block {number}: {device}"
    );
    lab.computers[active]
        .cli_ok(&["device", "clear-errors", &block.device])
        .map(drop)
}

fn wait_for_guest(lab: &Lab, server: usize) -> Result<()> {
    lab.wait_until_serving(server)?;
    eventually("the pool's address", || qemu(lab, "read", 0))
}

fn damage_both_servers(lab: &mut Lab) -> Result<()> {
    lab.set_up_pool()?;
    lab.wait_until_well()?;
    let volume = lab.computers[A].cli_json(&["volume", "create", "db", "--size", "8M"])?;
    ensure!(volume["checksums"].is_object(), "{volume}");
    lab.computers[A].cli_ok(&["grant", "db", "*", "rw"])?;
    (1..=3).try_for_each(|number| qemu(lab, "write", number))?;
    // The active server reads its own copy.
    expect_repair(lab, A, 1, &damage(lab, A, A, 1)?)?;

    let on_standby = damage(lab, A, B, 2)?;
    lab.wait_until_well()?;
    lab.computers[A].cli_ok(&["server", "switch", NAMES[B]])?;
    wait_for_guest(lab, B)?;
    expect_repair(lab, B, 2, &on_standby)?;

    lab.wait_until_well()?;
    let only_copy = damage(lab, B, A, 3)?;
    lab.kill(B)?;
    wait_for_guest(lab, A)?;
    (1..=2).try_for_each(|number| qemu(lab, "read", number))?;
    let error = qemu(lab, "read", 3)
        .err()
        .context("the damaged block is read")?;
    ensure!(
        !format!("{error:#}").contains("verification failed"),
        "the guest got damaged data"
    );
    lab.start_computer(B)?;
    eventually("the good copy to be back", || qemu(lab, "read", 3))?;
    ensure!(only_copy.is_intact()?, "the damaged copy is not repaired");
    eventually("equal copies", || lab.verify(A))
}
