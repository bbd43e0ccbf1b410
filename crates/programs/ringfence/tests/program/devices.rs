//! The real daemon, and what happens to the files of its devices: deleted, moved, late, grown, full of holes.

mod block_devices;
mod deleted;
mod disk_health;
mod hard;
mod sick;

pub(crate) use sick::failing_files;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use initiator::{Config, Session};
use scsi::Lun;
use serde_json::Value;
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, text, wait_for};

const VM: &str = "iqn.2026-11.com.example:vm1";
const PORTAL: [&str; 2] = ["--portal", "127.0.0.1:0"];
const MIB: u64 = 1 << 20;

/// What is written at once.
fn pattern() -> Bytes {
    Bytes::from(vec![0xa7; 64 << 10])
}

fn log_in(daemon: &Daemon) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(VM.to_owned(), [0x80, 0, 0, 0, 0, 1], kind);
    let mut session = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    session.clear_unit_attentions(Lun::new(0).unwrap()).unwrap();
    session
}

/// A daemon with devices of 128 MiB and a volume that has data.
fn with_data(devices: &[&str]) -> Daemon {
    let daemon = Daemon::start();
    for name in devices {
        daemon.add_device(name, "128M");
    }
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    daemon.json(&["grant", "v", VM, "rw"]);
    let mut session = log_in(&daemon);
    let lun = Lun::new(0).unwrap();
    session.write(lun, 0, pattern(), 512, false).unwrap();
    session.synchronize_cache(lun).unwrap();
    daemon
}

fn check(daemon: &Daemon) {
    let read = log_in(daemon).read(Lun::new(0).unwrap(), 0, 128, 512);
    assert_eq!(read.unwrap(), pattern());
}

fn wait_for_state(daemon: &Daemon, name: &str, state: &str) -> Value {
    wait_for(state, || {
        let device = daemon.json(&["device", "show", name]);
        (device["state"] == state).then_some(device)
    })
}

