//! Disks get other kernel names, a disk is copied, and other tools look at a pool's disks. The disks are loop devices.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde_json::Value;

use super::lab::{LIMIT, Lab};
use crate::context::Context;
use crate::targets::Target;
use tools::loops::LoopDevice;
use tools::process::{command, finish, run as run_command, wait_for};

const NAMES: [&str; 3] = ["d1", "d2", "d3"];
const DEVICE_MIB: u64 = 64;
const SIZE_MIB: u64 = 4;

/// The scenario.
///
/// # Errors
/// When a disk is not found, a copy is used, or another tool takes a disk for blank.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("renamed")?;
    let mut lab = Lab::start(context, &folder)?;
    let files = NAMES.map(|name| lab.file(name));
    let mut disks = Vec::new();
    for (name, file) in NAMES.iter().zip(&files) {
        let disk = LoopDevice::create(file, DEVICE_MIB)?;
        lab.add_direct(name, disk.path())?;
        disks.push(disk);
    }
    let lun = lab.create("data", SIZE_MIB, &["--mirrors", "3"])?;
    let mut client = lab.client(lun, SIZE_MIB, context.seed)?;

    // A reboot: every disk has another name, and a blank disk is likely to have an old one.
    lab.daemon.kill()?;
    disks = renamed(&files, disks)?;
    let _blank = LoopDevice::create(&folder.join("blank.img"), DEVICE_MIB)?;
    lab.daemon
        .start()
        .context("the start after all names have changed")?;
    all_online(&lab, &disks)?;
    client.verify()?;

    // The first disk is away at the next reboot, and the others are likely to move up into its name.
    lab.daemon.terminate()?;
    disks.clear();
    disks = renamed(&files[1..], disks)?;
    lab.daemon.start().context("the start without one disk")?;
    ensure!(
        device(&lab, "d1")?["state"] == "missing",
        "d1 is not missing"
    );
    disks.insert(0, LoopDevice::over(&files[0])?);
    all_online(&lab, &disks).context("the disk is plugged in under another name")?;

    // A copy of the second disk is attached.
    lab.daemon.terminate()?;
    let copy = folder.join("copy.img");
    run_command(command("cp", ["--sparse=always"]).arg(&files[1]).arg(&copy))?;
    let copy = LoopDevice::over(&copy)?;
    lab.daemon.start().context("the start beside a copy")?;
    ensure!(
        device(&lab, "d2")?["state"] == "missing",
        "one of two disks with one label is used"
    );
    let reason = device(&lab, "d2")?["reason"].to_string();
    ensure!(reason.contains("the same label"), "the reason is {reason}");
    let refused = lab.daemon.cli_finish(&["device", "online", "d2"])?;
    let names_both = [&copy, &disks[1]]
        .iter()
        .all(|disk| refused.stderr.contains(&text(disk.path())));
    ensure!(
        refused.code == 6 && names_both,
        "the copy is not explained: {}",
        refused.text()
    );
    drop(copy);
    all_online(&lab, &disks).context("the copy is detached")?;
    client.verify()?;

    other_tools(&lab, &folder)?;
    lab.daemon.terminate()?;

    // Another server joins while nobody serves, and is rebooted. It starts as a standby, and finds the disks.
    let mut server = Lab::start(context, &folder.join("head"))?;
    let paths: Vec<String> = disks.iter().map(|disk| text(disk.path())).collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    server.cli(&[&["pool", "join"], &paths[..]].concat())?;
    all_claimed(&disks).context("the server that has joined")?;
    server.daemon.terminate()?;
    disks = renamed(&files, disks)?;
    server.daemon.start()?;
    all_claimed(&disks).context("the server after all names have changed")?;
    server.daemon.terminate()?;
    Ok("found by their labels; a copy is refused; blkid sees them".to_owned())
}

/// New loop devices over `files`, none with the name of one of `old`.
fn renamed(files: &[PathBuf], old: Vec<LoopDevice>) -> Result<Vec<LoopDevice>> {
    let new = files.iter().map(|file| LoopDevice::over(file)).collect();
    drop(old);
    new
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn device(lab: &Lab, name: &str) -> Result<Value> {
    lab.daemon.cli_json(&["device", "show", name])
}

/// Waits until every device is in use, on its disk and still with direct I/O.
fn all_online(lab: &Lab, disks: &[LoopDevice]) -> Result<()> {
    for (name, disk) in NAMES.iter().zip(disks) {
        let what = format!("{name} online at {}", text(disk.path()));
        lab.daemon
            .becomes(&what, LIMIT, &["device", "show", name], |device| {
                let node = device["path"]
                    .as_str()
                    .and_then(|path| std::fs::canonicalize(path).ok());
                device["state"] == "online"
                    && device["direct"] == true
                    && node.as_deref() == Some(disk.path())
            })?;
    }
    lab.daemon
        .becomes("the pool is online", LIMIT, &["pool", "show"], |pool| {
            pool["state"] == "online"
        })
}

/// Waits until a daemon has claimed every disk. A standby cannot take loop devices over, because they have no reservations.
fn all_claimed(disks: &[LoopDevice]) -> Result<()> {
    let is_claimed = |disk: &LoopDevice| {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        matches!(
            rustix::fs::open(disk.path(), flags, Mode::empty()),
            Err(Errno::BUSY)
        )
    };
    wait_for("all disks are open", LIMIT, || {
        disks.iter().all(is_claimed).then_some(())
    })
}

/// util-linux sees a disk of the pool, mkfs and fsck leave it alone, and it is blank again when it is removed.
fn other_tools(lab: &Lab, folder: &Path) -> Result<()> {
    // A file, which the tools can open while the daemon has it.
    lab.add_files(&["spare"], 512)?;
    let (file, uuid) = (lab.file("spare"), device(lab, "spare")?["uuid"].clone());
    let uuid = uuid.as_str().context("an identity")?;
    let tool = |program: &str, options: &[&str], file: &Path| {
        finish(command(program, options).arg(file), LIMIT)
    };
    let seen = tool("blkid", &["-p", "-o", "export"], &file)?.stdout;
    for line in [
        "TYPE=jbd",
        "USAGE=other",
        "LABEL=ringfence",
        &format!("UUID={uuid}"),
    ] {
        ensure!(
            seen.lines().any(|said| said == line),
            "blkid does not say {line}:\n{seen}"
        );
    }
    ensure!(
        tool("wipefs", &[], &file)?.stdout.contains("ringfence"),
        "wipefs sees nothing"
    );
    let copy = folder.join("spare-copy.img");
    run_command(command("cp", ["--sparse=always"]).arg(&file).arg(&copy))?;
    let server = || run_command(command("od", ["-N", "1048576"]).arg(&copy));
    let before = server()?;
    for (program, options) in [
        ("mkfs.xfs", &[][..]),
        ("mkfs.btrfs", &[]),
        ("e2fsck", &["-y"]),
    ] {
        let ended = tool(program, options, &copy)?;
        ensure!(
            ended.code != 0 && server()? == before,
            "{program} takes the disk: {}",
            ended.text()
        );
    }
    lab.cli(&["device", "remove", "spare"])?;
    let left = tool("wipefs", &[], &file)?.stdout;
    ensure!(
        left.is_empty(),
        "a removed disk still has a signature:\n{left}"
    );
    Ok(())
}
