//! Clones, views and scheduled verification in the real daemon.

use std::os::unix::fs::FileExt;

use initiator::Session;
use serde_json::{Value, json};

use crate::common::{Daemon, await_events, wait_until};
use crate::snapshots::{MIB, PORTAL, TYPE, daemon, fill, holds, log_in, lun};

fn attach(daemon: &Daemon, name: &str) -> Session {
    let mut session = log_in(daemon, name);
    session.clear_unit_attentions(lun(2)).unwrap();
    session
}

/// Makes new jobs wait in the queue until the volume `slow` is deleted. Its migration from d1 takes the only place.
pub(crate) fn occupy_the_jobs(daemon: &Daemon) {
    daemon.add_device("aside", "256M");
    for command in [
        "job limit 1",
        "volume create slow --size 128M --on d1 --lun 99",
        "volume migrate slow --to aside --rate 200K --detach",
    ] {
        crate::tenants::run(daemon, command);
    }
    wait_until("the migration has the place", || {
        daemon.json(&["job", "show", "slow"])["done_bytes"] != 0
    });
}

fn problem(daemon: &Daemon, id: &str) -> Option<Value> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    health["problems"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["id"] == id)
        .cloned()
}

#[test]
fn a_clone_is_used_at_once_through_a_crash_and_has_its_own_keys_and_identity() {
    let mut daemon = daemon("8G", "1G");
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, 16 * MIB, 1);
    guest.register(lun(0), 0, 0xa, true).unwrap();
    guest.reserve(lun(0), 0xa, TYPE).unwrap();
    daemon.json(&["snapshot", "create", "db@monday"]);
    occupy_the_jobs(&daemon);
    let clone = daemon.json(&["volume", "create", "test", "--from", "db@monday"]);
    assert_eq!(daemon.json(&["job", "rate", "test", "64K"])["job"], "clone");
    daemon.json(&["volume", "delete", "slow", "--force"]);
    assert_eq!(
        (&clone["origin"]["snapshot"], &clone["size_bytes"]),
        (&json!("db@monday"), &json!(1 << 30))
    );
    assert_ne!(clone["naa"], daemon.json(&["volume", "show", "db"])["naa"]);
    assert_eq!(
        guest.report_luns().unwrap().len(),
        2,
        "a clone has no grants"
    );
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, 16 * MIB, 2);
    daemon.json(&["grant", "test", "*", "rw"]);
    let mut tester = attach(&daemon, "tester");
    assert!(tester.read_keys(lun(2)).unwrap().1.is_empty() && holds(&mut tester, 2, 16 * MIB, 1));
    let far = (1 << 21) - 9;
    tester
        .write(lun(2), far, vec![3; 512].into(), 512, false)
        .unwrap();
    for refused in [
        &["snapshot", "delete", "db@monday"][..],
        &["volume", "verify", "test"],
    ] {
        assert!(daemon.fails(6, refused).contains("ringfence job wait test"));
    }
    daemon.json(&["snapshot", "create", "test@s"]);
    assert!(
        daemon
            .fails(6, &["job", "cancel", "test"])
            .contains("volume delete test")
    );
    assert_eq!(
        daemon.json(&["snapshot", "show", "db@monday"])["used_by"],
        json!(["test"])
    );

    daemon.kill();
    daemon.restart(&PORTAL);
    let mut tester = attach(&daemon, "tester");
    let mut is_right = || {
        holds(&mut tester, 2, 16 * MIB, 1)
            && tester.read(lun(2), far, 2, 512).unwrap() == [[3; 512], [0; 512]].concat()
    };
    assert!(is_right());
    daemon.json(&["job", "rate", "test", "auto"]);
    assert!(daemon.run(&["job", "wait", "test"]).status.success());
    daemon.json(&["snapshot", "delete", "db@monday"]);
    daemon.json(&["snapshot", "delete", "test@s"]);
    assert!(is_right());
    let shown = daemon.json(&["volume", "show", "test"]);
    assert!(shown["origin"].is_null(), "{shown}");
    wait_until("the clone is as thin as its source", || {
        daemon.json(&["volume", "list"])[2]["allocated_bytes"]
            .as_u64()
            .is_some_and(|bytes| (16 << 20..18 << 20).contains(&bytes))
    });
}