fn wait_for_event(daemon: &Daemon, event: &str) {
    let field = format!(r#""event":"{event}""#);
    wait_for(event, || {
        let events = daemon.run(&["events", "--json"]).stdout;
        String::from_utf8_lossy(&events)
            .contains(&field)
            .then_some(())
    });
}

/// What a file takes on its disk, in bytes.
fn taken(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks() * 512
}

#[test]
fn the_data_of_a_deleted_file_is_saved_by_the_advice() {
    let mut daemon = with_data(&["d1"]);
    fs::remove_file(daemon.path("d1.img")).unwrap();
    let device = wait_for_state(&daemon, "d1", "deleted");
    wait_for_event(&daemon, "device-path-lost");
    assert_eq!(daemon.json(&["pool", "show"])["state"], "degraded");
    let advice = device["reason"].as_str().unwrap();
    for command in ["device add NEW PATH --size 128M", "device replace d1 NEW"] {
        assert!(advice.contains(command), "{advice}");
    }
    let path = daemon.path("new.img");
    daemon.json(&["device", "add", "new", text(&path), "--size", "128M"]);
    let moved = daemon.run(&["device", "replace", "d1", "new"]);
    assert!(moved.status.success(), "{moved:?}");
    wait_for("end of d1", || {
        let devices = daemon.json(&["device", "list"]);
        let mut devices = devices.as_array().unwrap().iter();
        devices.all(|device| device["name"] != "d1").then_some(())
    });
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    check(&daemon);
}

#[test]
fn a_file_that_was_moved_is_found_and_can_be_put_back() {
    let daemon = with_data(&["d1"]);
    let (path, away) = (daemon.path("d1.img"), daemon.path("away.img"));
    fs::rename(&path, &away).unwrap();
    let device = wait_for_state(&daemon, "d1", "moved");
    let advice = format!("mv {} {}", away.display(), path.display());
    assert!(
        device["reason"].as_str().unwrap().contains(&advice),
        "{device}"
    );
    wait_for_event(&daemon, "device-path-lost");
    fs::rename(&away, &path).unwrap();
    wait_for_state(&daemon, "d1", "online");
    wait_for_event(&daemon, "device-path-back");
    check(&daemon);
}

#[test]
fn the_new_path_of_a_file_in_use_is_stored_and_that_of_a_copy_is_refused() {
    let mut daemon = with_data(&["d1"]);
    let [path, away, copy] = ["d1.img", "away.img", "copy.img"].map(|it| daemon.path(it));
    fs::rename(&path, &away).unwrap();
    fs::copy(&away, &copy).unwrap();
    let device = wait_for_state(&daemon, "d1", "moved");
    let advice = format!("device online d1 --path {}", away.display());
    assert!(device["reason"].as_str().unwrap().contains(&advice));
    let refused = daemon.run(&["device", "online", "d1", "--path", text(&copy)]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("does not lead to it"));
    let device = daemon.json(&["device", "online", "d1", "--path", text(&away)]);
    assert_eq!(
        (device["state"].as_str(), device["path"].as_str()),
        (Some("online"), Some(text(&away)))
    );
    check(&daemon);
    // The old path is wrong now.
    fs::rename(&away, &path).unwrap();
    wait_for_state(&daemon, "d1", "moved");
    fs::rename(&path, &away).unwrap();
    daemon.kill();
    daemon.restart(&PORTAL);
    check(&daemon);
}

#[test]
fn a_device_that_comes_late_is_taken_back_by_itself() {
    let mut daemon = with_data(&["d1", "d2", "d3"]);
    assert_eq!(daemon.terminate(), 0);
    let (path, away) = (daemon.path("d3.img"), daemon.path("away.img"));
    fs::rename(&path, &away).unwrap();
    daemon.restart(&PORTAL);
    wait_for_state(&daemon, "d3", "missing");
    // Who does not wait is told what helps.
    let output = daemon.run(&["device", "online", "d3"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("device online d3 --path PATH"), "{stderr}");
    assert!(!stderr.contains("--size"), "{stderr}");
    fs::rename(&away, &path).unwrap();
    wait_for_state(&daemon, "d3", "online");
    check(&daemon);
}

#[test]
fn a_blank_disk_at_the_path_of_a_failed_one_replaces_it() {
    let mut daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "128M");
    }
    daemon.json(&[
        "volume",
        "create",
        "v",
        "--size",
        "16M",
        "--mirrors",
        "2",
        "--on",
        "d1,d2",
    ]);
    daemon.json(&["grant", "v", VM, "rw"]);
    let written = log_in(&daemon).write(Lun::new(0).unwrap(), 0, pattern(), 512, true);
    written.unwrap();
    daemon.fail_device("d1");
    let path = daemon.path("d1.img");
    let replace = ["device", "replace", "d1", "--path", text(&path), "--force"];
    // It is still the old disk, which is never overwritten.
    let refusal = String::from_utf8(daemon.run(&replace).stderr).unwrap();
    assert!(
        refusal.contains("'ringfence device online d1'"),
        "{refusal}"
    );
    File::create(&path).unwrap().set_len(128 * MIB).unwrap();
    let replaced = daemon.run(&replace);
    assert!(replaced.status.success(), "{replaced:?}");
    wait_for("end of d1", || {
        let is_gone = !daemon.run(&["device", "show", "d1"]).status.success();
        is_gone.then_some(())
    });
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    wait_for_state(&daemon, "d1.2", "online");
    daemon.fail_device("d2");
    check(&daemon);
}

#[test]
fn a_start_without_disks_can_be_tried_for_weeks() {
    let mut daemon = with_data(&["d1"]);
    assert_eq!(daemon.terminate(), 0);
    let (path, away) = (daemon.path("d1.img"), daemon.path("away.img"));
    fs::rename(&path, &away).unwrap();
    let log = daemon.state().join("events.jsonl");
    let mut lengths = Vec::new();
    for _ in 0..3 {
        let tried = daemon.fails_to_start(&PORTAL);
        assert_eq!(tried.status.code(), Some(1), "{tried:?}");
        lengths.push(fs::metadata(&log).unwrap().len());
    }
    assert!(
        lengths.iter().all(|length| *length == lengths[0]),
        "{lengths:?}"
    );
    fs::rename(&away, &path).unwrap();
    daemon.restart(&PORTAL);
    check(&daemon);
}

