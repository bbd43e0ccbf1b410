//! The real daemon, and device files that go back to an older state, are swapped, or rot.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use initiator::{Config, Session};
use scsi::Lun;
use serde_json::Value;
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, await_events, events, wait_for, wait_until};

const VM: &str = "iqn.2026-11.com.example:vm1";
const PORTAL: [&str; 2] = ["--portal", "127.0.0.1:0"];
const LENGTH: usize = 64 << 10;

fn log_in(daemon: &Daemon) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(VM.to_owned(), [0x80, 0, 0, 0, 0, 1], kind);
    let mut session = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    session.clear_unit_attentions(Lun::new(0).unwrap()).unwrap();
    session
}

fn write(daemon: &Daemon, byte: u8) {
    let (mut session, lun) = (log_in(daemon), Lun::new(0).unwrap());
    session
        .write(lun, 0, Bytes::from(vec![byte; LENGTH]), 512, false)
        .unwrap();
    session.synchronize_cache(lun).unwrap();
}

/// Several reads, since a mirror may answer each from another copy.
fn reads(daemon: &Daemon, byte: u8) {
    let mut session = log_in(daemon);
    for _ in 0..8 {
        let read = session.read(Lun::new(0).unwrap(), 0, 128, 512).unwrap();
        assert!(
            read == vec![byte; LENGTH],
            "it reads {}, not {byte}",
            read[0]
        );
    }
}

/// A volume `v` that holds 2, and the file of d1 from when it held 1. The daemon is stopped.
fn with_snapshot(devices: &[&str], on: &str) -> (Daemon, Vec<u8>) {
    let mut daemon = with_volume(devices, on);
    assert_eq!(daemon.terminate(), 0);
    let snapshot = fs::read(daemon.path("d1.img")).unwrap();
    daemon.restart(&PORTAL);
    write(&daemon, 2);
    assert_eq!(daemon.terminate(), 0);
    (daemon, snapshot)
}

/// A volume `v` that holds 1.
fn with_volume(devices: &[&str], on: &str) -> Daemon {
    let daemon = Daemon::start();
    for name in devices {
        daemon.add_device(name, "16M");
    }
    let mirrors = on.split(',').count().to_string();
    daemon.json(&[
        "volume",
        "create",
        "v",
        "--size",
        "2M",
        "--mirrors",
        &mirrors,
        "--on",
        on,
    ]);
    daemon.json(&["grant", "v", VM, "rw"]);
    write(&daemon, 1);
    daemon
}

/// Overwrites a part of a device's file in place.
fn put(daemon: &Daemon, device: &str, offset: u64, content: &[u8]) {
    let file = File::options()
        .write(true)
        .open(daemon.path(&format!("{device}.img")));
    file.unwrap().write_all_at(content, offset).unwrap();
}

fn becomes_good(daemon: &Daemon) {
    wait_until("a good volume", || {
        daemon.json(&["volume", "show", "v"])["health"] == "good"
    });
    assert!(daemon.run(&["volume", "verify", "v"]).status.success());
}

#[test]
fn a_mirror_that_went_back_is_rebuilt_at_a_start_and_while_it_is_served() {
    let (mut daemon, snapshot) = with_snapshot(&["d1", "d2", "d3"], "d1,d2");
    put(&daemon, "d1", 0, &snapshot);
    daemon.restart(&PORTAL);
    reads(&daemon, 2);
    assert_eq!(
        await_events(&daemon, "device-rolled-back", 1)[0]["device"],
        "d1"
    );
    becomes_good(&daemon);
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);

    // The counter last, as if the whole file had changed at once.
    put(&daemon, "d1", 1 << 20, &snapshot[1 << 20..]);
    put(&daemon, "d1", 0, &snapshot[..1 << 20]);
    await_events(&daemon, "device-rolled-back", 2);
    reads(&daemon, 2);
    becomes_good(&daemon);
    reads(&daemon, 2);
}

#[test]
fn a_disk_from_the_last_stop_is_recognized_after_a_crash_just_after_the_start() {
    let mut daemon = with_volume(&["d1", "d2", "d3"], "d1,d2");
    assert_eq!(daemon.terminate(), 0);
    let snapshot = fs::read(daemon.path("d1.img")).unwrap();
    daemon.restart(&PORTAL);
    write(&daemon, 2);
    daemon.kill();
    put(&daemon, "d1", 0, &snapshot);
    daemon.restart(&PORTAL);
    reads(&daemon, 2);
    await_events(&daemon, "device-rolled-back", 1);
}

