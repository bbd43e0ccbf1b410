//! A device that hangs: SIGTERM ends the daemon within a bound, and nothing that it has told anybody is lost; whoever leaves
//! the domain is not said to have lost access while what he began may still be written.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use fuser::Errno;
use iscsi::initiator::Command;
use rustix::process::Signal;
use scsi::Lun;
use scsi::cdb::{Cdb, WriteAtomic16};

use super::lab::{AREA_BLOCKS, BLOCK_BYTES, Lab, Node, key_of, lun, named, until};
use super::writer::Writer;
use crate::context::Context;
use crate::targets::Target;
use failing_files::{FailingFiles, Fault, Release};
use random::Random;
use tools::process::wait_for;

const DEVICES: [&str; 4] = ["d1", "d2", "d3", "d4"];
const DEVICE_MIB: u64 = 128;
/// Sessions are given 5 s to end, and the devices a minute; the rest is for a busy computer.
const BOUND: Duration = Duration::from_secs(90);
/// The device that hangs (one of two copies, or the only one), and whether a fence is asked for meanwhile.
const ROUNDS: [(&str, bool); 3] = [("d2", false), ("d2", true), ("d4", true)];

/// Rounds with another device each.
pub(super) fn run(context: &Context) -> Result<String> {
    let folder = context.folder("domains-hanging")?;
    let files = FailingFiles::mount(&folder)?;
    let mut lab = Lab::bare(context, &folder.join("daemon"))?;
    let result = scenario(&files, &mut lab, context.seed);
    // A process with operations that hang cannot be ended.
    for name in DEVICES {
        files.set(name, Fault::Gone);
        files.release(name, Release::Failed);
    }
    result.with_context(|| format!("the daemon said:\n{}", lab.daemon.log_tail()))
}

fn scenario(files: &FailingFiles, lab: &mut Lab, seed: u64) -> Result<String> {
    for name in DEVICES {
        let path = files.create(name, DEVICE_MIB)?;
        let path = path.to_str().context("a path in UTF-8")?;
        lab.daemon
            .cli_ok(&["device", "add", name, path, "--direct"])?;
    }
    let mut luns = Vec::new();
    for (name, options) in [
        ("both", ["--mirrors", "2", "--on", "d1,d2"].as_slice()),
        ("single", ["--on", "d4", "--keys-on", "d1,d2,d3"].as_slice()),
    ] {
        let create = ["volume", "create", name, "--size", "8M"];
        let created = lab.daemon.cli_json(&[&create, options].concat())?;
        luns.push(lun(&created["lun"])?);
    }
    lab.domain("web", &["both", "single"], &["a", "b"], &[])?;
    for volume in ["both", "single"] {
        let reader = super::lab::initiator_of("reader");
        lab.daemon.cli_ok(&["grant", volume, &reader, "ro"])?;
    }
    let mut random = Random::new(seed ^ 0x4a46);
    let mut slowest = Duration::ZERO;
    for (device, fence) in ROUNDS {
        let took = round(files, lab, &luns, (device, fence), &mut random)
            .with_context(|| format!("{device} hangs; with a fence: {fence}"))?;
        slowest = slowest.max(took);
    }
    leave(files, lab, luns[1])?;
    leave_hanging(files, lab, luns[1])?;
    Ok(format!(
        "SIGTERM with a device that hangs: {:.1} s",
        slowest.as_secs_f32()
    ))
}

fn round(
    files: &FailingFiles,
    lab: &mut Lab,
    luns: &[Lun],
    (device, fence): (&str, bool),
    random: &mut Random,
) -> Result<Duration> {
    let mut a = Node::join(lab, "a", luns)?;
    // What a has inherited in the round before goes: b is to hold it again.
    for lun in luns {
        a.session.clear(*lun, key_of("a"))?;
    }
    a.register()?;
    let mut b = Node::join(lab, "b", luns)?;
    b.reserve()?;
    let writers = [Writer::start(a, 0)?, Writer::start(b, 1)?];
    files.set(device, Fault::Hangs);
    wait_for("an operation that hangs", BOUND, || {
        (files.hanging(device) > 0).then_some(())
    })?;
    let fencing = match fence {
        true => Some(lab.begin(&["fence", "web", "b"])?),
        false => None,
    };
    // The signal comes at a random moment of the hang.
    std::thread::sleep(Duration::from_millis(random.below(600)));
    let stops = stops(lab)?;
    let begun = Instant::now();
    lab.daemon.signal(Signal::TERM)?;
    wait_for("the daemon to have stopped", BOUND, || {
        (self::stops(lab).ok()? > stops).then_some(())
    })?;
    let took = begun.elapsed();
    ensure!(files.hanging(device) > 0, "nothing hangs any more");
    // What hung lands now, when nobody waits for it any more, and the process can end.
    files.set(device, Fault::None);
    files.release(device, Release::Late);
    lab.daemon.terminate()?;
    let mut nodes = Vec::new();
    for writer in writers {
        nodes.push(writer.end()?.0);
    }
    let told = match fencing {
        Some(fencing) => fencing.end()?.0 == 0,
        None => false,
    };
    lab.daemon.start()?;
    let mut observer = Node::observer(lab, "reader", luns)?;
    for (node, area) in nodes.iter().zip(0..) {
        let found = observer.area(area)?;
        let written = node.written();
        for number in written.saturating_sub(AREA_BLOCKS / 2).max(1)..=written {
            ensure!(
                node.has_record(&found, number),
                "record {number} of {}, of {written} that were acknowledged, is lost",
                node.name
            );
        }
    }
    let decided = lab.shown("web", "b")?["fence"].is_object();
    ensure!(decided || !told, "a fence that was answered is forgotten");
    ensure!(fence || !decided, "nobody asked for a fence");
    let mut b = Node::again(lab, "b", luns)?;
    for lun in luns {
        ensure!(
            b.is_fenced_on(*lun)? == decided,
            "b is fenced: {decided}; on {lun:?} it is not so"
        );
    }
    for volume in ["both", "single"] {
        let keys = lab.daemon.cli_json(&["keys", volume])?;
        let registrations = keys["registrations"].as_array().map_or(0, Vec::len);
        ensure!(
            registrations == if decided { 1 } else { 2 },
            "{volume}, with b fenced: {decided}: {keys}"
        );
    }
    if decided {
        lab.daemon.cli_ok(&["fence", "web", "b"])?;
        lab.daemon.cli_ok(&["unfence", "web", "b"])?;
    }
    wait_until_whole(lab)?;
    Ok(took)
}

