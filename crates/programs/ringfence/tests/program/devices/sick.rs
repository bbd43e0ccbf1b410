//! The real daemon on disks that become slow or die: what health says, and what a guest finds.

use std::time::Duration;

use bytes::Bytes;
use failing_files::{FailingFiles, Fault};
use initiator::Session;
use scsi::Lun;
use scsi::sense::SenseKey;
use serde_json::Value;

use crate::common::{Daemon, await_events, events, text, wait_for, wait_until};
use crate::write_cache::log_in;

/// Files whose faults a test chooses, and their folder.
pub fn failing_files() -> (FailingFiles, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    (FailingFiles::mount(folder.path()).unwrap(), folder)
}

/// A daemon with the volume `v`, which is mirrored on d1 and d2. The device d1 is one of `files`.
fn mirrored(files: &FailingFiles) -> Daemon {
    let daemon = Daemon::start();
    let path = files.create("d1", 64).unwrap();
    daemon.json(&["device", "add", "d1", text(&path), "--direct"]);
    for name in ["d2", "d3"] {
        daemon.add_device(name, "64M");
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
    daemon.json(&["grant", "v", "*", "rw"]);
    daemon
}

/// The problem with this id, if health has it.
pub(super) fn problem(daemon: &Daemon, id: &str) -> Option<Value> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let mut problems = health["problems"].as_array().unwrap().iter();
    problems.find(|problem| problem["id"] == id).cloned()
}

pub(super) fn fill(guest: &mut Session, mib: u64, byte: u8) {
    let data = Bytes::from(vec![byte; 1 << 20]);
    guest
        .write(Lun::new(0).unwrap(), mib << 11, data, 512, true)
        .unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn health_names_a_slow_disk_and_its_advice_ends_the_waiting() {
    let (files, _folder) = &failing_files();
    let daemon = mirrored(files);
    files.set("d1", Fault::Slow(Duration::from_millis(550)));
    let slow = wait_for("a slow device", || problem(&daemon, "device-slow:d1"));
    assert_eq!(slow["level"], "warning");
    assert!(
        slow.to_string().contains("'ringfence device fail d1'"),
        "{slow}"
    );
    assert_eq!(problem(&daemon, "device-slow:d2"), None);
    let shown = daemon.json(&["device", "show", "d1"]);
    assert!(
        shown["warnings"].to_string().contains("it is slow"),
        "{shown}"
    );
    await_events(&daemon, "device-at-risk", 1);

    daemon.fail_device("d1");
    assert_eq!(problem(&daemon, "device-slow:d1"), None);
    // It would never end if d1 took part.
    files.set("d1", Fault::Hangs);
    fill(&mut log_in(&daemon), 0, 1);
    files.set("d1", Fault::None);
    files.release("d1", failing_files::Release::Late);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_sector_that_fails_after_seven_seconds_is_rewritten_and_is_no_hang() {
    let (files, _folder) = &failing_files();
    let daemon = mirrored(files);
    let mut guest = log_in(&daemon);
    fill(&mut guest, 0, 7);
    let map = daemon.json(&["volume", "map", "v"]);
    let mut extents = map["extents"].as_array().unwrap().iter();
    let extent = extents.find(|it| it["region"] == "public" && it["device"] == "d1");
    let at = extent.unwrap()["device_offset_bytes"].as_u64().unwrap() + 5000;
    files.make_unreadable("d1", at, Duration::from_secs(7));
    let mut read = || {
        let data = guest.read(Lun::new(0).unwrap(), 0, 128, 512).unwrap();
        assert!(data[..] == [7; 65536]);
    };
    wait_until("a read from d1", || {
        read();
        files.failed_sector_reads("d1") > 0
    });
    wait_until("the sector is rewritten", || {
        files.unreadable_sectors("d1") == 0
    });
    let shown = daemon.json(&["device", "show", "d1"]);
    assert!(shown["errors"]["read"].as_u64().unwrap() > 0, "{shown}");
    assert!(
        shown["errors"]["hang"] == 0 && shown["checksum_errors"] == 0,
        "{shown}"
    );
    assert_eq!(events(&daemon, "plex-detached"), Vec::<Value>::new());
    // Only the rewritten copy is left.
    daemon.fail_device("d2");
    read();
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_death_of_the_only_complete_copy_is_critical_and_reads_are_not_ready() {
    let (files, _folder) = &failing_files();
    let daemon = mirrored(files);
    let mut guest = log_in(&daemon);
    let lun = Lun::new(0).unwrap();
    daemon.fail_device("d2");
    (0..16).for_each(|mib| fill(&mut guest, mib, 7));
    // The resync begins, and can read nothing.
    files.set("d1", Fault::Reads);
    daemon.json(&["device", "online", "d2"]);
    wait_until("both copies are attached", || {
        daemon.json(&["volume", "show", "v"])["plexes"][1]["state"] == "attached"
    });
    let expect_outage = |guest: &mut Session| {
        let failed = wait_for("a failed volume", || problem(&daemon, "volume-failed:v"));
        assert_eq!(failed["level"], "critical");
        assert!(
            failed.to_string().contains("no working copy has 16"),
            "{failed}"
        );
        let error = guest.read(lun, 15 << 11, 8, 512).unwrap_err();
        assert_eq!(error.sense().unwrap().key, SenseKey::NotReady);
    };
    // First the disk only returns errors. Then it is failed.
    expect_outage(&mut guest);
    assert!(problem(&daemon, "device-unreadable:d1").is_some());
    daemon.json(&["device", "fail", "d1", "--force"]);
    expect_outage(&mut guest);

    files.set("d1", Fault::None);
    daemon.json(&["device", "online", "d1"]);
    wait_until("a good volume", || {
        daemon.json(&["volume", "show", "v"])["health"] == "good"
    });
    assert_eq!(
        log_in(&daemon).read(lun, 15 << 11, 8, 512).unwrap(),
        vec![7; 4096]
    );
}