#[test]
fn a_disk_from_the_export_is_recognized_after_a_crash_just_after_the_import() {
    let mut daemon = with_volume(&["d1", "d2", "d3"], "d1,d2");
    let paths =
        ["d1", "d2", "d3"].map(|name| daemon.json(&["device", "show", name])["path"].clone());
    let [d1, d2, d3] = paths.each_ref().map(|it| it.as_str().unwrap());
    daemon.json(&["pool", "export", "--force"]);
    let snapshot = fs::read(d1).unwrap();
    daemon.json(&["pool", "import", d1, d2, d3]);
    write(&daemon, 2);
    daemon.kill();
    put(&daemon, "d1", 0, &snapshot);
    daemon.restart(&PORTAL);
    reads(&daemon, 2);
    await_events(&daemon, "device-rolled-back", 1);
}

#[test]
fn the_only_device_of_a_pool_waits_for_an_operator() {
    let (mut daemon, snapshot) = with_snapshot(&["d1"], "d1");
    put(&daemon, "d1", 0, &snapshot);
    daemon.restart(&PORTAL);
    let volume = daemon.json(&["volume", "show", "v"]);
    assert_eq!(
        (&volume["state"], &volume["rolled_back"]),
        (&"not-served".into(), &true.into())
    );
    let health = daemon.run(&["health"]);
    let said = String::from_utf8_lossy(&health.stdout);
    assert_eq!(health.status.code(), Some(2), "{said}");
    assert!(said.contains("volume accept-older-data v"), "{said}");

    assert!(
        !daemon
            .run(&["volume", "accept-rollback", "v"])
            .status
            .success(),
        "nobody confirmed it"
    );
    assert!(events(&daemon, "rollback-accepted").is_empty());
    let volume = daemon.json(&["volume", "accept-rollback", "v", "--yes"]);
    assert!(
        volume["reason"]
            .as_str()
            .unwrap()
            .contains("keys recover v"),
        "{volume}"
    );
    assert!(await_events(&daemon, "rollback-accepted", 1)[0]["by"].is_object());
    daemon.json(&["keys", "recover", "v", "--from", "d1", "--yes"]);
    // Initiators are told that the keys are lost, until they register again or an operator ends that.
    assert!(!daemon.json(&["keys", "v"])["lost_until"].is_null());
    daemon.json(&["keys", "recover", "v", "--clear", "--yes"]);
    reads(&daemon, 1);
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    reads(&daemon, 1);
}

#[test]
fn a_detached_copy_that_may_be_newer_is_not_overwritten_unasked() {
    let (mut daemon, snapshot) = with_snapshot(&["d1", "d2", "d3", "d4", "d5"], "d1,d2");
    daemon.restart(&PORTAL);
    daemon.fail_device("d2");
    assert_eq!(daemon.terminate(), 0);
    put(&daemon, "d1", 0, &snapshot);
    daemon.restart(&PORTAL);
    daemon.json(&["device", "online", "d2"]);
    let accept = ["volume", "accept-rollback", "v", "--yes"];
    let refused = daemon.run(&accept);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success(), "{said}");
    assert!(said.contains("`--believe d2` or `--believe d1`"), "{said}");
    daemon.json(&[&accept[..], &["--believe", "d2"]].concat());
    reads(&daemon, 2);
}

#[test]
fn a_snapshot_that_is_restored_after_device_fail_is_found() {
    let (mut daemon, _) = with_snapshot(&["d1", "d2", "d3"], "d1");
    daemon.restart(&PORTAL);
    // The counter gets a value after a start, and then stands still until the next write.
    std::thread::sleep(std::time::Duration::from_secs(4));
    let snapshot = fs::read(daemon.path("d1.img")).unwrap();
    write(&daemon, 3);
    daemon.json(&["device", "fail", "d1", "--force"]);
    put(&daemon, "d1", 0, &snapshot);
    daemon.json(&["device", "online", "d1"]);
    assert_eq!(daemon.json(&["volume", "show", "v"])["rolled_back"], true);
}