#[test]
fn a_view_is_read_only_for_all_and_health_follows_its_snapshot() {
    let daemon = daemon("256M", "16M");
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, 16 * MIB, 1);
    daemon.json(&["snapshot", "create", "db@monday"]);
    assert_eq!(
        daemon.json(&["volume", "create", "old", "--from", "db@monday", "--view"])["size_bytes"],
        16 << 20
    );
    assert!(
        daemon
            .fails(6, &["grant", "old", "*", "rw"])
            .contains("read-only view")
    );
    assert!(
        daemon
            .fails(6, &["domain", "create", "web", "--volumes", "db,old"])
            .contains("read-only view")
    );
    daemon.json(&["grant", "old", "*", "ro"]);
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, MIB, 2);
    let mut backup = attach(&daemon, "backup");
    assert_eq!(
        backup.read_capacity(lun(2)).unwrap().last_lba,
        (16 << 11) - 1
    );
    assert!(
        holds(&mut backup, 2, 16 * MIB, 1)
            && backup
                .write(lun(2), 0, vec![3; 512].into(), 512, false)
                .is_err()
    );
    assert!(
        daemon
            .fails(6, &["snapshot", "delete", "db@monday", "--force"])
            .contains("volume delete old")
    );
    assert_eq!(problem(&daemon, "origin-unavailable:old"), None);

    daemon.json(&["volume", "verify", "db:snapshots"]);
    rot(&daemon, "db:snapshots", 0, 165_000);
    assert!(backup.read(lun(2), 0, 512, 512).is_err());
    wait_until("health says so", || {
        problem(&daemon, "origin-unavailable:old").is_some_and(|it| it["level"] == "critical")
    });
}

/// Changes a byte of one copy behind the daemon's back. Its sector becomes unreadable too if the test runs with such damage.
pub(crate) fn rot(daemon: &Daemon, volume: &str, copy: usize, offset_bytes: u64) {
    let map = daemon.json(&["volume", "map", volume]);
    let extent = map["extents"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["region"] == "public" && it["copy"] == copy)
        .unwrap();
    let name = extent["device"].as_str().unwrap();
    let at = extent["device_offset_bytes"].as_u64().unwrap() + offset_bytes;
    let device = daemon.json(&["device", "show", name]);
    let file = std::fs::File::options()
        .write(true)
        .open(device["path"].as_str().unwrap())
        .unwrap();
    // The write also ends a hole, which has no sector that could go bad.
    file.write_all_at(&[0xee], at).unwrap();
    if let damage::Damage::Unreadable(delay) = damage::kind() {
        daemon.make_unreadable(name, at, delay);
    }
}

#[test]
fn scheduled_verification_repairs_the_damaged_one_of_two_copies() {
    let mut daemon = daemon("256M", "4M");
    daemon.add_device("d2", "256M");
    daemon.json(&["pool", "set", "--checksums", "off"]);
    assert!(daemon.run(&["volume", "add-mirror", "db"]).status.success());
    fill(&mut log_in(&daemon, "guest"), 0, 4 * MIB, 1);
    daemon.json(&["volume", "set", "db", "--verify-every", "1s"]);
    wait_until("all data has checksums", || {
        daemon.json(&["volume", "show", "db"])["verify"]["checksummed_bytes"] == 4 << 20
    });
    daemon.json(&["volume", "set", "db", "--verify-every", "30d"]);
    // After a crash, the checksums of regions that were just written would be computed again.
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    rot(&daemon, "db", 0, 5000);
    rot(&daemon, "db", 1, 3 << 20);
    let backup: Value =
        serde_json::from_slice(&daemon.run(&["pool", "backup", "-"]).stdout).unwrap();
    assert_eq!(backup["volumes"][0]["verify_every"], "30d");
    daemon.json(&["volume", "set", "db", "--verify-every", "1s"]);
    wait_until("the repair", || {
        await_events(&daemon, "volume-verified", 1)
            .iter()
            .filter_map(|it| it["repaired_bytes"].as_u64())
            .sum::<u64>()
            == 8192
    });
    let set = daemon.json(&["volume", "set", "db", "--verify-every", "never"]);
    assert!(
        set["verify"].is_null() && set["checksums"].is_object(),
        "{set}"
    );
    assert!(
        daemon.run(&["volume", "verify", "db"]).status.success()
            && holds(&mut log_in(&daemon, "guest"), 0, 4 * MIB, 1)
    );
}

