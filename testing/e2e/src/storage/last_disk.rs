//! The computer and one of two mirrored disks are gone for good: the other disk alone is not believed by itself, and a person
//! goes on from it on another computer.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use initiator::ReservationType;

use super::client::Client;
use super::lab::{LIMIT, Lab};
use crate::context::Context;
use crate::targets::Target;
use tools::process::wait_for;

const SIZE_MIB: u64 = 16;
const DEVICE_MIB: u64 = 96;
const VOLUME: &str = "data";
const KEY: u64 = 0x1a57;
/// Refused as things stand; a device belongs to another process.
const REFUSED: i32 = 6;
const BUSY: i32 = 7;

/// The scenario, in `folder`.
///
/// # Errors
/// When the disk is believed without being asked for, or what it has is not there afterwards.
pub fn run(context: &Context, folder: &Path) -> Result<()> {
    let (mut client, disk) = lose_the_computer(context, folder)?;
    let disk = disk.to_str().context("a path in UTF-8")?;
    let mut lab = Lab::start(context, &folder.join("new"))?;
    let import = || lab.daemon.cli_finish(&["pool", "import", disk]);
    let refused = import()?;
    ensure!(
        refused.code != 0 && refused.stderr.contains("ringfence pool recover"),
        "one disk of two and a witness is imported, or nobody says what to do:\n{}",
        refused.text()
    );
    let looked = lab
        .daemon
        .cli_json(&["pool", "recover", disk, "--dry-run"])?;
    let left = &looked["volumes"][0];
    ensure!(
        left["volume"] == VOLUME && left["complete"] == true && looked["recovered"] == false,
        "--dry-run says {looked}"
    );
    let unasked = lab.daemon.cli_finish(&["pool", "recover", disk])?;
    ensure!(
        unasked.code == REFUSED && import()?.code != 0,
        "without --yes, and with nobody to ask, the pool is recovered:\n{}",
        unasked.text()
    );
    lab.cli(&["pool", "recover", disk, "--yes"])?;
    let again = lab.daemon.cli_finish(&["pool", "recover", disk, "--yes"])?;
    ensure!(
        again.code == REFUSED,
        "what can be opened is recovered again:\n{}",
        again.text()
    );

    lab.cli(&["pool", "import", disk])?;
    let volume = lab.volume(VOLUME)?;
    ensure!(
        volume["state"] == "not-served",
        "nobody has chosen the keys, and the volume is {volume}"
    );
    let recover = ["keys", "recover", VOLUME, "--from", "d1"];
    let shown = lab
        .daemon
        .cli_json(&[&recover[..], &["--dry-run"]].concat())?;
    let registrations = shown["chosen"]["registrations"].as_array();
    ensure!(
        registrations.is_some_and(|all| all.len() == 1),
        "the key is not on the disk: {shown}"
    );
    lab.cli(&[&recover[..], &["--clear", "--yes"]].concat())?;
    let lun = client.address().lun;
    client.redirect(lab.daemon.portals()[0], lab.daemon.name(), lun);
    client
        .verify()
        .context("the data on the disk that is left")?;

    // What is gone is forgotten, and another disk takes its place.
    lab.cli(&["volume", "remove-mirror", VOLUME])?;
    lab.cli(&["device", "remove", "d2"])?;
    lab.add_files(&["d3"], DEVICE_MIB)?;
    lab.cli(&["volume", "add-mirror", VOLUME])?;
    lab.wait_until_good(VOLUME)?;
    lab.wait_for_keys(VOLUME, 3)?;
    lab.expect_equal_copies(VOLUME)?;
    client.verify().context("the data after a new mirror")?;
    wait_for_witness(&lab)?;
    lab.daemon.check_running()
}

/// Two mirrored disks and a witness; what is left is one disk, which this returns.
fn lose_the_computer(context: &Context, folder: &Path) -> Result<(Client, std::path::PathBuf)> {
    let home = folder.join("home");
    let mut lab = Lab::start(context, &home)?;
    lab.add_files(&["d1", "d2"], DEVICE_MIB)?;
    wait_for_witness(&lab)?;
    let lun = lab.create(VOLUME, SIZE_MIB, &["--mirrors", "2"])?;
    let client = lab.client(lun, SIZE_MIB, context.seed)?;
    let mut session = client.address().log_in()?;
    let unit = client.address().unit();
    session.register(unit, 0, KEY, true)?;
    session.reserve(unit, KEY, ReservationType::WriteExclusive)?;
    session.logout()?;
    lab.wait_for_keys(VOLUME, 3)?;
    let file = lab.file("d1");
    let served = file.to_str().context("a path in UTF-8")?;
    let busy = lab
        .daemon
        .cli_finish(&["pool", "recover", served, "--yes"])?;
    ensure!(
        busy.code == BUSY,
        "a disk that a daemon serves is recovered:\n{}",
        busy.text()
    );
    lab.daemon.kill()?;
    let disk = folder.join("the-disk-that-is-left");
    std::fs::rename(file, &disk)?;
    drop(lab);
    std::fs::remove_dir_all(home)?;
    Ok((client, disk))
}

/// Three copies of the configuration, all current.
fn wait_for_witness(lab: &Lab) -> Result<()> {
    wait_for("two disks to have a witness", LIMIT, || {
        let pool = lab.daemon.cli_json(&["pool", "show"]).ok()?;
        (pool["config"]["of"] == 3 && pool["config"]["current"] == 3).then_some(())
    })
}