#[test]
fn a_file_that_becomes_another_disk_is_failed() {
    let daemon = with_volume(&["d1", "d2", "d3"], "d1,d2");
    put(&daemon, "d1", 0, &fs::read(daemon.path("d3.img")).unwrap());
    let reason = wait_for("a failed device", || {
        let device = daemon.json(&["device", "show", "d1"]);
        (device["state"] == "failed").then(|| device["reason"].to_string())
    });
    assert!(reason.contains("it has the label of device d3"), "{reason}");
    assert!(!daemon.run(&["device", "online", "d1"]).status.success());
    reads(&daemon, 1);
}

/// A stopped daemon whose volume `v` holds 2, and the files of a copy of its pool from before that. Another daemon has served the
/// copy for longer, and written 9.
fn with_drill(devices: &[&str], on: &str) -> (Daemon, Vec<Vec<u8>>) {
    let (mut daemon, mut drill) = (with_volume(devices, on), Daemon::start());
    assert_eq!(daemon.terminate(), 0);
    let mut paths = Vec::new();
    for file in devices.iter().map(|device| format!("{device}.img")) {
        fs::copy(daemon.path(&file), drill.path(&file)).unwrap();
        paths.push(drill.path(&file).display().to_string());
    }
    daemon.restart(&PORTAL);
    write(&daemon, 2);
    assert_eq!(daemon.terminate(), 0);
    let mut import = vec!["pool", "import"];
    import.extend(paths.iter().map(String::as_str));
    drill.json(&import);
    for _ in 0..3 {
        assert_eq!(drill.terminate(), 0);
        drill.restart(&PORTAL);
        write(&drill, 9);
    }
    assert_eq!(drill.terminate(), 0);
    let files = paths.iter().map(|path| fs::read(path).unwrap());
    (daemon, files.collect())
}

#[test]
fn a_device_from_a_restore_drill_is_failed_and_overwrites_nothing() {
    let (mut daemon, copy) = with_drill(&["d1", "d2", "d3"], "d1,d2");
    let own = fs::read(daemon.path("d1.img")).unwrap();
    put(&daemon, "d1", 0, &copy[0]);
    daemon.restart(&PORTAL);
    reads(&daemon, 2);
    let failed = &await_events(&daemon, "device-failed", 1)[0];
    assert!(failed["reason"].to_string().contains("copy of the pool"));
    let health = daemon.run(&["health"]);
    let said = String::from_utf8_lossy(&health.stdout);
    assert!(said.contains("copy of the pool"), "{said}");
    assert!(!daemon.run(&["device", "online", "d1"]).status.success());
    assert!(fs::read(daemon.path("d1.img")).unwrap()[1 << 20..] == copy[0][1 << 20..]);
    put(&daemon, "d1", 0, &own);
    daemon.json(&["device", "online", "d1"]);
    becomes_good(&daemon);
    reads(&daemon, 2);
    assert!(events(&daemon, "device-rolled-back").is_empty());
}

#[test]
fn the_only_device_from_a_restore_drill_waits_for_an_operator() {
    let (mut daemon, copy) = with_drill(&["d1"], "d1");
    put(&daemon, "d1", 0, &copy[0]);
    daemon.restart(&PORTAL);
    let event = &await_events(&daemon, "device-rolled-back", 1)[0];
    assert_eq!(event["diverged"], true);
    let health = daemon.run(&["health"]);
    let said = String::from_utf8_lossy(&health.stdout);
    assert_eq!(health.status.code(), Some(2), "{said}");
    assert!(said.contains("d1 came from a copy of the pool"), "{said}");
    daemon.json(&["volume", "accept-rollback", "v", "--yes"]);
    daemon.json(&["keys", "recover", "v", "--from", "d1", "--yes"]);
    daemon.json(&["keys", "recover", "v", "--clear", "--yes"]);
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    reads(&daemon, 9);
}

/// Damages the first block of the copy of `v` on a device.
fn rot(daemon: &Daemon, device: &str) {
    let map = daemon.json(&["volume", "map", "v"]);
    let mut extents = map["extents"].as_array().unwrap().iter();
    let first = extents.find(|extent| extent["region"] == "public" && extent["device"] == device);
    let at = first.unwrap()["device_offset_bytes"].as_u64().unwrap();
    put(daemon, device, at, &[0xdd; 512]);
    if let damage::Damage::Unreadable(delay) = damage::kind() {
        daemon.make_unreadable(device, at, delay);
    }
}

