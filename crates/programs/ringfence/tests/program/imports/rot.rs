//! The real daemon copies a mirror that has checksums and a rotten sector.

use std::os::unix::fs::FileExt;

use super::*;
use crate::clones::rot;

fn is_summed(daemon: &Daemon) -> bool {
    let checksums = &daemon.json(&["volume", "show", "db"])["checksums"];
    checksums["computing"] == false && checksums["unprotected_bytes"] == 0
}

/// The volume `db` has 4 MiB of ones on d1 and d2, and checksums of them.
fn daemon_with_checksums() -> Daemon {
    let daemon = daemon("256M", "4M");
    daemon.add_device("d2", "256M");
    succeeds(&daemon, &["volume", "add-mirror", "db"]);
    fill(&mut log_in(&daemon, "guest"), 0, 4 * MIB, 1);
    wait_until("all data has checksums", || is_summed(&daemon));
    daemon
}

#[test]
fn a_new_copy_gets_the_rot_of_neither_old_one() {
    let daemon = daemon_with_checksums();
    daemon.add_device("d3", "256M");
    rot(&daemon, "db", 0, 5000);
    rot(&daemon, "db", 1, 1 << 20);
    succeeds(&daemon, &["volume", "add-mirror", "db", "--on", "d3"]);
    let map = daemon.json(&["volume", "map", "db"]);
    let mut extents = map["extents"].as_array().unwrap().iter();
    let new = extents.find(|it| it["region"] == "public" && it["device"] == "d3");
    let mut data = vec![0; 4 * MIB];
    let disk = std::fs::File::open(daemon.path("d3.img")).unwrap();
    let offset_bytes = new.unwrap()["device_offset_bytes"].as_u64().unwrap();
    disk.read_exact_at(&mut data, offset_bytes).unwrap();
    assert!(data == vec![1; 4 * MIB]);
}

#[test]
fn a_rotten_copy_is_neither_sent_nor_moved_and_the_jobs_exit_with_0() {
    let daemon = daemon_with_checksums();
    daemon.add_device("d3", "256M");
    daemon.add_device("d4", "256M");
    rot(&daemon, "db", 0, 5000);
    rot(&daemon, "db", 1, 1 << 20);
    succeeds(&daemon, &["device", "replace", "d1", "d3"]);
    assert!(daemon.run(&["volume", "verify", "db"]).status.success());
    succeeds(&daemon, &["device", "evacuate", "d2"]);
    assert!(is_summed(&daemon) && daemon.run(&["volume", "verify", "db"]).status.success());

    for (copy, mib) in [(0, 0), (1, 1), (1, 2), (0, 3)] {
        rot(&daemon, "db", copy, (mib << 20) + 9000);
    }
    assert!(content(&daemon, "db") == vec![1; 4 * MIB]);
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    a_new_copy_gets_the_rot_of_neither_old_one,
    #[ignore = "needs root and FUSE"]
    a_rotten_copy_is_neither_sent_nor_moved_and_the_jobs_exit_with_0,
}