#[test]
fn the_new_space_of_a_device_that_grew_is_used() {
    let mut daemon = with_data(&["d1"]);
    daemon.fails(6, &["volume", "create", "large", "--size", "200M"]);
    let file = File::options().write(true).open(daemon.path("d1.img"));
    file.unwrap().set_len(256 * MIB).unwrap();
    wait_for_event(&daemon, "device-grown");
    let device = daemon.json(&["device", "show", "d1"]);
    assert_eq!(device["size_bytes"], 256 * MIB);
    daemon.json(&["volume", "create", "large", "--size", "200M"]);
    daemon.kill();
    daemon.restart(&PORTAL);
    check(&daemon);
    assert_eq!(daemon.json(&["volume", "show", "large"])["state"], "online");
}

#[test]
fn a_device_that_shrinks_fails_without_any_io() {
    let daemon = with_data(&["d1"]);
    let file = File::options()
        .write(true)
        .open(daemon.path("d1.img"))
        .unwrap();
    file.set_len(file.metadata().unwrap().len() - MIB).unwrap();
    wait_for_event(&daemon, "device-failed");
    let device = daemon.json(&["device", "show", "d1"]);
    assert!(device["reason"].to_string().contains("shrunk"), "{device}");
}

#[test]
fn what_a_fence_writes_to_has_its_space() {
    let mut daemon = with_data(&["d1"]);
    let path = daemon.path("d1.img");
    // The configuration has 32 pages in two copies ahead, as has each volume for its keys.
    let made = taken(&path);
    let places = 2 * 32 * 2 * 4096;
    assert!(made > places + pattern().len() as u64, "{made}");
    assert!(made < 16 * MIB, "the rest is sparse: {made}");

    // A pool whose places were never written to, as earlier versions left them.
    assert_eq!(daemon.terminate(), 0);
    let sparse = daemon.path("sparse.img");
    let mut copy = Command::new("cp");
    copy.args(["--sparse=always", text(&path), text(&sparse)]);
    assert!(copy.status().unwrap().success());
    fs::rename(&sparse, &path).unwrap();
    assert!(taken(&path) < places);
    daemon.restart(&PORTAL);
    wait_for("space", || (taken(&path) > places).then_some(()));
    check(&daemon);
}

#[test]
#[ignore = "needs script, from util-linux"]
fn failing_the_keys_of_a_volume_names_it_and_asks() {
    let daemon = with_data(&["d1", "d2", "d3"]);
    let create = ["volume", "create", "k", "--size", "16M", "--on", "d2"];
    daemon.json(&[&create[..], &["--keys-on", "d1"]].concat());
    let keys = "the keys of volume k have 0 of the 1 copies";
    let refused = daemon.fails(6, &["device", "fail", "d1"]);
    assert!(refused.contains(keys), "{refused}");

    // At a terminal, which script(1) makes.
    let at_a_terminal = |answer: &str| {
        let command = format!("{} device fail d1", crate::common::BINARY);
        let mut script = Command::new("script")
            .args(["--quiet", "--return", "--command", &command, "/dev/null"])
            .env("RINGFENCE_STATE", daemon.state())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = script.stdin.take().unwrap();
        stdin.write_all(answer.as_bytes()).unwrap();
        let output = script.wait_with_output().unwrap();
        drop(stdin);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.contains(keys), "{text}");
        output.status.success()
    };
    assert!(!at_a_terminal("no\n"));
    assert_eq!(daemon.json(&["device", "show", "d1"])["state"], "online");
    assert!(at_a_terminal("d1\n"));
    let device = daemon.json(&["device", "show", "d1"]);
    assert_eq!(device["state"], "failed");
    assert!(
        device["reason"].as_str().unwrap().contains(keys),
        "{device}"
    );
    let events = daemon.run(&["events"]).stdout;
    let events = String::from_utf8_lossy(&events);
    let mut told = events
        .lines()
        .filter(|line| line.contains("device d1 FAILED"));
    assert!(told.any(|line| line.contains(keys)), "{events}");
}