/// The exit code, the results, and the error of `volume verify`.
fn verify(daemon: &Daemon, options: &[&str]) -> (i32, Vec<Value>, String) {
    let output = daemon.run(&[&["volume", "verify", "--json"], options].concat());
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let results = lines.filter_map(|line| line.get("verified").cloned());
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code().unwrap(), results.collect(), error)
}

#[test]
fn verify_repairs_by_majority_and_asks_whom_to_believe_without_one() {
    let daemon = with_volume(&["d1", "d2", "d3"], "d1,d2,d3");
    daemon.json(&["volume", "set", "v", "--checksums", "off"]);
    daemon.json(&["volume", "create", "w", "--size", "1M"]);
    rot(&daemon, "d1");
    let (code, found, error) = verify(&daemon, &["--all"]);
    if !damage::is_rot() {
        // An unreadable block has no version that could be right, so it needs neither a majority nor `--repair`.
        assert_eq!(
            (code, &found[0]["repaired_bytes"]),
            (0, &4096.into()),
            "{error}"
        );
        return reads(&daemon, 1);
    }
    assert_eq!((code, found.len()), (1, 2), "{error}");
    assert_eq!(found[0]["mismatched_bytes"], 4096);
    assert!(error.contains("volume verify v --repair"), "{error}");
    assert_eq!(verify(&daemon, &["--all", "--repair"]).0, 0);
    reads(&daemon, 1);

    daemon.fail_device("d3");
    rot(&daemon, "d1");
    let (code, found, error) = verify(&daemon, &["v", "--repair"]);
    assert_eq!((code, &found[0]["repaired_bytes"]), (1, &0.into()));
    assert!(error.contains("--believe DEVICE"), "{error}");
    assert_eq!(
        verify(&daemon, &["v", "--believe", "d2"]).0,
        2,
        "only with --repair"
    );
    let (_, found, error) = verify(&daemon, &["v", "--repair", "--believe", "d2"]);
    assert_eq!(found[0]["repaired_bytes"], 4096, "{error}");
    reads(&daemon, 1);
}

#[test]
fn health_warns_of_differences_until_they_are_repaired() {
    let mut daemon = with_volume(&["d1", "d2", "d3"], "d1,d2,d3");
    daemon.json(&["volume", "set", "v", "--checksums", "off"]);
    let warns = |daemon: &Daemon, id: &str| {
        let output = daemon.run(&["health", "--json"]);
        let health: Value = serde_json::from_slice(&output.stdout).unwrap();
        let mut problems = health["problems"].as_array().unwrap().iter();
        problems.any(|problem| problem["id"] == id)
    };
    rot(&daemon, "d1");
    assert_eq!(verify(&daemon, &["v"]).0, 1);
    assert!(warns(&daemon, "volume-differs:v"));
    daemon.json(&["volume", "rename", "v", "w"]);
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    assert!(warns(&daemon, "volume-differs:w"));
    assert_eq!(verify(&daemon, &["w", "--repair"]).0, 0);
    assert!(!warns(&daemon, "volume-differs:w"));
}

#[test]
fn an_imported_copy_leaves_the_files_of_the_original_alone() {
    let mut original = with_volume(&["d1", "d2", "d3"], "d1,d2");
    assert_eq!(original.terminate(), 0);
    let left_out = fs::read(original.path("d2.img")).unwrap();
    let mut drill = Daemon::start();
    let copies = ["d1.img", "d3.img"].map(|name| {
        fs::copy(original.path(name), drill.path(name)).unwrap();
        drill.path(name).display().to_string()
    });
    drill.json(&["pool", "import", &copies[0], &copies[1]]);
    for _ in 0..2 {
        wait_until("the daemon declines to open d2", || {
            let device = drill.json(&["device", "show", "d2"]);
            assert_eq!(device["state"], "missing");
            device["reason"].to_string().contains("was not named")
        });
        write(&drill, 9);
        assert_eq!(drill.terminate(), 0);
        drill.restart(&PORTAL);
    }
    assert!(fs::read(original.path("d2.img")).unwrap() == left_out);
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    verify_repairs_by_majority_and_asks_whom_to_believe_without_one,
}