/// Brings devices that have failed online, and waits until all is repaired: what a fault does depends on what it finds.
fn wait_until_whole(lab: &Lab) -> Result<()> {
    until("devices and volumes to be well", || {
        let devices = lab.daemon.cli_json(&["device", "list"])?;
        for device in DEVICES {
            let shown = named(&devices, device)?;
            if shown["state"] == "failed" {
                lab.daemon.cli_ok(&["device", "online", device])?;
            }
            if shown["state"] != "online" {
                return Ok(false);
            }
        }
        let volumes = lab.daemon.cli_json(&["volume", "list"])?;
        for volume in ["both", "single", "web-mailbox"] {
            if named(&volumes, volume)?["health"] != "good" {
                return Ok(false);
            }
        }
        Ok(true)
    })
}

/// A member leaves while an atomic write of his is neither done nor undone: the only device of `single` takes no writes.
fn leave(files: &FailingFiles, lab: &Lab, single: Lun) -> Result<()> {
    lab.member("web", "c", &[])?;
    let mut c = Node::join(lab, "c", &[single])?;
    let write = WriteAtomic16 {
        lba: 0,
        boundary_blocks: 0,
        length_blocks: 8,
        dpo: false,
        fua: false,
    };
    files.set("d4", Fault::Writes(Errno::EIO));
    let written = c.session.execute(Command {
        lun: single.encode(),
        cdb: Bytes::from(Cdb::WriteAtomic16(write).encode().to_vec()),
        data_out: Bytes::from(vec![0xcc; 8 * BLOCK_BYTES as usize]),
        attribute: 1,
        ..Command::default()
    })?;
    ensure!(written.status != 0, "a write without a device");
    let left = lab.exits(1, &["domain", "member", "remove", "web", "c"])?;
    ensure!(
        left.to_string().contains("may still be carried out"),
        "c leaves with a write that is not decided: {left}"
    );
    let shown = lab.daemon.cli_json(&["volume", "show", "single"])?;
    // Background work may flush the device at any time, and one failed flush fails it.
    let reason = shown["reason"].as_str().unwrap_or_default();
    let health = match reason.contains("device d4 failed: a flush failed") {
        true => "failed",
        false => "degraded",
    };
    ensure!(
        shown["health"] == health,
        "a volume that refuses writes should be {health}: {shown}"
    );
    files.set("d4", Fault::None);
    wait_until_whole(lab).context("the write is not decided")
}

/// A member leaves while what it has begun hangs. That is told while it lasts, and it leaves when the device is back.
fn leave_hanging(files: &FailingFiles, lab: &Lab, single: Lun) -> Result<()> {
    lab.member("web", "d", &[])?;
    let writer = Writer::start(Node::join(lab, "d", &[single])?, 0)?;
    files.set("d4", Fault::Hangs);
    wait_for("an operation that hangs", BOUND, || {
        (files.hanging("d4") > 0).then_some(())
    })?;
    let leaving = lab.begin(&["domain", "member", "remove", "web", "d"])?;
    let draining = || -> Result<bool> {
        let shown = lab.daemon.cli_json(&["domain", "show", "web"])?;
        Ok(shown["draining"] == serde_json::json!(["d"]))
    };
    until("it to be told that I/O hangs", draining)?;
    let status = lab.daemon.cli_json(&["status"])?;
    ensure!(status["domains"][0]["state"] == "degraded", "{status}");
    let events = || lab.daemon.cli_ok(&["events"]);
    until("the event of it", || {
        Ok(events()?.contains("that d began before"))
    })?;
    until("the device to be shown as hung", || {
        Ok(lab.daemon.cli_json(&["device", "show", "d4"])?["state"] == "hung")
    })?;
    files.set("d4", Fault::None);
    files.release("d4", Release::Late);
    let (code, left) = leaving.end()?;
    ensure!(
        code == 0 && left["draining"] == serde_json::json!([]),
        "{code}: {left}"
    );
    // Its last write may have been refused, or not.
    drop(writer.end()?);
    until("the end to be told", || {
        Ok(events()?.contains("the I/O of d has ended"))
    })
}

/// How often the daemon has said that it has stopped.
fn stops(lab: &Lab) -> Result<usize> {
    let log = std::fs::read_to_string(lab.daemon.state().join("events.jsonl"))?;
    Ok(log
        .lines()
        .filter(|line| line.contains("\"daemon-stopped\""))
        .count())
}