#[test]
fn a_size_in_sectors_is_exact_for_the_volume_its_clones_and_its_backup() {
    const BLOCKS: u64 = 10_486 * 2;
    let daemon = Daemon::start();
    daemon.add_device("d1", "256M");
    let create = json!({"name": "v", "size_bytes": BLOCKS * 512, "grants": {"*": "rw"}});
    let create: api::commands::VolumeCreate = serde_json::from_value(create).unwrap();
    let created = client::connection::Client::connect(&daemon.state())
        .unwrap()
        .ask(create);
    assert_eq!(created.unwrap().size_bytes, BLOCKS * 512);
    let mut guest = crate::write_cache::log_in(&daemon);
    guest
        .write(lun(0), BLOCKS - 1, vec![3; 512].into(), 512, true)
        .unwrap();
    daemon.json(&["snapshot", "create", "v@s"]);
    daemon.json(&["volume", "create", "clone", "--from", "v@s"]);
    daemon.json(&["volume", "create", "view", "--from", "v@s", "--view"]);
    for name in ["clone", "view"] {
        daemon.json(&["grant", name, "*", "ro"]);
    }
    for number in 0..3 {
        guest.clear_unit_attentions(lun(number)).unwrap();
        assert_eq!(
            guest.read_capacity(lun(number)).unwrap().last_lba,
            BLOCKS - 1
        );
        assert_eq!(
            guest.read(lun(number), BLOCKS - 1, 1, 512).unwrap(),
            vec![3; 512]
        );
        assert!(guest.read(lun(number), BLOCKS, 1, 512).is_err());
    }
    let backup = daemon.json(&["pool", "backup", "-"]);
    assert_eq!(backup["volumes"][0]["size_bytes"], BLOCKS * 512);
}

#[test]
fn a_forced_deletion_names_the_clones_that_it_breaks() {
    let daemon = daemon("512M", "16M");
    fill(&mut log_in(&daemon, "guest"), 0, MIB, 1);
    daemon.json(&["snapshot", "create", "db,log@monday"]);
    occupy_the_jobs(&daemon);
    for name in ["first", "second"] {
        daemon.json(&["volume", "create", name, "--from", "db@monday"]);
        daemon.json(&["job", "pause", name]);
    }
    daemon.json(&["snapshot", "create", "second@own"]);
    assert_eq!(
        daemon.json(&["snapshot", "delete", "log@monday", "--force"]),
        json!({ "deleted": "monday" })
    );
    let output = daemon.run(&["snapshot", "delete", "db@monday", "--force", "--json"]);
    let deleted: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(deleted["broken_clones"], json!(["first", "second"]));
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(
        warnings.contains("of clone first were not filled from db@monday"),
        "{warnings}"
    );
    assert!(
        warnings.contains("the snapshots of clone second are lost"),
        "{warnings}"
    );
    assert!(
        !warnings.contains("the snapshots of clone first"),
        "{warnings}"
    );
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    scheduled_verification_repairs_the_damaged_one_of_two_copies,
}
